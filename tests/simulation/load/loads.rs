//! The loads of the table.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use logstead::events::{Event, Events, Expected};
use logstead::{Acks, ProducerConfig, Record, TopicConfig};

use super::{OPERATION_TIME, Outcome, World};

/// A value that fills a batch.
const BATCH: &[u8] = &[7; 17_000];

/// Gets the number of the thread and that of its step.
type Operation<'w> = Box<dyn Fn(u64, u64) -> Outcome + Sync + 'w>;

pub(super) struct Load {
    pub(super) name: &'static str,
    pub(super) threads: u64,
    pub(super) prepare: fn(&World) -> Outcome<Operation<'_>>,
}

pub(super) const LOADS: &[Load] = &[
    Load { name: "one queue", threads: 1, prepare: one_queue },
    Load { name: "slow hook", threads: 1, prepare: slow_hook },
    Load { name: "full buffer memory", threads: 8, prepare: full_buffer_memory },
    Load { name: "durable appends", threads: 4, prepare: durable_appends },
    Load { name: "transactions", threads: 2, prepare: transactions },
    Load { name: "turnover", threads: 2, prepare: turnover },
    Load { name: "overwrites", threads: 3, prepare: overwrites },
    Load { name: "events", threads: 2, prepare: events },
    Load { name: "timers", threads: 2, prepare: timers },
];

/// Batches arrive during every write, so the queue of the producer is never empty. Its memory is never full either.
fn one_queue(world: &World) -> Outcome<Operation<'_>> {
    const UNDELIVERED_MAX: u64 = 50;
    world.store.update_topic(
        "busy",
        world.store.topic("busy")?.config().durability(logstead::Durability::PageCache),
    )?;
    world.slow_down_writes(10 * OPERATION_TIME);
    let delivered = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&delivered);
    world.producer.on_delivery(move |batch| {
        if batch.as_ref().is_ok_and(|batch| &*batch.topic == "busy") {
            counter.fetch_add(1, SeqCst);
        }
    })?;
    let sent = AtomicU64::new(0);
    Ok(Box::new(move |_, _| {
        world.until(|| Ok(sent.load(SeqCst) < delivered.load(SeqCst) + UNDELIVERED_MAX))?;
        world.producer.send(Record::to("busy").value(BATCH))?;
        sent.fetch_add(1, SeqCst);
        Ok(())
    }))
}

/// The hook is slower than the sender, so one is always due.
fn slow_hook(world: &World) -> Outcome<Operation<'_>> {
    let producer =
        world.store.producer_with(ProducerConfig::default().batch_size(0).linger(Duration::ZERO))?;
    let pace = Arc::clone(&world.pace);
    producer.on_delivery(move |_| {
        pace.take(2 * OPERATION_TIME);
    })?;
    Ok(Box::new(move |_, _| Ok(producer.send(Record::to("busy").value("v")).map(drop)?)))
}

/// The senders are faster than the disk, and take each byte of `buffer.memory` that becomes free.
fn full_buffer_memory(world: &World) -> Outcome<Operation<'_>> {
    world.slow_down_writes(10 * OPERATION_TIME);
    Ok(Box::new(|thread, step| {
        let partition = (thread + step) % 8;
        Ok(world.producer.send(Record::to("wide").partition(partition as i32).value(BATCH)).map(drop)?)
    }))
}

/// Some thread always wants to lead the next sync.
fn durable_appends(world: &World) -> Outcome<Operation<'_>> {
    Ok(Box::new(|_, _| world.append("busy", 0, b"v").map(drop)))
}

/// A transaction is always open.
fn transactions(world: &World) -> Outcome<Operation<'_>> {
    Ok(Box::new(|_, _| {
        let transaction = world.producer.begin()?;
        for topic in ["busy", "wide"] {
            transaction.send(Record::to(topic).value("v"))?;
        }
        Ok(transaction.commit()?)
    }))
}

/// One thread makes a buffer delete its first segment all the time. The other gives each cut several logs to sync.
fn turnover(world: &World) -> Outcome<Operation<'_>> {
    world.store.create_topic("buffer", TopicConfig::buffer_for("uploader", 200_000))?;
    let named = world
        .store
        .producer_with(ProducerConfig::default().producer_name("sensor").linger(Duration::ZERO))?;
    Ok(Box::new(move |thread, _| {
        if thread == 0 {
            return Ok(named.send(Record::to("buffer").value(BATCH)).map(drop)?);
        }
        for partition in world.store.topic("wide")?.iter_partitions() {
            partition.append([Record::without_topic().value("v")], None, Acks::Leader)?;
        }
        Ok(())
    }))
}

/// The first three partitions of the table always need a compaction.
fn overwrites(world: &World) -> Outcome<Operation<'_>> {
    Ok(Box::new(|thread, _| world.append("table", thread as i32, &BATCH[..2_000]).map(drop)))
}

/// Plain appends outdate each decision about one stream.
fn events(world: &World) -> Outcome<Operation<'_>> {
    let events = Events::open(&world.store, "events")?;
    Ok(Box::new(move |_, _| {
        Ok(events.append("busy", Expected::Any, [Event::new("counted", "")]).map(drop)?)
    }))
}

/// A timer is always being set, and due at once.
fn timers(world: &World) -> Outcome<Operation<'_>> {
    let timers = world.store.timers("timers")?;
    Ok(Box::new(move |thread, step| {
        Ok(timers.send_after(&format!("{thread} {step}"), Duration::ZERO, Record::to("busy"))?)
    }))
}
