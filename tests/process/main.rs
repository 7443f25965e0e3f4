//! Tests that start or kill processes, or that measure or change a whole process.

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

mod archive;
mod backup_beside;
#[cfg(all(target_os = "linux", not(logstead_portable)))]
mod commits;
mod follow_kill;
mod fork;
mod full_disk;
mod host;
#[cfg(all(target_os = "linux", not(logstead_portable)))]
mod idle;
mod in_use;
mod inbox;
mod jobs;
mod kill;
mod many_stores;
mod memory;
#[cfg(unix)]
mod modes;
mod mounts;
mod open_files;
#[cfg(target_os = "linux")]
mod page_cache;
mod power_cut;
mod queue;
mod settings;
