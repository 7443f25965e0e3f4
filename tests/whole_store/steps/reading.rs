//! Reading a partition by offset and by time, in any store.

use logstead::{IsolationLevel, Offset, Partition, Records};

use super::{Step, step};
use crate::log::{Content, Log, Seen, Selection, Visible};
use crate::outcome::{Outcome, Stop, require};
use crate::plan::Dice;
use crate::world::{Kept, World, note};

pub(super) const STEPS: &[Step] = &[
    step!(read, 1, "Partition::read Partition::isolation_level Partition::number"),
    step!(scan, 1, "Partition::scan"),
    step!(range, 2, "Partition::range"),
    step!(last, 2, "Partition::last"),
    step!(get, 1, "Partition::get"),
    step!(read_stored, 1, "Partition::read_stored"),
    step!(find_time, 1, "Partition::offset_for_time"),
    step!(
        offsets,
        2,
        "Partition::try_log_start_offset Partition::try_high_watermark Partition::try_log_end_offset \
         Partition::last_stable_offset Partition::try_size_bytes Partition::live_bytes Partition::topic"
    ),
];

pub(super) fn seen_in(records: &Records) -> Vec<Seen> {
    records.iter().map(Seen::of).collect()
}

pub(super) fn scan_from(partition: &Partition, from: Offset) -> logstead::Result<Vec<Seen>> {
    let mut found = Vec::new();
    for records in partition.scan(from) {
        found.extend(seen_in(&records?));
    }
    Ok(found)
}

/// Returns the records of open and aborted transactions too.
pub(super) fn scan_all_from(partition: &Partition, from: Offset) -> logstead::Result<Vec<Seen>> {
    scan_from(&partition.clone().isolation_level(IsolationLevel::ReadUncommitted), from)
}

/// Draws an offset with a committed record or marker, or the deleted one before these.
fn any_offset(world: &World, kept: &Kept<Partition>, dice: &mut Dice) -> Outcome<Offset> {
    let Some(log) = world.log_of(kept) else { return Ok(0) };
    let lowest = (log.start - 1).max(0);
    if lowest >= log.committed_end {
        Err(Stop::Impossible)
    } else {
        Ok(dice.between(lowest, log.committed_end - 1))
    }
}

fn read(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (kept, level) = world.partition(side, dice)?;
    let from = any_offset(world, &kept, dice)?;
    let max_bytes = dice.pick(&[1, 200, 1 << 20]);
    note!(world, "p.read({from}, {max_bytes})");
    let (records, log) = world.of_partition(&kept, kept.handle.read(from, max_bytes))?;
    let records = log.beginning_at(from, records)?;
    let end = records.next_offset().unwrap_or(Offset::MAX);
    require(end > from, "a read advances", end)?;
    log.check(&Selection::of(from..end, Visible::to_read(level)), &seen_in(&records))
}

fn scan(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (kept, level) = world.partition(side, dice)?;
    let from = any_offset(world, &kept, dice)?;
    note!(world, "p.scan({from})");
    let (found, log) = world.of_partition(&kept, scan_from(&kept.handle, from))?;
    log.check(&Selection::of(from..Offset::MAX, Visible::to_read(level)), &log.beginning_at(from, found)?)
}

fn range(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (kept, level) = world.partition(side, dice)?;
    let end = if dice.one_in(2) { Offset::MAX } else { any_offset(world, &kept, dice)? };
    let backwards = dice.below(3);
    note!(world, "p.range(..{end}), from the back in {backwards} of 2 steps");
    let mut collect = || {
        let mut records = kept.handle.range(..end)?;
        let mut front = Vec::new();
        let mut back = Vec::new();
        loop {
            let is_back = dice.below(2) < backwards;
            let (next, found) =
                if is_back { (records.next_back(), &mut back) } else { (records.next(), &mut front) };
            let Some(record) = next else { break };
            found.push(Seen::of(record?.record()));
        }
        front.extend(back.into_iter().rev());
        Ok(front)
    };
    let (found, log) = world.of_partition(&kept, collect())?;
    log.check(&Selection::of(0..end, Visible::to_read(level)), &found?)
}

fn last(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (kept, level) = world.partition(side, dice)?;
    let count = dice.pick(&[1, 3, 1_000]);
    note!(world, "p.last({count})");
    let (records, log) = world.of_partition(&kept, kept.handle.last(count))?;
    let found = seen_in(&records?);
    require(found.len() <= count, "no more records are returned than were asked for", &found)?;
    let from = if found.len() == count { found[0].offset } else { 0 };
    log.check(&Selection::of(from..Offset::MAX, Visible::to_look_up(level)), &found)
}

fn get(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (kept, level) = world.partition(side, dice)?;
    let offset = any_offset(world, &kept, dice)?;
    note!(world, "p.get({offset})");
    let (record, log) = world.of_partition(&kept, kept.handle.get(offset))?;
    let visible = Visible::to_look_up(level);
    let found = Vec::from_iter(log.beginning_at(offset, record)?.map(|record| Seen::of(record.record())));
    log.check(&Selection::of(offset..offset + 1, visible), &found)
}

fn read_stored(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (kept, level) = world.partition(side, dice)?;
    let from = any_offset(world, &kept, dice)?;
    note!(world, "p.read_stored({from}..)");
    let (stored, log) = world.of_partition(&kept, kept.handle.read_stored(from..Offset::MAX, 1))?;
    let stored = log.beginning_at(from, stored)?;
    let spans =
        Vec::from_iter(stored.batches().iter().map(|batch| batch.base_offset()..=batch.last_offset()));
    let end = stored.next_offset().unwrap_or(Offset::MAX);
    require(end > from, "a read advances", end)?;
    let selection = Selection::of(from..end, Visible::to_read(level));
    for (offset, _) in log.certain(&selection) {
        require(spans.iter().any(|span| span.contains(&offset)), "no record is lost", (offset, &spans))?;
    }
    Ok(())
}

fn find_time(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (kept, level) = world.partition(side, dice)?;
    let time_ms = world.now_ms() - dice.between(0, 60_000);
    note!(world, "p.offset_for_time({time_ms})");
    let (found, log) = world.of_partition(&kept, kept.handle.offset_for_time(time_ms))?;
    check_time(log, Visible::to_read(level), time_ms, found?)
}

/// Checks the offset and the timestamp of the first record from `time_ms` on.
pub(super) fn check_time(log: &Log, visible: Visible, time_ms: i64, found: Option<(Offset, i64)>) -> Outcome {
    let mut seen = Vec::new();
    if let Some((offset, timestamp_ms)) = found {
        require(log.rows.contains_key(&offset), "a time leads to a record", offset)?;
        seen.push(Seen { offset, content: Content { timestamp_ms, ..log.rows[&offset].content.clone() } });
    }
    let end = seen.first().map_or(Offset::MAX, |first| first.offset + 1);
    let matches = |content: &Content| content.timestamp_ms >= time_ms;
    log.check(&Selection { offsets: 0..end, visible, matches: &matches }, &seen)
}

fn offsets(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (kept, _) = world.partition(side, dice)?;
    note!(world, "p: its start, its ends and its sizes");
    let partition = &kept.handle;
    let (start, log) = world.of_partition(&kept, partition.try_log_start_offset())?;
    let start = start?;
    log.check_start(start)?;
    log.check_high_watermark(partition.try_high_watermark()?)?;
    log.check_high_watermark(partition.try_log_end_offset()?)?;
    let (lowest, highest) = log.stable_ends();
    let stable_end = partition.last_stable_offset()?;
    let allowed = lowest.max(start)..=highest;
    require(
        allowed.contains(&stable_end),
        "the stable end is before the open transactions",
        (stable_end, allowed),
    )?;
    let sizes = [partition.live_bytes()?, partition.try_size_bytes()?];
    require(sizes.is_sorted(), "the live bytes are a part of the files", sizes)?;
    require(partition.topic().name() == kept.name, "a partition belongs to its topic", partition.topic())
}
