//! Reads configurations with `serde`, by way of their properties.

use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::{ConsumerConfig, ProducerConfig, TopicConfig};

macro_rules! from_properties {
    ($($config:ty),*) => {$(
        /// Reads a map with the names and the checks of [`from_properties`](Self::from_properties), from a format such
        /// as JSON or TOML. A value is a text, a number, a boolean or a list. The names of nested maps are joined with
        /// dots.
        impl<'de> Deserialize<'de> for $config {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let properties = deserializer.deserialize_map(Named(""))?;
                Self::from_properties(properties.iter().map(|(name, value)| (&**name, &**value)))
                    .map_err(Error::custom)
            }
        }
    )*};
}

from_properties!(ConsumerConfig, ProducerConfig, TopicConfig);

type Properties = Vec<(String, String)>;

/// Deserializes the value of the property with this name. A nested map gives the properties whose names begin with it.
#[derive(Clone, Copy)]
struct Named<'n>(&'n str);

impl<'de> DeserializeSeed<'de> for Named<'_> {
    type Value = Properties;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Properties, D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! as_text {
    ($($visit:ident: $type:ty),*) => {$(
        fn $visit<E: Error>(self, value: $type) -> Result<Properties, E> {
            Ok(vec![(self.0.to_owned(), value.to_string())])
        }
    )*};
}

impl<'de> Visitor<'de> for Named<'_> {
    type Value = Properties;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            "" => f.write_str("a map of settings"),
            name => write!(f, "a text, a number, a boolean or a list for {name}"),
        }
    }

    as_text!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64, visit_str: &str);

    /// Joins a list of texts with commas, which is the form of Kafka's list properties.
    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Properties, A::Error> {
        let mut texts = Vec::new();
        while let Some(text) = list.next_element::<String>()? {
            if text.contains(',') {
                return Err(Error::custom(format_args!(
                    "{text:?} in the list {} must not have a comma",
                    self.0
                )));
            }
            texts.push(text);
        }
        self.visit_str(&texts.join(","))
    }

    /// Flattens a map into properties, and joins the names of nested maps with dots.
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Properties, A::Error> {
        let mut properties = Vec::new();
        while let Some(key) = map.next_key::<String>()? {
            let name = if self.0.is_empty() { key } else { format!("{}.{key}", self.0) };
            properties.extend(map.next_value_seed(Named(&name))?);
        }
        Ok(properties)
    }
}
