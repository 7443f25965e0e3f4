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

mod advice;
mod advice_of_features;
mod archive;
mod awaited;
mod backup;
mod bad_input;
mod broker;
mod cases;
mod catalog;
mod checkpoint_cut;
mod cleaning;
mod codecs;
mod compaction;
mod consumer;
mod failures;
mod follow;
mod foreign;
mod groups;
mod handover;
mod idioms;
mod inbox;
mod jobs;
mod keys;
mod last_handle;
mod names;
mod open_transactions;
mod own_clock;
mod page_cache;
mod panics;
mod pool;
mod positions;
mod producer;
mod quiet;
mod refresh;
mod resume;
mod retention;
mod settings;
mod space;
mod standby;
mod stored_batches;
mod table;
mod threads;
mod transactions;
mod upgrade;
mod waiting;
mod walk;
