//! No wake-up is lost: each thread or task that waits goes on when the work that it waits for is done or has failed.
//!
//! A busy store hides a lost wake-up, because the next one makes up for it. So here nothing else happens.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::archive::{ArchiveConfig, Directory};
use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, Consumer, ConsumerConfig, ErrorKind, IsolationLevel, Producer, ProducerConfig, Record, Result,
    Store, StoreOptions, TopicConfig, Transaction,
};

use super::single::{Gate, GatedClock};
use crate::common::{Caller, manual, options, telling};
use crate::tasks::{Task, poll_and_drop};

const NOW_MS: u64 = 1_800_000_000_000;
const HOUR: Duration = Duration::from_secs(3_600);
const VALUE: [u8; 1_000] = [7; 1_000];

/// A store in which no time-out ends a wait during a test.
struct Site {
    disk: SimDisk,
    store: Store,
    /// Its buffer holds two records.
    producer: Producer,
}

impl Site {
    fn new(options: StoreOptions, topics: &[&str]) -> Arc<Site> {
        let disk = SimDisk::new(1);
        let store = options.disk(&disk).open("/s").unwrap();
        for &topic in topics {
            let config = match topic {
                "rolling" => TopicConfig::keep_all().segment_bytes(1_500),
                "queue" => TopicConfig::queue_for("g", 1_500),
                _ => TopicConfig::keep_all(),
            };
            store.create_topic(topic, config.flush_interval(Duration::from_secs(3_600))).unwrap();
        }
        let config = patient().buffer_memory(2_500).batch_size(1_100).max_request_size(2_500);
        let producer = store.producer_with(config).unwrap();
        let site = Site { disk, store, producer };
        for topic in topics {
            site.append(topic).unwrap();
        }
        Arc::new(site)
    }

    fn manual(topics: &[&str]) -> Arc<Site> {
        Site::new(manual(&ManualClock::new(NOW_MS)), topics)
    }

    /// Keeps the many operations of that out of the calls that a test stops.
    fn create_internal_topics(&self) {
        self.producer.begin().unwrap().commit().unwrap();
        let topic = self.store.topic_names().into_iter().find(|name| !name.starts_with("__")).unwrap();
        self.store.group("other").commit_offsets([(topic.as_str(), 0, 0)]).unwrap();
    }

    /// Makes each sync wait while the returned lock is held for writing.
    fn lock_of_syncs(&self) -> Arc<RwLock<()>> {
        let lock = Arc::new(RwLock::new(()));
        let in_sync = Arc::clone(&lock);
        self.disk.observe(move |operation| {
            if operation == FaultOp::SyncData {
                drop(in_sync.read());
            }
        });
        lock
    }

    fn append(&self, topic: &str) -> Result<()> {
        self.store.topic(topic)?.partition(0)?.append([record(topic)], None, Acks::All).map(drop)
    }

    fn send(&self, topics: &[&str]) -> Result<()> {
        self.producer.send_all(topics.iter().map(|topic| record(topic))).map(drop)
    }

    fn transaction(&self, config: ProducerConfig) -> Result<Transaction> {
        let txn = self.store.producer_with(config)?.begin()?;
        txn.send(record("a"))?;
        Ok(txn)
    }

    fn commit(&self) -> Result<()> {
        self.transaction(patient())?.commit()
    }

    /// Returns a transaction in which the group `g` has read the first record of a topic.
    fn with_offset(&self, topic: &str) -> Result<Transaction> {
        let txn = self.producer.begin()?;
        txn.commit_offsets_of(&self.store.group("g").consumer()?.group_metadata()?, [(topic, 0, 1)])?;
        Ok(txn)
    }

    fn close(&self) -> Result<()> {
        self.store.clone().close()
    }

    /// Returns a reader of committed records at the end of a topic.
    fn reader(&self, topic: &str) -> Consumer {
        let config = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
        let mut consumer = self.store.consumer_with(config).unwrap();
        consumer.assign_all([topic]).unwrap();
        consumer.seek_to_end().unwrap();
        consumer
    }
}

fn patient() -> ProducerConfig {
    ProducerConfig::default().linger(HOUR).delivery_timeout(2 * HOUR).max_block(HOUR)
}

fn record(topic: &str) -> Record<'_> {
    Record::to(topic).value(&VALUE)
}

// ───────── threads that wait for another thread

type Call = fn(&Site) -> Result<()>;

/// A call, and others that have to wait if they come while it runs.
struct Case {
    name: &'static str,
    topics: &'static [&'static str],
    first: Call,
    others: &'static [Call],
}

const CASES: [Case; 9] = [
    Case {
        name: "a roll",
        topics: &["rolling"],
        first: |site| site.append("rolling"),
        others: &[|site| site.append("rolling")],
    },
    Case {
        name: "the lead of a sync",
        topics: &["a"],
        first: |site| site.append("a"),
        others: &[Site::close],
    },
    Case {
        name: "a sync of two logs",
        topics: &["a", "b", "c", "d"],
        first: |site| site.send(&["a", "b"]),
        others: &[|site| site.store.producer_with(patient())?.send_all(["c", "d"].map(record)).map(drop)],
    },
    Case {
        name: "a queue",
        topics: &["a"],
        first: |site| site.send(&["a"]),
        others: &[|site| site.send(&["a"])],
    },
    Case {
        name: "buffer memory",
        topics: &["a", "b"],
        first: |site| site.send(&["a", "a"]),
        others: &[
            |site| site.producer.send(Record::to("b").value(&[7; 2_000])).map(drop),
            |site| site.producer.send(record("b")).map(drop),
            |site| site.producer.send(Record::to("b").value("small")).map(drop),
        ],
    },
    Case {
        name: "a round of commits",
        topics: &["a"],
        first: Site::commit,
        others: &[Site::commit, Site::commit],
    },
    Case { name: "a commit at a close", topics: &["a"], first: Site::commit, others: &[Site::close] },
    Case {
        name: "an abort at a close",
        topics: &["a"],
        first: |site| {
            let txn = site.transaction(patient())?;
            txn.send(record("a"))?.wait()?;
            txn.abort()
        },
        others: &[Site::close],
    },
    Case {
        name: "the offsets of a transaction",
        topics: &["a"],
        first: |site| site.with_offset("a")?.commit(),
        others: &[|site| site.store.group("g").committed().map(drop)],
    },
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Disk {
    Works,
    Fails,
}

/// Stops the first call before its `nth` write or sync, makes the others there, and waits for all. A task waits for
/// records of each topic meanwhile. Returns false if the first call has fewer such operations.
fn all_go_on(case: &Case, nth: i64, disk: Disk) -> bool {
    let site = Site::manual(case.topics);
    site.create_internal_topics();
    let tasks = Vec::from_iter(case.topics.iter().map(|topic| {
        let mut reader = site.reader(topic);
        Task::pending(async move { reader.recv_async().await })
    }));
    let witnesses = Vec::from_iter(case.topics.iter().map(|topic| site.reader(topic)));

    let gate = Gate::new();
    let stop = Arc::clone(&gate);
    site.disk.observe(move |operation| {
        if matches!(operation, FaultOp::Write | FaultOp::SyncData) {
            stop.pass();
        }
    });
    gate.arm_for(nth);
    let start = |call: &Call| {
        let (site, call) = (Arc::clone(&site), *call);
        Caller::start(move || call(&site))
    };
    let mut callers = vec![start(&case.first)];
    let is_stopped = gate.disarm();
    callers.extend(case.others.iter().map(start));
    // The tasks use up the wake-ups that they have got so far. A poll may need a lock of the stopped thread.
    let tasks = Caller::start(move || {
        Vec::from_iter(tasks.into_iter().map(|mut task| task.run().is_none().then_some(task)))
    });
    if disk == Disk::Fails {
        site.disk.fail_nth(FaultOp::Any, 1, FaultKind::Io, true);
    }
    gate.open();
    for caller in callers {
        if let Err(error) = caller.finish() {
            let is_refused = matches!(error.kind(), ErrorKind::Closed);
            assert!(is_refused || disk == Disk::Fails, "{error}");
        }
    }
    for (task, mut witness) in tasks.finish().into_iter().zip(witnesses) {
        let is_asleep = task.is_some_and(|mut task| task.run().is_none());
        assert!(!is_asleep || poll_and_drop(witness.recv_async()).is_none(), "a task has missed its result");
    }
    is_stopped
}

#[test]
fn whoever_waits_for_another_thread_goes_on_when_its_work_is_done_or_has_failed() {
    for case in &CASES {
        for disk in [Disk::Works, Disk::Fails] {
            let mut nth = 1;
            while telling(
                || format!("{}, operation {nth}, {disk:?}", case.name),
                || all_go_on(case, nth, disk),
            ) {
                nth += 1;
            }
        }
    }
}

#[test]
fn the_successor_of_a_producer_goes_on_after_a_commit_that_has_written_nothing() {
    for has_left in [false, true] {
        for nth in 1.. {
            let gate = Gate::new();
            let options = options().maintenance(Maintenance::Manual).clock(GatedClock(Arc::clone(&gate)));
            let site = Site::new(options, &["a"]);
            let mut member = site.store.group("g").consumer().unwrap();
            member.subscribe(["a"]).unwrap();
            member.poll(Duration::ZERO).unwrap();
            let named = || patient().producer_name("p");
            let txn = site.store.producer_with(named()).unwrap().begin().unwrap();
            // The commit checks the membership, although it has no offset to write.
            txn.commit_offsets_of(&member.group_metadata().unwrap(), [("a", 0, 0); 0]).unwrap();
            if has_left {
                member.unsubscribe().unwrap();
            }
            gate.arm_for(nth);
            let commit = Caller::start(move || txn.commit());
            let is_stopped = gate.disarm();
            let successor = Caller::start(move || site.store.producer_with(named()));
            gate.open();
            successor.finish().unwrap();
            let committed = commit.finish();
            if !is_stopped {
                break;
            }
            assert!(committed.is_err() || !has_left);
        }
    }
}

#[test]
fn the_writers_and_readers_of_logs_that_share_a_frame_of_the_journal_are_woken() {
    const TOPICS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    let is_replayed = true;
    let site = Site::new(manual(&ManualClock::new(NOW_MS)).eager_journal(1 << 20, is_replayed), &TOPICS);
    let mut readers = TOPICS.map(|topic| site.reader(topic));
    let syncs = site.lock_of_syncs();
    let no_syncs = syncs.write().unwrap();
    // Two sync their own files, the third writes a frame, and the others wait to share the next one.
    let writers = TOPICS.map(|topic| {
        let site = Arc::clone(&site);
        Caller::start(move || site.append(topic))
    });
    let tasks = readers.each_mut().map(|reader| Task::pending(reader.recv_async()));
    drop(no_syncs);
    for writer in writers {
        writer.finish().unwrap();
    }
    for mut task in tasks {
        assert_eq!(task.run().unwrap().unwrap().len(), 1);
    }
}

#[test]
fn a_panic_during_a_roll_wakes_the_writers_that_wait_for_it() {
    let site = Site::manual(&["rolling"]);
    let gate = Gate::new();
    let (stop, is_first) = (Arc::clone(&gate), AtomicBool::new(true));
    site.disk.observe(move |operation| {
        if operation == FaultOp::Create && is_first.swap(false, SeqCst) {
            stop.pass();
            // This prints no message.
            resume_unwind(Box::new("a subscriber"));
        }
    });
    let append = || {
        let site = Arc::clone(&site);
        Caller::start(move || catch_unwind(AssertUnwindSafe(|| site.append("rolling"))))
    };
    gate.arm();
    let rolling = append();
    gate.wait_for_thread();
    let waiting = append();
    gate.open();
    assert!(rolling.finish().is_err());
    assert!(waiting.finish().unwrap().is_err());
}

// ───────── tasks

#[test]
fn a_task_gets_the_records_of_a_committed_transaction_whose_marker_finds_the_disk_full() {
    for nth in 1.. {
        let site = Site::manual(&["a"]);
        let mut reader = site.reader("a");
        let txn = site.producer.begin().unwrap();
        txn.send(record("a")).unwrap().wait().unwrap();
        let mut task = Task::pending(reader.recv_async());
        assert!(task.run().is_none());
        site.disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, true);
        if txn.commit().is_err() {
            continue;
        }
        assert_eq!(task.run().map(|records| records.unwrap().len()), Some(1), "write {nth}");
        let has_marker =
            site.store.topic("a").unwrap().partition(0).unwrap().try_log_end_offset().unwrap() == 3;
        if has_marker {
            assert!(nth > 2, "no marker has failed");
            break;
        }
    }
}

#[test]
fn a_task_that_waits_for_a_sync_is_woken_by_its_outcome() {
    type Awaited = fn(Arc<Site>) -> std::pin::Pin<Box<dyn Future<Output = Result<()>>>>;
    let calls: [(&str, Awaited); 5] = [
        ("delivery", |site| Box::pin(async move { site.producer.send(record("a"))?.await.map(drop) })),
        ("flush", |site| {
            site.producer.send(record("a")).unwrap();
            Box::pin(async move { site.producer.flush_async().await })
        }),
        ("transaction", |site| Box::pin(site.transaction(patient()).unwrap().commit_async())),
        ("offsets", |site| {
            let mut consumer = site.store.group("g").from_beginning().consumer().unwrap();
            consumer.subscribe(["a"]).unwrap();
            assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
            Box::pin(async move { consumer.commit_durable_async().await })
        }),
        ("archive", |site| {
            let place = Directory::with_options("/archive", options().disk(&site.disk));
            let archiver = site.store.archive_to(place, ArchiveConfig::default().interval(None)).unwrap();
            archiver.wait().unwrap();
            site.append("a").unwrap();
            Box::pin(async move { archiver.wait_async().await.map(drop) })
        }),
    ];
    for (name, call) in calls {
        for disk in [Disk::Works, Disk::Fails] {
            let site = Site::new(options().clock(ManualClock::new(NOW_MS)), &["a"]);
            site.create_internal_topics();
            let future = call(Arc::clone(&site));
            let syncs = site.lock_of_syncs();
            let no_syncs = syncs.write().unwrap();
            let task = Task::pending(future);
            if disk == Disk::Fails {
                site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
            }
            drop(no_syncs);
            assert_eq!(task.finish().is_ok(), disk == Disk::Works, "{name}");
        }
    }
}

#[test]
fn a_task_that_waits_for_room_is_woken_by_each_end_of_the_wait() {
    let ends: [(&str, Call, bool); 7] = [
        ("commit", |site| site.store.group("g").commit_offsets([("queue", 0, 1)]), true),
        ("transaction", |site| site.with_offset("queue")?.commit(), true),
        ("deletion of records", |site| site.store.delete_records("queue", 0, 1).map(drop), true),
        ("higher limit", |site| site.store.update_topic("queue", TopicConfig::queue_for("g", 9_000)), true),
        ("deletion of the topic", |site| site.store.delete_topic("queue"), false),
        ("close of the producer", |site| site.producer.clone().close(), false),
        ("close of the store", Site::close, false),
    ];
    for (name, end, has_room) in ends {
        for is_in_transaction in [false, true] {
            // A transaction outlives its producer.
            if is_in_transaction && name == "close of the producer" {
                continue;
            }
            let site = Site::manual(&["queue"]);
            let txn = site.producer.begin().unwrap();
            let mut task = Task::pending(async {
                let job = record("queue");
                if is_in_transaction {
                    txn.send_async(job).await
                } else {
                    site.producer.send_async(job).await
                }
            });
            site.store.maintain().unwrap();
            assert!(task.run().is_none());
            end(&site).unwrap();
            // It fails in a closed store.
            let _ = site.store.maintain();
            assert_eq!(task.run().map(|sent| sent.is_ok()), Some(has_room), "{name}, {is_in_transaction}");
        }
    }
}
