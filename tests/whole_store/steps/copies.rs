//! A checkpoint that the writer and its readers refresh, and an archive that is restored.

use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};

use super::{Step, audit, groups, step};
use crate::log::{Fate, Row};
use crate::outcome::{Outcome, Stop, may_refuse};
use crate::plan::Dice;
use crate::world::{COPY_DIR, Side, World, note};

pub(super) const CHECKPOINT: Step = step!(checkpoint, 4, "Store::checkpoint");

pub(super) const STEPS: &[Step] = &[
    CHECKPOINT,
    step!(archive_and_restore, 1, "Store::archive_to"),
    step!(restore_topic, 1, "Store::restore_topic"),
];

fn checkpoint(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = dice.pick(&[Side::Writer, Side::FirstReader]);
    world.wait_for(side);
    let store = world.store(side)?;
    note!(world, "{side:?}.checkpoint()");
    let copied = store.checkpoint(COPY_DIR);
    if copied.is_err() {
        world.drop_store(Side::Copy);
        world.copy = None;
    }
    copied?;
    world.copy = Some(world.live.clone());
    Ok(())
}

/// Replaces a topic by its copy in the checkpoint.
fn restore_topic(world: &mut World, dice: &mut Dice) -> Outcome {
    if world.copy.is_none() {
        checkpoint(world, dice)?;
    }
    world.wait_for(Side::Copy);
    let (name, _) = world.existing(Side::Copy, dice)?;
    let mut topic = world.reference(Side::Copy).topics[name].clone();
    let is_undecided = |row: &Row| matches!(row.fate, Fate::Open(_) | Fate::Aborting);
    // Such a transaction would stay open in the restored topic, without a handle.
    if topic.logs.iter().any(|log| log.rows.range(..log.latest_start).any(|(_, row)| is_undecided(row))) {
        return Err(Stop::Impossible);
    }
    let copy = world.store(Side::Copy)?;
    let store = world.writer()?;
    note!(world, "delete_topic({name}), restore_topic({name}, Copy)");
    if world.live.topics.contains_key(name) {
        store.delete_topic(name)?;
        world.live.delete(name);
    }
    let has_undecided =
        topic.logs.iter().any(|log| log.rows.values().any(is_undecided) || log.committed_end < log.end);
    let restored = store.restore_topic(name, &copy);
    if has_undecided {
        may_refuse(restored, &["TransferRefused"])?
    } else {
        restored?
    };
    let number_in_copy = topic.number;
    topic.number = world.live.next_number();
    for (group, positions) in world.reference(Side::Copy).groups.clone() {
        for ((_, partition), offset) in positions.into_iter().filter(|((of, _), _)| *of == number_in_copy) {
            world.live.groups.entry(group).or_default().insert((topic.number, partition), offset);
        }
    }
    groups::resume_member(world, topic.number);
    for (log, partition) in topic.logs.iter_mut().zip(store.topic(name)?.iter_partitions()) {
        let end = partition.try_log_end_offset()?;
        log.check_high_watermark(end)?;
        log.end = end;
        log.last_of_named = None;
        log.note_synced();
    }
    world.live.topics.insert(name, topic);
    Ok(())
}

fn archive_and_restore(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = dice.pick(&[Side::Writer, Side::FirstReader]);
    world.wait_for(side);
    let store = world.store(side)?;
    let dir = format!("/restored-{}", world.live.next_number());
    note!(world, "{side:?}.archive_to().stop(), restore({dir})");
    let objects = Directory::with_options("/archive", world.options());
    store.archive_to(objects.clone(), ArchiveConfig::default().take_over(true))?.stop()?;
    Archive::new(objects).restore(&dir, Restore::latest().options(world.options()))?;
    // The first open of the restored store aborts the transactions that were open.
    let mut restored = world.live.clone();
    for transaction in &world.handles.transactions {
        restored.end_transaction(transaction.number, Fate::Aborted);
    }
    let store = world.options().open(&dir)?;
    store.sync()?;
    for log in restored.logs() {
        log.note_synced();
    }
    restored.allow_cleaning(world.now_ms());
    audit::check_records(&store, &restored)?;
    store.close()?;
    audit::verify_dir(world, &dir)
}
