//! Checkpoints. Each copy is audited after a power cut.

use logstead::testing::{FaultOp, SimDisk};

use super::{Step, faults, reading, step};
use crate::ledger::audit::Audit;
use crate::ledger::world::{Health, World};
use crate::outcome::{Outcome, Stop};
use crate::plan::Dice;
use crate::world::COPY_DIR;

pub(super) const CHECKPOINT: Step = step!(checkpoint, 1);
pub(super) const STEPS: &[Step] = &[CHECKPOINT, step!(checkpoint_of_reader, 1)];

pub(super) fn audit_copy(world: &mut World, dice: &mut Dice, disk: &SimDisk, dir: &str) -> Outcome {
    let disk = disk.crash(dice.next());
    world.verify(&disk, dir)?;
    let copy = world.options_on(&disk).open(dir)?;
    copy.sync()?;
    world.audit(dice, &copy, Audit::Copy).map(drop)
}

fn checkpoint(world: &mut World, dice: &mut Dice) -> Outcome {
    world.call("checkpoint", world.store().checkpoint(COPY_DIR))?;
    audit_copy(world, dice, &world.disk.clone(), COPY_DIR)
}

pub(super) fn checkpoint_of_reader(world: &mut World, dice: &mut Dice) -> Outcome {
    // The limits state that a reader lags behind the writer then.
    if world.may_have_unpublished_end && world.health != Health::Sound {
        return Err(Stop::Impossible);
    }
    let reader = reading::reader(world, dice)?;
    let may_have_failed_before = world.may_have_lost_pages;
    // The reader syncs files of the writer, which must learn of a failure.
    if dice.one_in(3) {
        faults::plan_outage(world, dice, FaultOp::SyncData, 8);
    }
    let mut dir = COPY_DIR.to_owned();
    // The failure model states that the checkpoint can have records that a recovery drops, if the reader has not seen
    // the failure itself.
    if may_have_failed_before {
        dir = format!("{COPY_DIR}-{}", world.next_number());
    }
    let made = reader.checkpoint(&dir);
    if reading::drops_outdated_reader(world, &made) {
        return checkpoint_of_reader(world, dice);
    }
    world.call("checkpoint", made)?;
    audit_copy(world, dice, &world.disk.clone(), &dir)
}
