//! Tests of the bridge against a real broker. They are one program, so that they can share that broker.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod broker;
mod changes;
mod common;
mod exactly_once;
mod failures;
mod moving;
mod proxy;
mod secure;
mod speed;
