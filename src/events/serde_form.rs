//! Finds out where a type with `serde` has the name of its variant, from what its `Deserialize` asks for. With that,
//! the JSON of a value is divided into a kind and data, and put together again.

use std::any::type_name;
use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::{fmt, iter};

use serde::Deserializer;
use serde::de::value::{MapDeserializer, U32Deserializer};
use serde::de::{self, DeserializeOwned, IntoDeserializer, Visitor};
use serde_json::{Map, Value};

use crate::codec::{CodecError, Fixed};
use crate::sorted::SortedMap;

/// A name that no variant and no field has.
const NO_NAME: &str = "\0";

/// Where the kind of an event is in its JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// It is the only key, or the whole text. This is serde's default for enums.
    Key,
    /// It is in this field. With `#[serde(content)]` the rest is in another one.
    Tag { tag: &'static str, content: Option<&'static str> },
    /// Nowhere. It is the name of the type.
    TypeName,
}

/// How a type is represented.
#[derive(Debug)]
pub(super) struct Form {
    layout: Layout,
    /// The kinds that `layout` is for. Empty if the type does not tell.
    variants: Vec<&'static str>,
    /// Whether the type tries one variant after the other. One `#[serde(untagged)]` makes a whole enum do that.
    pub(super) is_untagged: bool,
    /// The [`variant_of`] the value that such a type makes of anything.
    catch_all: Option<u64>,
    /// Whether a variant has several names.
    pub(super) has_aliases: bool,
}

/// What a `Deserialize` has complained about. An untagged enum drops these errors, so they are noted when they are
/// made.
#[derive(Clone, Copy)]
enum Complaint {
    UnknownVariant(&'static [&'static str]),
    MissingField(&'static str),
    InvalidValue,
}

thread_local! {
    /// The forms that this thread has found, by the address of the function that finds them. An event type need not be
    /// `'static`, so it has no `TypeId`. Two types share an address only if their functions are the same.
    static KNOWN: RefCell<SortedMap<usize, Rc<Form>>> = const { RefCell::new(SortedMap::new()) };
}

/// Returns the name of a type without its path and its parameters.
pub(super) fn name_of<T>() -> &'static str {
    let path = type_name::<T>().split('<').next().unwrap_or_default();
    path.rsplit("::").next().unwrap_or(path)
}

/// Returns a number for the variant of an enum.
fn variant_of<T>(value: &T) -> u64 {
    let mut hasher = DefaultHasher::new();
    std::mem::discriminant(value).hash(&mut hasher);
    hasher.finish()
}

fn object(key: &str, value: Value) -> Value {
    Value::Object(Map::from_iter([(key.to_owned(), value)]))
}

impl Form {
    pub(super) fn of<T: DeserializeOwned>() -> Rc<Form> {
        let probe: fn() -> Form = Form::probe::<T>;
        // A thread that is ending has no thread-local storage any more.
        if let Ok(Some(form)) = KNOWN.try_with(|known| known.borrow().get(&(probe as usize)).cloned()) {
            return form;
        }
        let form = Rc::new(probe());
        let _ = KNOWN.try_with(|known| known.borrow_mut().insert(probe as usize, Rc::clone(&form)));
        form
    }

    fn probe<T: DeserializeOwned>() -> Form {
        let form = |layout, variants: &[&'static str], has_aliases| Form {
            layout,
            variants: variants.to_vec(),
            is_untagged: false,
            catch_all: None,
            has_aliases,
        };
        match T::deserialize(Probe).err() {
            Some(Found::Enum { variants, has_aliases, .. }) => form(Layout::Key, variants, has_aliases),
            Some(Found::Adjacent { tag, content, variants }) => {
                form(Layout::Tag { tag, content: Some(content) }, variants, false)
            }
            Some(Found::Complaint(Some(Complaint::MissingField(tag)))) => {
                form(Layout::Tag { tag, content: None }, &[], false)
            }
            Some(Found::Struct) => form(Layout::TypeName, &[], false),
            Some(Found::Complaint(_)) | None => Form::probe_untagged::<T>(),
        }
    }

    /// Gives the type an unknown variant, as a key and then as a tag. Its complaints name the known ones.
    fn probe_untagged<T: DeserializeOwned>() -> Form {
        let (anything, variants, first) = Form::offer::<T>(NO_NAME);
        let (layout, variants) = match first {
            Some(Complaint::MissingField(tag)) if variants.is_empty() => {
                (Layout::Tag { tag, content: None }, Form::offer::<T>(tag).1)
            }
            _ => (Layout::Key, variants),
        };
        let layout = if variants.is_empty() { Layout::TypeName } else { layout };
        let catch_all = anything.as_ref().map(variant_of);
        Form { layout, variants, is_untagged: true, catch_all, has_aliases: false }
    }

    /// Gives the type an unknown name under a key. Returns its value, the variants that it has named, and its first
    /// complaint.
    fn offer<T: DeserializeOwned>(key: &'static str) -> (Option<T>, Vec<&'static str>, Option<Complaint>) {
        let entry = MapDeserializer::<_, Found>::new(iter::once((key, NO_NAME)));
        let (value, complaints) = Complaint::during(|| T::deserialize(entry).ok());
        let lists = complaints.iter().filter_map(|complaint| match complaint {
            Complaint::UnknownVariant(variants) => Some(*variants),
            _ => None,
        });
        (value, Vec::from_iter(lists.flatten().copied()), complaints.first().copied())
    }

    /// Returns the kinds that a type reads without a conversion, as far as it tells.
    pub(super) fn kinds<T: DeserializeOwned>() -> Vec<&'static str> {
        let form = Form::of::<T>();
        match form.layout {
            Layout::TypeName => vec![name_of::<T>()],
            Layout::Tag { tag, content: None } if form.variants.is_empty() => Form::offer::<T>(tag).1,
            _ => form.variants.clone(),
        }
    }

    /// Returns whether this is an enum with untagged variants and others. Any of its stored events can
    /// have the name of the type as its kind.
    pub(super) fn is_partly_untagged(&self) -> bool {
        self.is_untagged && self.layout != Layout::TypeName
    }

    pub(super) fn has_variant(&self, kind: &str) -> bool {
        self.variants.contains(&kind)
    }

    /// Returns the field that has the kind.
    pub(super) fn tag(&self) -> Option<&'static str> {
        if let Layout::Tag { tag, .. } = self.layout { Some(tag) } else { None }
    }

    /// Returns the variant that the JSON of a whole value names.
    pub(super) fn variant_in<'j>(&self, json: &'j Value) -> Option<&'j str> {
        let name = match (self.layout, json) {
            (Layout::Key, Value::String(name)) => name,
            (Layout::Key, Value::Object(variant)) if variant.len() == 1 => variant.keys().next()?,
            (Layout::Tag { tag, .. }, json) => json.get(tag)?.as_str()?,
            _ => return None,
        };
        if self.is_untagged && !self.has_variant(name) {
            return None;
        }
        Some(name)
    }

    /// Divides the JSON of a value into its kind and its data. A variant without content has no data.
    pub(super) fn divide<T>(&self, json: Value) -> Result<(String, Option<Value>), CodecError> {
        let Some(kind) = self.variant_in(&json) else {
            return if self.is_untagged || self.layout == Layout::TypeName {
                Ok((name_of::<T>().to_owned(), Some(json)))
            } else {
                Err("its JSON does not name a variant".into())
            };
        };
        if self.layout != Layout::Key {
            return Ok((kind.to_owned(), Some(json)));
        }
        Ok(match json {
            Value::Object(variant) => variant.into_iter().map(|(kind, data)| (kind, Some(data))).next(),
            json => json.as_str().map(|kind| (kind.to_owned(), None)),
        }
        .unwrap_or_default())
    }

    /// Returns the value with this kind and data.
    pub(super) fn value<T: DeserializeOwned>(&self, kind: &str, data: Value) -> Result<T, CodecError> {
        let is_known = self.has_variant(kind);
        let read = |json: &Value| -> Result<T, CodecError> {
            let value = T::deserialize(json)?;
            if is_known && self.catch_all.is_some_and(|catch_all| catch_all == variant_of(&value)) {
                Err(Fixed::error("its data does not fit the variant of this name"))
            } else {
                Ok(value)
            }
        };
        // Tries another form of the JSON. The first error is the one that says what is wrong with the stored data.
        let read_instead = |json: Value, first_error| read(&json).or(Err(first_error));
        let is_empty = data.is_null();
        let no_fields = || Value::Object(Map::new());
        match self.layout {
            Layout::TypeName if !self.is_untagged && kind != name_of::<T>() => {
                Err(Fixed::error(format!("the type reads only the kind {:?}", name_of::<T>())))
            }
            Layout::TypeName if is_empty => read(&data).or_else(|error| read_instead(no_fields(), error)),
            Layout::TypeName => read(&data),
            Layout::Key if self.is_untagged && !is_known => self.untagged_value(kind, data),
            Layout::Key => read(&object(kind, data)).or_else(|error| match (is_known, is_empty) {
                (true, true) => read_instead(object(kind, no_fields()), error),
                (true, false) => Err(error),
                // The variant with `#[serde(other)]` takes no data.
                (false, _) => read_instead(kind.into(), error),
            }),
            Layout::Tag { tag, content } => read(&data).or_else(|error| {
                let (Some(content), Value::Object(mut fields)) = (content, data) else { return Err(error) };
                if is_known {
                    fields.entry(content).or_insert_with(no_fields);
                } else {
                    fields.retain(|field, _| field == tag);
                }
                read_instead(fields.into(), error)
            }),
        }
    }

    /// Returns the value for a kind that is no tagged variant. The catch-all variant gets the kind with the data.
    fn untagged_value<T: DeserializeOwned>(&self, kind: &str, data: Value) -> Result<T, CodecError> {
        if kind == name_of::<T>() {
            return Ok(T::deserialize(&data)?);
        }
        if self.variant_in(&data).is_none()
            && let Ok(value) = T::deserialize(&data)
            && self.catch_all != Some(variant_of(&value))
        {
            return Ok(value);
        }
        Ok(T::deserialize(&if data.is_null() { kind.into() } else { object(kind, data) })?)
    }
}

thread_local! {
    static COMPLAINTS: RefCell<Vec<Complaint>> = const { RefCell::new(Vec::new()) };
}

impl Complaint {
    /// Calls `work`, and returns the complaints that it has made.
    fn during<T>(work: impl FnOnce() -> T) -> (T, Vec<Complaint>) {
        let _ = COMPLAINTS.try_with(RefCell::take);
        (work(), COMPLAINTS.try_with(RefCell::take).unwrap_or_default())
    }

    fn made(self) -> Found {
        let _ = COMPLAINTS.try_with(|all| all.borrow_mut().push(self));
        Found::Complaint(Some(self))
    }
}

/// What a type has asked for. [`Probe`] returns this as its error.
#[derive(Clone, Copy, thiserror::Error)]
#[error("a probe has no data")]
enum Found {
    Enum {
        name: &'static str,
        variants: &'static [&'static str],
        has_aliases: bool,
    },
    Adjacent {
        tag: &'static str,
        content: &'static str,
        variants: &'static [&'static str],
    },
    /// Anything else that says what it expects.
    Struct,
    Complaint(Option<Complaint>),
}

impl fmt::Debug for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl de::Error for Found {
    fn custom<T: fmt::Display>(_: T) -> Found {
        Found::Complaint(None)
    }

    fn missing_field(field: &'static str) -> Found {
        Complaint::MissingField(field).made()
    }

    fn unknown_variant(_: &str, variants: &'static [&'static str]) -> Found {
        Complaint::UnknownVariant(variants).made()
    }

    fn invalid_value(_: de::Unexpected<'_>, _: &dyn de::Expected) -> Found {
        Found::Complaint(Some(Complaint::InvalidValue))
    }
}

/// A deserializer without data.
struct Probe;

impl IntoDeserializer<'_, Found> for Probe {
    type Deserializer = Probe;

    fn into_deserializer(self) -> Probe {
        self
    }
}

macro_rules! structs {
    ($($method:ident($($unused:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $unused,)* _: V) -> Result<V::Value, Found> {
            Err(Found::Struct)
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe {
    type Error = Found;

    /// An enum with `#[serde(tag)]` calls this, and misses its tag in an empty map.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Found> {
        visitor.visit_map(MapDeserializer::new(iter::empty::<((), ())>()))
    }

    /// The list of variants includes their aliases. If it has some, no variant has its last index.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Found> {
        let last = visitor.visit_enum(U32Deserializer::new(variants.len().saturating_sub(1) as u32));
        let has_aliases = matches!(last, Err(Found::Complaint(Some(Complaint::InvalidValue))));
        Err(Found::Enum { name, variants, has_aliases })
    }

    /// An enum with `#[serde(tag, content)]` is a struct whose first field is an enum of the same name.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Found> {
        let [tag, content] = *fields else { return Err(Found::Struct) };
        match visitor.visit_map(MapDeserializer::new(iter::once((tag, Probe)))) {
            Err(Found::Enum { name: inner, variants, .. }) if inner == name => {
                Err(Found::Adjacent { tag, content, variants })
            }
            _ => Err(Found::Struct),
        }
    }

    // A struct with `#[serde(flatten)]` asks for a map.
    structs!(deserialize_map() deserialize_seq() deserialize_str() deserialize_string() deserialize_tuple(usize));
    structs!(deserialize_unit_struct(&'static str) deserialize_newtype_struct(&'static str));
    structs!(deserialize_tuple_struct(&'static str, usize));
    structs!(deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_f32());
    structs!(deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_f64());

    serde::forward_to_deserialize_any! { bool i128 u128 char bytes byte_buf option unit identifier ignored_any }
}
