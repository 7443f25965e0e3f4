//! Damage after a crash, and its repair from a checkpoint. It happens on a copy of the disk, so the run continues with a
//! sound store.

use std::path::{Path, PathBuf};

use logstead::archive::{Loss, Repair, RepairReport};
use logstead::testing::SimDisk;
use logstead::{Acks, Partition, Record, Store};

use super::{Step, crashes, step, transactions};
use crate::ledger::answers::optional;
use crate::ledger::audit::{Audit, right_or_error};
use crate::ledger::entries::{Certainty, Entry, Id, Place, Policy, Sender, TopicNumber};
use crate::ledger::mishap::{Disturbed, Mishaps};
use crate::ledger::removal::RETENTION;
use crate::ledger::world::{World, add};
use crate::outcome::{Outcome, Stop, require};
use crate::plan::Dice;
use crate::world::DIR;

pub(super) const STEPS: &[Step] = &[step!(repair_after_crash, 2)];

#[derive(Clone, Copy, Debug)]
enum Damage {
    FlippedBit,
    ZerosToEnd,
    Truncation,
    Removal,
}

fn repair_after_crash(world: &mut World, dice: &mut Dice) -> Outcome {
    if !world.is_reliable() || !world.trap.is_idle() || world.may_have_lost_pages {
        return Err(Stop::Impossible);
    }
    optional(compact_any(world, dice))?;
    let mut open = None;
    if dice.one_in(2) {
        open = optional(transactions::leave_open(world, dice, None))?;
    }
    let backup = format!("/backup-{}", world.next_number());
    world.call("checkpoint", world.store().checkpoint(&backup))?;
    // The records after the backup are never committed, so the audit requires the same ones as in the backup.
    let has_later_records = open.is_some() && dice.one_in(2);
    if has_later_records {
        optional(transactions::leave_open(world, dice, open))?;
    }
    let crash = crashes::any_crash(dice);
    add!(world, "[{crash:?}]");
    let disk = crash.remains_of(&world.disk);
    damage_log(world, dice, &disk)?;
    let entry_count = world.ledger.entries.len();
    let outcome = run_and_repair(world, dice, disk, &backup, has_later_records);
    // The sound store has none of the records that were appended to the copy.
    world.ledger.entries.truncate(entry_count);
    outcome
}

fn run_and_repair(
    world: &mut World,
    dice: &mut Dice,
    disk: SimDisk,
    backup: &str,
    has_later_records: bool,
) -> Outcome {
    if dice.one_in(2) {
        run_once(world, dice, &disk)?;
    }
    let (disk, report) = repair(world, dice, disk, backup)?;
    require(report.remaining.is_empty(), "a repair leaves no damage", &report)?;
    let lost = &report.lost;
    let may_list_losses = has_later_records || lost.iter().all(|loss| loss.offsets.end == i64::MAX);
    require(may_list_losses, "a repair restores what the backup has", lost)?;
    audit_repaired(world, dice, &disk, &report)
}

fn compact_any(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, number) = world.existing(dice)?;
    if !matches!(world.ledger.topics[number].policy, Policy::Compact | Policy::CompactAndExpire) {
        return Err(Stop::Impossible);
    }
    world.call("compact_now", world.store().compact_now(name)).map(drop)
}

/// Returns the positions of the batches in the bytes of a segment.
fn batch_positions(bytes: &[u8]) -> Vec<usize> {
    const LENGTH_POSITION: usize = 8;
    const LOG_OVERHEAD: usize = 12;
    let mut positions = Vec::new();
    let mut position = 0;
    while let Some(field) = bytes.get(position + LENGTH_POSITION..).and_then(<[u8]>::first_chunk)
        && let length @ 1.. = u32::from_be_bytes(*field) as usize
        && position + LOG_OVERHEAD + length <= bytes.len()
    {
        positions.push(position);
        position += LOG_OVERHEAD + length;
    }
    positions
}

/// Damages a segment from one of its last batches on. Compacted segments are preferred, because their gaps can hide a
/// loss.
fn damage_log(world: &mut World, dice: &mut Dice, disk: &SimDisk) -> Outcome {
    const BATCH_HEADER_BYTES: usize = 61;
    let files = disk.files();
    let batches_of = |log: &Path| batch_positions(&disk.read_file(log).unwrap());
    let is_log = |file: &&PathBuf| file.starts_with(DIR) && file.extension() == Some("log".as_ref());
    let logs = Vec::from_iter(files.iter().filter(is_log).filter(|log| !batches_of(log).is_empty()));
    let is_compacted = |log: &&PathBuf| {
        let base = log.file_stem().unwrap().display();
        files.contains(&log.with_file_name(format!("seg-{base}.sum")))
    };
    let compacted = Vec::from_iter(logs.iter().copied().filter(is_compacted));
    let candidates = if !compacted.is_empty() && dice.one_in(2) { compacted } else { logs };
    let log = *candidates.get(dice.below(candidates.len())).ok_or(Stop::Impossible)?;
    let batches = batches_of(log);
    let batch = batches[batches.len() - 1 - dice.below(batches.len().min(3))];
    let damage = dice.pick(&[
        Damage::FlippedBit,
        Damage::FlippedBit,
        Damage::ZerosToEnd,
        Damage::Truncation,
        Damage::Removal,
    ]);
    add!(world, "{damage:?} in {log:?} at {batch}");
    let mut bytes = disk.read_file(log)?;
    match damage {
        Damage::FlippedBit => bytes[batch + dice.below(BATCH_HEADER_BYTES)] ^= 1 << dice.below(8),
        Damage::ZerosToEnd => bytes[batch..].fill(0),
        Damage::Truncation => bytes.truncate(batch + dice.pick(&[0, BATCH_HEADER_BYTES / 2])),
        Damage::Removal => return Ok(disk.delete_file(log)?),
    }
    Ok(disk.write_file(log, bytes)?)
}

/// After a crash, the program usually starts again before anybody thinks of a repair.
fn run_once(world: &mut World, dice: &mut Dice, disk: &SimDisk) -> Outcome {
    add!(world, "run");
    let Ok(store) = world.options_on(disk).open(DIR) else { return Ok(()) };
    right_or_error(world.audit(dice, &store, Audit::CorruptCopy))?;
    append_to_some(world, dice, &store)?;
    // The run lasts longer than any record or tombstone must stay. Its cleaning may fail at the damage.
    for _ in 0..dice.below(3) {
        add!(world, "clean");
        world.advance(2 * RETENTION.as_millis() as u64);
        let _ = store.maintain();
        for name in store.topic_names() {
            let _ = store.compact_now(&name);
        }
    }
    let _ = store.close();
    Ok(())
}

/// Appends to about half of the partitions. An offset of the backup that is used again makes the repair lose a record.
fn append_to_some(world: &mut World, dice: &mut Dice, store: &Store) -> Outcome {
    for (name, number) in world.ledger.live.clone() {
        let Ok(topic) = store.topic(name) else { continue };
        for partition in topic.iter_partitions() {
            if dice.one_in(2) {
                append_durably(world, dice, &partition, number)?;
            }
        }
    }
    Ok(())
}

/// The record stays in doubt if a call fails, which it may at the damage or at a size limit.
fn append_durably(world: &mut World, dice: &mut Dice, partition: &Partition, topic: TopicNumber) -> Outcome {
    let sender = Sender::Plain(world.next_number());
    let id = world.draft(dice, topic, sender, Some(partition.number()));
    let appended =
        world.with_record(id, Record::without_topic(), |record| partition.append([record], None, Acks::All));
    let Ok(receipt) = appended else { return Ok(()) };
    let place = Place { partition: partition.number(), offset: receipt.offsets.start };
    add!(world, "at {place:?}");
    world.ledger.locate(id, place)?;
    if partition.topic().sync().is_ok() {
        world.ledger.entries[id].stored.raise(Certainty::Durable);
    }
    Ok(())
}

/// Repairs the store, at times after a first attempt that is disturbed. Returns the disk, and the report with the
/// losses that the operator has learned of.
fn repair(
    world: &mut World,
    dice: &mut Dice,
    mut disk: SimDisk,
    backup: &str,
) -> Outcome<(SimDisk, RepairReport)> {
    let repair_on =
        |world: &World, disk: &SimDisk| Repair::from_checkpoint(backup).options(world.options_on(disk));
    add!(world, "plan");
    let planned = repair_on(world, &disk).plan(DIR)?.lost;
    let accepts_loss = !planned.is_empty();
    let mut lost = Vec::new();
    if dice.one_in(2) {
        add!(world, "repair:");
        let mishaps = if accepts_loss { Mishaps::NoFailedReads } else { Mishaps::Any };
        let first = repair_on(world, &disk).accept_loss(accepts_loss);
        let Disturbed { disk: remains, answer } = world.disturb(dice, &disk, mishaps, || first.execute(DIR));
        disk = remains;
        lost = match answer {
            Some(Ok(report)) => report.lost,
            // The crash may have come between the last change and the return.
            None if disk.read_file(format!("{DIR}/logstead-losses")).is_err() => planned,
            _ => Vec::new(),
        };
    }
    add!(world, "repair");
    let mut report = repair_on(world, &disk).accept_loss(accepts_loss).execute(DIR)?;
    add!(world, "{report:?}");
    report.lost.extend(lost);
    Ok((disk, report))
}

/// Requires all records but the listed ones, even after a power cut.
fn audit_repaired(world: &mut World, dice: &mut Dice, disk: &SimDisk, report: &RepairReport) -> Outcome {
    let disk = disk.crash(dice.next());
    world.verify(&disk, DIR)?;
    let store = world.options_on(&disk).open(DIR)?;
    store.sync()?;
    let is_listed = |topic: &str, entry: &Entry| {
        let may_be_in = |loss: &Loss| {
            let contains =
                |place: Place| place.partition == loss.partition && loss.offsets.contains(&place.offset);
            loss.topic == topic && entry.place.is_none_or(contains)
        };
        report.lost.iter().any(may_be_in)
    };
    with_excused(world, is_listed, |world| world.audit(dice, &store, Audit::Copy)).map(drop)
}

/// Calls `audit` with a ledger in which the entries that `is_excused` selects by their topic may be missing.
fn with_excused<T>(
    world: &mut World,
    is_excused: impl Fn(&str, &Entry) -> bool,
    audit: impl FnOnce(&mut World) -> T,
) -> T {
    let ledger = &world.ledger;
    let is_newly_excused = |id: &Id| {
        let entry = &ledger.entries[*id];
        !entry.may_be_deleted && is_excused(ledger.topic_of(*id).name, entry)
    };
    let excused = Vec::from_iter((0..ledger.entries.len()).filter(is_newly_excused));
    for id in &excused {
        world.ledger.entries[*id].may_be_deleted = true;
    }
    let outcome = audit(world);
    for id in excused {
        world.ledger.entries[id].may_be_deleted = false;
    }
    outcome
}
