//! The optional features: event stores, stream processing, encryption, metrics and tracing.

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

mod encryption;
mod events;
mod figures;
mod guides;
mod stream;
mod typed;
mod values;
