//! Single cases of order and progress, in which the test decides each step.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, ThreadId};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::archive::{ArchiveConfig, Directory, Objects};
use logstead::clock::{Clock, ManualClock};
use logstead::events::{Aggregate, Event, Events, Expected, Query, RecordedEvent};
use logstead::retention::GroupPositions;
use logstead::testing::{FaultOp, SimDisk};
use logstead::{
    Acks, CleanupPolicy, Compression, Durability, Error, ErrorKind, Partition, ProducerConfig, Record, Store,
    TopicConfig,
};

use super::{LONG, Outcome};
use crate::common::{Caller, options};
use crate::tasks::{block_on, poll_and_drop};

#[derive(Clone, Default)]
pub(super) struct Counter(u64);

impl Aggregate for Counter {
    type Event = ();

    fn apply(&mut self, (): &()) {
        self.0 += 1;
    }

    fn encode((): &()) -> Event {
        Event::new("counted", "").tag("counter")
    }

    fn decode(_: &RecordedEvent) -> Outcome {
        Ok(())
    }
}

fn without_threads(disk: &SimDisk) -> logstead::StoreOptions {
    options().maintenance(Maintenance::Manual).disk(disk)
}

/// Stops the next thread that passes it while it is armed, until the test lets that go on.
#[derive(Debug)]
pub(super) struct Gate {
    /// The pass that lowers this from 1 is stopped.
    passes_left: AtomicI64,
    arrived: (mpsc::Sender<()>, Mutex<mpsc::Receiver<()>>),
    opened: (mpsc::Sender<()>, Mutex<mpsc::Receiver<()>>),
}

impl Gate {
    pub(super) fn new() -> Arc<Gate> {
        let channel = || {
            let (sender, receiver) = mpsc::channel();
            (sender, Mutex::new(receiver))
        };
        Arc::new(Gate { passes_left: AtomicI64::new(0), arrived: channel(), opened: channel() })
    }

    fn before_writes(disk: &SimDisk) -> Arc<Gate> {
        let gate = Gate::new();
        let observer = Arc::clone(&gate);
        disk.observe(move |operation| {
            if operation == FaultOp::Write {
                observer.pass();
            }
        });
        gate
    }

    pub(super) fn arm(&self) {
        self.arm_for(1);
    }

    /// Stops the `nth` pass from now.
    pub(super) fn arm_for(&self, nth: i64) {
        self.passes_left.store(nth, SeqCst);
    }

    /// Lets all later threads pass. Returns whether the gate has stopped one.
    pub(super) fn disarm(&self) -> bool {
        self.passes_left.swap(0, SeqCst) <= 0
    }

    pub(super) fn pass(&self) {
        if self.passes_left.fetch_sub(1, SeqCst) == 1 {
            self.arrived.0.send(()).unwrap();
            self.opened.1.lock().unwrap().recv_timeout(LONG).unwrap();
        }
    }

    pub(super) fn wait_for_thread(&self) {
        self.arrived.1.lock().unwrap().recv_timeout(LONG).unwrap();
    }

    pub(super) fn open(&self) {
        self.opened.0.send(()).unwrap();
    }
}

/// A clock that stands still. A thread that reads it passes the gate.
#[derive(Debug)]
pub(super) struct GatedClock(pub(super) Arc<Gate>);

impl Clock for GatedClock {
    fn now_ms(&self) -> i64 {
        self.0.pass();
        0
    }

    fn monotonic(&self) -> Duration {
        self.0.pass();
        Duration::ZERO
    }
}

/// Groups that have read nothing. A sender that finds their queue full passes the gate.
struct Unread(Arc<Gate>);

impl GroupPositions for Unread {
    fn position(&self, _: &str, _: &str, _: i32) -> logstead::Result<Option<i64>> {
        self.0.pass();
        Ok(Some(0))
    }
}

#[test]
fn a_flush_leaves_the_batches_that_are_sent_during_its_write() {
    let disk = SimDisk::new(1);
    let store = without_threads(&disk).open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::default().durability(Durability::PageCache)).unwrap();
    let end = || topic.partition(0).unwrap().try_log_end_offset().unwrap();
    let producer = store.producer_with(ProducerConfig::default().batch_size(0)).unwrap();
    let send = || producer.send(Record::to("t").value("v")).unwrap();
    send().wait().unwrap();
    send();
    let gate = Gate::before_writes(&disk);
    gate.arm();
    let later = thread::scope(|scope| {
        scope.spawn(|| producer.flush().unwrap());
        gate.wait_for_thread();
        let later = send();
        gate.open();
        later
    });
    assert_eq!(end(), 2);
    store.maintain().unwrap();
    assert_eq!((end(), later.wait().unwrap().offset), (3, 2));
}

#[test]
fn hooks_that_become_due_later_are_handed_on_in_order_and_a_close_waits_for_them() {
    const BATCHES: i64 = 100;
    let store = options().disk(&SimDisk::new(1)).open("/s").unwrap();
    store.create_topic("t", TopicConfig::default().durability(Durability::PageCache)).unwrap();
    let producer = store.producer_with(ProducerConfig::default().linger(Duration::from_secs(100))).unwrap();
    let gate = Gate::new();
    let calls: Arc<Mutex<Vec<(i64, ThreadId)>>> = Arc::default();
    let (in_hook, noted) = (Arc::clone(&gate), Arc::clone(&calls));
    let hook = move |batch: &logstead::Result<logstead::writing::BatchReceipt>| {
        in_hook.pass();
        noted.lock().unwrap().push((batch.as_ref().unwrap().offsets.start, thread::current().id()));
    };
    let other = store.producer_with(ProducerConfig::default().linger(Duration::from_secs(100))).unwrap();
    producer.on_delivery(hook.clone()).unwrap();
    other.on_delivery(hook).unwrap();
    gate.arm();
    let first_thread = thread::scope(|scope| {
        let first = scope.spawn(|| producer.send(Record::to("t").value("v")).unwrap().wait().unwrap());
        gate.wait_for_thread();
        for _ in 1..BATCHES {
            other.send(Record::to("t").value("v")).unwrap().wait().unwrap();
        }
        gate.open();
        first.thread().id()
    });
    store.close().unwrap();
    let calls = calls.lock().unwrap();
    assert!(calls.iter().map(|(offset, _)| *offset).eq(0..BATCHES));
    assert!(calls.iter().filter(|(_, thread)| *thread == first_thread).count() <= 1);
}

#[test]
fn a_task_takes_free_memory_although_a_large_record_waits_for_it() {
    let disk = SimDisk::new(1);
    let store = without_threads(&disk).open("/s").unwrap();
    let config = TopicConfig::default().durability(Durability::PageCache).partitions(4);
    store.create_topic("t", config).unwrap();
    let config = ProducerConfig::default().buffer_memory(100_000).batch_size(1_000).max_request_size(100_000);
    let producer = store.producer_with(config).unwrap();
    let record = |partition, bytes| Record::to("t").partition(partition).value(&[0; 95_000][..bytes]);
    producer.send_all((0..4).map(|partition| record(partition, 1))).unwrap();
    producer.send(record(0, 20_000)).unwrap();
    let gate = Gate::before_writes(&disk);
    gate.arm();
    thread::scope(|scope| {
        scope.spawn(|| producer.send(record(1, 95_000)).unwrap());
        // The sender of the large record is appending the first batch, to get its memory.
        gate.wait_for_thread();
        poll_and_drop(producer.send_async(record(2, 10_000))).unwrap().unwrap();
        gate.open();
    });
    producer.flush().unwrap();
}

#[test]
fn a_close_does_not_blame_a_writer_that_only_waits_for_space() {
    let gate = Gate::new();
    let positions = Unread(Arc::clone(&gate));
    let store = without_threads(&SimDisk::new(1)).group_positions(positions).open("/s").unwrap();
    let jobs = store.create_topic("jobs", TopicConfig::queue_for("workers", 20_000)).unwrap();
    let jobs = jobs.partition(0).unwrap();
    let job = || Record::without_topic().value(&[0; 1_000]);
    while jobs.append([job()], None, Acks::All).is_ok() {}
    let mut writer = jobs.writer(ProducerConfig::default()).unwrap();
    gate.arm();
    thread::scope(|scope| {
        let sender = scope.spawn(|| writer.send(job()));
        gate.wait_for_thread();
        let closed = store.close();
        gate.open();
        closed.unwrap();
        assert!(matches!(sender.join().unwrap().unwrap_err().kind(), ErrorKind::Closed));
    });
}

#[test]
fn a_writer_that_finds_space_only_after_a_close_refuses_its_record() {
    for nth in 1.. {
        let gate = Gate::new();
        let options = without_threads(&SimDisk::new(1)).clock(GatedClock(Arc::clone(&gate)));
        let store = options.open("/s").unwrap();
        let jobs = store.create_topic("jobs", TopicConfig::queue_for("workers", 1_500)).unwrap();
        let jobs = jobs.partition(0).unwrap();
        let job = || Record::without_topic().value(&[0; 1_000]);
        jobs.append([job()], None, Acks::All).unwrap();
        let mut writer = jobs.writer(ProducerConfig::default()).unwrap();
        gate.arm_for(nth);
        let sender = Caller::start(move || (writer.send(job()), writer));
        let is_stopped = gate.disarm();
        let closing = Caller::start(move || {
            store.update_topic("jobs", TopicConfig::queue_for("workers", 9_000)).unwrap();
            store.close()
        });
        gate.open();
        let closed = closing.finish();
        let (sent, _writer) = sender.finish();
        assert!(sent.is_err() || closed.is_err(), "the record is lost without an error, after {nth} steps");
        if !is_stopped {
            break;
        }
    }
}

#[test]
fn a_command_returns_its_conflict_after_a_hundred_in_a_row() {
    let events = Events::open(&Store::in_memory().unwrap(), "e").unwrap();
    let counters = events.aggregates::<Counter>();
    let decisions = AtomicU64::new(0);
    // An append of the deciding thread itself would be reported as a mistake of the decision.
    let outdate_first = |count: u64| {
        if decisions.fetch_add(1, SeqCst) < count {
            let append = || events.append("other", Expected::Any, [Counter::encode(&())]).unwrap();
            thread::scope(|scope| drop(scope.spawn(append)));
        }
    };
    let check = |error: Error| {
        assert!(error.is_conflict() && error.to_string().contains("100 decisions"), "{error}");
        assert_eq!(decisions.swap(0, SeqCst), 100);
    };
    let execute = |command: logstead::events::Command<'_, Counter>, conflicts| {
        let outcome = command.execute(|_| {
            outdate_first(conflicts);
            Ok::<_, Error>([()])
        });
        outcome.map(drop)
    };
    check(execute(counters.command("other"), u64::MAX).unwrap_err());
    check(execute(counters.command_over(Query::tags(["counter"])), u64::MAX).unwrap_err());
    let without_events = counters.command("own").execute_across(|_, others| {
        others.load(&counters, "other")?;
        outdate_first(u64::MAX);
        Ok::<_, Error>(None)
    });
    check(without_events.map(drop).unwrap_err());
    assert_eq!(events.version("other").unwrap(), 300);
    execute(counters.command("other"), 99).unwrap();
    assert_eq!(events.version("other").unwrap(), 400);
}

/// An archive that is so slow that the store gets a new segment during each put.
struct Outpaced {
    directory: Directory,
    partition: Partition,
    puts_left: Arc<AtomicU64>,
    /// The name of the last object with the first record.
    first_piece: Arc<Mutex<String>>,
}

const FIRST_VALUE: [u8; 900] = [1; 900];

impl Objects for Outpaced {
    fn location(&self) -> String {
        self.directory.location()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        if self.puts_left.fetch_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
            self.partition.append([Record::without_topic().value(&[0; 900])], None, Acks::All).unwrap();
        }
        if bytes.windows(FIRST_VALUE.len()).any(|part| part == FIRST_VALUE) {
            name.clone_into(&mut self.first_piece.lock().unwrap());
        }
        self.directory.put_new(name, bytes)
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        self.directory.get(name, range)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.directory.list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.directory.delete(name)
    }
}

#[test]
fn a_full_round_ends_although_ordinary_ones_interrupt_it_and_the_store_outgrows_it() {
    const PUTS_MAX: u64 = 400;
    let disk = SimDisk::new(1);
    let store = without_threads(&disk).open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().segment_bytes(1_000)).unwrap();
    for value in [FIRST_VALUE, [0; 900], [0; 900]] {
        topic.partition(0).unwrap().append([Record::to(&topic).value(&value)], None, Acks::All).unwrap();
    }
    let puts_left = Arc::new(AtomicU64::new(PUTS_MAX));
    let first_piece = Arc::default();
    let objects = Outpaced {
        directory: Directory::with_options("/archive", options().disk(&disk)),
        partition: topic.partition(0).unwrap(),
        puts_left: Arc::clone(&puts_left),
        first_piece: Arc::clone(&first_piece),
    };
    let config = ArchiveConfig::default().interval(Some(Duration::from_nanos(1))).close_timeout(LONG);
    let archiver = store.archive_to(objects, config).unwrap();
    let before = archiver.wait().unwrap().number;
    let full = archiver.resend().unwrap().number;
    assert!(puts_left.swap(0, SeqCst) > 0);
    // The name of a piece has the number of its round: `FOLDER/ROUND-HASH`.
    let begun_as: u64 = first_piece.lock().unwrap().split(['/', '-']).nth(1).unwrap().parse().unwrap();
    assert!(before < begun_as && begun_as < full, "it was not interrupted: {before}, {begun_as}, {full}");
    archiver.stop().unwrap();
}

#[test]
fn the_lingering_batches_of_other_producers_do_not_fill_a_store() {
    let store = without_threads(&SimDisk::new(1)).max_store_bytes(4 << 20).open("/s").unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let config = ProducerConfig::default().compression(Compression::Lz4).batch_size(1 << 20);
    let producers = Vec::from_iter((0..40).map(|_| store.producer_with(config.clone()).unwrap()));
    for producer in &producers {
        producer.send(Record::to("t").value(&[0; 200_000])).unwrap();
    }
    for producer in producers {
        producer.close().unwrap();
    }
    assert!(store.used_bytes().unwrap() < 1 << 20);
}

#[test]
fn a_record_without_a_key_finds_the_partition_with_space_after_another_thread_has_moved_there() {
    let gate = Gate::new();
    let positions = Unread(Arc::clone(&gate));
    let store = without_threads(&SimDisk::new(1)).group_positions(positions).open("/s").unwrap();
    let jobs = store.create_topic("jobs", TopicConfig::queue_for("workers", 40_000).partitions(2)).unwrap();
    let job = || Record::to(&jobs).value(&[0; 2_000]);
    while jobs.partition(0).unwrap().append([job()], None, Acks::All).is_ok() {}
    let producer =
        store.producer_with(ProducerConfig::default().max_block(Duration::ZERO).batch_size(100)).unwrap();
    gate.arm();
    thread::scope(|scope| {
        scope.spawn(|| {
            while gate.passes_left.load(SeqCst) > 0 {
                assert_eq!(producer.send(job()).unwrap().wait().unwrap().partition, 1);
            }
        });
        gate.wait_for_thread();
        // A small record fits where the large one does not. It fills its batch, so the sticky partition moves on.
        let small = producer.send(Record::to(&jobs).value(&[0; 100]));
        gate.open();
        assert_eq!(small.unwrap().wait().unwrap().partition, 0);
    });
}

#[test]
fn send_async_leaves_the_compactions_near_the_size_limit_to_the_threads_of_the_store() {
    const LIMIT: u64 = 2 << 20;
    let disk = SimDisk::new(1);
    let store = options().disk(&disk).max_store_bytes(LIMIT).open("/s").unwrap();
    let table = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).min_cleanable_dirty_ratio(1.0);
    store.create_topic("table", table).unwrap();
    let producer = store.producer().unwrap();
    producer.send(Record::to("table").key("first").value("v")).unwrap().wait().unwrap();
    let runtime = thread::current().id();
    let renames = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&renames);
    disk.observe(move |operation| {
        if operation == FaultOp::Rename && thread::current().id() == runtime {
            counter.fetch_add(1, SeqCst);
        }
    });
    let value = [0; 20_000];
    for row in 0..3 * LIMIT / value.len() as u64 {
        let key = (row % 60).to_be_bytes();
        let sent = block_on(producer.send_async(Record::to("table").key(&key).value(&value)));
        block_on(sent.unwrap()).unwrap();
    }
    assert_eq!(renames.load(SeqCst), 0);
}

#[test]
fn maintenance_beside_an_abort_writes_no_second_marker() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(0));
    let store = without_threads(&disk).clock(clock.clone()).open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    let begin = |partition| {
        let producer = store
            .producer_with(ProducerConfig::default().transaction_timeout(Duration::from_millis(100)))
            .unwrap();
        let transaction = producer.begin().unwrap();
        transaction.send(Record::to("t").partition(partition).value("v")).unwrap().wait().unwrap();
        transaction
    };
    let aborted = begin(0);
    // Its timeout makes the maintenance look at all transactions.
    let _forgotten = begin(1);
    store.sync().unwrap();
    store.maintain().unwrap();
    let gate = Gate::before_writes(&disk);
    // The state of the transaction is written before its marker.
    gate.arm_for(2);
    let aborting = Caller::start(move || aborted.abort());
    gate.wait_for_thread();
    clock.advance(Duration::from_millis(100));
    let same_store = store.clone();
    let maintaining = Caller::start(move || same_store.maintain());
    gate.open();
    aborting.finish().unwrap();
    maintaining.finish().unwrap();
    let ends =
        Vec::from_iter(topic.iter_partitions().map(|partition| partition.try_log_end_offset().unwrap()));
    assert_eq!(ends, [2, 2]);
}
