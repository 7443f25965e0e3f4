//! Crashes, failing disks, damaged files and random schedules on the simulated disk, compared with plain models.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests may panic and access files directly"
)]

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/settings.rs"]
mod settings;
#[path = "../common/tasks.rs"]
mod tasks;
#[path = "../common/waiting.rs"]
mod waiting;

mod archive;
mod beside;
mod chains;
mod clock_model;
mod closing;
mod commands_crash;
mod costs;
mod crash_states;
mod damage;
mod damage_unknown;
mod deadline_model;
mod events_crash;
mod every_feature;
mod exactly_once;
mod failing_once;
mod faults;
mod fuzz_seeds;
mod group_model;
mod growth;
mod inbox;
mod interrupted;
mod journal;
mod killed;
mod load;
mod lost_files;
mod marks;
mod model;
mod outside;
mod positions_model;
mod queue;
mod range_model;
mod reading_model;
mod resume_model;
mod retention_crash;
mod retention_model;
mod rot;
mod shards;
mod streams_crash;
mod transaction_faults;
mod transient_errors;
mod unknown_outcomes;
mod unsynced_limit;
mod wasted_work;
mod windows;
