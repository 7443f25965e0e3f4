//! A release that reads the events of an earlier one: it adds a field, renames an event type and a field, splits one
//! event and skips another.
//!
//! An event goes through `split` first. If that returns `None`, it goes through `UPGRADES` and then `RENAMED`.
//! Positions and versions count the stored events. After a rollback, the older release refuses a converted kind.

use logstead::Store;
use logstead::codec::CodecError;
use logstead::events::{Event, EventType, Events, Query, Upgrade};
use serde::{Deserialize, Serialize};
use std::error::Error;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Change {
    Registered { name: String },
    Moved { city: String },
    Welcomed { cents: u64 },
    Left { reason: Option<String> }, // it had no fields
}

impl EventType for Change {
    const RENAMED: &[(&str, &str)] = &[("Greeted", "Welcomed")];

    const UPGRADES: &[Upgrade] = &[|kind, data| {
        if kind != "Greeted" {
            return;
        }
        if let Some(euros) = data["euros"].take().as_u64() {
            data["cents"] = (euros * 100).into();
        }
    }];

    fn split(kind: &str, data: &[u8]) -> Result<Option<Vec<Change>>, CodecError> {
        #[derive(Deserialize)]
        struct SignedUp {
            name: String,
            city: String,
        }

        Ok(match kind {
            "SignedUp" => {
                let SignedUp { name, city } = serde_json::from_slice(data)?;
                Some(vec![Change::Registered { name }, Change::Moved { city }])
            }
            "Pinged" => Some(Vec::new()), // it no longer matters
            _ => None,
        })
    }
}

/// Returns an error for each event of these streams that the type cannot read. Run it before each release, on a
/// checkpoint of the real store or on `Store::open_read_only`.
fn undecodable<T: EventType>(events: &Events, streams: &str) -> logstead::Result<Vec<logstead::Error>> {
    let mut errors = Vec::new();
    for event in events.read(&Query::stream_prefix(streams), ..)? {
        errors.extend(event?.decode_all::<T>().err());
    }
    Ok(errors)
}

fn main() -> Result<(), Box<dyn Error>> {
    let events = Events::open(&Store::in_memory()?, "shop")?.with_type::<Change>();
    let of_the_first_version = [
        Event::new("SignedUp", r#"{"name":"Ada","city":"London"}"#),
        Event::new("Greeted", r#"{"euros":5}"#),
        Event::new("Pinged", ""),
        Event::new("Left", ""),
    ];
    events.append("customer-7", 0, of_the_first_version)?;

    let read = |kind| -> logstead::Result<Vec<Change>> {
        events.read(&Query::kinds([kind]), ..)?.next().expect("the query finds the old event")?.decode_all()
    };
    assert_eq!(read("Welcomed")?, [Change::Welcomed { cents: 500 }]);
    assert_eq!(read("Left")?, [Change::Left { reason: None }]);
    assert_eq!(
        read("Moved")?,
        [Change::Registered { name: "Ada".into() }, Change::Moved { city: "London".into() }]
    );

    assert!(undecodable::<Change>(&events, "customer-")?.is_empty());
    events.append("customer-8", 0, [Event::new("Refunded", "")])?;
    let errors = undecodable::<Change>(&events, "customer-")?;
    assert_eq!(errors.len(), 1);
    assert!(errors[0].to_string().contains(r#"position 4 of event store "shop" (kind "Refunded")"#));
    Ok(())
}
