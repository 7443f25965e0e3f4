//! A model with real threads: the parts of a service work on one store, beside administration and a failing disk.
//!
//! A *run* has a few *lives*, each from an open of the store to a close, a kill, a power cut or a backup. The last life
//! is calm: all actors catch up, and their results must add up. A seed decides the plan, but not the schedule.
//!
//! | file | job |
//! |---|---|
//! | `plan.rs` | draws the actors, the settings and the endings of a run |
//! | `actors/` | what the threads do and what they must have achieved, one file for each subject |
//! | `ledger.rs` | how sure each record, timer and command is |
//! | `world.rs` | what outlasts a life: the ledgers, the clock, the story and the failures |
//! | `life.rs` | the open store, and which errors have a cause in it |
//! | `endings.rs` | ends a life, and returns the disk of the next one |
//! | `run.rs` | starts the threads, moves the clock, and notices a hang |
//!
//! To add an actor, write its two functions like their neighbours in `actors/`, and add it to `actors::ALL`.

mod actors;
mod endings;
mod ledger;
mod life;
mod plan;
mod run;
mod world;

use std::sync::Mutex;

use crate::common::{Random, cases, in_parallel, plain_or, seed};

#[test]
fn all_adds_up_in_the_last_life() {
    let runs = plain_or(3, cases(12, 200));
    let first_seed = Random(seed()).next();
    let only_plan =
        std::env::var("LOGSTEAD_PLAN").ok().map(|text| text.parse().expect("LOGSTEAD_PLAN: a number"));
    let failed_runs = Mutex::new(Vec::new());
    in_parallel(runs, |number| {
        let plan_seed = only_plan.unwrap_or(first_seed.wrapping_add(number as u64));
        if let Err(report) = run::execute(plan_seed) {
            eprintln!("run {number} has failed; repeat it with LOGSTEAD_PLAN={plan_seed}\n{report}\n");
            failed_runs.lock().unwrap().push(number);
        }
    });
    let failed_runs = failed_runs.into_inner().unwrap();
    assert!(failed_runs.is_empty(), "of {runs} runs, these have failed: {failed_runs:?}");
}
