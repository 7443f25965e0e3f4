//! Compares everything that a store has with the reference.

use logstead::{IsolationLevel, Offset, Store};

use super::reading::{scan_all_from, scan_from};
use super::{Step, events, groups, interruptions, step, timers};
use crate::log::{Seen, Selection, Visible};
use crate::outcome::{Outcome, require, require_equal};
use crate::plan::{Dice, TOPICS};
use crate::reference::Reference;
use crate::world::{COPY_DIR, DIR, Side, World, note};

pub(super) const FINAL: Step = step!(final_audit, 0, "");

pub(super) const STEPS: &[Step] = &[step!(audit, 4, ""), step!(verify, 1, "StoreOptions::verify")];

/// Reads a topic of the writer, and adopts what it has removed.
pub(super) fn adopt_topic(world: &mut World, name: &str) -> Outcome {
    let topic = world.writer()?.topic(name)?;
    note!(world, "Writer reads all of {name}");
    for partition in topic.iter_partitions() {
        let log = world.live.log(name, partition.number());
        log.adopt_start(partition.try_log_start_offset()?)?;
        log.adopt_all(&scan_all_from(&partition, log.start)?)?;
    }
    Ok(())
}

/// Reads all records of a store in two ways and at both isolation levels.
pub(super) fn check_records(store: &Store, reference: &Reference) -> Outcome {
    let mut names = store.topic_names();
    names.retain(|name| TOPICS.contains(&name.as_str()));
    require(names.iter().eq(reference.topics.keys()), "the topics are those that exist", &names)?;
    for (name, topic) in &reference.topics {
        let handle = store.topic(name)?;
        require_equal(
            handle.partitions() as usize,
            topic.logs.len(),
            "a handle has the partitions of its topic",
        )?;
        for (partition, log) in handle.iter_partitions().zip(&topic.logs) {
            let start = partition.try_log_start_offset()?;
            log.check_start(start)?;
            for level in [IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted] {
                let partition = partition.clone().isolation_level(level);
                let scanned = scan_from(&partition, start)?;
                log.check(&Selection::of(start..Offset::MAX, Visible::to_read(level)), &scanned)?;
                let mut backwards = Vec::new();
                for record in partition.range(..)?.rev() {
                    backwards.push(Seen::of(record?.record()).offset);
                }
                let forwards = Vec::from_iter(scanned.iter().rev().map(|seen| seen.offset));
                require_equal(backwards, forwards, "each way of reading gives the same records")?;
            }
        }
    }
    Ok(())
}

fn audit_side(world: &mut World, side: Side) -> Outcome {
    let store = world.store(side)?;
    if side == Side::Writer {
        for name in Vec::from_iter(world.live.topics.keys().copied()) {
            adopt_topic(world, name)?;
        }
        timers::adopt_fired(world)?;
    }
    note!(world, "{side:?} reads everything");
    check_records(&store, world.reference(side))?;
    groups::check_all_offsets(world, side)?;
    events::check_all(world, side)
}

fn audit(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    audit_side(world, side)
}

pub(super) fn verify_dir(world: &mut World, dir: &str) -> Outcome {
    note!(world, "verify({dir})");
    let report = world.options().verify(dir)?;
    require(report.is_sound(), "the files are sound", format_args!("{report}"))
}

fn verify(world: &mut World, dice: &mut Dice) -> Outcome {
    let dir = if world.copy.is_some() && dice.one_in(2) { COPY_DIR } else { DIR };
    verify_dir(world, dir)
}

/// Audits each store that is open, closes the writer, verifies its files, and audits it again.
fn final_audit(world: &mut World, _: &mut Dice) -> Outcome {
    for side in Vec::from_iter(world.stores.iter().map(|(side, _)| *side)) {
        world.wait_for(side);
        audit_side(world, side)?;
    }
    interruptions::close(world)?;
    verify_dir(world, DIR)?;
    interruptions::adopt_restart(world, interruptions::Loss::None)?;
    audit_side(world, Side::Writer)?;
    if world.copy.is_some() {
        verify_dir(world, COPY_DIR)?;
        world.wait_for(Side::Copy);
        audit_side(world, Side::Copy)?;
    }
    Ok(())
}
