//! Errors and outages of the disk, and `Store::recover` under the handles that are kept.

use logstead::Durability;
use logstead::testing::FaultOp;

use super::{Step, cleaning, crashes, step, writing};
use crate::ledger::mishap::{any_operation, any_read};
use crate::ledger::plan::Switch;
use crate::ledger::world::{Health, World, add};
use crate::outcome::Outcome;
use crate::plan::Dice;

pub(super) const FAIL: Step = step!(fail_soon, 4);
pub(super) const STEPS: &[Step] =
    &[FAIL, step!(fail_after_crash, 1), step!(fail_sync, 1), step!(heal, 2), step!(recover_any, 1)];

/// Lets operations of one kind fail on the writer's disk, beginning with one of the next `within`.
pub(super) fn plan_outage(world: &mut World, dice: &mut Dice, op: FaultOp, within: usize) {
    world.fail_on(&world.disk.clone(), dice, op, within);
    world.may_have_lost_pages |= matches!(op, FaultOp::SyncData | FaultOp::SyncDir | FaultOp::Any);
    world.may_have_unpublished_end |= matches!(op, FaultOp::Write | FaultOp::Open | FaultOp::Any);
    world.failing_operations.push(op);
    let fails = |op| world.failing_operations.iter().any(|failing| [op, FaultOp::Any].contains(failing));
    // On Windows a removal begins with a look at the metadata.
    let fails_removal = fails(FaultOp::Remove) || fails(FaultOp::Metadata) && world.has(Switch::WindowsRules);
    world.may_have_kept_unsynced_index |= fails_removal && fails(FaultOp::SyncData);
    world.health = Health::Failing;
    if let Some(reader) = &mut world.reader {
        reader.has_met_faults = true;
    }
}

fn fail_soon(world: &mut World, dice: &mut Dice) -> Outcome {
    let op = any_operation(dice);
    let within = dice.pick(&[2, 4, 12]);
    plan_outage(world, dice, op, within);
    Ok(())
}

/// A device often stumbles just after a power cut.
fn fail_after_crash(world: &mut World, dice: &mut Dice) -> Outcome {
    world.crash(crashes::any_crash(dice));
    let op = any_read(dice);
    let within = dice.pick(&[8, 20, 80]);
    plan_outage(world, dice, op, within);
    Ok(())
}

/// Loses records that handles have seen already.
pub(super) fn fail_sync(world: &mut World, dice: &mut Dice) -> Outcome {
    plan_outage(world, dice, FaultOp::SyncData, 2);
    if world.tries("sync", world.store().sync())? {
        world.note_synced();
    }
    heal(world, dice)
}

/// Removes the cause of all errors, and recovers the partitions that report a failure.
pub(super) fn heal(world: &mut World, _: &mut Dice) -> Outcome {
    // A failure can come to light only in the maintenance after the first round.
    const ROUNDS: usize = 2;
    world.end_faults();
    if world.health == Health::Sound {
        return Ok(());
    }
    for _ in 0..ROUNDS {
        let stats = world.store().stats();
        for topic in world.store().topics() {
            let partitions = stats.topic(topic.name()).into_iter().flat_map(|topic| &topic.partitions);
            for (partition, _) in (0..).zip(partitions).filter(|(_, figures)| figures.failure.is_some()) {
                recover(world, topic.name(), partition)?;
            }
        }
        cleaning::maintain_after(world, cleaning::OVER_A_SECOND_MS)?;
    }
    Ok(())
}

fn recover_any(world: &mut World, dice: &mut Dice) -> Outcome {
    let topic = dice.pick(&world.store().topics());
    recover(world, topic.name(), dice.below(topic.partitions() as usize) as i32)
}

fn recover(world: &mut World, name: &str, partition: i32) -> Outcome {
    writing::collect_receipts(world)?;
    world.has_recovered = true;
    // Records that were not committed may be lost.
    let topic = world.ledger.live.get(name).map(|number| &world.ledger.topics[*number]);
    if world.may_have_lost_pages || topic.is_none_or(|topic| topic.durability == Durability::Disk) {
        world.ledger.doubt_unsynced();
        writing::forget_unflushed(world);
    }
    add!(world, "{name}-{partition}");
    world.tries("recover", world.store().recover(name, partition)).map(drop)
}
