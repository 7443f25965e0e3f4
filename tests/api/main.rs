//! What the public API promises: topics, producers, consumers, groups, transactions, retention, compaction,
//! searches by key, worker pools, checkpoints and read-only stores.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests may panic and access files directly"
)]

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/tasks.rs"]
mod tasks;

mod backup;
mod consuming;
mod errors;
mod interface;
mod jobs;
mod kafka;
mod other_processes;
mod producing;
mod retention;
mod store;
mod table;
mod topics;
mod waiting;
