//! A store with the features that `program.rs` lacks: a queue, a buffer, dead letters, timers, skips, a topic that
//! grows, sliding windows, the inbox and an archive.

use std::time::Duration;

use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};
use logstead::clock::ManualClock;
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::stream::{Builder, RunningApp, Sliding, Windowed};
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, IsolationLevel, Record, RecordRef, Result, Store, StoreOptions, TopicConfig,
};

use super::program::{CUSTOMERS, NOW_MS, PATIENCE, Texts};

pub(super) const DIR: &str = "/home/jobs";
const TOPICS: [&str; 7] = ["queue", "buffer", "dead", "reminders", "wal", "states", "cards"];
const LIMIT_BYTES: u64 = 10 << 20;
const JOURNAL_BYTES: usize = 24 * 1024;
const BETWEEN_RUNS_MS: i64 = 4_000;

fn options(disk: &SimDisk, run: i64) -> StoreOptions {
    super::program::options(disk).clock(ManualClock::new((NOW_MS + run * BETWEEN_RUNS_MS) as u64))
}

/// Returns the store while it is still open.
pub(super) fn work(disk: &SimDisk, run: i64) -> Result<Store> {
    let store = options(disk, run).inbox(true).eager_journal(JOURNAL_BYTES, true).open(DIR)?;
    queues(&store, run)?;
    timers(&store, run)?;
    skip(&store, run)?;
    grow(&store, run)?;
    payments(&store)?;
    let config = ArchiveConfig::default().interval(None).timeout(PATIENCE).close_timeout(PATIENCE);
    let archiver = store.archive_to(archive_directory(disk), config)?;
    archiver.wait()?;
    archiver.stop()?;
    Ok(store)
}

fn archive_directory(disk: &SimDisk) -> Directory {
    Directory::with_options("/home/archive", crate::common::options().disk(disk))
}

/// A pool makes one job of each run a dead letter. The buffer keeps one unread record of each run.
fn queues(store: &Store, run: i64) -> Result<()> {
    store.open_topic("queue", TopicConfig::queue_for("workers", LIMIT_BYTES))?;
    store.open_topic("buffer", TopicConfig::buffer_for("uploads", LIMIT_BYTES))?;
    store.open_topic("dead", TopicConfig::keep_all())?;
    let producer = store.producer()?;
    for topic in ["queue", "buffer"] {
        producer.send_all(["good", "bad"].map(|job| Record::to(topic).value(job)))?;
    }
    store.group("uploads").commit_offsets([("buffer", 0, run + 1)])?;

    let group = store.group("workers").from_beginning();
    let mut consumer = group.consumer()?;
    consumer.subscribe(["queue"])?;
    let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
    let pool = group.run_with(consumer, config, |job| match job.value() {
        Some(b"good") => Ok(()),
        _ => Err(HandlerError::permanent("bad job")),
    })?;
    assert!(pool.wait_caught_up(PATIENCE)?);
    pool.stop().map(drop)
}

/// Each run fires one timer of the run before it, and leaves another one waiting.
fn timers(store: &Store, run: i64) -> Result<()> {
    store.open_topic("reminders", TopicConfig::keep_all())?;
    let timers = store.timers("deadlines")?;
    assert_eq!(timers.fire_due()?, usize::from(run > 0));
    for (name, seconds) in [("soon", 1), ("late", 3_600)] {
        let id = format!("{name} {run}");
        timers.send_after(&id, Duration::from_secs(seconds), Record::to("reminders").value(&id))?;
    }
    Ok(())
}

fn skip(store: &Store, run: i64) -> Result<()> {
    let wal = store.open_topic("wal", TopicConfig::keep_all())?.partition(0)?;
    store.delete_records("wal", 0, wal.try_high_watermark()?)?;
    wal.skip_to((run + 1) * 1_000)?;
    wal.append([Record::to("wal").value("entry")], None, Acks::All).map(drop)
}

/// The topic gets one more partition in each run. The commits over all of them go through the journal.
fn grow(store: &Store, run: i64) -> Result<()> {
    if run == 0 {
        let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT).partitions(3);
        store.create_topic("states", config)?;
    }
    store.update_topic("states", TopicConfig::default().partitions(4 + run as u32))?;
    let producer = store.producer()?;
    for commit in 0..3 {
        for key in 0..12 {
            producer
                .send(Record::to("states").key(&format!("key {key}")).value(&format!("{run}.{commit}")))?;
        }
        producer.flush()?;
    }
    store.compact_now("states").map(drop)
}

fn payments(store: &Store) -> Result<()> {
    store.open_topic("cards", TopicConfig::keep_all())?;
    let payment = |customer| Record::to("cards").key(customer).value("");
    store.producer()?.send_all(CUSTOMERS.map(payment))?;
    count_payments(store)?.stop()
}

fn count_payments(store: &Store) -> Result<RunningApp> {
    let app = Builder::new("fraud");
    let payments = app.stream::<String, ()>("cards");
    payments.group_by_key().windowed_by(Sliding::of_seconds(10)).count().named("counts");
    let running = app.start(store)?;
    assert!(running.wait_caught_up(PATIENCE)?);
    Ok(running)
}

/// Returns the content of the store, and that of the last round of its archive.
pub(super) fn answers(disk: &SimDisk) -> Result<Texts> {
    let restored = SimDisk::new(1);
    let restore = Restore::latest().options(options(&restored, 0));
    Archive::new(archive_directory(disk)).restore(DIR, restore)?;
    let mut answers = Texts::new();
    for (name, disk) in [("store", disk), ("archive", &restored)] {
        let store = options(disk, 0).open(DIR)?;
        for (question, answer) in content(&store)? {
            answers.insert(format!("jobs, {name}: {question}"), answer);
        }
        store.close()?;
    }
    Ok(answers)
}

fn content(store: &Store) -> Result<Texts> {
    let mut answers = Texts::new();
    for name in TOPICS {
        let topic = store.topic(name)?;
        for number in 0..topic.partitions() as i32 {
            let partition = topic.partition(number)?.isolation_level(IsolationLevel::ReadCommitted);
            let records = Vec::from_iter(partition.last(1_000)?.iter().map(shown));
            answers.insert(format!("{name}-{number}"), format!("{records:?}"));
        }
    }
    for group in ["workers", "uploads"] {
        let offsets = Vec::from_iter(store.group(group).committed()?.iter().map(|(_, at)| at.offset));
        answers.insert(format!("offsets of {group}"), format!("{offsets:?}"));
    }
    let timers = store.timers("deadlines")?;
    for timer in timers.list()? {
        let timer = timer?;
        answers.insert(format!("timer {}", timer.id()), timer.due_ms().to_string());
    }
    let running = count_payments(store)?;
    for row in running.table::<Windowed<String>, u64>("counts")?.rows()? {
        answers.insert(format!("window {} {}", row.key.key, row.key.start), row.value.to_string());
    }
    running.stop()?;
    Ok(answers)
}

fn shown(record: RecordRef<'_>) -> String {
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    format!("{} {}={}", record.offset(), text(record.key()), text(record.value()))
}
