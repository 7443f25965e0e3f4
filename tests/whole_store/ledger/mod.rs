//! The model for calls that have no exact answer: a crash or a disk error can strike inside any of them.
//!
//! Each record has an entry in a ledger, which says how certain it is. Whatever a reader returns is compared with its
//! entry, and an audit requires each certain record, unless the manual lets the store remove it. At the end of a run
//! the disk is healthy, and everything must work again.
//!
//! | file | job |
//! |---|---|
//! | `plan.rs` | draws the settings and the steps of a run |
//! | `steps/` | the calls, one file for each subject |
//! | `world.rs` | the store and the handles that are kept |
//! | `lives.rs`, `trap.rs` | how the store is opened, and how its process dies inside a call |
//! | `mishap.rs` | outages, and crashes inside an archiver, a restore or a repair |
//! | `answers.rs` | which errors a call may return |
//! | `entries.rs`, `records.rs` | the ledger, and the records of its entries |
//! | `audit.rs`, `removal.rs` | reads a whole store; why a record may be missing |
//!
//! A step can end at each call, so it notes what the call may do before it, and what it has done afterwards.

mod answers;
mod audit;
mod entries;
mod lives;
mod mishap;
mod plan;
mod records;
mod removal;
mod steps;
mod trap;
mod world;

pub(crate) use world::World;

use crate::outcome::{Outcome, Stop};
use crate::plan::{Dice, Plan};
use crate::run::Model;
use crate::world::note;
use steps::Step;

impl Model for World {
    type Settings = plan::Settings;

    const LAST: &Step = steps::LAST;

    fn steps() -> impl Iterator<Item = &'static Step> {
        steps::all()
    }

    fn draw(seed: u64) -> Plan<World> {
        plan::draw(seed)
    }

    fn begin(settings: &plan::Settings) -> World {
        World::new(settings)
    }

    fn take(&mut self, step: &Step, dice: &mut Dice) -> Outcome {
        const STEP_MS: u64 = 10;
        note!(self, "{}:", step.name);
        self.advance(STEP_MS);
        let opened = if steps::needs_store(step) { self.open() } else { Ok(()) };
        let outcome = opened.and_then(|()| (step.run)(self, dice));
        if let Some((crash, disk)) = self.trap.remains()
            && !matches!(outcome, Err(Stop::Failed(_) | Stop::Wrong { .. }))
        {
            self.continue_after(crash, disk);
        }
        outcome
    }

    fn trace(&mut self) -> &mut Vec<String> {
        &mut self.trace
    }

    fn end(&mut self) {
        self.end_faults();
        self.drop_stores();
    }
}
