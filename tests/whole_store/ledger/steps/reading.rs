//! Calls that only look, in the writer and in a read-only store. They must change no later answer.

use std::time::Duration;

use logstead::testing::FaultOp;
use logstead::{Acks, Consumer, IsolationLevel, Store};

use super::{Step, copies, crashes, faults, groups, step, writing};
use crate::ledger::answers::{is_failed_sync_at_open, is_one_of, optional};
use crate::ledger::audit::{Audit, right_or_error};
use crate::ledger::entries::{Fate, Group};
use crate::ledger::trap::Crash;
use crate::ledger::world::{Health, World, add};
use crate::outcome::{Outcome, Stop};
use crate::plan::{Dice, KEYS};
use crate::world::DIR;

pub(super) const FOLLOW: Step = step!(follow, 4);
pub(super) const STEPS: &[Step] = &[
    FOLLOW,
    step!(follow_killed_writer, 1),
    step!(audit, 3),
    step!(read_figures, 3),
    step!(read_some, 2),
    step!(read_beside_burst, 2),
];

pub(crate) struct KeptReader {
    consumer: Option<Consumer>,
    store: Store,
    pub(crate) has_met_faults: bool,
}

/// Returns a read-only store, mostly the one that is kept.
pub(super) fn reader(world: &mut World, dice: &mut Dice) -> Outcome<Store> {
    if world.ledger.live.is_empty() {
        return Err(Stop::Impossible);
    }
    if dice.one_in(8) || world.reader.is_none() {
        let store = world.call("open_read_only", world.options().open_read_only(DIR))?;
        world.reader =
            Some(KeptReader { consumer: None, store, has_met_faults: world.health == Health::Failing });
    }
    Ok(world.reader.as_ref().unwrap().store.clone())
}

/// The limits state that a reader which was open during a failed sync, or during the recovery from it, can fail and
/// must be opened again. Returns true if that has happened. The next reader has no such excuse.
pub(super) fn drops_outdated_reader<T>(world: &mut World, result: &logstead::Result<T>) -> bool {
    let may_be_outdated = world.may_have_lost_pages && world.reader.as_ref().unwrap().has_met_faults;
    let is_outdated = may_be_outdated
        && result.as_ref().is_err_and(|error| {
            is_one_of(error, "Corrupt Damaged NotAStore TransactionsInCopy") && !is_failed_sync_at_open(error)
        });
    if is_outdated {
        add!(world, "the reader reports damage");
        world.end_faults();
        world.reader = None;
    }
    is_outdated
}

fn follow(world: &mut World, dice: &mut Dice) -> Outcome {
    let store = reader(world, dice)?;
    let mut consumer = match world.reader.as_mut().unwrap().consumer.take() {
        Some(consumer) => consumer,
        None => {
            let mut consumer = world.call("consumer", store.consumer_with(groups::committed_from_start()))?;
            world.call("assign_all", consumer.assign_all(world.ledger.live.keys().copied()))?;
            consumer
        }
    };
    let polled = consumer.poll(Duration::ZERO);
    if drops_outdated_reader(world, &polled) {
        return follow(world, dice);
    }
    // Unlike Linux, the simulated disk claims a reboot after a failed sync. A reader then ignores the committed end of
    // a running writer, so what it returns proves no commit.
    let may_pass_writer = world.may_have_lost_pages && world.writer.is_some();
    for record in &world.call("poll", polled)? {
        let id = if may_pass_writer { world.check_read(record)? } else { world.adopt_read(record)? };
        world.may_have_reader_ahead |= world.may_have_unpublished_end;
        add!(world, "{id:?}");
    }
    world.reader.as_mut().unwrap().consumer = Some(consumer);
    Ok(())
}

/// A reader syncs what a killed writer has left. If that fails, it must not return these records at the next attempt.
fn follow_killed_writer(world: &mut World, dice: &mut Dice) -> Outcome {
    world.crash(Crash::Kill);
    faults::plan_outage(world, dice, FaultOp::SyncData, 3);
    optional(follow(world, dice))?;
    world.end_faults();
    if dice.one_in(3) { copies::checkpoint_of_reader(world, dice) } else { follow(world, dice) }
}

fn audit(world: &mut World, dice: &mut Dice) -> Outcome {
    if !world.trap.is_idle() {
        return Err(Stop::Impossible);
    }
    let store = world.store();
    if world.may_have_reader_ahead {
        world.call("sync", store.sync())?;
        world.may_have_reader_ahead = false;
    }
    if !world.is_reliable() {
        return right_or_error(world.audit(dice, &store, Audit::Busy));
    }
    let has_open = world.ledger.transactions.iter().any(|transaction| transaction.fate == Fate::Open);
    if has_open || dice.one_in(2) {
        return world.audit(dice, &store, Audit::Busy).map(drop);
    }
    store.sync()?;
    world.audit(dice, &store, Audit::Calm)?;
    if dice.one_in(2) {
        let reader = world.options().open_read_only(DIR)?;
        world.audit(dice, &reader, Audit::Copy)?;
    }
    Ok(())
}

/// Looks at a partition whose segments were closed before their sync.
fn read_beside_burst(world: &mut World, dice: &mut Dice) -> Outcome {
    let (topic, number) = world.topic(dice)?;
    let partition = world.call("partition", topic.partition(world.any_partition(dice, number)))?;
    writing::append_to(world, dice, &partition, number, Acks::All)?;
    let began_ms = world.now_ms();
    for _ in 0..dice.between(2, 12) {
        world.advance(1);
        writing::append_to(world, dice, &partition, number, Acks::Leader)?;
    }
    for time_ms in began_ms..=world.now_ms() {
        world.call("offset_for_time", partition.offset_for_time(time_ms))?;
    }
    read_figures(world, dice)?;
    // At the end of the run, retention and compaction have replaced most of these segments.
    if dice.one_in(2) && world.is_reliable() && world.trap.is_idle() {
        crashes::restart(world, dice)?;
    }
    Ok(())
}

fn read_figures(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(dice)?;
    let store = world.store();
    let group = store.group(dice.pick(&Group::ALL).name());
    add!(world, "{name}");
    match dice.below(3) {
        0 => world.call("unread_bytes", group.unread_bytes(name)).map(drop),
        1 => world.call("lag_of", group.lag_of([name])).map(drop),
        _ => {
            drop(store.stats());
            world.call("explain_retention", store.explain_retention(name))?;
            world.call("used_bytes", store.used_bytes()).map(drop)
        }
    }
}

fn read_some(world: &mut World, dice: &mut Dice) -> Outcome {
    let (topic, number) = world.topic(dice)?;
    let partition = world.call(topic.name(), topic.partition(world.any_partition(dice, number)))?;
    let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
    match dice.below(3) {
        0 => {
            for record in &world.call("last", partition.last(3))? {
                world.adopt_read(record)?;
            }
        }
        1 => {
            if let Some(last) = world.call("last_of", partition.last_of(dice.pick(&KEYS)))? {
                world.adopt_read(last.record())?;
            }
        }
        _ => {
            let time_ms = world.now_ms() - dice.between(0, 1_000);
            world.call("offset_for_time", partition.offset_for_time(time_ms))?;
        }
    }
    Ok(())
}
