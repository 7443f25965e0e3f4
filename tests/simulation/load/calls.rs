//! The calls of the table, and the background work that a program can wait for.

use std::time::Duration;

use logstead::archive::{ArchiveConfig, Archiver, Directory};
use logstead::events::{Events, Query};
use logstead::stream::Builder;
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Record, TopicConfig};

use super::single::Counter;
use super::{LONG, OPERATION_TIME, Outcome, World};
use crate::common::options;
use crate::tasks::block_on;

pub(super) struct Call {
    pub(super) name: &'static str,
    pub(super) make: fn(&World) -> Outcome,
}

pub(super) const CALLS: &[Call] = &[
    Call { name: "flush", make: |world| Ok(world.producer.flush()?) },
    Call { name: "flush async", make: |world| Ok(block_on(world.producer.flush_async())?) },
    Call { name: "delivery", make: |world| deliver(world, "busy", 10) },
    Call { name: "large record", make: |world| deliver(world, "quiet", 950_000) },
    Call { name: "linger", make: linger },
    Call { name: "append", make: |world| (0..20).try_for_each(|_| world.append("busy", 0, b"v").map(drop)) },
    Call { name: "sync", make: |world| Ok(world.store.sync()?) },
    Call { name: "transaction", make: transaction },
    Call { name: "retention", make: retention },
    Call { name: "compact now", make: |world| Ok(world.store.compact_now("table").map(drop)?) },
    Call { name: "overdue compaction", make: overdue_compaction },
    Call { name: "caught up", make: caught_up },
    Call { name: "range", make: range },
    Call { name: "consume", make: consume },
    Call { name: "catch up", make: catch_up },
    Call { name: "checkpoint", make: |world| Ok(world.store.checkpoint("/copy").map(drop)?) },
    Call { name: "archive", make: archive },
    Call {
        name: "full round",
        make: |world| Ok(archiver(world, &SimDisk::new(2))?.drop_history().map(drop)?),
    },
    Call { name: "command", make: command },
    Call { name: "process manager", make: process_manager },
    Call { name: "concurrent manager", make: concurrent_manager },
    Call { name: "fire due", make: fire_due },
    Call { name: "close", make: |world| Ok(world.store.clone().close()?) },
];

fn deliver(world: &World, topic: &str, bytes: usize) -> Outcome {
    Ok(world.producer.send(Record::to(topic).value(&vec![0; bytes]))?.wait().map(drop)?)
}

fn linger(world: &World) -> Outcome {
    let quiet = world.partition("quiet", 0)?;
    for end in 1..=3 {
        world.producer.send(Record::to("quiet").value("v"))?;
        world.until(|| Ok(quiet.try_log_end_offset()? == end))?;
    }
    Ok(())
}

fn transaction(world: &World) -> Outcome {
    let transaction = world.producer.begin()?;
    for topic in ["busy", "quiet"] {
        transaction.send(Record::to(topic).value("v"))?;
    }
    Ok(transaction.commit()?)
}

fn retention(world: &World) -> Outcome {
    world.store.create_topic(
        "brief",
        TopicConfig::default()
            .retention(Duration::from_millis(20))
            .segment_duration(Duration::from_millis(20)),
    )?;
    let offset = world.append("brief", 0, b"v")?;
    world.until(|| Ok(world.partition("brief", 0)?.try_log_start_offset()? > offset))
}

/// No load writes to the last partition of the table.
fn overdue_compaction(world: &World) -> Outcome {
    let replaced = world.append("table", 3, b"old")?;
    world.append("table", 3, b"new")?;
    world.until(|| Ok(world.partition("table", 3)?.get(replaced)?.is_none()))
}

fn caught_up(world: &World) -> Outcome {
    let builder = Builder::new("counting");
    let records = builder.stream::<Option<Vec<u8>>, Option<Vec<u8>>>("busy");
    records.map(|_, _| ("all".to_owned(), 1_u64)).group_by_key().count().named("count");
    let app = builder.start(&world.store)?;
    assert!(app.wait_caught_up(LONG)?);
    Ok(app.stop()?)
}

/// Retention may overtake the range from the front, which ends it too.
fn range(world: &World) -> Outcome {
    for topic in ["busy", "wide", "table"] {
        let partition = world.partition(topic, 0)?;
        for record in partition.range(..)?.rev().chain(partition.range(..)?) {
            if let Err(error) = record
                && !matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. })
            {
                return Err(error.into());
            }
        }
    }
    Ok(())
}

fn consume(world: &World) -> Outcome {
    world.append("quiet", 0, b"v")?;
    let mut consumer = world.store.group("consuming").consume(["busy", "wide", "table", "quiet"])?;
    while !consumer.poll(LONG)?.iter().any(|record| record.topic() == "quiet") {}
    Ok(consumer.commit()?)
}

/// The handler is slower than the loads, so it would never reach the end of their topics.
fn catch_up(world: &World) -> Outcome {
    world.producer.send(Record::to("quiet").value("v"))?;
    let handled = world.store.group("catching up").catch_up(["busy", "wide", "table", "quiet"], |_| {
        world.pace.take(OPERATION_TIME);
        Ok(())
    })?;
    assert!(handled > 0);
    Ok(())
}

fn archiver(world: &World, disk: &SimDisk) -> Outcome<Archiver> {
    let config = ArchiveConfig::default().interval(Some(Duration::from_millis(200))).close_timeout(LONG);
    Ok(world.store.archive_to(Directory::with_options("/a", options().disk(disk)), config)?)
}

/// The second archiver has to compare the store with the rounds of the first.
fn archive(world: &World) -> Outcome {
    let disk = SimDisk::new(2);
    archiver(world, &disk)?.stop()?;
    Ok(archiver(world, &disk)?.wait().map(drop)?)
}

fn command(world: &World) -> Outcome {
    let counters = Events::open(&world.store, "events")?.aggregates::<Counter>();
    let decide = |_: &Counter| {
        world.pace.take(3 * OPERATION_TIME);
        Ok::<_, logstead::Error>([()])
    };
    match counters.execute("busy", decide) {
        Err(error) if !error.is_conflict() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Each reaction adds to the events that wait.
fn process_manager(world: &World) -> Outcome {
    let events = Events::open(&world.store, "events")?;
    let counters = events.aggregates::<Counter>();
    let manager = events.process_manager("manager", Query::all(), move |_, reaction| {
        Ok(reaction.execute(&counters, "reactions", |_| [()])?)
    });
    Ok(manager.catch_up().map(drop)?)
}

/// The handler is slower than the load of events, so the manager would never reach their end.
fn concurrent_manager(world: &World) -> Outcome {
    let events = Events::open(&world.store, "events")?;
    let counters = events.aggregates::<Counter>();
    let manager = events.process_manager("manager", Query::stream("busy"), move |_, reaction| {
        Ok(reaction.execute(&counters, "reactions", |_| [()])?)
    });
    let pool = manager.concurrent(4, |event| Ok(event.stream().to_owned())).start()?;
    assert!(pool.wait_caught_up(LONG)?);
    Ok(pool.stop()?)
}

fn fire_due(world: &World) -> Outcome {
    let timers = world.store.timers("timers")?;
    for end in 1..=10 {
        timers.send_after("own", Duration::ZERO, Record::to("quiet"))?;
        timers.fire_due()?;
        assert!(timers.get("own")?.is_none(), "timer {end} has not fired");
    }
    Ok(())
}
