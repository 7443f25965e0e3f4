//! A wall clock that is set back, and returns to the right time in one step.

use super::{Step, archives, copies, step, topics, writing};
use crate::ledger::answers::optional;
use crate::ledger::world::{World, add};
use crate::outcome::Outcome;
use crate::plan::Dice;

pub(super) const STEPS: &[Step] = &[step!(set_clock_back, 1)];

const HOUR_MS: i64 = 3_600_000;

/// The steps that leave a time in a file or in a backup.
const MEANWHILE: [&Step; 5] =
    [&topics::CREATE, &topics::DELETE, &writing::SEND, &copies::CHECKPOINT, &archives::ARCHIVE];

fn set_clock_back(world: &mut World, dice: &mut Dice) -> Outcome {
    optional((copies::CHECKPOINT.run)(world, dice))?;
    let back_ms = dice.pick(&[HOUR_MS, 48 * HOUR_MS]);
    let step = dice.pick(&MEANWHILE);
    add!(world, "by {back_ms} ms, {}:", step.name);
    world.jump(-back_ms);
    let outcome = (step.run)(world, dice);
    world.jump(back_ms);
    optional(outcome)?;
    (copies::CHECKPOINT.run)(world, dice)
}
