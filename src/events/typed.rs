//! Events that are types with `serde`. The name of the variant is the kind, and its content is the data, as JSON.

use std::any::type_name;
use std::error::Error as StdError;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::serde_form::Form;
use super::{Aggregate, Event, RecordedEvent};
use crate::Result;
use crate::codec::{Codec, CodecError, Json};

/// A type whose values are events. It needs the feature `serde`.
///
/// For an enum, the kind of an event is the name of its variant, which `#[serde(rename)]` can change. The data is the
/// content of the variant as JSON, or the whole value if the enum has `#[serde(tag)]`. Other types, including enums
/// with `#[serde(untagged)]`, are stored whole, with the name of the type as their kind.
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
    let variant = match (Form::of::<T>(), json) {
        (Form::Enum(_), Value::String(kind)) => return Ok(Event::new(kind, "")),
        (Form::Enum(_), Value::Object(variant)) => variant.into_iter().next(),
        (Form::Enum(_), _) => None,
        (Form::Tagged(tag), json) => json[tag].as_str().map(str::to_owned).map(|kind| (kind, json)),
        (Form::Other, json) => {
            let path = type_name::<T>().split('<').next().unwrap_or_default();
            Some((path.rsplit("::").next().unwrap_or(path).to_owned(), json))
        }
    };
    let (kind, data) = variant.ok_or("its JSON does not name a variant")?;
    Ok(Event::new(kind, Json.to_vec(&data)?))
}

fn decode<T: EventType>(event: &RecordedEvent) -> Result<T, CodecError> {
    let mut kind = event.kind().to_owned();
    let mut data: Value = if event.data().is_empty() { Value::Null } else { Json.decode(event.data())? };
    T::upgrade(&mut kind, &mut data);
    let is_enum = matches!(Form::of::<T>(), Form::Enum(_));
    Ok(T::deserialize(if is_enum { Value::Object(Map::from_iter([(kind, data)])) } else { data })?)
}
