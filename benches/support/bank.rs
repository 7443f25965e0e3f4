//! The event store whose times `events.rs` measures, and whose instructions are counted with `walk.rs`.
#![allow(dead_code, reason = "each benchmark uses only a part of this module")]

use std::time::{Duration, Instant};

use logstead::codec::Json;
use logstead::events::{Aggregates, Event, EventType, Events, Query, TypedAggregate, TypedView, ViewConfig};
use logstead::{Durability, Store, TopicConfig};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::support;

pub const EVENTS_PER_STREAM: u64 = 100;
pub const CENTS: u64 = 250;

#[derive(Serialize, Deserialize)]
pub enum Change {
    Deposited { cents: u64, currency: String, reference: String },
}

impl EventType for Change {}

pub fn deposit() -> Change {
    Change::Deposited { cents: CENTS, currency: "EUR".to_owned(), reference: "invoice-2024-0001".to_owned() }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Account {
    pub cents: u64,
}

impl TypedAggregate for Account {
    type Event = Change;

    fn apply(&mut self, Change::Deposited { cents, .. }: &Change) {
        self.cents += cents;
    }
}

pub fn decide(_: &Account) -> logstead::Result<[Change; 1]> {
    Ok([deposit()])
}

/// The files of an event store.
pub struct Bank {
    dir: TempDir,
    durability: Durability,
    streams: Vec<String>,
}

impl Bank {
    pub fn new(durability: Durability, streams: u64) -> Bank {
        let streams = (0..streams).map(|number| format!("account-{number}")).collect();
        Bank { dir: support::temp_dir(), durability, streams }
    }

    /// Each event is an append of its own, as commands leave them.
    pub fn filled(streams: u64) -> Bank {
        let bank = Bank::new(Durability::PageCache, streams);
        bank.with_events(|_, events| bank.append(events, streams * EVENTS_PER_STREAM));
        bank
    }

    /// Opens the store for `work`, and closes it.
    pub fn with_events<T>(&self, work: impl FnOnce(&Store, &Events) -> T) -> T {
        let store = Store::open(self.dir.path()).unwrap();
        let config = TopicConfig::default().durability(self.durability);
        let done = work(&store, &Events::open_with(&store, "bank", config).unwrap());
        store.close().unwrap();
        done
    }

    /// Returns the time of `count` writes to the streams in turn. `write` adds an event to a stream with this version.
    fn write(&self, events: &Events, count: u64, write: impl Fn(&str, u64)) -> Duration {
        let stored = || self.streams.iter().map(|stream| events.version(stream).unwrap()).sum::<u64>();
        let streams = self.streams.len() as u64;
        let before = stored();
        let start = Instant::now();
        for number in before..before + count {
            write(&self.streams[(number % streams) as usize], number / streams);
        }
        let time = start.elapsed();
        assert_eq!(stored(), before + count);
        time
    }

    pub fn append(&self, events: &Events, count: u64) -> Duration {
        self.write(events, count, |stream, version| {
            events.append(stream, version, [Event::encode(&deposit())]).unwrap();
        })
    }

    pub fn execute(&self, events: &Events, accounts: &Aggregates<Account>, count: u64) -> Duration {
        self.write(events, count, |stream, version| {
            assert_eq!(accounts.execute(stream, decide).unwrap().cents, (version + 1) * CENTS);
        })
    }

    pub fn scan(&self, store: &Store) -> Duration {
        let partition = store.topic("bank").unwrap().partition(0).unwrap();
        let mut count = 0;
        let start = Instant::now();
        for records in partition.scan(0) {
            for record in &records.unwrap() {
                std::hint::black_box((record.offset(), record.key(), record.value()));
                count += 1;
            }
        }
        let time = start.elapsed();
        assert_eq!(count, self.streams.len() as u64 * EVENTS_PER_STREAM);
        time
    }

    pub fn load(&self, events: &Events) -> Duration {
        let accounts = events.aggregates::<Account>();
        // The first search after opening reads the index.
        events.version(&self.streams[0]).unwrap();
        let start = Instant::now();
        for stream in &self.streams {
            assert_eq!(accounts.load(stream).unwrap().cents, EVENTS_PER_STREAM * CENTS);
        }
        start.elapsed()
    }

    pub fn replay(&self, events: &Events) -> Duration {
        let mut total = Account::default();
        let start = Instant::now();
        for event in events.read(&Query::all(), ..).unwrap() {
            total.apply(&event.unwrap().decode().unwrap());
        }
        let time = start.elapsed();
        assert_eq!(total.cents, self.streams.len() as u64 * EVENTS_PER_STREAM * CENTS);
        time
    }

    /// Builds a view, and deletes it again.
    pub fn project(&self, store: &Store, events: &Events) -> Duration {
        let start = Instant::now();
        let view = events.view_with("accounts", Query::all(), ViewConfig::new(Json), |event, rows| {
            let mut account: Account = rows.get(event.stream())?.unwrap_or_default();
            account.apply(&event.decode()?);
            Ok(rows.put(event.stream(), &account)?)
        });
        let view: TypedView<String, Account> = view.unwrap();
        view.update().unwrap();
        store.sync().unwrap();
        let time = start.elapsed();
        for stream in &self.streams {
            assert_eq!(view.get(stream.as_str()).unwrap().unwrap().cents, EVENTS_PER_STREAM * CENTS);
        }
        drop(view);
        store.delete_topic("bank.view.accounts").unwrap();
        time
    }
}
