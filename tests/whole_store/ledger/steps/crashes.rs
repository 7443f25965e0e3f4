//! Closes, kills and power cuts, between calls and inside them.

use super::{Step, step, writing};
use crate::ledger::trap::{Crash, Trap};
use crate::ledger::world::{Health, World, add};
use crate::outcome::{Outcome, require_equal};
use crate::plan::Dice;
use crate::world::DIR;

pub(super) const SOON: Step = step!(crash_soon, 4);
pub(super) const STEPS: &[Step] = &[SOON, step!(crash_now, 1), step!(restart, 1)];

pub(crate) fn any_crash(dice: &mut Dice) -> Crash {
    if dice.one_in(3) { Crash::Kill } else { Crash::PowerCut { seed: dice.next() } }
}

fn crash_now(world: &mut World, dice: &mut Dice) -> Outcome {
    world.crash(any_crash(dice));
    Ok(())
}

fn crash_soon(world: &mut World, dice: &mut Dice) -> Outcome {
    let most_changes = dice.pick(&[4, 12, 40]);
    let changes = dice.below(most_changes);
    add!(world, "after {changes} changes");
    world.trap = Trap::set(&world.disk, any_crash(dice), changes);
    Ok(())
}

/// Closes the writer under its handles. Returns false if that has returned an error.
pub(super) fn close(world: &mut World) -> Outcome<bool> {
    let is_clean = world.tries("close", world.store().close())?;
    if is_clean {
        writing::collect_receipts(world)?;
        require_equal(world.handles.deliveries.len(), 0, "a close ends each delivery")?;
        world.note_synced();
    }
    world.drop_writer();
    world.check_alive()?;
    Ok(is_clean)
}

pub(super) fn restart(world: &mut World, dice: &mut Dice) -> Outcome {
    if dice.one_in(2) {
        world.handles.writers.clear();
    }
    if close(world)? && world.health == Health::Sound {
        world.verify(&world.disk.clone(), DIR)?;
    }
    if world.health != Health::Failing || dice.one_in(2) {
        world.end_faults();
        world.health = Health::Sound;
    }
    Ok(())
}
