//! Maintenance, and the calls that remove records.

use logstead::{Durability, Partition};

use super::{Step, step, timers, writing};
use crate::ledger::entries::{Certainty, Place, Policy, TopicNumber};
use crate::ledger::lives::BALLAST;
use crate::ledger::world::{Health, World, add};
use crate::outcome::{Outcome, Stop, require_equal};
use crate::plan::{Dice, KEYS};

pub(super) const STEPS: &[Step] = &[
    step!(pass_time, 6),
    step!(clean, 3),
    step!(erase, 1),
    step!(delete_records, 1),
    step!(skip, 1),
    step!(drop_ballast, 1),
    step!(forget_subject, 1),
];

/// Within this time, maintenance sends what lingers, or syncs what waits for its commit.
pub(super) const OVER_A_SECOND_MS: u64 = 1_100;

/// Returns false if the maintenance has returned an error.
pub(super) fn maintain_after(world: &mut World, time_ms: u64) -> Outcome<bool> {
    world.advance(time_ms);
    world.tries("maintain", world.store().maintain())
}

fn pass_time(world: &mut World, dice: &mut Dice) -> Outcome {
    let time_ms = dice.pick(&[10, 10, 300, 1_100, 1_100, 2_500, 7_000, 35_000]);
    add!(world, "{time_ms} ms");
    let mut has_succeeded = maintain_after(world, time_ms)?;
    if time_ms < OVER_A_SECOND_MS {
        return writing::collect_receipts(world);
    }
    for _ in 0..2 {
        has_succeeded &= maintain_after(world, OVER_A_SECOND_MS)?;
    }
    writing::collect_receipts(world)?;
    if has_succeeded && world.health == Health::Sound {
        require_equal(world.handles.deliveries.len(), 0, "a lingering record is delivered")?;
        for entry in &mut world.ledger.entries {
            entry.consumed.replace_written(Certainty::Durable);
            if world.ledger.topics[entry.topic].durability == Durability::Disk {
                entry.stored.replace_written(Certainty::Durable);
            }
        }
    }
    Ok(())
}

fn clean(world: &mut World, dice: &mut Dice) -> Outcome {
    let (mut name, number) = world.existing(dice)?;
    let topic = &world.ledger.topics[number];
    let store = world.store();
    match dice.below(4) {
        0 => return world.call("run_retention_now", store.run_retention_now()).map(drop),
        1 if topic.is_encrypted && world.subjects.is_none() => {
            return world.call("reencrypt", store.reencrypt(name)).map(drop);
        }
        _ if matches!(topic.policy, Policy::Compact | Policy::CompactAndExpire) => {}
        _ => name = dice.pick(&["__consumer_offsets", "__transaction_state", timers::TOPIC]),
    }
    add!(world, "{name}");
    world.call("compact_now", store.compact_now(name)).map(drop)
}

fn erase(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, number) = world.existing(dice)?;
    let key = dice.pick(&KEYS);
    add!(world, "{key} in");
    for entry in world.ledger.entries_in(number).filter(|entry| entry.key == key) {
        entry.may_be_deleted = true;
    }
    let erased = world.store().erase_records(name, |record| record.key() == Some(key.as_bytes()));
    world.call(name, erased).map(drop)
}

/// Deletes the records of a partition, except for the last `kept` offsets.
fn delete_all_but(world: &mut World, dice: &mut Dice, kept: i64) -> Outcome<(Partition, TopicNumber)> {
    let (name, number) = world.existing(dice)?;
    if world.ledger.topics[number].policy == Policy::Compact {
        return Err(Stop::Impossible);
    }
    let partition = world.any_partition(dice, number);
    let handle = world.call("partition", world.store().topic(name)?.partition(partition))?;
    let end = world.call("high_watermark", handle.try_high_watermark())?;
    let start = Place { partition, offset: (end - kept).max(0) };
    add!(world, "{name}-{partition} before {}", start.offset);
    for entry in world.ledger.entries_in(number) {
        entry.may_be_deleted |= entry.place.is_none_or(|place| place.is_before(start));
    }
    world.call("delete_records", world.store().delete_records(name, partition, start.offset))?;
    let lowest_start = world.ledger.topics[number].lowest_starts.entry(partition).or_default();
    *lowest_start = start.offset.max(*lowest_start);
    Ok((handle, number))
}

fn delete_records(world: &mut World, dice: &mut Dice) -> Outcome {
    let kept = dice.between(0, 3);
    delete_all_but(world, dice, kept).map(drop)
}

fn skip(world: &mut World, dice: &mut Dice) -> Outcome {
    let (partition, number) = delete_all_but(world, dice, 0)?;
    let offset = world.call("log_end", partition.try_log_end_offset())? + dice.pick(&[1, 1, 50]);
    world.ledger.topics[number].may_have_skipped = true;
    world.call("skip_to", partition.skip_to(offset))?;
    world.ledger.topics[number].lowest_starts.insert(partition.number(), offset);
    Ok(())
}

fn drop_ballast(world: &mut World, _: &mut Dice) -> Outcome {
    let store = world.store();
    let delete_first = || {
        let partition = store.topic(BALLAST)?.partition(0)?;
        let second = partition.try_log_start_offset()? + 1;
        store.delete_records(BALLAST, 0, second.min(partition.try_high_watermark()?))
    };
    world.call("delete_records", delete_first()).map(drop)
}

fn forget_subject(world: &mut World, dice: &mut Dice) -> Outcome {
    let key = dice.pick(&KEYS);
    world.subjects.as_ref().ok_or(Stop::Impossible)?.forget(key)?;
    add!(world, "{key}");
    let ledger = &mut world.ledger;
    ledger.has_forgotten_subject = true;
    for entry in &mut ledger.entries {
        if entry.key == key && ledger.topics[entry.topic].is_encrypted {
            entry.may_be_deleted = true;
            entry.is_forgotten |= entry.stored >= Certainty::Written;
        }
    }
    Ok(())
}
