//! The end of each run: without faults and limits, everything works again, and all that is due gets done.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::{Acks, ProducerConfig, Record};

use super::events::finish_events;
use super::{Step, cleaning, crashes, faults, groups, step, timers, transactions, writing};
use crate::ledger::audit::Audit;
use crate::ledger::entries::{Certainty, Fate, Firing, Id, OUTPUT, Policy, Sender};
use crate::ledger::plan::{Space, Switch};
use crate::ledger::records::SMALL_VALUE_BYTES;
use crate::ledger::trap::{Crash, Trap};
use crate::ledger::world::{Health, World};
use crate::outcome::{Outcome, Stop, require, require_equal};
use crate::plan::Dice;
use crate::world::{DIR, note};

pub(super) const FINISH: Step = step!(finish, 0);

const PARTS: [Step; 8] = [
    step!(remove_causes, 0),
    step!(pass_timeouts, 0),
    step!(use_old_handles, 0),
    step!(finish_work, 0),
    step!(finish_events, 0),
    step!(expire, 0),
    step!(send_to_each_partition, 0),
    step!(close_and_cut_power, 0),
];

fn finish(world: &mut World, _: &mut Dice) -> Outcome {
    for part in PARTS {
        note!(world, "  {}:", part.name);
        let outcome = (part.run)(world, &mut Dice::new(world.settings.seed));
        require(!matches!(outcome, Err(Stop::Refused | Stop::Impossible)), "nothing stays stuck", part.name)?;
        outcome?;
    }
    Ok(())
}

fn audit(world: &mut World, dice: &mut Dice) -> Outcome<BTreeSet<Id>> {
    let store = world.store();
    store.sync()?;
    world.audit(dice, &store, Audit::Calm)
}

fn remove_causes(world: &mut World, dice: &mut Dice) -> Outcome {
    if world.has(Switch::LastPowerCut) {
        world.crash(Crash::PowerCut { seed: dice.next() });
    }
    world.trap = Trap::default();
    world.reader = None;
    world.end_faults();
    world.disk.set_capacity(None);
    if world.has_small_disk() {
        world.health = Health::HasFailed;
    } else if world.space != Space::Unlimited && world.writer.is_some() {
        crashes::close(world)?;
    }
    world.space = Space::Unlimited;
    if world.writer.is_none() {
        world.health = Health::Sound;
    }
    world.open()?;
    faults::heal(world, dice)
}

fn pass_timeouts(world: &mut World, dice: &mut Dice) -> Outcome {
    const OVER_A_MINUTE_MS: u64 = 66_000;
    world.handles.writers.clear();
    for _ in 0..4 {
        cleaning::maintain_after(world, OVER_A_MINUTE_MS)?;
    }
    // Only its own next sync tells the writer that one of a reader has failed.
    world.tries("sync", world.store().sync())?;
    faults::heal(world, dice)?;
    writing::collect_receipts(world)?;
    require_equal(world.handles.deliveries.len(), 0, "each delivery ends")?;
    audit(world, dice).map(drop)
}

fn use_old_handles(world: &mut World, dice: &mut Dice) -> Outcome {
    let mut open = Vec::from_iter(std::mem::take(&mut world.handles.transactions).into_values());
    open.extend(world.handles.members.values_mut().filter_map(|member| member.transaction.take()));
    for transaction in open {
        let sender = Sender::Transaction(transaction.number);
        let has_records = world
            .ledger
            .entries
            .iter()
            .any(|entry| entry.sender == sender && entry.stored != Certainty::Never);
        let fate = transactions::end(world, dice, transaction)?;
        require(fate != Fate::Committed || !has_records, "a transaction times out", sender)?;
    }
    for producer in std::mem::take(&mut world.handles.producers).into_values() {
        // A named producer stops for good after an error. Any other reports a refused batch in one flush, and a
        // failed commit in the same or the next.
        if matches!(producer.sender, Sender::Plain(_)) {
            if !world.tries("flush", producer.handle.flush())? {
                world.tries("flush", producer.handle.flush())?;
            }
            producer.handle.begin()?.commit()?;
            producer.handle.flush()?;
        }
    }
    world.handles.members.clear();
    world.health = Health::Sound;
    Ok(())
}

fn finish_work(world: &mut World, dice: &mut Dice) -> Outcome {
    groups::consume_all(world, dice)?;
    // A timer cannot fire into a full queue, so the groups drain the queues first.
    if world.store().topic(timers::TOPIC).is_ok() {
        let timers = timers::timers(world)?;
        world.tries("fire_due", timers.fire_due())?;
        world.handles.timers = None;
        drop(timers);
        groups::consume_all(world, dice)?;
    }
    let stored = audit(world, dice)?;
    let ledger = &world.ledger;
    let copied = BTreeSet::from_iter(stored.iter().filter_map(|id| ledger.entries[*id].copy_of));
    for (id, entry) in ledger.entries.iter().enumerate() {
        if stored.contains(&id) && entry.topic != OUTPUT {
            let is_handled = entry.consumed >= Certainty::Maybe && copied.contains(&id);
            require(is_handled, "a group skips no record", (id, entry))?;
        }
        let topic = ledger.topic_of(id);
        let would_be_kept =
            topic.policy == Policy::Keep && topic.exists == Some(true) && !entry.may_be_deleted;
        if would_be_kept && entry.timer.is_some_and(|timer| timer.firing == Firing::Required) {
            require(stored.contains(&id), "a timer fires", (id, entry))?;
        }
    }
    Ok(())
}

fn expire(world: &mut World, dice: &mut Dice) -> Outcome {
    const OVER_FIVE_MINUTES_MS: u64 = 310_000;
    for _ in 0..4 {
        world.advance(OVER_FIVE_MINUTES_MS);
        world.store().maintain()?;
    }
    for id in audit(world, dice)? {
        let topic = world.ledger.topic_of(id);
        let may_stay = matches!(topic.policy, Policy::Keep | Policy::Compact | Policy::Buffer(_));
        require(may_stay, "what is consumed and old gets deleted", (id, topic))?;
    }
    Ok(())
}

fn send_to_each_partition(world: &mut World, dice: &mut Dice) -> Outcome {
    let producer = world.store().producer_with(ProducerConfig::default().max_block(Duration::ZERO))?;
    let sender = Sender::Plain(world.next_number());
    for (name, number) in world.ledger.live.clone() {
        for partition in 0..world.ledger.topics[number].partitions as i32 {
            let id = world.draft(dice, number, sender, Some(partition));
            world.ledger.entries[id].value_bytes = Some(SMALL_VALUE_BYTES);
            let receipt = world.with_record(id, Record::to(name), |record| producer.send(record))?.wait()?;
            writing::adopt_receipt(world, id, Acks::All, Ok(receipt))?;
        }
    }
    Ok(())
}

fn close_and_cut_power(world: &mut World, dice: &mut Dice) -> Outcome {
    // The close reports the failures of which no other call has told.
    world.health = Health::HasFailed;
    crashes::close(world)?;
    world.verify(&world.disk.clone(), DIR)?;
    world.crash(Crash::PowerCut { seed: dice.next() });
    world.open()?;
    audit(world, dice)?;
    world.verify(&world.disk.clone(), DIR)
}
