//! The most memory that each feature takes on a backlog, compared with the figures in `docs/reference.md`.
//!
//! The allocator does not see mapped files, nor the large buffers of scans, compactions and archives, which are
//! anonymous maps. `tests/process` runs those under a limit of the process.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::archive::{ArchiveConfig, Directory};
use logstead::clock::ManualClock;
use logstead::codec::Plain;
use logstead::encryption::Key;
use logstead::events::{Event, Events, Expected, Query, ViewConfig};
use logstead::pool::{HandlerError, OnError, OrderBy, PoolConfig, PoolProgress, WorkerPool};
use logstead::state::StateStorage;
use logstead::stream::{AppConfig, Builder, Tumbling};
use logstead::{
    Acks, CleanupPolicy, Compression, Durability, ProducerConfig, Record, Store, StoreOptions, Topic,
    TopicConfig, header,
};

use super::{ALONE, peak_of};

const MIB: usize = 1 << 20;
const PATIENCE: Duration = Duration::from_secs(600);

/// The figures of `docs/reference.md`.
const PRODUCER: usize = 9 * MIB;
const POLL: usize = 4 * MIB;
const SCAN: usize = MIB;
const CHECK: usize = 4 * MIB;
const INDEX: usize = 32 * MIB;
const COMPACTION: usize = 128 * MIB;
const POOL: usize = 32 * MIB;
const STREAM: usize = 16 * MIB;
const DATABASE: usize = 16 * MIB;
const CHANGED_ROWS: usize = DATABASE / 2;
const SENDING_BACK: usize = 16 * MIB + PRODUCER;
const TIMERS: usize = 8 * MIB + PRODUCER;
const ARCHIVE: usize = 64 * MIB;
const PARTITION: usize = 8 << 10;
const PARTITION_OF_STREAM: usize = 64 << 10;
const PARTITION_OF_DATABASE: usize = 256 << 10;
const SENT_LETTER: usize = 40;
const TIMER: usize = 100;

/// A poll or a scan of compressed records takes up to this many times its figure.
const UNPACKED: usize = 16;

#[derive(Clone, Copy)]
struct Shape {
    name: &'static str,
    value_bytes: usize,
    compression: Compression,
    partitions: u32,
    /// The smaller backlog of the whole table.
    records: usize,
}

const SMALL: Shape =
    Shape { name: "small", value_bytes: 100, compression: Compression::None, partitions: 1, records: 40_000 };
const LARGE: Shape = Shape { name: "1 MB", value_bytes: 1_000_000, records: 20, ..SMALL };
const COMPRESSIBLE: Shape = Shape {
    name: "compressible",
    value_bytes: 10_000,
    compression: Compression::Lz4,
    partitions: 16,
    records: 2_000,
};
const MANY_PARTITIONS: Shape = Shape {
    name: "1,000 partitions",
    value_bytes: 1_000,
    partitions: 1_000,
    records: 40_000,
    ..COMPRESSIBLE
};

impl Shape {
    /// Divides the numbers of the records into writes that fit into one batch.
    fn writes(self) -> impl Iterator<Item = Range<usize>> {
        let count = (500_000 / self.value_bytes).clamp(1, 1_000);
        (0..self.records).step_by(count).map(move |first| first..self.records.min(first + count))
    }

    /// The records that a stream application reads ahead, and its producer.
    fn stream_bytes(self) -> usize {
        STREAM.max(self.partitions as usize * PARTITION_OF_STREAM) + PRODUCER
    }

    fn unpacked(self, bytes: usize) -> usize {
        if self.compression == Compression::None { bytes } else { UNPACKED * bytes }
    }
}

/// A store whose topic `t` has the records of a shape, each with a key of its own.
struct Backlog {
    store: Store,
    shape: Shape,
    value: String,
    dir: tempfile::TempDir,
}

impl Backlog {
    fn with(options: StoreOptions, shape: Shape) -> Backlog {
        let dir = tempfile::tempdir().unwrap();
        let store = options.keyring(Key::from_bytes([7; 32])).open(dir.path().join("store")).unwrap();
        let backlog = Backlog { store, shape, value: "x".repeat(shape.value_bytes), dir };
        let topic = backlog.topic("t", TopicConfig::keep_all());
        // Batches of about 16 KiB, as a producer makes them.
        let keys = Vec::from_iter((0..shape.records).map(|number| format!("{number:08}")));
        let batch_records = ((16 << 10) / shape.value_bytes).max(1);
        for (keys, partition) in keys.chunks(batch_records).zip((0..shape.partitions as i32).cycle()) {
            let records = keys.iter().map(|key| Record::to(&topic).key(key).value(&backlog.value));
            topic.partition(partition).unwrap().append(records, None, Acks::Leader).unwrap();
        }
        backlog
    }

    fn new(shape: Shape) -> Backlog {
        Backlog::with(Store::options(), shape)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn topic(&self, name: &str, config: TopicConfig) -> Topic {
        let config = config.durability(Durability::PageCache).compression(self.shape.compression);
        self.store
            .open_topic(name, crate::plain_by_default(config.partitions(self.shape.partitions)))
            .unwrap()
    }

    /// Sends as many records as the backlog has to a new topic.
    fn send_to(&self, name: &str, config: TopicConfig) -> Topic {
        let topic = self.topic(name, config);
        let producer = self.store.producer_with(ProducerConfig::default().acks(Acks::Leader)).unwrap();
        for number in 0..self.shape.records {
            producer.send(Record::to(&topic).key(&format!("{number:08}")).value(&self.value)).unwrap();
        }
        producer.close().unwrap();
        topic
    }

    fn poll(&self, store: &Store) {
        let mut consumer = store.consumer().unwrap();
        consumer.assign_all(["t"]).unwrap();
        consumer.seek_to_beginning().unwrap();
        let mut left = self.shape.records;
        while left > 0 {
            let records = consumer.poll(PATIENCE).unwrap();
            assert!(!records.is_empty());
            left -= records.len();
        }
    }

    fn scan(&self, topic: &Topic) {
        let scans = topic.iter_partitions().flat_map(|partition| partition.scan(0));
        assert_eq!(scans.map(|records| records.unwrap().len()).sum::<usize>(), self.shape.records);
    }

    /// Starts a pool of a new group whose handler returns `outcome`.
    fn pool(
        &self,
        group: &str,
        config: PoolConfig,
        outcome: impl Fn() -> Result<(), HandlerError> + Send + Sync + 'static,
    ) -> WorkerPool {
        let group = self.store.group(group).from_beginning();
        group.run_with(group.consume(["t"]).unwrap(), config, move |_| outcome()).unwrap()
    }

    /// Lets a pool read ahead as far as it does while its server is down, and then handle all records.
    fn outage(&self, group: &str, config: PoolConfig) {
        let is_down = Arc::new(AtomicBool::new(true));
        let server_is_down = Arc::clone(&is_down);
        let config = config.retries(u32::MAX).retry_backoff_max(Duration::from_millis(100));
        let pool = self.pool(group, config, move || {
            if server_is_down.load(Ordering::SeqCst) { Err("the server is down".into()) } else { Ok(()) }
        });
        self.wait_for_full_buffer(|| pool.progress(), |pause| pool.wait_caught_up(pause));
        is_down.store(false, Ordering::SeqCst);
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        assert_eq!(pool.progress().handled, self.shape.records as u64);
        pool.stop().unwrap();
    }

    /// Lets a pool read ahead as far as it does while its handler blocks, and then handle all records.
    fn slow_start(
        &self,
        group: &str,
        config: PoolConfig,
        outcome: impl Fn() -> Result<(), HandlerError> + Send + Sync + 'static,
    ) {
        let (release, is_released) = crossbeam_channel::bounded::<()>(0);
        let pool = self.pool(group, config, move || {
            let _ = is_released.recv();
            outcome()
        });
        self.wait_for_full_buffer(|| pool.progress(), |pause| pool.wait_caught_up(pause));
        drop(release);
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        pool.stop().unwrap();
    }

    /// Waits until a pool that handles nothing has read ahead as far as it does. Without this, its peak depends on
    /// whether its reader or its handler is faster.
    fn wait_for_full_buffer(
        &self,
        progress: impl Fn() -> PoolProgress,
        wait_caught_up: impl Fn(Duration) -> logstead::Result<bool>,
    ) {
        let began = Instant::now();
        let has_read_ahead = || {
            let partitions = progress().partitions;
            partitions.len() == self.shape.partitions as usize
                && partitions.iter().all(|at| at.is_paused || (at.buffered + at.in_hand) as i64 >= at.end)
        };
        while !has_read_ahead() {
            assert!(began.elapsed() < PATIENCE);
            // This call is only a pause between two looks.
            assert!(!wait_caught_up(Duration::from_millis(20)).unwrap());
        }
    }

    fn run_to_end(&self, app: Builder, config: AppConfig) {
        let app = app.start_with(&self.store, config).unwrap();
        assert!(app.wait_caught_up(PATIENCE).unwrap());
        app.stop().unwrap();
    }

    fn load_table(&self, database_bytes: usize) {
        let app = Builder::new("table");
        app.stream::<String, String>("t").to_table().named("rows");
        self.run_to_end(app, AppConfig::default().storage(StateStorage::database(database_bytes)));
    }

    fn events(&self) -> Events {
        Events::open_with(&self.store, "events", TopicConfig::default().plain()).unwrap()
    }
}

struct Feature {
    name: &'static str,
    /// The memory that the manual names, without that of the open partitions.
    figure: fn(Shape) -> usize,
    work: fn(&Backlog),
}

/// They run in this order on one store, so a feature can use the topics of an earlier one.
const FEATURES: &[Feature] = &[
    Feature {
        name: "producer",
        figure: |_| PRODUCER,
        work: |at| drop(at.send_to("sent", TopicConfig::keep_all())),
    },
    Feature { name: "consumer", figure: |shape| shape.unpacked(POLL), work: |at| at.poll(&at.store) },
    Feature {
        name: "read-only store",
        figure: |shape| shape.unpacked(POLL),
        work: |at| at.poll(&Store::open_read_only(at.path("store")).unwrap()),
    },
    Feature {
        name: "scan",
        figure: |shape| shape.unpacked(SCAN),
        work: |at| at.scan(&at.store.topic("t").unwrap()),
    },
    Feature {
        name: "verify",
        figure: |_| CHECK,
        work: |at| assert!(Store::verify(at.path("store")).unwrap().is_sound()),
    },
    Feature {
        name: "checkpoint",
        figure: |_| CHECK,
        work: |at| _ = at.store.checkpoint(at.path("copy")).unwrap(),
    },
    Feature { name: "archive", figure: |_| ARCHIVE, work: archive },
    Feature { name: "transaction", figure: |_| PRODUCER, work: transaction },
    Feature {
        name: "encryption",
        figure: |shape| shape.unpacked(SCAN).max(2 * PRODUCER),
        work: |at| at.scan(&at.send_to("secret", TopicConfig::keep_all().encrypted())),
    },
    Feature { name: "index by key", figure: |_| INDEX + PRODUCER, work: index },
    Feature { name: "compaction", figure: |_| COMPACTION, work: compaction },
    Feature { name: "stream", figure: Shape::stream_bytes, work: stream },
    Feature {
        name: "stream table",
        figure: |shape| {
            shape.stream_bytes()
                + CHANGED_ROWS
                + DATABASE.max(shape.partitions as usize * PARTITION_OF_DATABASE)
        },
        work: |at| at.load_table(DATABASE),
    },
    Feature { name: "timers", figure: |shape| TIMERS + shape.records * TIMER, work: timers },
    Feature { name: "events", figure: |_| INDEX, work: events },
    Feature { name: "subscription", figure: |_| POLL, work: subscription },
    Feature { name: "process manager", figure: |_| POOL, work: process_manager },
    Feature { name: "concurrent process manager", figure: |_| POOL, work: concurrent_manager },
    Feature { name: "view", figure: |_| DATABASE + POLL + PRODUCER, work: view },
    Feature {
        name: "sending back",
        figure: |shape| SENDING_BACK + shape.unpacked(SCAN) + shape.records * SENT_LETTER,
        work: send_back,
    },
];

const POOLS: &[Feature] = &[
    Feature { name: "pool", figure: |_| POOL, work: |at| at.outage("pool", PoolConfig::default()) },
    Feature { name: "pool by key", figure: |_| POOL, work: pool_by_key },
    Feature { name: "jobs", figure: |_| POOL, work: jobs },
    Feature { name: "dead letters", figure: |_| POOL + PRODUCER, work: dead_letters },
];

fn archive(at: &Backlog) {
    let archiver = at.store.archive_to(Directory::new(at.path("archive")), ArchiveConfig::default()).unwrap();
    archiver.wait().unwrap();
    archiver.stop().unwrap();
}

fn transaction(at: &Backlog) {
    let transaction = at.store.producer().unwrap().begin().unwrap();
    for _ in 0..at.shape.records {
        transaction.send(Record::to("sent").value(&at.value)).unwrap();
    }
    transaction.commit().unwrap();
}

fn index(at: &Backlog) {
    let topic = at.send_to("indexed", TopicConfig::keep_all().index_keys(true));
    assert!(topic.last_of("00000000").unwrap().is_some());
}

fn compaction(at: &Backlog) {
    at.send_to("compacted", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT));
    assert!(!at.store.compact_now("compacted").unwrap().is_empty());
}

fn pool_by_key(at: &Backlog) {
    at.slow_start("by-key", PoolConfig::default().order_by(OrderBy::Key), || Ok(()));
}

fn jobs(at: &Backlog) {
    let group = at.store.group("jobs").from_beginning();
    let jobs = group.jobs_with(group.consume(["t"]).unwrap(), PoolConfig::default()).unwrap();
    at.wait_for_full_buffer(|| jobs.progress(), |pause| jobs.wait_caught_up(pause));
    for _ in 0..at.shape.records {
        jobs.recv_timeout(PATIENCE).unwrap().unwrap().ack();
    }
}

fn stream(at: &Backlog) {
    let app = Builder::new("copy");
    app.stream::<String, String>("t").to("sent");
    at.run_to_end(app, AppConfig::default());
}

fn timers(at: &Backlog) {
    // This store fires timers only when it is told to, so they are all due together.
    let store = Store::options().maintenance(Maintenance::Manual).open(at.path("timers")).unwrap();
    store.create_topic("due", TopicConfig::keep_all().plain()).unwrap();
    let timers = store.timers_with("timers", TopicConfig::default().plain()).unwrap();
    let config = ProducerConfig::default().compression(at.shape.compression).batch_size(128 << 10);
    let producer = store.producer_with(config).unwrap();
    for numbers in at.shape.writes() {
        let transaction = producer.begin().unwrap();
        for number in numbers {
            let record = Record::to("due").value(&at.value);
            timers.within(&transaction).send_at(&number.to_string(), 0, record).unwrap();
        }
        transaction.commit().unwrap();
    }
    assert_eq!(timers.fire_due().unwrap(), at.shape.records);
}

fn events(at: &Backlog) {
    let events = at.events();
    for numbers in at.shape.writes() {
        let stream = format!("stream-{}", numbers.start);
        events
            .append(stream, Expected::Any, numbers.map(|_| Event::new("noted", at.value.as_str())))
            .unwrap();
    }
    assert_eq!(events.read(&Query::kinds(["noted"]), ..).unwrap().flatten().count(), at.shape.records);
}

fn subscription(at: &Backlog) {
    let subscription = at.events().subscribe("reader", Query::all()).unwrap();
    assert_eq!(subscription.take(at.shape.records).flatten().count(), at.shape.records);
}

fn process_manager(at: &Backlog) {
    let pool = at.events().process_manager("manager", Query::all(), |_, _| Ok(())).start().unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    assert_eq!(pool.progress().handled, at.shape.records as u64);
}

fn concurrent_manager(at: &Backlog) {
    let manager = at.events().process_manager("concurrent", Query::all(), |_, _| Ok(()));
    let pool = manager.concurrent(8, |event| Ok(event.stream().to_owned())).start().unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    assert_eq!(pool.progress().handled, at.shape.records as u64);
}

fn view(at: &Backlog) {
    let config = ViewConfig::<String, String>::new(Plain).storage(StateStorage::database(DATABASE));
    let view = at.events().view_with("rows", Query::all(), config, |event, rows| {
        let row = String::from_utf8(event.data().to_vec())?;
        Ok(rows.put(format!("{:08}", event.position()), &row)?)
    });
    view.unwrap().update().unwrap();
}

fn dead_letters(at: &Backlog) {
    // A pool waits for each letter, so about a thousand of them are enough.
    let spacing = at.shape.records.div_ceil(1_000);
    let calls = AtomicUsize::new(0);
    at.store.open_topic("dead", TopicConfig::keep_all().durability(Durability::PageCache).plain()).unwrap();
    let config = PoolConfig::default().on_error(OnError::dead_letter("dead")).breaker_failures(u32::MAX);
    at.slow_start("failing", config, move || {
        let fails = calls.fetch_add(1, Ordering::Relaxed).is_multiple_of(spacing);
        if fails { Err(HandlerError::permanent("wrong")) } else { Ok(()) }
    });
}

fn send_back(at: &Backlog) {
    let config = TopicConfig::keep_all().durability(Durability::PageCache).compression(at.shape.compression);
    add_letters(
        &at.store,
        &at.store.open_topic("letters", crate::plain_by_default(config)).unwrap(),
        0..at.shape.records,
        &at.value,
    );
    assert_eq!(at.store.dead_letters("letters").unwrap().send_back().unwrap().sent, at.shape.records as u64);
}

/// Adds dead letters for the records at these offsets in the first partition of `t`.
pub(super) fn add_letters(store: &Store, topic: &Topic, offsets: Range<usize>, value: &str) {
    let producer = store.producer().unwrap();
    for offset in offsets {
        let offset = offset.to_string();
        let origin = [
            header("__connect.errors.topic", "t"),
            header("__connect.errors.partition", "0"),
            header("__connect.errors.offset", &offset),
            header("__connect.errors.timestamp", "1"),
            header("__connect.errors.connector.name", "g"),
        ];
        producer.send(Record::to(topic).value(value).headers(&origin)).unwrap();
    }
    producer.close().unwrap();
}

fn check(shape: Shape, multiples: &[usize]) {
    check_features(FEATURES, shape, multiples);
    check_features(POOLS, shape, multiples);
}

/// Runs the features on a backlog of each of these multiples of the shape's size, and checks their peaks.
fn check_features(features: &[Feature], shape: Shape, multiples: &[usize]) {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let mut first_peaks = Vec::new();
    let mut failures = Vec::new();
    for multiple in multiples {
        let backlog = Backlog::new(Shape { records: multiple * shape.records, ..shape });
        for (index, feature) in features.iter().enumerate() {
            let began = Instant::now();
            let peak = peak_of(|| (feature.work)(&backlog));
            let figure = (feature.figure)(backlog.shape) + shape.partitions as usize * PARTITION;
            let line = format!(
                "{}, {} x {}: {} KiB of {} KiB in {:.1?}",
                feature.name,
                backlog.shape.records,
                shape.name,
                peak >> 10,
                figure >> 10,
                began.elapsed()
            );
            println!("{line}");
            // The smaller backlog need not fill a buffer. But beyond its figure, the peak must stay the same.
            let has_grown = first_peaks.get(index).is_some_and(|first| peak > figure.max(first + first / 4));
            if peak > 2 * figure || has_grown {
                failures.push(line);
            }
            first_peaks.push(peak);
        }
    }
    assert!(failures.is_empty(), "too much memory:\n{}", failures.join("\n"));
}

#[test]
fn each_feature_stays_within_its_figure_on_a_short_backlog() {
    check(Shape { records: 1, ..LARGE }, &[1]);
    check(Shape { records: 300, partitions: 4, ..SMALL }, &[1]);
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it"]
fn no_feature_grows_with_a_backlog_of_small_records() {
    check(SMALL, &[1, 10]);
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it"]
fn no_feature_grows_with_a_backlog_of_large_records() {
    check(LARGE, &[1, 10]);
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it"]
fn no_feature_grows_with_a_backlog_of_compressible_records() {
    check(COMPRESSIBLE, &[1, 10]);
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it"]
fn no_feature_grows_with_a_backlog_in_many_partitions() {
    check_features(FEATURES, MANY_PARTITIONS, &[1, 10]);
    // A partition needs about a poll of records to borrow as much of a pool's buffer as it can.
    check_features(POOLS, Shape { records: 400_000, ..MANY_PARTITIONS }, &[1, 10]);
}

#[test]
fn the_partitions_of_a_pool_share_its_buffer() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    // In the second shape, nearly all memory is the pool's own data about each record.
    let tiny = Shape { value_bytes: 32, partitions: 24, records: 24 * 512, ..SMALL };
    for shape in [Shape { records: 400, ..COMPRESSIBLE }, tiny] {
        let backlog = Backlog::new(shape);
        let config = PoolConfig::default().buffered_bytes(MIB).buffered_records(48);
        let peak = peak_of(|| backlog.outage("pool", config));
        assert!(peak < 2 * MIB, "{}: {peak} bytes", shape.name);
    }
}

#[test]
fn a_busy_partition_among_idle_ones_borrows_their_part_of_the_buffer() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    const RECORDS: usize = 40;
    let backlog = Backlog::new(Shape { records: 0, partitions: 64, ..COMPRESSIBLE });
    let partition = backlog.store.topic("t").unwrap().partition(0).unwrap();
    for _ in 0..RECORDS {
        partition.append([Record::to("t").value(&backlog.value)], None, Acks::All).unwrap();
    }
    let (entered, has_entered) = crossbeam_channel::bounded(0);
    let (release, is_released) = crossbeam_channel::bounded::<()>(0);
    let pool = backlog.pool("pool", PoolConfig::default().buffered_bytes(2 * MIB), move || {
        let _ = entered.send(());
        let _ = is_released.recv();
        Ok(())
    });
    has_entered.recv().unwrap();
    let read_ahead: usize = pool.progress().partitions.iter().map(|at| at.buffered).sum();
    drop((has_entered, release));
    pool.stop().unwrap();
    assert_eq!(read_ahead, RECORDS);
}

#[test]
fn a_stream_table_in_a_database_commits_before_its_changed_rows_fill_the_memory() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    // The clock stands still, so no commit is due by time.
    let options = Store::options().clock(ManualClock::new(1_767_268_800_000));
    let backlog = Backlog::with(options, Shape { value_bytes: 100_000, records: 200, ..SMALL });
    let peak = peak_of(|| backlog.load_table(MIB));
    assert!(peak < 16 * MIB, "{peak} bytes");
}

#[test]
fn windows_that_close_together_are_not_in_memory_together() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let backlog = Backlog::new(Shape { value_bytes: 1_000, records: 20_000, partitions: 1, ..SMALL });
    let closed = backlog.topic("closed", TopicConfig::keep_all());
    let run = || {
        let app = Builder::new("windows");
        let windows = app.stream::<String, String>("t").group_by_key().windowed_by(Tumbling::of_hours(1));
        windows.emit_on_window_close().reduce(|first, _| first).to_stream().to("closed");
        let config = AppConfig::default().storage(StateStorage::database(MIB)).max_future(Duration::MAX);
        backlog.run_to_end(app, config);
    };
    run();
    backlog
        .store
        .producer()
        .unwrap()
        .send_all([Record::to("t").key("late").value("").timestamp_ms(1 << 50)])
        .unwrap();
    let peak = peak_of(run);
    assert!(peak < PRODUCER + 10 * MIB, "{peak} bytes");
    backlog.scan(&closed);
}

#[test]
fn a_stream_reads_ahead_by_the_size_after_decompression() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let backlog = Backlog::new(Shape { records: 400, partitions: 1, ..COMPRESSIBLE });
    let app = Builder::new("none");
    app.stream::<String, String>("t").filter(|_, _| false).to("t");
    let peak = peak_of(|| backlog.run_to_end(app, AppConfig::default()));
    assert!(peak < 2 * MIB, "{peak} bytes");
}

#[test]
fn readers_of_large_events_and_rows_hold_only_a_few_of_them() {
    const LARGE_EVENTS: usize = 40;
    const OTHERS_BETWEEN: usize = 100;
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    // A store in memory maps no files, so it copies what it reads.
    let events = Events::open(&Store::in_memory().unwrap(), "events").unwrap();
    for _ in 0..LARGE_EVENTS {
        events.append("large", Expected::Any, [Event::new("noted", vec![0; 200_000])]).unwrap();
        events.append("other", Expected::Any, (0..OTHERS_BETWEEN).map(|_| Event::new("noted", ""))).unwrap();
    }
    for _ in 0..LARGE_EVENTS {
        events.append("last", Expected::Any, [Event::new("noted", vec![0; 200_000])]).unwrap();
    }
    let view = events.view("rows", Query::stream("last"), |event, rows| {
        rows.put(event.position().to_string(), event.data());
        Ok(())
    });
    let view = view.unwrap();
    view.rows().take(1).unwrap();

    let backwards = peak_of(|| assert!(events.last_position().unwrap().is_some()));
    let rows = peak_of(|| assert_eq!(view.rows().into_iter().flatten().count(), LARGE_EVENTS));
    let subscription = events.follow(Query::stream("large"), None).unwrap();
    let sparse = peak_of(|| assert_eq!(subscription.take(LARGE_EVENTS).flatten().count(), LARGE_EVENTS));
    assert!(
        backwards < 2 * MIB && rows < 2 * MIB && sparse < 4 * MIB,
        "{backwards}, {rows} and {sparse} bytes"
    );
}

#[test]
fn timers_that_fire_together_do_not_each_keep_their_batch() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let backlog = Backlog::new(Shape { value_bytes: 1_000, records: 100, partitions: 1, ..COMPRESSIBLE });
    let peak = peak_of(|| timers(&backlog));
    assert!(peak < 2 * MIB, "{peak} bytes");
}

/// The pool stops reading long before the end, so a longer backlog takes no more.
#[test]
fn the_events_behind_one_slow_process_stay_within_their_limit() {
    const WAITING: usize = 64 * MIB;
    const EVENTS: usize = 200_000;
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let backlog = Backlog::new(Shape { records: 0, ..SMALL });
    let events = backlog.events();
    for _ in 0..EVENTS / 1_000 {
        events.append("slow", Expected::Any, vec![Event::new("noted", "x"); 1_000]).unwrap();
    }
    let (release, is_released) = crossbeam_channel::bounded::<()>(0);
    let manager = events.process_manager("manager", Query::all(), move |_, _| {
        let _ = is_released.recv();
        Ok(())
    });
    let peak = peak_of(|| {
        let pool = manager.concurrent(2, |event| Ok(event.stream().to_owned())).start().unwrap();
        let began = Instant::now();
        let mut earlier_count = None;
        // A pause can end again while events are set aside, so the count must stay the same too.
        loop {
            assert!(began.elapsed() < PATIENCE && !pool.wait_caught_up(Duration::from_millis(200)).unwrap());
            let count = pool.progress().partitions.iter().find(|at| at.is_paused).map(|at| at.buffered);
            if count > Some(EVENTS / 4) && count == earlier_count {
                break;
            }
            earlier_count = count;
        }
        pool.stopper().stop();
        drop(release);
        pool.stop().unwrap();
    });
    assert!(peak < WAITING + POLL, "{peak} bytes");
}
