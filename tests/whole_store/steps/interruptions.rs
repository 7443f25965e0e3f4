//! Restarts, kills, power cuts, and disk operations that fail once.

use std::collections::BTreeSet;

use logstead::Partition;
use logstead::testing::{FaultKind, FaultOp, SimDisk};

use super::reading::scan_all_from;
use super::{Step, cleaning, copies, step};
use crate::log::{Log, Presence, RowNumber};
use crate::outcome::{Outcome, Stop, require};
use crate::plan::Dice;
use crate::world::{Side, World, note};

pub(super) const STEPS: &[Step] = &[
    step!(restart, 2, "StoreOptions::open StoreOptions::open_read_only Store::close Store::recovery_report"),
    step!(restart_reader, 1, "Store::close"),
    step!(change_key, 1, "StoreOptions::keyring"),
    step!(kill, 1, ""),
    step!(cut_power, 1, ""),
    step!(crash_in_step, 2, ""),
    step!(fail_operation, 2, ""),
];

/// The steps that change the reference in no way that depends on how far they have got.
const INTERRUPTIBLE: [&Step; 6] = [
    &cleaning::MAINTAIN,
    &cleaning::COMPACT,
    &cleaning::COMPACT,
    &cleaning::RETENTION,
    &cleaning::REENCRYPT,
    &copies::CHECKPOINT,
];

/// The data that may have been lost when the previous writer was closed or crashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    None,
    /// Only data in the memory of the killed process is lost.
    Unwritten,
    Unsynced,
}

/// Closes the writer, and checks that its handles report that.
pub(super) fn close(world: &mut World) -> Outcome {
    note!(world, "Writer.close()");
    world.writer()?.close()?;
    for log in world.live.logs() {
        log.durable_end = log.end;
    }
    for kept in world.handles.partitions.iter().filter(|kept| kept.side == Side::Writer) {
        require(kept.handle.last(1).is_err(), "a closed store is not read", kept.name)?;
    }
    world.drop_store(Side::Writer);
    Ok(())
}

/// Opens the writer, and adopts the ends that its recovery has chosen.
pub(super) fn adopt_restart(world: &mut World, loss: Loss) -> Outcome {
    let store = world.writer()?;
    let report = store.recovery_report();
    require(report.unreadable_files.is_empty(), "no file is damaged", format_args!("{report}"))?;
    let mut lost_rows = BTreeSet::new();
    for (name, topic) in &mut world.live.topics {
        for (number, log) in (0..).zip(&mut topic.logs) {
            let has_aborted = log.abort_open_transactions();
            // The recovery may repeat a marker that a compaction has removed.
            let may_get_marker = has_aborted || loss == Loss::Unwritten && log.has_markers;
            // A partition that has nothing to decide stays unopened.
            if loss != Loss::Unsynced && !may_get_marker && log.committed_end == log.end {
                continue;
            }
            let partition = store.topic(name)?.partition(number)?;
            partition.wait_committed(partition.try_log_end_offset()?, None)?;
            if loss == Loss::Unsynced {
                log.last_of_named.take_if(|offset| *offset >= log.durable_end);
                lost_rows.extend(remove_lost(log, &partition)?);
            }
            let end = partition.try_log_end_offset()?;
            let records_end = log.rows.keys().next_back().map_or(0, |last| last + 1);
            require(end >= records_end.max(log.start), "no record is lost", (end, records_end, log.start))?;
            log.end = end;
            log.durable_end = log.durable_end.min(end);
            log.latest_start = log.latest_start.min(end);
            log.note_committed();
            for positions in world.live.groups.values_mut() {
                positions.entry((topic.number, number)).and_modify(|position| *position = end.min(*position));
            }
        }
    }
    for row in world.live.logs().flat_map(|log| log.rows.values_mut()) {
        if matches!(row.presence, Presence::ReplacedBy(later) if lost_rows.contains(&later)) {
            row.presence = Presence::Stored;
        }
    }
    world.live.allow_cleaning(world.now_ms());
    Ok(())
}

/// Removes the unsynced records at the end that the partition no longer has. Returns those that replace no others.
fn remove_lost(log: &mut Log, partition: &Partition) -> Outcome<Vec<RowNumber>> {
    let start = partition.try_log_start_offset()?;
    let end = partition.try_log_end_offset()?;
    let found_end = scan_all_from(partition, start)?.last().map_or(start, |last| last.offset + 1);
    let missing = log.rows.split_off(&found_end.max(log.durable_end));
    let may_be_compacted = |offset, presence| offset < end && presence != Presence::Stored;
    let lost = missing.iter().filter(|(offset, row)| !may_be_compacted(**offset, row.presence));
    Ok(lost.map(|(_, row)| row.number).collect())
}

fn restart(world: &mut World, _: &mut Dice) -> Outcome {
    close(world)?;
    adopt_restart(world, Loss::None)
}

fn restart_reader(world: &mut World, dice: &mut Dice) -> Outcome {
    let readers = Vec::from_iter(world.stores.iter().filter(|(side, _)| *side != Side::Writer).cloned());
    let (side, store) = readers.get(dice.below(readers.len())).cloned().ok_or(Stop::Impossible)?;
    note!(world, "{side:?}.close()");
    store.close()?;
    world.drop_store(side);
    Ok(())
}

/// The readers start again too, because they would lack the new key.
fn change_key(world: &mut World, _: &mut Dice) -> Outcome {
    close(world)?;
    world.drop_stores();
    note!(world, "the keyring gets a new key");
    world.key_generation += 1;
    adopt_restart(world, Loss::None)
}

/// Ends the writer without letting it change a file. The readers stay.
fn kill(world: &mut World, _: &mut Dice) -> Outcome {
    note!(world, "Writer is killed");
    for change in [FaultOp::Write, FaultOp::SetLen, FaultOp::Create, FaultOp::Rename, FaultOp::Remove] {
        let is_sticky = true;
        world.disk.fail_nth(change, 1, FaultKind::Io, is_sticky);
    }
    world.drop_store(Side::Writer);
    world.disk.clear_faults();
    adopt_restart(world, Loss::Unwritten)
}

/// Ends all stores, and goes on with another disk.
fn continue_on(world: &mut World, disk: SimDisk, loss: Loss) -> Outcome {
    world.drop_stores();
    world.disk = disk;
    world.advance(std::time::Duration::ZERO);
    adopt_restart(world, loss)
}

fn cut_power(world: &mut World, dice: &mut Dice) -> Outcome {
    note!(world, "the power is cut");
    let disk = world.disk.crash(dice.next());
    continue_on(world, disk, Loss::Unsynced)
}

/// Runs a step whose outcome is in doubt afterwards. Returns false if it has returned an error.
fn run_interruptible(world: &mut World, dice: &mut Dice) -> Outcome<bool> {
    let step = dice.pick(&INTERRUPTIBLE);
    let outcome = (step.run)(world, dice);
    if step.name == copies::CHECKPOINT.name {
        world.drop_store(Side::Copy);
        world.copy = None;
    }
    match outcome {
        Err(Stop::Failed(_)) => Ok(false),
        Ok(()) | Err(Stop::Impossible | Stop::Refused) => Ok(true),
        Err(wrong) => Err(wrong),
    }
}

fn crash_in_step(world: &mut World, dice: &mut Dice) -> Outcome {
    world.disk.record_states(true);
    let has_ended = run_interruptible(world, dice);
    let points = world.disk.crash_points();
    world.disk.record_states(false);
    has_ended?;
    let point = points.get(dice.below(points.len())).ok_or(Stop::Impossible)?;
    let loss = dice.pick(&[Loss::Unwritten, Loss::Unsynced]);
    note!(world, "  ended at operation {} of {}, loss {loss:?}", point.op() - points[0].op(), points.len());
    let killed = point.killed(dice.next());
    let disk = if loss == Loss::Unwritten { killed } else { killed.crash(dice.next()) };
    continue_on(world, disk, loss)
}

/// A program that meets an error of the disk ends, and is started again.
fn fail_operation(world: &mut World, dice: &mut Dice) -> Outcome {
    let nth = dice.between(1, 80) as u64;
    let kind = dice.pick(&[FaultKind::Io, FaultKind::NoSpace, FaultKind::TooManyFiles]);
    note!(world, "operation {nth} from now fails with {kind:?}");
    let is_sticky = false;
    world.disk.fail_nth(FaultOp::Any, nth, kind, is_sticky);
    let has_succeeded = run_interruptible(world, dice);
    world.disk.clear_faults();
    note!(world, "  succeeded: {:?}, and the program is killed", has_succeeded?);
    let disk = world.disk.kill();
    // A failed sync loses the data that it should have saved.
    continue_on(world, disk, Loss::Unsynced)
}
