//! Errors and outages of the disk, and `Store::recover` under the handles that are kept.

use logstead::Durability;
use logstead::testing::{FaultKind, FaultOp};

use super::{Step, cleaning, crashes, step, writing};
use crate::ledger::plan::Switch;
use crate::ledger::world::{Health, World, add};
use crate::outcome::Outcome;
use crate::plan::Dice;

pub(super) const FAIL: Step = step!(fail_soon, 4);
pub(super) const STEPS: &[Step] =
    &[FAIL, step!(fail_after_crash, 1), step!(fail_sync, 1), step!(heal, 2), step!(recover_any, 1)];

const READS: [FaultOp; 5] = [FaultOp::Read, FaultOp::Read, FaultOp::Open, FaultOp::List, FaultOp::Metadata];
const CHANGES: [FaultOp; 10] = [
    FaultOp::Write,
    FaultOp::Write,
    FaultOp::SyncData,
    FaultOp::SyncData,
    FaultOp::SyncDir,
    FaultOp::Rename,
    FaultOp::Create,
    FaultOp::Remove,
    FaultOp::SetLen,
    FaultOp::Any,
];

#[derive(Clone, Copy, Debug)]
enum Outage {
    Operations(u64),
    UntilHealed,
}

/// Lets operations of one kind fail, beginning with one of the next `within`.
pub(super) fn plan_outage(world: &mut World, dice: &mut Dice, op: FaultOp, within: usize) {
    const SHORT_WRITE_BYTES: usize = 30;
    let kind = match op {
        FaultOp::Write | FaultOp::SetLen | FaultOp::Rename => dice.pick(&[FaultKind::NoSpace, FaultKind::Io]),
        FaultOp::Create => dice.pick(&[FaultKind::NoSpace, FaultKind::TooManyFiles]),
        FaultOp::Open => dice.pick(&[FaultKind::TooManyFiles, FaultKind::Io]),
        _ => FaultKind::Io,
    };
    let first = 1 + dice.below(within) as u64;
    let outage = if dice.one_in(6) {
        Outage::UntilHealed
    } else {
        Outage::Operations(dice.pick(&[1, 1, 1, 2, 3, 10]))
    };
    add!(world, "{op:?} {first} fails with {kind:?}, {outage:?}");
    let is_sticky = matches!(outage, Outage::UntilHealed);
    match outage {
        Outage::Operations(1) if op == FaultOp::Write && dice.one_in(2) => {
            add!(world, "short");
            world.disk.fail_write_short(first, kind, SHORT_WRITE_BYTES);
        }
        Outage::Operations(count) => {
            for nth in first..first + count {
                world.disk.fail_nth(op, nth, kind, is_sticky);
            }
        }
        Outage::UntilHealed => world.disk.fail_nth(op, first, kind, is_sticky),
    }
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
    let op = if dice.one_in(3) { dice.pick(&READS) } else { dice.pick(&CHANGES) };
    let within = dice.pick(&[2, 4, 12]);
    plan_outage(world, dice, op, within);
    Ok(())
}

/// A device often stumbles just after a power cut.
fn fail_after_crash(world: &mut World, dice: &mut Dice) -> Outcome {
    world.crash(crashes::any_crash(dice));
    let op = dice.pick(&READS);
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
