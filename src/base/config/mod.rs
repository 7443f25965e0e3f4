//! Settings with Kafka's names and defaults. Where a default differs, the documentation gives the reason.
//!
//! Each configuration is a value with builder methods. `from_properties` creates it from property names
//! instead, and rejects unknown names, so that a typo does not silently leave the default.
//!
//! Each builder method has the name of its property as a `doc(alias)`. One that ends in `_ms` also has a form that
//! takes a `Duration`.

mod cleanup;
mod consumer;
#[cfg(feature = "serde")]
mod deserialize;
mod duration;
mod group;
mod producer;
mod topic;

pub use cleanup::CleanupPolicy;
pub use consumer::{AutoOffsetReset, ConsumerConfig, IsolationLevel};
pub(crate) use duration::to_ms;
pub use group::AssignmentStrategy;
pub use producer::{Partitioner, ProducerConfig};
pub use topic::TopicConfig;
pub(crate) use topic::{Hold, IndexedBy, Setting};

use std::str::FromStr;

use crate::base::error::{Error, Result};

/// Returns an error for this setting unless `is_valid` is `true`.
pub(crate) fn check(
    is_valid: bool,
    name: &'static str,
    value: impl ToString,
    why: &'static str,
) -> Result<()> {
    if is_valid { Ok(()) } else { Err(Error::invalid_config(name, value, why)) }
}

/// Parses the value of a property.
fn parse<T: FromStr>(name: &'static str, value: &str) -> Result<T> {
    value
        .trim()
        .parse()
        .map_err(|_| Error::invalid_config(name, value, "it has the wrong type for this setting"))
}

/// Parses `true` or `false`, ignoring case, as Kafka does.
fn parse_bool(name: &'static str, value: &str) -> Result<bool> {
    parse(name, &value.to_ascii_lowercase())
        .map_err(|_| Error::invalid_config(name, value, "it must be true or false"))
}

/// Calls `set` for each property. A property that appears twice is an error.
fn each_once<'a>(
    properties: impl IntoIterator<Item = (&'a str, &'a str)>,
    mut set: impl FnMut(&'a str, &'a str) -> Result<()>,
) -> Result<()> {
    let mut seen = std::collections::HashSet::new();
    for (name, value) in properties {
        if !seen.insert(name) {
            return Err(Error::invalid_config("property", name, "it is given twice"));
        }
        set(name, value)?;
    }
    Ok(())
}

fn unknown(name: &str) -> Error {
    let why = match name {
        "bootstrap.servers" => {
            "logstead has no setting with this name, because there is no broker; give Store::open a directory"
        }
        "message.timeout.ms" => {
            "logstead has no setting with this name; set the producer's delivery.timeout.ms"
        }
        _ => "logstead has no setting with this name",
    };
    Error::invalid_config("property", name, why)
}
