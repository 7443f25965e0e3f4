//! Runs the command `logstead` as a user does, with valid and invalid input, and reads its output.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test looks at files as they are"
)]

#[path = "../common/mod.rs"]
mod common;

mod admin;
mod archive;
mod damage;
mod dead_letters;
mod encryption;
mod export;
mod failures;
mod features;
mod follow;
mod inbox;
#[cfg(target_os = "linux")]
mod manual;
#[cfg(target_os = "linux")]
mod memory_maps;
mod ordinary_files;
mod queues;
mod read;
mod shell;
mod tables;
mod texts;
mod three_ways;
mod timers;
mod usage;
mod write;
