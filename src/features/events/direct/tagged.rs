//! Parses enums with `#[serde(tag)]` directly.
//!
//! `serde` copies their JSON into a buffer of its own, which keeps the order of keys and their repetitions. So an
//! object fails here unless its keys ascend, and is then decoded from its `Value`. The events of this crate have that
//! order.

use std::any::type_name;
use std::fmt;

use serde::de::value::BorrowedStrDeserializer;
use serde::de::{self, DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};

use super::{Direct, RAW_TEXT_PREFIX, Tag, is_derived};

/// Returns `true` for a visitor with which `serde` fills its buffer. If `serde` changes these names, tagged enums only
/// take longer.
#[inline]
pub(super) fn is_buffer<V>() -> bool {
    let name = type_name::<V>();
    let is_of_part = name.ends_with("::ContentVisitor<'_>") || name.ends_with("::ContentVisitor");
    name.starts_with("serde::") && (is_of_part || name.contains("::TaggedContentVisitor<"))
}

/// The whole JSON of a tagged enum.
pub(super) struct TaggedObject<'de, D> {
    pub(super) tag: Tag<'de>,
    pub(super) content: Direct<'de, D>,
}

impl<'de, D: Deserializer<'de>> TaggedObject<'de, D> {
    #[inline]
    fn parse<V: Visitor<'de>>(self, is_known_visitor: bool, visitor: V) -> Result<V::Value, D::Error> {
        let visitor = Buffering { visitor: self.content.wrap(visitor), tag: Some(self.tag) };
        self.content.watch(|parser| {
            if !is_known_visitor {
                return Err(D::Error::custom("the type is no derived enum"));
            }
            parser.deserialize_map(visitor)
        })
    }
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for TaggedObject<'de, D> {
    type Error = D::Error;

    /// An internally tagged enum calls this.
    #[inline]
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.parse(is_buffer::<V>(), visitor)
    }

    /// An adjacently tagged enum calls this.
    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.parse(is_derived::<V>(), visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// Passes any JSON on to a visitor. If it is an object, that must have sorted keys, and `tag` if there is one.
pub(super) struct Buffering<'de, V> {
    pub(super) visitor: Direct<'de, V>,
    pub(super) tag: Option<Tag<'de>>,
}

macro_rules! pass_on {
    ($($method:ident($type:ty))*) => {$(
        #[inline]
        fn $method<E: de::Error>(self, value: $type) -> Result<V::Value, E> {
            self.visitor.inner.$method(value)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Buffering<'de, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(f)
    }

    pass_on!(visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_borrowed_str(&'de str));

    fn visit_str<E: de::Error>(self, text: &str) -> Result<V::Value, E> {
        self.visitor.visit_str(text)
    }

    #[inline]
    fn visit_unit<E: de::Error>(self) -> Result<V::Value, E> {
        self.visitor.inner.visit_unit()
    }

    #[inline]
    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        self.visitor.visit_seq(elements)
    }

    #[inline]
    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<V::Value, A::Error> {
        self.visitor.visit_map(SortedFields { fields, last_key: None, tag: self.tag })
    }
}

/// The fields of an object. They fail at a key that does not ascend, and at a tag that names another variant.
struct SortedFields<'de, A> {
    fields: A,
    last_key: Option<&'de str>,
    tag: Option<Tag<'de>>,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for SortedFields<'de, A> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        let Some(key) = self.fields.next_key::<&str>()? else { return Ok(None) };
        // A `Value` gives a meaning to some keys with this prefix.
        if self.last_key >= Some(key) || key.starts_with(RAW_TEXT_PREFIX) {
            return Err(A::Error::custom("the keys are not those of a `Value`"));
        }
        self.last_key = Some(key);
        seed.deserialize(BorrowedStrDeserializer::new(key)).map(Some)
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        match self.tag {
            Some(tag) if self.last_key == Some(tag.field) => {
                if self.fields.next_value::<&str>()? != tag.variant {
                    return Err(A::Error::custom("the tag differs from the kind"));
                }
                seed.deserialize(BorrowedStrDeserializer::new(tag.variant))
            }
            _ => self.fields.next_value_seed(seed),
        }
    }
}
