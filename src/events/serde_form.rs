//! Finds out where a type with `serde` has the name of its variant, from what its `Deserialize` asks for.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::{fmt, iter};

use serde::Deserializer;
use serde::de::value::MapDeserializer;
use serde::de::{self, DeserializeOwned, IntoDeserializer, Visitor};

/// How a type is represented. [`Probe`] returns this as its error.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("{self:?}")]
pub(super) enum Form {
    /// An enum with this name, in serde's default representation.
    Enum(&'static str),
    /// An enum whose variant is named in this field.
    Tagged(&'static str),
    Other,
}

thread_local! {
    /// The forms that this thread has found, by the address of the function that finds them. An event type need not be
    /// `'static`, so it has no `TypeId`. Two types share an address only if their functions are the same.
    static KNOWN: RefCell<BTreeMap<usize, Form>> = const { RefCell::new(BTreeMap::new()) };
}

impl Form {
    pub(super) fn of<T: DeserializeOwned>() -> Form {
        let probe: fn() -> Form = || T::deserialize(Probe).err().unwrap_or(Form::Other);
        // A thread that is ending has no thread-local storage any more.
        if let Ok(Some(form)) = KNOWN.try_with(|known| known.borrow().get(&(probe as usize)).copied()) {
            return form;
        }
        let form = probe();
        let _ = KNOWN.try_with(|known| known.borrow_mut().insert(probe as usize, form));
        form
    }
}

impl de::Error for Form {
    fn custom<T: fmt::Display>(_: T) -> Form {
        Form::Other
    }

    fn missing_field(tag: &'static str) -> Form {
        Form::Tagged(tag)
    }
}

/// A deserializer without data.
struct Probe;

impl IntoDeserializer<'_, Form> for Probe {
    type Deserializer = Probe;

    fn into_deserializer(self) -> Probe {
        self
    }
}

impl<'de> Deserializer<'de> for Probe {
    type Error = Form;

    /// An enum with `#[serde(tag)]` calls this, and misses its tag in an empty map.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Form> {
        visitor.visit_map(MapDeserializer::new(iter::empty::<((), ())>()))
    }

    /// A struct with `#[serde(flatten)]` calls this. It would miss a field too.
    fn deserialize_map<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Form> {
        Err(Form::Other)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Form> {
        Err(Form::Enum(name))
    }

    /// An enum with `#[serde(tag, content)]` is a struct whose first field is an enum of the same name.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Form> {
        let [tag, _content] = *fields else { return Err(Form::Other) };
        match visitor.visit_map(MapDeserializer::new(iter::once((tag, Probe)))) {
            Err(Form::Enum(inner)) if inner == name => Err(Form::Tagged(tag)),
            _ => Err(Form::Other),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct identifier ignored_any
    }
}
