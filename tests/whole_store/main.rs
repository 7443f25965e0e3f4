//! One model of the whole store: random calls on long-lived handles of a writer, its readers and a checkpoint, each
//! compared with a plain reference.
//!
//! | file | job |
//! |---|---|
//! | `plan.rs` | draws the settings and the steps of a run; `../common/settings.rs` draws those of a topic |
//! | `steps/` | the calls, one file for each subject |
//! | `world.rs` | the stores and the handles that are kept |
//! | `reference.rs`, `log.rs` | what the manual allows as an answer |
//! | `run.rs` | runs a plan, shrinks one that fails, and counts |
//! | `calls.rs` | compares the steps with the public API |
//! | `ledger/` | a second model, for crashes and disk errors inside calls, which leave no exact answer |
//! | `threads/` | a third model, with services on real threads |
//! | `found.rs` | short cases that the random runs meet too rarely |
//!
//! To add a step, write a function like its neighbours in `steps/`, and add it to the table of that file.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests may panic and access files directly"
)]

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/settings.rs"]
mod settings;
#[path = "../common/tasks.rs"]
mod tasks;

mod calls;
mod found;
mod ledger;
mod log;
mod outcome;
mod plan;
mod reference;
mod run;
mod steps;
mod threads;
mod world;

use common::{cases, plain_or};

#[test]
fn each_answer_is_that_of_the_reference() {
    run::check::<world::World>(plain_or(20, cases(500, 3_000)));
}

#[test]
fn no_crash_or_disk_error_takes_what_the_ledger_is_certain_of() {
    run::check::<ledger::World>(plain_or(14, cases(350, 3_000)));
}
