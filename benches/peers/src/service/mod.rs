//! Workloads of a running service, each beside the stores or the code that a program could use instead.

mod aborts;
mod busy;
mod cipher;
mod cold;
mod commits;
mod count;
mod delay;
mod events;
mod journal;
mod nexmark;
mod pipeline;
mod replay;
mod table;
mod transactions;
mod views;

use std::path::Path;
use std::time::Duration;

use logstead::stream::Builder;
use logstead::{RecordRef, Store, Topic};
use rusqlite::Connection;

use crate::step::{Group, rate_of};

pub const GROUPS: &[Group] = &[
    pipeline::GROUP,
    pipeline::LONG,
    cold::GROUP,
    aborts::GROUP,
    delay::GROUP,
    commits::GROUP,
    journal::USERS,
    journal::OPEN,
    transactions::GROUP,
    cipher::GROUP,
    events::DURABLE,
    events::COMMAND,
    busy::GROUP,
    events::RELAXED,
    events::READ,
    replay::GROUP,
    views::PAGES,
    views::INDEX,
    views::UPDATE,
    table::GROUP,
    count::GROUP,
    nexmark::GROUP,
];

/// Opens a database with a write-ahead log, which it syncs at each commit or never.
fn sqlite(dir: &Path, is_durable: bool, schema: &str) -> Connection {
    let db = Connection::open(dir.join("sqlite")).unwrap();
    let synchronous = if is_durable { "FULL" } else { "OFF" };
    db.execute_batch(&format!("PRAGMA journal_mode = WAL; PRAGMA synchronous = {synchronous}; {schema}"))
        .unwrap();
    db
}

/// Passes all records of a topic to a function, one partition after the other.
fn scan(topic: &Topic, mut see: impl FnMut(RecordRef<'_>)) {
    for partition in 0..topic.partitions() {
        for records in topic.partition(partition as i32).unwrap().scan(0) {
            records.unwrap().iter().for_each(&mut see);
        }
    }
}

/// Returns the records per second of an application, from its start until it has committed all of them.
fn rate_of_app(app: Builder, store: &Store, records: u64) -> f64 {
    rate_of(records, || {
        let running = app.start(store).unwrap();
        assert!(running.wait_caught_up(Duration::MAX).unwrap());
        running.stop().unwrap();
    })
}
