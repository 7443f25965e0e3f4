//! Timers, which are set and cancelled alone or in transactions.

use logstead::timers::Timers;
use logstead::{Record, TopicConfig};

use super::{Step, step, transactions};
use crate::ledger::entries::{Fate, Firing, Id, OUTPUT, Sender, Timer, TimerChange};
use crate::ledger::plan::Switch;
use crate::ledger::world::{World, add};
use crate::outcome::Outcome;
use crate::plan::Dice;

pub(super) const STEPS: &[Step] = &[
    step!(set_timer, 3),
    step!(cancel_timer, 1),
    step!(change_timer_in_transaction, 2),
    step!(fire_timers, 2),
];

pub(super) const TOPIC: &str = "schedule.timers";
const NAMES: [&str; 3] = ["first", "second", "third"];

pub(super) fn timers(world: &mut World) -> Outcome<Timers> {
    if world.handles.timers.is_none() {
        let mut config = TopicConfig::default().segment_bytes(1_000);
        if world.has(Switch::EncryptedFeatures) && world.subjects.is_none() {
            config = config.encrypted();
        }
        world.handles.timers = Some(world.call(
            "timers",
            world.store().timers_with("schedule", crate::common::plain_by_default(config)),
        )?);
    }
    Ok(world.handles.timers.clone().unwrap())
}

/// Drafts the record of a timer, and calls `send_at` with its time and the record.
fn set(
    world: &mut World,
    dice: &mut Dice,
    name: &'static str,
    send_at: impl FnOnce(i64, Record<'_>) -> logstead::Result<()>,
) -> (Id, Outcome<bool>) {
    let topic = match world.existing(dice) {
        Ok((_, number)) if dice.one_in(2) => number,
        _ => OUTPUT,
    };
    let sender = Sender::Plain(world.next_number());
    let id = world.draft(dice, topic, sender, None);
    let delay_ms = dice.pick(&[-50, 200, 2_000, 20_000]);
    add!(world, "{name} in {delay_ms} ms");
    let due_ms = world.now_ms() + delay_ms;
    let entry = &mut world.ledger.entries[id];
    entry.timestamp_ms = due_ms;
    entry.timer = Some(Timer { name, firing: Firing::NotSet });
    let blank = Record::to(world.ledger.topics[topic].name);
    let sent = world.with_record(id, blank, |record| send_at(due_ms, record));
    (id, world.tries("send_at", sent))
}

fn note_change(world: &mut World, change: TimerChange, fate: Fate) {
    let now_ms = world.now_ms();
    world.ledger.change_timer(change, fate, now_ms);
}

fn set_timer(world: &mut World, dice: &mut Dice) -> Outcome {
    let timers = timers(world)?;
    let name = dice.pick(&NAMES);
    let (id, is_set) = set(world, dice, name, |due_ms, record| timers.send_at(name, due_ms, record));
    let fate = if matches!(is_set, Ok(true)) { Fate::Committed } else { Fate::InDoubt };
    note_change(world, TimerChange { name, record: Some(id) }, fate);
    is_set.map(drop)
}

fn cancel_timer(world: &mut World, dice: &mut Dice) -> Outcome {
    let timers = timers(world)?;
    let name = dice.pick(&NAMES);
    let change = TimerChange { name, record: None };
    let cancelled = world.call(name, timers.cancel(name));
    let was_waiting = cancelled.inspect_err(|_| note_change(world, change, Fate::InDoubt))?;
    add!(world, "{was_waiting}");
    if was_waiting {
        let is_last = |timer: Timer| timer.name == name && timer.firing == Firing::Required;
        if let Some(id) = world.ledger.entries.iter().position(|entry| entry.timer.is_some_and(is_last)) {
            world.ledger.refuse(id)?;
        }
        note_change(world, change, Fate::Committed);
    }
    Ok(())
}

fn change_timer_in_transaction(world: &mut World, dice: &mut Dice) -> Outcome {
    let timers = timers(world)?;
    let name = dice.pick(&NAMES);
    transactions::within_any(world, dice, |world, dice, transaction| {
        let within = timers.within(&transaction.handle);
        let (record, is_accepted) = if dice.one_in(3) {
            (None, world.tries(&format!("cancel({name})"), within.cancel(name)))
        } else {
            let (id, is_set) = set(world, dice, name, |due_ms, record| within.send_at(name, due_ms, record));
            (Some(id), is_set)
        };
        let change = TimerChange { name, record };
        if is_accepted? {
            world.ledger.transactions[transaction.number].timer_changes.push(change);
        } else {
            note_change(world, change, Fate::Aborted);
        }
        Ok(())
    })
}

fn fire_timers(world: &mut World, dice: &mut Dice) -> Outcome {
    if dice.one_in(6) {
        world.handles.timers = None;
    }
    let timers = timers(world)?;
    world.call("fire_due", timers.fire_due()).map(drop)
}
