//! Time, and the calls that delete, compact and rewrite records.

use std::time::Duration;

use logstead::Offset;
use logstead::admin::RecoveryEvent;

use super::{Step, audit, step};
use crate::log::{Fate, Log, Presence};
use crate::outcome::{Outcome, Stop, may_refuse, refused_if, require, require_equal};
use crate::plan::Dice;
use crate::world::{Side, World, note};

pub(super) const MAINTAIN: Step = step!(maintain, 5, "Store::maintain");
pub(super) const COMPACT: Step = step!(compact, 6, "Store::compact_now");
pub(super) const RETENTION: Step =
    step!(run_retention, 1, "Store::run_retention_now Store::explain_retention");
pub(super) const REENCRYPT: Step =
    step!(reencrypt, 1, "Store::reencrypt Store::reencrypt_all Store::keys_in_use");

pub(super) const STEPS: &[Step] = &[
    MAINTAIN,
    COMPACT,
    RETENTION,
    REENCRYPT,
    step!(wait, 4, "Store::trust_clock"),
    step!(compact_and_look, 2, "Store::compact_now"),
    step!(delete_records, 5, "Store::delete_records"),
    step!(release, 1, "Partition::release_before"),
    step!(skip, 1, "Partition::skip_to"),
    step!(erase, 1, "Store::erase_records"),
    step!(recover, 1, "Store::recover"),
];

fn wait(world: &mut World, dice: &mut Dice) -> Outcome {
    const TWO_WEEKS: u64 = 14 * 86_400;
    let seconds = if dice.one_in(20) { TWO_WEEKS } else { dice.pick(&[1, 6, 25, 60]) };
    note!(world, "{seconds} s pass");
    world.advance(Duration::from_secs(seconds));
    if dice.one_in(10) {
        world.writer()?.trust_clock();
    }
    Ok(())
}

fn maintain(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = if dice.one_in(6) { world.any_side(dice) } else { Side::Writer };
    let seconds = dice.pick(&[0, 2, 6]);
    world.advance(Duration::from_secs(seconds));
    let store = world.store(side)?;
    note!(world, "{seconds} s pass, {side:?}.maintain()");
    store.maintain()?;
    Ok(())
}

fn compact_topic(world: &mut World, name: &str) -> Outcome {
    note!(world, "compact_now({name})");
    let compacted = world.writer()?.compact_now(name);
    refused_if(!world.live.topics[name].compacts(), compacted, &["InvalidConfig"]).map(drop)
}

fn compact(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(Side::Writer, dice)?;
    compact_topic(world, name)
}

fn compact_and_look(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(Side::Writer, dice)?;
    compact_topic(world, name)?;
    audit::adopt_topic(world, name)?;
    let topic = &world.live.topics[name];
    if topic.config.get_min_compaction_lag() > Duration::ZERO {
        return Ok(());
    }
    for log in &topic.logs {
        if log.rows.values().any(|row| matches!(row.fate, Fate::Open(_))) {
            continue;
        }
        let stored = log.rows.range(log.start..).filter(|(_, row)| row.presence != Presence::Removed);
        let mut keys = Vec::new();
        for (offset, row) in stored {
            require(row.fate == Fate::Committed, "a compaction removes aborted records", (offset, row))?;
            require(
                !keys.contains(&&row.content.key),
                "a compaction leaves one record of a key",
                (offset, row),
            )?;
            keys.push(&row.content.key);
        }
    }
    Ok(())
}

fn run_retention(world: &mut World, dice: &mut Dice) -> Outcome {
    let store = world.writer()?;
    note!(world, "run_retention_now()");
    store.run_retention_now()?;
    let (name, _) = world.existing(Side::Writer, dice)?;
    let explained = store.explain_retention(name)?.partitions.len();
    require_equal(
        explained,
        world.live.topics[name].logs.len(),
        "the retention of each partition is explained",
    )
}

fn reencrypt(world: &mut World, dice: &mut Dice) -> Outcome {
    let store = world.writer()?;
    if dice.one_in(2) {
        let (name, _) = world.existing(Side::Writer, dice)?;
        note!(world, "reencrypt({name})");
        return Ok(store.reencrypt(name)?);
    }
    note!(world, "reencrypt_all()");
    store.reencrypt_all()?;
    let keys = store.keys_in_use()?;
    require(keys.len() <= 1, "only the newest key stays in use", keys)
}

fn delete_records(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, partition) = world.existing(Side::Writer, dice)?;
    let log = world.live.log(name, partition);
    let offset = if dice.one_in(2) {
        (log.start + 1).min(log.committed_end)
    } else {
        dice.between(0, log.committed_end)
    };
    note!(world, "delete_records({name}.{partition}, {offset})");
    let deleted = world.writer()?.delete_records(name, partition, offset);
    let start = refused_if(!world.live.topics[name].deletes(), deleted, &["NotDeletable"])?;
    require(start >= offset, "the records are deleted", start)?;
    adopt_deletion(world, name, partition, offset).adopt_start(start)
}

/// Notes the deletion of the records before `offset`, and of those in other partitions that they have replaced.
fn adopt_deletion<'w>(world: &'w mut World, name: &str, partition: i32, offset: Offset) -> &'w mut Log {
    let log = world.live.log(name, partition);
    log.latest_start = log.latest_start.max(offset);
    world.live.allow_cleaning(world.now_ms());
    let log = world.live.log(name, partition);
    log.start = log.start.max(offset);
    log
}

fn release(world: &mut World, dice: &mut Dice) -> Outcome {
    let (kept, _) = world.partition(Side::Writer, dice)?;
    let offset = dice.between(0, world.log_of(&kept).map_or(0, |log| log.committed_end));
    note!(world, "p.release_before({offset})");
    let (released, _) = world.of_partition(&kept, kept.handle.release_before(offset))?;
    refused_if(!world.live.topics[kept.name].deletes(), released, &["NotDeletable"])?;
    let log = world.live.log(kept.name, kept.handle.number());
    log.latest_start = log.latest_start.max(offset);
    Ok(())
}

fn skip(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, partition) = world.existing(Side::Writer, dice)?;
    let has_open_transaction = !world.handles.transactions.is_empty();
    if has_open_transaction || !world.live.topics[name].deletes() {
        return Err(Stop::Impossible);
    }
    let store = world.writer()?;
    let log = world.live.log(name, partition);
    let offset = log.end + dice.pick(&[1, 1_000, 1 << 32]);
    note!(world, "sync(), delete_records({name}.{partition}, -1), skip_to({offset})");
    store.sync()?;
    let start = store.delete_records(name, partition, -1)?;
    let log = adopt_deletion(world, name, partition, start);
    require_equal(start, log.end, "all records are deleted")?;
    log.note_synced();
    store.topic(name)?.partition(partition)?.skip_to(offset)?;
    log.start = offset;
    log.latest_start = offset;
    log.end = offset;
    log.note_synced();
    // A skip opens the partition again, and the manual lets a writer of the earlier log fail.
    world.handles.writers.clear();
    Ok(())
}

fn erase(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(Side::Writer, dice)?;
    let key = world.any_key(dice);
    let store = world.writer()?;
    note!(world, "erase_records({name}, {key})");
    let erased = store.erase_records(name, |record| record.key() == Some(key.as_bytes()));
    let presence = if erased.is_ok() { Presence::Removed } else { Presence::Removable };
    for log in &mut world.live.topics.get_mut(name).unwrap().logs {
        for row in
            log.rows.values_mut().filter(|row| row.content.key == key && row.presence != Presence::Removed)
        {
            row.presence = presence;
        }
    }
    erased?;
    Ok(())
}

fn recover(world: &mut World, dice: &mut Dice) -> Outcome {
    // A transaction that uses the partition meanwhile may be aborted.
    if !world.handles.transactions.is_empty() {
        return Err(Stop::Impossible);
    }
    let (name, partition) = world.existing(Side::Writer, dice)?;
    note!(world, "recover({name}.{partition})");
    let report = may_refuse(world.writer()?.recover(name, partition), &[])?;
    world.handles.writers.clear();
    // The files of deleted segments can still be there.
    let mut events = report.iter().flat_map(|report| &report.events);
    let is_sound = events.all(|event| matches!(event, RecoveryEvent::LeftoverRemoved { .. }));
    require(is_sound, "a sound partition needs no recovery", report)
}
