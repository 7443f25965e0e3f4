//! Writing outside of transactions. Records may linger in a producer or a writer over other steps.

use std::time::Duration;

use logstead::writing::Writer;
use logstead::{Acks, Delivery, ErrorKind, Partition, Producer, ProducerConfig, Receipt, Record, Topic};

use super::{Step, step, transactions};
use crate::ledger::entries::{Certainty, Id, Place, Policy, Sender, TopicNumber};
use crate::ledger::plan::Switch;
use crate::ledger::world::{SLOTS, World, add};
use crate::outcome::{Outcome, Stop, require};
use crate::plan::Dice;

pub(super) const SEND: Step = step!(send, 6);
pub(super) const STEPS: &[Step] =
    &[SEND, step!(flush, 3), step!(append, 4), step!(write, 4), step!(sync, 1), step!(last_offset, 1)];

const SLOT_OF_NAMED: usize = 1;

pub(crate) struct KeptProducer {
    pub(super) handle: Producer,
    pub(super) sender: Sender,
    acks: Acks,
    unflushed: Vec<Id>,
}

pub(crate) struct KeptWriter {
    handle: Writer,
    topic: TopicNumber,
    partition: i32,
    sender: Sender,
    acks: Acks,
    unflushed: Vec<Id>,
}

/// A send whose result a later step collects.
pub(crate) struct Pending {
    id: Id,
    delivery: Delivery,
    acks: Acks,
}

fn any_acks(dice: &mut Dice) -> Acks {
    dice.pick(&[Acks::All, Acks::All, Acks::Leader, Acks::None])
}

fn any_config(dice: &mut Dice, acks: Acks) -> ProducerConfig {
    ProducerConfig::default()
        .acks(acks)
        .max_block(Duration::ZERO)
        .transaction_timeout(transactions::TIMEOUT)
        .batch_size(dice.pick(&[100, 600, 16_384]))
        .linger(Duration::from_millis(dice.pick(&[0, 5, 200])))
}

/// Returns the slot of a producer, mostly of one that is kept.
pub(super) fn any_producer(world: &mut World, dice: &mut Dice) -> Outcome<usize> {
    let slot = dice.below(SLOTS);
    // The later draws must not depend on whether a producer is made, or a run could not be shrunk.
    let dice = &mut Dice::new(dice.next());
    add!(world, "p{slot}");
    if dice.one_in(25) || !world.handles.producers.contains_key(&slot) {
        let is_named = slot == SLOT_OF_NAMED && world.has(Switch::NamedProducer);
        let acks = if is_named { Acks::All } else { any_acks(dice) };
        let mut config = any_config(dice, acks);
        if is_named {
            config = config.producer_name("import");
        }
        let number = world.next_number();
        let sender = if is_named { Sender::Named(number) } else { Sender::Plain(number) };
        add!(world, "= {sender:?} {acks:?}");
        let handle = world.call("producer", world.store().producer_with(config))?;
        world.handles.producers.insert(slot, KeptProducer { handle, sender, acks, unflushed: Vec::new() });
    }
    Ok(slot)
}

/// Drafts a record for a topic, which it addresses by the handle or by the name.
pub(super) fn draft_for<'t>(
    world: &mut World,
    dice: &mut Dice,
    (topic, of_handle): &'t (Topic, TopicNumber),
    sender: Sender,
) -> (Id, Record<'t>) {
    let (number, blank) = match world.ledger.live.get(topic.name()) {
        Some(of_name) if dice.one_in(2) => (*of_name, Record::to(topic.name())),
        _ => (*of_handle, Record::to(topic)),
    };
    let chooses = world.has(Switch::ChosenPartitions) && dice.one_in(2);
    let partition = chooses.then(|| world.any_partition(dice, number));
    (world.draft(dice, number, sender, partition), blank)
}

pub(super) fn adopt_receipt(
    world: &mut World,
    id: Id,
    acks: Acks,
    result: logstead::Result<Receipt>,
) -> Outcome {
    match world.attempt(&format!("#{id}"), result)? {
        Ok(Receipt { partition, offset, .. }) if offset >= 0 => {
            add!(world, "at {partition}:{offset}");
            world.ledger.locate(id, Place { partition, offset })?;
            world.ledger.acknowledge(id, acks)
        }
        Err(error) if world.is_refusal(&error) => world.ledger.refuse(id),
        _ => Ok(()),
    }
}

pub(super) fn collect_receipts(world: &mut World) -> Outcome {
    for pending in std::mem::take(&mut world.handles.deliveries) {
        match pending.delivery.try_receipt() {
            Some(result) => adopt_receipt(world, pending.id, pending.acks, result)?,
            None => world.handles.deliveries.push(pending),
        }
    }
    Ok(())
}

/// A flush does not vouch for the records that were acknowledged before a recovery.
pub(super) fn forget_unflushed(world: &mut World) {
    for producer in world.handles.producers.values_mut() {
        producer.unflushed.retain(|id| world.handles.deliveries.iter().any(|pending| pending.id == *id));
    }
    for writer in world.handles.writers.values_mut() {
        writer.unflushed.clear();
    }
}

fn send(world: &mut World, dice: &mut Dice) -> Outcome {
    let slot = any_producer(world, dice)?;
    let topic = world.topic(dice)?;
    let KeptProducer { sender, acks, .. } = world.handles.producers[&slot];
    for _ in 0..dice.pick(&[1, 1, 2, 4]) {
        let (id, blank) = draft_for(world, dice, &topic, sender);
        let producer = &world.handles.producers[&slot].handle;
        let sent = world.with_record(id, blank, |record| {
            if dice.one_in(5) { world.complete(producer.send_async(record)) } else { producer.send(record) }
        });
        match world.attempt("send", sent)? {
            Ok(delivery) if dice.one_in(3) => adopt_receipt(world, id, acks, delivery.wait())?,
            Ok(delivery) => {
                world.handles.deliveries.push(Pending { id, delivery, acks });
                world.handles.producers.get_mut(&slot).unwrap().unflushed.push(id);
            }
            Err(_) => world.ledger.refuse(id)?,
        }
    }
    Ok(())
}

fn flush(world: &mut World, dice: &mut Dice) -> Outcome {
    let slot = dice.below(SLOTS);
    let mut producer = world.handles.producers.remove(&slot).ok_or(Stop::Impossible)?;
    let unflushed = std::mem::take(&mut producer.unflushed);
    add!(world, "p{slot}");
    let is_flushed = match dice.below(6) {
        0 => {
            add!(world, "drop");
            return Ok(());
        }
        1 => world.tries("close", producer.handle.close())?,
        _ => {
            let handle = &producer.handle;
            let flushed = if dice.one_in(4) { world.complete(handle.flush_async()) } else { handle.flush() };
            world.handles.producers.insert(slot, producer);
            world.tries("flush", flushed)?
        }
    };
    collect_receipts(world)?;
    if is_flushed {
        for id in unflushed {
            world.ledger.acknowledge(id, Acks::All)?;
        }
    }
    Ok(())
}

fn append(world: &mut World, dice: &mut Dice) -> Outcome {
    let (topic, number) = world.topic(dice)?;
    let partition = world.any_partition(dice, number);
    let handle = world.call("partition", topic.partition(partition))?;
    let acks = dice.pick(&[Acks::All, Acks::Leader]);
    append_to(world, dice, &handle, number, acks)
}

pub(super) fn append_to(
    world: &mut World,
    dice: &mut Dice,
    handle: &Partition,
    number: TopicNumber,
    acks: Acks,
) -> Outcome {
    let partition = handle.number();
    let sender = Sender::Plain(world.next_number());
    add!(world, "{partition} {acks:?}");
    let ids = Vec::from_iter((0..=dice.below(3)).map(|_| world.draft(dice, number, sender, Some(partition))));
    let appended =
        world.with_records(&ids, Record::without_topic(), |records| handle.append(records, None, acks));
    match world.attempt("append", appended)? {
        Ok(receipt) => {
            add!(world, "at {:?}", receipt.offsets);
            for (id, offset) in ids.into_iter().zip(receipt.offsets) {
                world.ledger.locate(id, Place { partition, offset })?;
                world.ledger.acknowledge(id, acks)?;
            }
            Ok(())
        }
        Err(error) if world.is_refusal(&error) => ids.into_iter().try_for_each(|id| world.ledger.refuse(id)),
        Err(_) => Err(Stop::Refused),
    }
}

fn new_writer(world: &mut World, dice: &mut Dice) -> Outcome<KeptWriter> {
    let (handle, topic) = world.topic(dice)?;
    let partition = world.any_partition(dice, topic);
    let acks = any_acks(dice);
    let handle = world.call("partition", handle.partition(partition))?;
    add!(world, "{partition} {acks:?}");
    let handle = world.call("writer", handle.writer(any_config(dice, acks)))?;
    let sender = Sender::Plain(world.next_number());
    Ok(KeptWriter { handle, topic, partition, sender, acks, unflushed: Vec::new() })
}

fn write(world: &mut World, dice: &mut Dice) -> Outcome {
    let slot = dice.below(SLOTS);
    add!(world, "w{slot}");
    let mut writer = match world.handles.writers.remove(&slot) {
        Some(writer) => writer,
        None => new_writer(world, dice)?,
    };
    for _ in 0..dice.pick(&[0, 1, 3, 8]) {
        let id = world.draft(dice, writer.topic, writer.sender, Some(writer.partition));
        let sent = world.with_record(id, Record::without_topic(), |record| writer.handle.send(record));
        if world.tries("send", sent)? {
            writer.unflushed.push(id);
        } else {
            world.ledger.refuse(id)?;
        }
    }
    if dice.one_in(2) {
        match world.attempt("flush", writer.handle.flush())? {
            Ok(_) => {
                writer.unflushed.drain(..).try_for_each(|id| world.ledger.acknowledge(id, writer.acks))?
            }
            // The writer keeps a batch for which there is no space.
            Err(error) if error.is_full() => {}
            Err(_) => writer.unflushed.clear(),
        }
    }
    if dice.one_in(6) {
        add!(world, "drop");
    } else {
        world.handles.writers.insert(slot, writer);
    }
    Ok(())
}

fn sync(world: &mut World, _: &mut Dice) -> Outcome {
    world.call("sync", world.store().sync())?;
    world.note_synced();
    Ok(())
}

fn last_offset(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, number) = world.existing(dice)?;
    let partition = world.any_partition(dice, number);
    let named = world.handles.producers.get(&SLOT_OF_NAMED).filter(|_| world.has(Switch::NamedProducer));
    let last = named.ok_or(Stop::Impossible)?.handle.last_offset(name, partition);
    // The manual says that the call is refused in a topic in which the name commits transactions.
    let is_refused =
        last.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::InvalidConfig { .. }));
    if is_refused
        && world.ledger.entries_in(number).any(|entry| matches!(entry.sender, Sender::Transaction(_)))
    {
        return Err(Stop::Refused);
    }
    let last = world.call(&format!("{name}-{partition}"), last)?;
    // `last_offset` tells the program which records were lost, so the check for gaps starts a new sequence here.
    let sender = Sender::Named(world.next_number());
    world.handles.producers.get_mut(&SLOT_OF_NAMED).unwrap().sender = sender;
    let topic = &world.ledger.topics[number];
    // The state of a producer may go with its last record.
    if topic.policy != Policy::Keep || topic.may_have_skipped {
        return Ok(());
    }
    for entry in world.ledger.entries_in(number).filter(|entry| matches!(entry.sender, Sender::Named(_))) {
        let is_later =
            entry.place.is_some_and(|place| place.partition == partition && Some(place.offset) > last);
        require(
            !is_later || entry.stored < Certainty::Durable,
            "a named producer knows its last record",
            (last, &entry),
        )?;
    }
    Ok(())
}
