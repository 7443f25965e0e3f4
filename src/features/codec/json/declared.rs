//! A deserializer that gives a type only what its `Deserialize` explicitly asks for.
//!
//! Tagged and untagged enums, flattened structs and `serde_json::Value` call `deserialize_any` instead, and choose by
//! the content.

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, Error as _, IntoDeserializer, Visitor};
use serde_json::{Error, Map, Value};

pub(super) struct Declared {
    json: Value,
    is_lenient: bool,
    /// Whether this is the key of a map, where JSON writes numbers as strings.
    is_key: bool,
}

impl Declared {
    /// Fails for a type that chooses by the content.
    pub(super) fn strict(json: Value) -> Declared {
        Declared { json, is_lenient: false, is_key: false }
    }

    /// Accepts all types, and gives NaN to one that asks for a float where there is `null`.
    #[cfg(feature = "stream")]
    pub(super) fn lenient(json: Value) -> Declared {
        Declared { json, is_lenient: true, is_key: false }
    }

    /// Passes the JSON to `visitor`. The elements of arrays and objects are wrapped in `Declared` again.
    fn visit<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Declared { json, is_lenient, .. } = self;
        match json {
            Value::Array(items) => {
                let items = items.into_iter().map(|json| Declared { json, is_lenient, is_key: false });
                SeqDeserializer::new(items).deserialize_any(visitor)
            }
            Value::Object(fields) => entries(fields, is_lenient).deserialize_any(visitor),
            json => json.deserialize_any(visitor),
        }
    }

    fn number<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.json {
            Value::String(key) if self.is_key => key.parse::<Value>()?.deserialize_any(visitor),
            json => json.deserialize_any(visitor),
        }
    }

    fn float<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_lenient && self.json.is_null() {
            visitor.visit_f64(f64::NAN)
        } else {
            self.number(visitor)
        }
    }
}

fn entries<'de>(
    fields: Map<String, Value>,
    is_lenient: bool,
) -> MapDeserializer<'de, impl Iterator<Item = (Declared, Declared)>, Error> {
    let of = move |json, is_key| Declared { json, is_lenient, is_key };
    MapDeserializer::new(fields.into_iter().map(move |(key, value)| (of(key.into(), true), of(value, false))))
}

impl IntoDeserializer<'_, Error> for Declared {
    type Deserializer = Declared;

    fn into_deserializer(self) -> Declared {
        self
    }
}

macro_rules! forward {
    ($to:ident: $($method:ident($($unused:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $unused,)* visitor: V) -> Result<V::Value, Error> {
            self.$to(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Declared {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_lenient { self.visit(visitor) } else { Err(Error::custom("the type reads by content")) }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.json.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.json {
            // JSON has a variant with content as an object with one entry, and one without as a string.
            Value::Object(variant) => {
                visitor.visit_enum(MapAccessDeserializer::new(entries(variant, self.is_lenient)))
            }
            json => json.deserialize_enum(name, variants, visitor),
        }
    }

    forward!(float: deserialize_f32() deserialize_f64());
    forward!(number: deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128());
    forward!(number: deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128());
    forward!(number: deserialize_bool());
    forward!(visit: deserialize_char() deserialize_str() deserialize_string() deserialize_identifier());
    forward!(visit: deserialize_bytes() deserialize_byte_buf() deserialize_seq() deserialize_map());
    forward!(visit: deserialize_unit() deserialize_unit_struct(&'static str) deserialize_ignored_any());
    forward!(visit: deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize));
    forward!(visit: deserialize_struct(&'static str, &'static [&'static str]));
}
