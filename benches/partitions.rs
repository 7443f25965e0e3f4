//! The costs of many partitions: creating and opening them, the memory and file descriptors of idle ones, a flush
//! of a thousand partitions with new records, compared with syncing them one after the other, and a poll of
//! thousands of partitions of which one has a new record. Also how long a checkpoint stalls appends.
//!
//! It prints the figures next to their limits. It does not use criterion, because each figure is one
//! operation on a whole store.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]
#![allow(clippy::disallowed_methods, reason = "the test counts the open files of the process")]

#[path = "support/heap.rs"]
mod heap;
mod support;

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use heap::{Counting, held};
use logstead::admin::Maintenance;
use logstead::{
    Acks, ConsumerConfig, IsolationLevel, ProducerConfig, Record, Store, StoreOptions, TopicConfig,
};
use support::{Bench, Side, rate};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn open_files() -> usize {
    std::fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() - 1)
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let start = Instant::now();
    let done = work();
    (done, start.elapsed())
}

/// Sends one record to each partition and flushes. Returns the time of the flush.
fn flush(store: &Store, partitions: u32) -> Duration {
    let topic = store.topic("flushed").unwrap();
    let producer = store
        .producer_with(ProducerConfig::default().acks(Acks::Leader).linger(Duration::from_secs(60)))
        .unwrap();
    for p in 0..partitions as i32 {
        producer.send(Record::to(&topic).partition(p).value(&[42; 1_000][..])).unwrap();
    }
    let (flushed, took) = timed(|| producer.flush());
    flushed.unwrap();
    took
}

fn many(partitions: u32) {
    let home = support::temp_dir();
    let dir = home.path().join("many");
    let store = Store::open(&dir).unwrap();
    let config = TopicConfig::default().partitions(partitions);
    let (topic, made) = timed(|| store.create_topic("many", config).unwrap());
    println!("time partitions/create: {:.2} s for {partitions}", made.as_secs_f64());
    drop(topic);
    store.close().unwrap();

    let (files, before) = (open_files(), held());
    let (store, opened) = timed(|| Store::options().maintenance(Maintenance::Manual).open(&dir).unwrap());
    println!("time partitions/open: {:.1} ms for {partitions}, closed in order", opened.as_secs_f64() * 1e3);
    let per = |bytes: usize| bytes.saturating_sub(before) as f64 / f64::from(partitions);
    println!("memory partitions/never-used: {:.0} bytes a partition (budget 2,048)", per(held()));
    let topic = store.topic("many").unwrap();
    let (_, touched) = timed(|| {
        for p in 0..partitions as i32 {
            let partition = topic.partition(p).unwrap();
            partition.append([Record::to(&topic).value("v")], None, Acks::Leader).unwrap();
        }
    });
    println!("time partitions/first-append: {:.2} s for {partitions}", touched.as_secs_f64());
    for p in 0..partitions as i32 {
        let partition = topic.partition(p).unwrap();
        partition.append([Record::to(&topic).value("v")], None, Acks::All).unwrap();
        assert_eq!(partition.last(2).unwrap().len(), 2);
    }
    println!("memory partitions/idle: {:.0} bytes a partition that was used (budget 2,048)", per(held()));
    println!("files partitions/idle: {} open (budget 512: half the soft limit)", open_files() - files);
    drop(topic);
    let (closed, took) = timed(|| store.close());
    closed.unwrap();
    println!("time partitions/close: {:.2} s", took.as_secs_f64());
    // Without this file the store looks like that of a killed process whose checkpoint files are current.
    std::fs::remove_file(dir.join(".kafka_cleanshutdown")).unwrap();
    let (store, took) = timed(|| Store::open(&dir).unwrap());
    println!("time partitions/recover: {:.2} s for {partitions}, not closed in order", took.as_secs_f64());
    store.close().unwrap();
}

/// Flushes two stores in turn. One of them syncs its partitions one after the other.
fn flushes(what: &str, partitions: u32, home: &Path, options: impl Fn() -> StoreOptions) {
    let stores = [("turn", options().flush_threads(1)), ("together", options())].map(|(name, options)| {
        let store = options.open(home.join(name)).unwrap();
        store.create_topic("flushed", TopicConfig::default().partitions(partitions)).unwrap();
        flush(&store, partitions);
        store
    });
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..5 {
        for (store, times) in stores.iter().zip(&mut times) {
            times.push(flush(store, partitions).as_secs_f64());
        }
    }
    let [turn, together] = times.map(|times| support::median(times).median);
    println!(
        "ratio partitions/{what}: {:.3} of syncing {partitions} in turn ({:.0} ms beside {:.0} ms; budget 0.125)",
        together / turn,
        together * 1e3,
        turn * 1e3
    );
    stores.into_iter().for_each(|store| store.close().unwrap());
}

/// Polls a consumer of many partitions each time one of them has a new record.
fn polls(partitions: u32) {
    let bench = Bench::new(support::page_cache().partitions(partitions));
    let numbers = || 0..partitions as i32;
    let append = |p: i32| {
        let partition = bench.topic.partition(p).unwrap();
        partition.append([Record::to(&bench.topic).value("v")], None, Acks::All).unwrap();
    };
    numbers().for_each(append);
    let levels =
        [("ours", IsolationLevel::ReadCommitted), ("read_uncommitted", IsolationLevel::ReadUncommitted)];
    let sides = levels.map(|(name, level)| {
        let config = ConsumerConfig::default().isolation_level(level).max_poll_records(partitions as usize);
        let mut consumer = bench.store.consumer_with(config).unwrap();
        consumer.assign_all([support::TOPIC]).unwrap();
        consumer.seek_to_beginning().unwrap();
        while consumer.poll(Duration::ZERO).unwrap().iter().count() > 0 {}
        let run = move || {
            // The other side has appended records, too.
            while consumer.poll(Duration::ZERO).unwrap().iter().count() > 0 {}
            let polls = numbers().step_by(10).map(|p| {
                append(p);
                let (polled, took) = timed(|| consumer.poll(Duration::ZERO).unwrap());
                assert_eq!(polled.len(), 1);
                took
            });
            rate(partitions.div_ceil(10).into(), polls.sum())
        };
        Side::new(name, run)
    });
    support::print_ratios("partitions/poll", "polls/s", 1.0, sides.into());
}

/// Measures the longest append of a thread that appends all the time, while checkpoints are made and for as long
/// without one. It writes to the partition whose end a checkpoint locks first.
fn checkpoints(partitions: u32) {
    let home = support::temp_dir();
    let store = Store::options().maintenance(Maintenance::Manual).open(home.path().join("data")).unwrap();
    let topic = store.create_topic("many", support::page_cache().partitions(partitions)).unwrap();
    let append = |p: i32| {
        topic.partition(p).unwrap().append([Record::to(&topic).value("v")], None, Acks::All).unwrap()
    };
    (0..partitions as i32).for_each(|p| drop(append(p)));
    let copy = home.path().join("copy");
    store.checkpoint(&copy).unwrap();
    let longest_append = |goes_on: &dyn Fn() -> bool| {
        let mut longest = Duration::ZERO;
        while goes_on() {
            longest = longest.max(timed(|| append(0)).1);
        }
        longest.as_secs_f64() * 1e3
    };
    let (mut during, mut without) = (Vec::new(), Vec::new());
    for _ in 0..9 {
        let (longest, took) = timed(|| {
            std::thread::scope(|scope| {
                let copying = scope.spawn(|| store.checkpoint(&copy).unwrap());
                longest_append(&|| !copying.is_finished())
            })
        });
        during.push(longest);
        let start = Instant::now();
        without.push(longest_append(&|| start.elapsed() < took));
    }
    let [during, without] = [during, without].map(|times| support::median(times).median);
    println!(
        "time partitions/checkpoint-stall: {during:.2} ms for the longest append with {partitions} partitions \
         ({without:.2} ms without a checkpoint; budget 5)"
    );
}

fn main() {
    if !support::wants("partitions") {
        return;
    }
    // The default limit of most systems.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: Some(1_024), maximum }).unwrap();
    let (all, dirty) = if support::is_quick() { (1_000, 200) } else { (10_000, 1_000) };
    many(all);
    polls(all / 2);
    checkpoints(1_000);
    let home = support::temp_dir();
    flushes("flush", dirty, home.path(), Store::options);
    // A simulated disk on which each sync takes 1 ms, as on many devices, with any number of syncs at the
    // same time.
    #[cfg(feature = "testing")]
    flushes("flush-1ms", dirty, Path::new("/"), || {
        let disk = logstead::testing::SimDisk::in_memory();
        disk.set_sync_time(Duration::from_millis(1));
        Store::options().disk(&disk)
    });
}
