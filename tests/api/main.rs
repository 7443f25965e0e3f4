//! What the public API promises: topics, producers, consumers, groups, transactions, retention, compaction,
//! searches by key, statistics and metrics, checkpoints and read-only stores.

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
#[path = "../common/waiting.rs"]
mod waiting;

mod backup;
mod consuming;
mod errors;
mod figures;
mod interface;
mod kafka;
mod other_processes;
mod producing;
mod retention;
mod store;
mod topics;
