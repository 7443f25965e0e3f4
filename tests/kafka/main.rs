//! Compares logstead with Kafka's own classes and brokers: see `README.md`. A plain `cargo test` does not build this
//! program, so tests that need no Java belong in `tests/api/kafka`.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests may panic and access files directly"
)]

#[cfg(feature = "cli")]
#[allow(dead_code, unreachable_pub, reason = "the tests use only a part of the example")]
#[path = "../../examples/adopt.rs"]
mod adopt;
#[path = "../common/mod.rs"]
mod common;
#[allow(dead_code, unreachable_pub, reason = "the tests use only a part of the example")]
#[path = "../../examples/dump.rs"]
mod dump;

mod archive;
mod assignors;
#[cfg(feature = "cli")]
mod brokers;
mod compaction;
mod consumers;
#[cfg(feature = "cli")]
mod dump_log;
mod groups;
mod mixed;
mod ours;
mod producers;
mod retention;
mod same;
mod support;
mod theirs;
mod transactions;
