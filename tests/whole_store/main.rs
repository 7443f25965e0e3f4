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
mod log;
mod outcome;
mod plan;
mod reference;
mod run;
mod steps;
mod world;

use std::sync::Mutex;

use common::{Random, cases, in_parallel, plain_or, seed};
use plan::Plan;
use run::Tally;

#[test]
fn each_answer_is_that_of_the_reference() {
    let runs = plain_or(40, cases(1_000, 3_000));
    let first_seed = Random(seed()).next();
    let tally = Mutex::new(Tally::default());
    in_parallel(runs, |number| {
        let plan = Plan::draw(first_seed.wrapping_add(number as u64));
        let run = run::execute(&plan);
        tally.lock().unwrap().add(number, plan, run);
    });
    let tally = tally.into_inner().unwrap();
    println!("{}", tally.statistics());
    let failures = tally.shrunk_failures();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}
