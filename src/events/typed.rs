//! Events that are types with `serde`. The name of the variant is the kind, and its content is the data, as JSON.

use std::any::type_name;
use std::error::Error as StdError;

use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserializer, Serialize};
use serde_json::{Map, Value};

use super::{Aggregate, Event, RecordedEvent};
use crate::Result;
use crate::codec::{Codec, CodecError, Json};

/// A type whose values are events. It needs the feature `serde`.
///
/// For an enum, the kind of an event is the name of its variant, which `#[serde(rename)]` can change. The data is the
/// content of the variant as JSON. Other types, including enums with `#[serde(tag)]`, are stored whole, with the name
/// of the type as their kind.
///
/// ```
/// use logstead::events::{Event, EventType, Events};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Debug, PartialEq, Serialize, Deserialize)]
/// enum Change {
///     Booked { day: u32, guest: String },
///     Closed,
/// }
///
/// impl EventType for Change {
///     fn upgrade(kind: &mut String, data: &mut serde_json::Value) {
///         if kind == "reserved" {
///             *kind = "Booked".to_owned();
///             data["guest"] = "unknown".into();
///         }
///     }
/// }
///
/// let events = Events::open(&logstead::Store::in_memory()?, "hotel")?;
/// events.append("room-7", 0, [Event::new("reserved", r#"{"day":3}"#), Event::encode(&Change::Closed)])?;
/// assert_eq!(events.get(0)?.unwrap().decode::<Change>()?, Change::Booked { day: 3, guest: "unknown".into() });
/// assert_eq!(events.get(1)?.unwrap().kind(), "Closed");
/// # Ok::<(), logstead::Error>(())
/// ```
pub trait EventType: Serialize + DeserializeOwned {
    /// Returns the tags of this event. By default it has none.
    fn tags(&self) -> Vec<String> {
        Vec::new()
    }

    /// Converts an event that an earlier version of the program has stored into the current form. It is called for each
    /// event before it is decoded. The stored event does not change.
    fn upgrade(kind: &mut String, data: &mut Value) {
        let _ = (kind, data);
    }
}

/// An [`Aggregate`] whose events are an [`EventType`], so that it needs no `encode` and `decode`. It needs the feature
/// `serde`. The [guide](crate::guide::events) begins with an example.
pub trait TypedAggregate: Clone + Default {
    /// The events that change the state.
    type Event: EventType;

    /// Changes the state as the event says. It cannot refuse an event, because the event has already happened.
    fn apply(&mut self, event: &Self::Event);
}

impl<A: TypedAggregate> Aggregate for A {
    type Event = <A as TypedAggregate>::Event;

    fn apply(&mut self, event: &Self::Event) {
        TypedAggregate::apply(self, event);
    }

    fn encode(event: &Self::Event) -> Event {
        Event::encode(event)
    }

    fn decode(event: &RecordedEvent) -> Result<Self::Event, Box<dyn StdError + Send + Sync>> {
        decode(event)
    }
}

impl Event {
    /// Creates an event from a value, with its tags. If the value cannot be encoded, or could not be decoded again, the
    /// append returns [`ErrorKind::UnencodableEvent`](crate::ErrorKind::UnencodableEvent). An example is a float that
    /// is NaN.
    pub fn encode<T: EventType>(value: &T) -> Event {
        match encode(value) {
            Ok(event) => Event { tags: value.tags(), ..event },
            Err(why) => {
                Event { unencodable: Some((type_name::<T>(), why.to_string())), ..Event::new("", "") }
            }
        }
    }
}

impl RecordedEvent {
    /// Returns the event as a value, after [`EventType::upgrade`].
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnknownEvent`](crate::ErrorKind::UnknownEvent) if it is no value of this type.
    pub fn decode<T: EventType>(&self) -> Result<T> {
        decode(self).map_err(|why| self.undecodable(&why))
    }
}

fn encode<T: EventType>(value: &T) -> Result<Event, CodecError> {
    let json = serde_json::to_value(value)?;
    // An event that cannot be decoded would make its stream unreadable for ever.
    T::deserialize(&json).map_err(|why| format!("its JSON could not be read again ({why})"))?;
    if !is_enum::<T>() {
        let path = type_name::<T>().split('<').next().unwrap_or_default();
        return Ok(Event::new(path.rsplit("::").next().unwrap_or(path), Json.to_vec(&json)?));
    }
    let variant = match json {
        Value::String(kind) => return Ok(Event::new(kind, "")),
        Value::Object(variant) => variant.into_iter().next(),
        _ => None,
    };
    let (kind, data) = variant.ok_or("its JSON does not name a variant")?;
    Ok(Event::new(kind, Json.to_vec(&data)?))
}

fn decode<T: EventType>(event: &RecordedEvent) -> Result<T, CodecError> {
    let mut kind = event.kind().to_owned();
    let mut data: Value = if event.data().is_empty() { Value::Null } else { Json.decode(event.data())? };
    T::upgrade(&mut kind, &mut data);
    Ok(T::deserialize(if is_enum::<T>() { Value::Object(Map::from_iter([(kind, data)])) } else { data })?)
}

/// Returns whether the type is an enum in serde's default representation.
fn is_enum<T: DeserializeOwned>() -> bool {
    let mut is_enum = false;
    let _ = T::deserialize(EnumProbe(&mut is_enum));
    is_enum
}

/// A deserializer that notes whether it is asked for an enum, and always fails.
struct EnumProbe<'p>(&'p mut bool);

impl<'de> Deserializer<'de> for EnumProbe<'_> {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom(""))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = true;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
