//! A pool with the policy of a service and a repeating timer, and an ordinary pool that continues them.

use std::sync::mpsc;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::pool::{OrderBy, PoolConfig, Received};
use logstead::testing::SimDisk;
use logstead::{Record, Store, TopicConfig};

use super::program::{Files, NOW_MS, PATIENCE, disk_of, files_of, options};

const HOUR: Duration = Duration::from_secs(3_600);
const WORD: &str = "logstead-failing=";

fn open(disk: &SimDisk, hours: u32) -> (Store, ManualClock) {
    let clock = ManualClock::new(NOW_MS as u64);
    clock.advance(hours * HOUR);
    (options(disk).clock(clock.clone()).open("/home/policy").unwrap(), clock)
}

fn metadata(store: &Store) -> String {
    store.group("workers").committed().unwrap().remove(0).1.metadata
}

fn reports(store: &Store) -> usize {
    store.topic("reports").unwrap().partition(0).unwrap().last(100).unwrap().len()
}

/// Handles three new jobs, of which the first fails, and fires the repeating timer an hour after the start. Returns the
/// files after a kill, and how many reports there are.
pub(super) fn run_as_service(files: &Files, hours: u32) -> (Files, usize) {
    let disk = disk_of(files);
    let (store, clock) = open(&disk, hours);
    for topic in ["jobs", "reports"] {
        store.open_topic(topic, TopicConfig::keep_all()).unwrap();
    }
    let timers = store.timers("schedule").unwrap();
    timers.repeat("sales", HOUR, Record::to("reports").value("sales")).unwrap();
    store
        .producer()
        .unwrap()
        .send_all(["bad", "good", "good"].map(|job| Record::to("jobs").value(job)))
        .unwrap();
    let group = store.group("workers").from_beginning();
    let jobs = group.jobs(["jobs"], PoolConfig::service().order_by(OrderBy::Key)).unwrap();
    for time in [HOUR, Duration::ZERO] {
        while let Received::Job(job) = jobs.try_recv().unwrap() {
            if job.record().value() == Some(b"good") { job.ack() } else { job.fail("no such invoice") }
        }
        clock.advance(time);
    }
    assert_eq!((jobs.progress().handled, timers.fire_due().unwrap()), (2, 1));
    let words = metadata(&store);
    assert!(
        ["logstead-attempts ", WORD, "logstead-done="].iter().all(|word| words.contains(word)),
        "{words}"
    );
    (files_of(&disk.kill(), "/home"), reports(&store))
}

/// Lets an ordinary pool finish the jobs, and fires the timers of two hours. Returns the files, the offsets that the
/// handler has got, and how many reports there are.
pub(super) fn run_plainly(files: &Files, hours: u32) -> (Files, Vec<i64>, usize) {
    let disk = disk_of(files);
    let (store, clock) = open(&disk, hours);
    assert!(metadata(&store).contains(WORD));
    let group = store.group("workers");
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["jobs"]).unwrap();
    let (sender, handled) = mpsc::channel();
    let config = PoolConfig::default().order_by(OrderBy::Key).crash_limit(3);
    let pool = group.run_with(consumer, config, move |job| Ok(sender.send(job.offset())?)).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    pool.stop().unwrap();
    assert!(!metadata(&store).contains(WORD));
    let timers = store.timers("schedule").unwrap();
    for _ in 0..2 {
        clock.advance(HOUR);
        timers.fire_due().unwrap();
    }
    let reports = reports(&store);
    store.close().unwrap();
    (files_of(&disk, "/home"), handled.try_iter().collect(), reports)
}
