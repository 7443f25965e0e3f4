//! Writing outside of transactions. Each step waits until its records are committed.

use logstead::writing::Writer;
use logstead::{Acks, Producer, ProducerConfig, Record, header};

use super::{Step, step};
use crate::log::{Content, Fate, TAG};
use crate::outcome::{Outcome, Stop, refused_if, require_equal};
use crate::plan::Dice;
use crate::reference::Placement;
use crate::world::{Kept, Side, World, complete, note};

pub(super) const SEND: Step = step!(
    send,
    2,
    "Store::producer Store::producer_with Producer::send Producer::send_all Producer::wait_all Producer::flush \
     Producer::partition_for_key Producer::send_async Producer::flush_async"
);

pub(super) const STEPS: &[Step] = &[
    SEND,
    step!(append, 4, "Partition::append Partition::wait_committed"),
    step!(write, 2, "Partition::writer Writer::send Writer::flush"),
    step!(send_by_name, 2, "Producer::last_offset Producer::on_delivery Store::describe_producers"),
    step!(forget_name, 1, "Store::forget_producer"),
    step!(close_producer, 1, "Producer::close Producer::close_timeout"),
    step!(sync, 1, "Store::sync Topic::sync"),
];

const PRODUCER_NAME: &str = "import";

pub(crate) struct KeptWriter {
    partition: i32,
    writer: Writer,
}

/// Calls `use_records` with the records of these contents.
pub(super) fn with_records<T>(
    topic: &str,
    contents: &[Content],
    use_records: impl FnOnce(Vec<Record<'_>>) -> T,
) -> T {
    let headers_of =
        |content| Vec::from_iter(Option::iter(content).map(|tag| header(TAG, String::as_str(tag))));
    let headers = Vec::from_iter(contents.iter().map(|content| headers_of(&content.tag)));
    let mut records = Vec::new();
    for (content, headers) in contents.iter().zip(&headers) {
        let record =
            Record::to(topic).key(&content.key).optional_value(content.value.as_ref().map(String::as_bytes));
        records.push(record.headers(headers).timestamp_ms(content.timestamp_ms));
    }
    use_records(records)
}

pub(super) fn summary(content: &Content) -> String {
    format!("{}={}", content.key, content.value.as_deref().unwrap_or("tombstone").trim_end_matches('-'))
}

/// Returns a producer, mostly one that is kept.
pub(super) fn producer(world: &mut World, dice: &mut Dice) -> Outcome<Producer> {
    let index = dice.below(world.handles.producers.len() + 1);
    if let Some(producer) = world.handles.producers.get(index) {
        return Ok(producer.clone());
    }
    let no_limit = std::time::Duration::from_millis(i32::MAX as u64);
    let config = ProducerConfig::default().transaction_timeout(no_limit);
    let producer = world.writer()?.producer_with(config)?;
    world.handles.producers.push(producer.clone());
    Ok(producer)
}

fn send(world: &mut World, dice: &mut Dice) -> Outcome {
    let name = world.any_name(dice);
    let store = world.writer()?;
    let producer = if dice.one_in(8) { store.producer()? } else { producer(world, dice)? };
    let content = world.new_content(dice);
    note!(world, "send({name}, {})", summary(&content));
    let sent = with_records(name, std::slice::from_ref(&content), |records| match dice.below(4) {
        0 => Ok(producer.send_all(records)?.remove(0)),
        1 => Ok(producer.wait_all([producer.send(records[0])])?.remove(0)),
        2 => complete(&store, async {
            let delivery = producer.send_async(records[0]).await?;
            producer.flush_async().await?;
            delivery.await
        }),
        _ => {
            let delivery = producer.send(records[0])?;
            producer.flush()?;
            delivery.wait()
        }
    });
    let receipt = refused_if(!world.live.topics.contains_key(name), sent, &["UnknownTopic"])?;
    note!(world, "  at {}:{}", receipt.partition, receipt.offset);
    let of_key = producer.partition_for_key(name, &content.key)?;
    require_equal(receipt.partition, of_key, "a record goes to the partition of its key")?;
    world.live.add((name, receipt.partition, receipt.offset), content, Fate::Committed, Placement::Hash)
}

/// Opens the named producer again, which must know what the earlier ones have stored.
fn send_by_name(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, partition) = world.existing(Side::Writer, dice)?;
    let store = world.writer()?;
    note!(world, "named = producer({PRODUCER_NAME}); named.last_offset({name}.{partition})");
    let producer = store.producer_with(ProducerConfig::default().producer_name(PRODUCER_NAME))?;
    world.live.has_named_producer = true;
    let last_offset = producer.last_offset(name, partition)?;
    let log = world.live.log(name, partition);
    // The state of a producer may go with its last record.
    let is_known = log.last_of_named.is_some_and(|offset| offset >= log.latest_start);
    if is_known {
        require_equal(last_offset, log.last_of_named, "a named producer knows its last record")?;
    }
    let (deliveries, delivered) = std::sync::mpsc::channel();
    producer.on_delivery(move |batch| drop(deliveries.send(batch.clone())))?;
    let content = world.new_content(dice);
    note!(world, "named.send({name}.{partition}, {})", summary(&content));
    let contents = std::slice::from_ref(&content);
    let receipt =
        with_records(name, contents, |records| producer.send(records[0].partition(partition))?.wait())?;
    world.live.add((name, partition, receipt.offset), content, Fate::Committed, Placement::Sender)?;
    world.live.log(name, partition).last_of_named = Some(receipt.offset);
    producer.close()?;
    let batches = delivered.try_iter().map(|batch| Ok(batch?.offsets.start)).collect::<Outcome<Vec<_>>>()?;
    require_equal(batches, vec![receipt.offset], "a hook is called once for each batch")?;
    let producers = store.describe_producers(name, partition)?;
    let named = producers.iter().find(|described| described.name.as_deref() == Some(PRODUCER_NAME));
    require_equal(named.map(|named| named.last_offset), Some(receipt.offset), "a producer is described")
}

fn forget_name(world: &mut World, _: &mut Dice) -> Outcome {
    note!(world, "forget_producer({PRODUCER_NAME})");
    let was_known = world.writer()?.forget_producer(PRODUCER_NAME)?;
    for log in world.live.logs() {
        log.last_of_named = None;
    }
    require_equal(
        was_known,
        std::mem::take(&mut world.live.has_named_producer),
        "a name is known until it is forgotten",
    )
}

fn append(world: &mut World, dice: &mut Dice) -> Outcome {
    let (kept, _) = world.partition(Side::Writer, dice)?;
    let contents = Vec::from_iter((0..=dice.below(2)).map(|_| world.new_content(dice)));
    let end = world.log_of(&kept).map_or(0, |log| log.end);
    let expected_end = dice.pick(&[None, None, Some(end), Some(end), Some(end + 1)]);
    let acks = dice.pick(&[Acks::All, Acks::Leader]);
    note!(world, "p.append({:?}, {expected_end:?}, {acks:?})", Vec::from_iter(contents.iter().map(summary)));
    let appended =
        with_records(kept.name, &contents, |records| kept.handle.append(records, expected_end, acks));
    let (appended, _) = world.of_partition(&kept, appended)?;
    let offsets = refused_if(expected_end > Some(end), appended, &["OffsetMismatch"])?.offsets;
    require_equal(kept.handle.wait_committed(offsets.end, None)?, true, "an append gets committed")?;
    for (offset, content) in offsets.zip(contents) {
        world.live.add(
            (kept.name, kept.handle.number(), offset),
            content,
            Fate::Committed,
            Placement::Sender,
        )?;
    }
    Ok(())
}

fn write(world: &mut World, dice: &mut Dice) -> Outcome {
    // A writer keeps a batch that a full store has refused, which the reference does not describe.
    if world.settings.max_store_bytes.is_some() {
        return Err(Stop::Impossible);
    }
    let index = dice.below(world.handles.writers.len() + 1);
    if index == world.handles.writers.len() {
        let (kept, _) = world.partition(Side::Writer, dice)?;
        if world.log_of(&kept).is_none() {
            return Err(Stop::Impossible);
        }
        let handle = KeptWriter {
            partition: kept.handle.number(),
            writer: kept.handle.writer(ProducerConfig::default())?,
        };
        world.handles.writers.push(Kept { side: kept.side, name: kept.name, number: kept.number, handle });
    }
    let mut kept = world.handles.writers.remove(index);
    let content = world.new_content(dice);
    note!(
        world,
        "writer of {}#{}.{}: send({}), flush()",
        kept.name,
        kept.number,
        kept.handle.partition,
        summary(&content)
    );
    let writer = &mut kept.handle.writer;
    let sent = with_records(kept.name, std::slice::from_ref(&content), |records| writer.send(records[0]));
    let flushed = sent.and_then(|()| writer.flush());
    let (end, _) = world.of_topic(&kept, flushed)?;
    world.live.add(
        (kept.name, kept.handle.partition, end - 1),
        content,
        Fate::Committed,
        Placement::Sender,
    )?;
    world.handles.writers.push(kept);
    Ok(())
}

fn close_producer(world: &mut World, dice: &mut Dice) -> Outcome {
    // Closing a producer aborts its transactions.
    if !world.handles.transactions.is_empty() {
        return Err(Stop::Impossible);
    }
    let producer = world.handles.producers.pop().ok_or(Stop::Impossible)?;
    note!(world, "producer.close()");
    let closed =
        if dice.one_in(2) { producer.close() } else { producer.close_timeout(std::time::Duration::MAX) };
    Ok(closed?)
}

fn sync(world: &mut World, dice: &mut Dice) -> Outcome {
    let mut only = None;
    if dice.one_in(2) {
        note!(world, "sync()");
        world.writer()?.sync()?;
    } else {
        let kept = world.topic(Side::Writer, dice)?;
        note!(world, "{}#{}.sync()", kept.name, kept.number);
        world.of_topic(&kept, kept.handle.sync())?;
        only = Some(kept.number);
    }
    for topic in
        world.live.topics.values_mut().filter(|topic| only.is_none_or(|number| number == topic.number))
    {
        for log in &mut topic.logs {
            log.note_synced();
        }
    }
    Ok(())
}
