//! The aggregate with which commands and types are tested.

use std::error::Error;
use std::time::Duration;

use logstead::Store;
use logstead::events::{EventType, Events, TypedAggregate, Upgrade};
use logstead::testing::SimDisk;
use serde::{Deserialize, Serialize};

use crate::common::manual_on;

pub(super) type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Change {
    Booked { day: u32 },
    Cleared,
}

impl EventType for Change {
    fn tags(&self) -> Vec<String> {
        match self {
            Change::Booked { day } => vec![format!("day:{day}")],
            Change::Cleared => Vec::new(),
        }
    }

    const UPGRADES: &[Upgrade] = &[|kind, data| {
        if kind == "reserved" {
            (*kind, *data) = ("Booked".to_owned(), serde_json::json!({ "day": data.take() }));
        }
    }];
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Room {
    pub(super) days: Vec<u32>,
    /// How many events were applied since the last snapshot was loaded.
    #[serde(skip)]
    pub(super) applied: u32,
}

impl PartialEq for Room {
    fn eq(&self, other: &Room) -> bool {
        self.days == other.days
    }
}

impl TypedAggregate for Room {
    type Event = Change;

    fn apply(&mut self, change: &Change) {
        self.applied += 1;
        match change {
            Change::Booked { day } => self.days.push(*day),
            Change::Cleared => self.days.clear(),
        }
    }
}

pub(super) fn book(day: u32) -> impl Fn(&Room) -> Result<[Change; 1], Failure> + Copy {
    move |room| if room.days.contains(&day) { Err("taken".into()) } else { Ok([Change::Booked { day }]) }
}

/// Opens an event store that syncs only for blocking calls and in `Store::maintain`.
pub(super) fn open_manual(disk: &SimDisk) -> (Store, Events) {
    let store = manual_on(disk).open("/data").unwrap();
    let events = Events::open(&store, "hotel").unwrap();
    (store, events)
}

/// Opens an event store whose threads sync.
pub(super) fn open_threaded() -> (Store, Events) {
    let store = Store::options().disk(&SimDisk::new(1)).open("/data").unwrap();
    let config = logstead::TopicConfig::default().flush_interval(Duration::from_secs(3_600));
    let events = Events::open_with(&store, "hotel", config).unwrap();
    (store, events)
}
