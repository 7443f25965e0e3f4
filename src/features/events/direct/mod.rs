//! Deserializes the JSON of an event without building a [`Value`] of it first.
//!
//! An event is defined by its `Value`, and a parser shows a type more than that does: the stored order of keys,
//! repeated keys, and the digits of a number. So only plain values, and the structs, sequences and enums of `serde`
//! and its derive, are parsed directly. Each other part, such as a map, an `f32` or a sequence with a hand-written
//! visitor, still passes through a `Value`. The buffer of a tagged enum is filled directly if its keys are sorted, as
//! those of a `Value` are.
//!
//! The direct way gives the same result as the `Value`, or accepts more. After any error the event is decoded again
//! from its `Value`.
//!
//! Invariant: a result is returned only if no step of the parser has failed. A `Deserialize` can replace an error by a
//! default, and the `Value` might have had no error there.

mod tagged;

use std::any::type_name;
use std::cell::{Cell, OnceCell};
use std::fmt;

use serde::de::value::BorrowedStrDeserializer;
use serde::de::{
    self, Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess,
    SeqAccess, VariantAccess, Visitor,
};
use serde_json::Value;

use tagged::{Buffering, TaggedObject, is_buffer};

/// The types of `serde_json` that want the text of their JSON have a name with this prefix.
const RAW_TEXT_PREFIX: char = '$';

/// How the JSON of an event relates to the variant that its kind names.
#[derive(Clone, Copy)]
pub(super) enum Shape<'k> {
    /// The type has no variants.
    Whole,
    /// The JSON is the content of this variant of an externally tagged enum.
    ContentOf(&'k str),
    /// The JSON is an object that must have this tag.
    Tagged(Tag<'k>),
}

#[derive(Clone, Copy)]
pub(super) struct Tag<'k> {
    pub(super) field: &'static str,
    pub(super) variant: &'k str,
}

/// Returns the value that `json` is, or `None` if its [`Value`] has to decide.
#[inline(always)]
pub(super) fn parse<T: DeserializeOwned>(shape: Shape<'_>, json: &[u8]) -> Option<T> {
    let parts = KeptPart::default();
    let fills_buffers = matches!(shape, Shape::Tagged(_));
    let attempt = Attempt { has_failed: Cell::new(false), fills_buffers, last_part: Cell::new(&parts) };
    let mut parser = parser_of(json)?;
    let content = Direct { inner: &mut parser, attempt: &attempt };
    let parsed = match shape {
        Shape::Whole => T::deserialize(content),
        Shape::ContentOf(name) => T::deserialize(Variant { name, content }),
        Shape::Tagged(tag) => T::deserialize(TaggedObject { tag, content }),
    };
    // Taking the value out before these checks would copy it once more.
    let is_valid = parsed.is_ok() && parser.end().is_ok() && !attempt.has_failed.get();
    if is_valid { parsed.ok() } else { None }
}

/// Empty data stands for `null`. One check of the whole text is faster than the parser's check of each string.
#[inline]
fn parser_of(json: &[u8]) -> Option<serde_json::Deserializer<serde_json::de::StrRead<'_>>> {
    let text = if json.is_empty() { "null" } else { std::str::from_utf8(json).ok()? };
    Some(serde_json::Deserializer::from_str(text))
}

/// Returns `true` for a visitor that `serde` has derived, to which the order of fields makes no difference. If `serde`
/// changes this name, structs only take longer.
#[inline]
fn is_derived<V>() -> bool {
    // The compiler answers `ends_with` in advance, whereas `contains` searches for each value.
    let name = type_name::<V>();
    let is_of_struct = name.ends_with("::__Visitor<'_>") || name.ends_with("::__Visitor");
    let is_of_variant = name.ends_with("::__Visitor<'_>>") || name.ends_with("::__Visitor>");
    is_of_struct || is_of_variant || name.contains("::__Visitor")
}

/// Returns `true` for a visitor of `serde` or its derive, which ends at the first error. Another one can skip an
/// element that has failed and ask for the next, which the parser never reaches.
#[inline]
fn ends_at_error<V>() -> bool {
    type_name::<V>().starts_with("serde_core::")
        || type_name::<V>().starts_with("serde::")
        || is_derived::<V>()
}

/// The state of one call of [`parse`].
struct Attempt<'de> {
    has_failed: Cell<bool>,
    /// Whether the buffers of `serde` are filled directly. That can fail the whole attempt, so it pays only if most of
    /// the event is in one.
    fills_buffers: bool,
    last_part: Cell<&'de KeptPart>,
}

/// A list of the parts that have passed through a `Value`. They live as long as the input, because a type can tell a
/// borrowed text from an owned one.
#[derive(Default)]
struct KeptPart {
    value: Value,
    next: OnceCell<Box<KeptPart>>,
}

impl<'de> Attempt<'de> {
    fn keep(&self, value: Value) -> &'de Value {
        let part =
            self.last_part.get().next.get_or_init(|| Box::new(KeptPart { value, next: OnceCell::new() }));
        self.last_part.set(part);
        &part.value
    }
}

impl Drop for KeptPart {
    // A recursive drop of a long list would overflow the stack.
    #[inline]
    fn drop(&mut self) {
        let mut next = self.next.take();
        while let Some(mut part) = next {
            next = part.next.take();
        }
    }
}

/// Wraps the parser, and each visitor, seed and accessor through which a nested part gets the parser again.
struct Direct<'de, T> {
    inner: T,
    attempt: &'de Attempt<'de>,
}

impl<'de, T> Direct<'de, T> {
    #[inline]
    fn wrap<U>(&self, inner: U) -> Direct<'de, U> {
        Direct { inner, attempt: self.attempt }
    }

    /// Runs a step of the wrapped value, and records if it fails.
    #[inline]
    fn watch<R, E>(self, step: impl FnOnce(T) -> Result<R, E>) -> Result<R, E> {
        step(self.inner).inspect_err(|_| self.attempt.has_failed.set(true))
    }

    #[inline]
    fn borrowed(&mut self) -> Direct<'de, &mut T> {
        Direct { inner: &mut self.inner, attempt: self.attempt }
    }
}

macro_rules! parse_plain {
    ($($method:ident)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.watch(|parser| parser.$method(visitor))
        }
    )*};
}

macro_rules! parse_nested {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            let visitor = self.wrap(visitor);
            self.watch(|parser| parser.$method($($name,)* visitor))
        }
    )*};
}

/// Answers a request to `$direct` from the `Value` of the next part.
macro_rules! ask_value {
    ($direct:ident.$method:ident($($argument:ident),*)) => {{
        let attempt = $direct.attempt;
        $direct.watch(|parser| {
            let answer = match Value::deserialize(parser)? {
                // A number has nothing to lend, so it needs no allocation.
                number @ Value::Number(_) => number.$method($($argument),*),
                value => attempt.keep(value).$method($($argument),*),
            };
            answer.map_err(D::Error::custom)
        })
    }};
}

macro_rules! parse_elements {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            if !ends_at_error::<V>() {
                return ask_value!(self.$method($($name,)* visitor));
            }
            let visitor = self.wrap(visitor);
            self.watch(|parser| parser.$method($($name,)* visitor))
        }
    )*};
}

macro_rules! through_value {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            ask_value!(self.$method($($name,)* visitor))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Direct<'de, D> {
    type Error = D::Error;

    parse_plain!(deserialize_bool deserialize_unit deserialize_f64);
    parse_plain!(deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    parse_plain!(deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    parse_plain!(deserialize_char deserialize_string deserialize_identifier);

    parse_nested! {
        deserialize_option();
        deserialize_str();
    }

    parse_elements! {
        deserialize_seq();
        deserialize_tuple(len: usize);
        deserialize_tuple_struct(name: &'static str, len: usize);
        deserialize_enum(name: &'static str, variants: &'static [&'static str]);
    }

    through_value! {
        deserialize_ignored_any();
        deserialize_map();
        deserialize_f32();
        deserialize_i128();
        deserialize_u128();
        deserialize_bytes();
        deserialize_byte_buf();
        deserialize_unit_struct(name: &'static str);
    }

    #[inline]
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        if !is_buffer::<V>() || !self.attempt.fills_buffers {
            return ask_value!(self.deserialize_any(visitor));
        }
        let visitor = Buffering { visitor: self.wrap(visitor), tag: None };
        self.watch(|parser| parser.deserialize_any(visitor))
    }

    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        if !is_derived::<V>() {
            return ask_value!(self.deserialize_struct(name, fields, visitor));
        }
        let visitor = self.wrap(visitor);
        self.watch(|parser| parser.deserialize_struct(name, fields, visitor))
    }

    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let visitor = self.wrap(visitor);
        self.watch(|parser| {
            if name.starts_with(RAW_TEXT_PREFIX) {
                return Err(D::Error::custom("the type wants the text of its JSON"));
            }
            parser.deserialize_newtype_struct(name, visitor)
        })
    }
}

/// Has the calls with which the parser answers a request for a nested part.
impl<'de, V: Visitor<'de>> Visitor<'de> for Direct<'de, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    #[inline]
    fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<V::Value, E> {
        self.inner.visit_borrowed_str(text)
    }

    /// The parser cannot lend a text that has an escape, but its `Value` can.
    fn visit_str<E: de::Error>(self, text: &str) -> Result<V::Value, E> {
        self.attempt.keep(text.into()).deserialize_str(self.inner).map_err(E::custom)
    }

    #[inline]
    fn visit_none<E: de::Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    #[inline]
    fn visit_some<D: Deserializer<'de>>(self, parser: D) -> Result<V::Value, D::Error> {
        let parser = self.wrap(parser);
        self.inner.visit_some(parser)
    }

    #[inline]
    fn visit_newtype_struct<D: Deserializer<'de>>(self, parser: D) -> Result<V::Value, D::Error> {
        let parser = self.wrap(parser);
        self.inner.visit_newtype_struct(parser)
    }

    #[inline]
    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        let elements = self.wrap(elements);
        self.inner.visit_seq(elements)
    }

    #[inline]
    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<V::Value, A::Error> {
        let fields = self.wrap(fields);
        self.inner.visit_map(fields)
    }

    #[inline]
    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        let variant = self.wrap(variant);
        self.inner.visit_enum(variant)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Direct<'de, S> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<S::Value, D::Error> {
        let parser = self.wrap(parser);
        self.inner.deserialize(parser)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Direct<'de, A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        let seed = self.wrap(seed);
        self.borrowed().watch(|elements| elements.next_element_seed(seed))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Direct<'de, A> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.borrowed().watch(|fields| fields.next_key_seed(seed))
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let seed = self.wrap(seed);
        self.borrowed().watch(|fields| fields.next_value_seed(seed))
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for Direct<'de, A> {
    type Error = A::Error;
    type Variant = Direct<'de, A::Variant>;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let attempt = self.attempt;
        let (name, inner) = self.watch(|variant| variant.variant_seed(seed))?;
        Ok((name, Direct { inner, attempt }))
    }
}

/// Only an enum that [`ends_at_error`] gets here, so the visitors of its variants need no check.
impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Direct<'de, A> {
    type Error = A::Error;

    #[inline]
    fn unit_variant(self) -> Result<(), A::Error> {
        self.watch(VariantAccess::unit_variant)
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        let seed = self.wrap(seed);
        self.watch(|content| content.newtype_variant_seed(seed))
    }

    #[inline]
    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, A::Error> {
        let visitor = self.wrap(visitor);
        self.watch(|content| content.tuple_variant(len, visitor))
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        let visitor = self.wrap(OnlyObject(visitor));
        self.watch(|content| content.struct_variant(fields, visitor))
    }
}

/// The visitor of a variant with named fields. A `Value` refuses an array in their place, which the parser accepts.
struct OnlyObject<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for OnlyObject<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    #[inline]
    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(fields)
    }
}

/// A variant whose name is stored apart from its content, as the kind of an event is.
struct Variant<'de, D> {
    name: &'de str,
    content: D,
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Variant<'de, D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, D::Error> {
        Err(D::Error::custom("the type does not ask for an enum"))
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        visitor.visit_enum(self)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

impl<'de, D: Deserializer<'de>> EnumAccess<'de> for Variant<'de, D> {
    type Error = D::Error;
    type Variant = Self;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), D::Error> {
        let name = seed.deserialize(BorrowedStrDeserializer::new(self.name))?;
        Ok((name, self))
    }
}

impl<'de, D: Deserializer<'de>> VariantAccess<'de> for Variant<'de, D> {
    type Error = D::Error;

    #[inline]
    fn unit_variant(self) -> Result<(), D::Error> {
        <()>::deserialize(self.content)
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, D::Error> {
        seed.deserialize(self.content)
    }

    #[inline]
    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, D::Error> {
        self.content.deserialize_tuple(len, visitor)
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.content.deserialize_struct("", fields, OnlyObject(visitor))
    }
}
