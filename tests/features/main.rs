//! What `src/features` promises: event stores, stream processing, worker pools, timers, typed topics and encryption.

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

mod encryption;
mod events;
mod guides;
mod jobs;
mod recovery;
mod roles;
mod stream;
mod table;
mod typed;
mod values;
