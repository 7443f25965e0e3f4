//! The rules of the service: a room has at most one guest on each day.

use std::collections::BTreeMap;

use logstead::events::{EventType, TypedAggregate, Upgrade};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    Booked { room: u32, day: u32, guest: String },
    Paid { room: u32, day: u32 },
    Cancelled { room: u32, day: u32, by: Canceller },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Canceller {
    Guest,
    Deadline,
    /// The first version of the event did not say.
    Unknown,
}

impl Change {
    /// Names the room and the day.
    pub(crate) fn tag(&self) -> String {
        let (Change::Booked { room, day, .. }
        | Change::Paid { room, day }
        | Change::Cancelled { room, day, .. }) = self;
        format!("room-{room}/day-{day}")
    }
}

impl EventType for Change {
    const RENAMED: &[(&str, &str)] = &[("Reserved", "Booked")];

    fn tags(&self) -> Vec<String> {
        vec![self.tag()]
    }

    /// The first version of the service called the guest `name`, and did not store who has cancelled.
    const UPGRADES: &[Upgrade] = &[|kind, data| {
        let Some(fields) = data.as_object_mut() else { return };
        if let Some(name) = fields.remove("name") {
            fields.insert("guest".to_owned(), name);
        }
        if kind == "Cancelled" {
            fields.entry("by").or_insert("Unknown".into());
        }
    }];
}

/// Why a request has failed.
#[derive(Debug)]
pub(crate) enum Failure {
    Refused(&'static str),
    Store(logstead::Error),
}

impl From<logstead::Error> for Failure {
    fn from(error: logstead::Error) -> Failure {
        Failure::Store(error)
    }
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Room {
    /// By day.
    guests: BTreeMap<u32, String>,
}

impl TypedAggregate for Room {
    type Event = Change;

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Booked { day, guest, .. } => self.guests.insert(*day, guest.clone()),
            Change::Paid { .. } => None,
            Change::Cancelled { day, .. } => self.guests.remove(day),
        };
    }
}

impl Room {
    pub(crate) fn book(&self, room: u32, day: u32, guest: &str) -> Result<[Change; 1], Failure> {
        match self.guests.get(&day) {
            None => Ok([Change::Booked { room, day, guest: guest.to_owned() }]),
            Some(_) => Err(Failure::Refused("the room is taken on this day")),
        }
    }

    pub(crate) fn pay(&self, room: u32, day: u32, guest: &str) -> Result<[Change; 1], Failure> {
        self.check_guest(day, guest).map(|()| [Change::Paid { room, day }])
    }

    pub(crate) fn cancel(&self, room: u32, day: u32, guest: &str) -> Result<[Change; 1], Failure> {
        self.check_guest(day, guest).map(|()| [Change::Cancelled { room, day, by: Canceller::Guest }])
    }

    fn check_guest(&self, day: u32, guest: &str) -> Result<(), Failure> {
        if self.guests.get(&day).is_some_and(|booked| booked == guest) {
            Ok(())
        } else {
            Err(Failure::Refused("this guest has no booking on this day"))
        }
    }
}
