//! An application waits while the disk or the store is full, and goes on afterwards.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::stream::{AppConfig, Builder, RunningApp};
use logstead::testing::SimDisk;
use logstead::{Acks, Record, Store, TopicConfig};

use super::{DIR, PATIENCE, count, counter, next_failure, once, run, send, until, values, with_topics};
use crate::common::manual;

const KEYS: usize = 100;
const STORE_BYTES: u64 = 2 << 20;

#[derive(Clone, Copy, Debug)]
enum Shortage {
    /// The disk has so many free bytes.
    Disk(u64),
    Store,
}

struct Site {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
    running: RunningApp,
}

fn key(number: usize) -> String {
    format!("{number:0900}")
}

/// Waits until the application pauses, and returns the error that a read of its table gets then.
fn error_of_pause(running: &RunningApp) -> logstead::Error {
    let counts = running.table::<String, u64>("counts").unwrap();
    until(|| counts.get(&key(0)).err())
}

/// Starts a count for whose rows there is no space, and waits until it has failed.
fn start(config: AppConfig, shortage: Shortage) -> Site {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_700_000_000_000));
    let store = manual(&clock).disk(&disk).max_store_bytes(STORE_BYTES).open(DIR).unwrap();
    let store = with_topics(store, &[("in", 1), ("other", 1)]);
    run(counter(), &store, config.clone()).stop().unwrap();
    let keys = Vec::from_iter((0..KEYS).map(key));
    send(&store, "in", &Vec::from_iter(keys.iter().map(|key| (key.as_str(), "v", 1))));
    match shortage {
        Shortage::Disk(free_bytes) => disk.set_capacity(Some(disk.used_bytes() + free_bytes)),
        Shortage::Store => {
            let other = store.topic("other").unwrap().partition(0).unwrap();
            while other.append([Record::to("other").value(&[0; 20_000])], None, Acks::Leader).is_ok() {}
            store.sync().unwrap();
        }
    }
    let running = counter().start_with(&store, config.commit_interval(Duration::ZERO)).unwrap();
    let error = next_failure(&store);
    assert!(error.is_full(), "{shortage:?}: {error}");
    Site { disk, clock, store, running }
}

#[test]
fn an_application_outlasts_a_lack_of_space_and_counts_each_record_once() {
    let shortages = [Shortage::Disk(0), Shortage::Disk(700), Shortage::Disk(30_000), Shortage::Store];
    let cases = shortages.into_iter().flat_map(|it| [(it, once()), (it, AppConfig::default())]);
    for (shortage, config) in crate::common::every_nth(cases, 3, 0) {
        let Site { disk, clock, store, running } = start(config, shortage);
        // Other errors end an application after four runs.
        for _ in 0..6 {
            let operations = disk.op_count();
            until(|| {
                clock.advance(Duration::from_secs(1));
                (disk.op_count() > operations).then_some(())
            });
            assert!(error_of_pause(&running).is_full(), "{shortage:?}");
        }
        assert!(!running.wait_caught_up(Duration::ZERO).unwrap(), "{shortage:?}");
        disk.set_capacity(None);
        store.delete_records("other", 0, -1).unwrap();
        clock.advance(Duration::from_secs(60));
        assert!(running.wait_caught_up(PATIENCE).unwrap(), "{shortage:?}");
        assert!((0..KEYS).all(|number| count(&running, "counts", &key(number)) == Some(1)), "{shortage:?}");
        running.stop().unwrap();
        // The state of the clock could not be saved either, and maintenance repeats that.
        store.maintain().unwrap();
        assert!(store.stats().failures.is_empty(), "{shortage:?}");
        store.close().unwrap();
    }
}

#[test]
fn a_read_and_a_stop_return_the_error_instead_of_waiting_for_space() {
    let Site { running, .. } = start(once(), Shortage::Disk(0));
    assert!(error_of_pause(&running).is_full());
    assert!(running.stop().unwrap_err().is_full());
}

#[test]
fn an_application_advances_with_each_part_of_the_space_that_it_needs() {
    const RECORDS: usize = 500;
    const RECORDS_PER_STEP: usize = 100;
    const SPARE_TOPICS: [&str; 3] = ["spare-0", "spare-1", "spare-2"];
    for config in [once(), AppConfig::default()] {
        let clock = ManualClock::new(1_700_000_000_000);
        let store =
            manual(&clock).disk(&SimDisk::in_memory()).max_store_bytes(STORE_BYTES).open(DIR).unwrap();
        let store = with_topics(store, &[("in", 1), ("out", 1), ("other", 1)]);
        let store = with_topics(store, &SPARE_TOPICS.map(|name| (name, 1)));
        let copier = || {
            let app = Builder::new("app");
            app.stream::<String, String>("in").to("out");
            app
        };
        run(copier(), &store, config.clone()).stop().unwrap();
        let keys = Vec::from_iter((0..RECORDS).map(key));
        send(&store, "in", &Vec::from_iter(keys.iter().map(|key| (key.as_str(), "v", 1))));
        for name in SPARE_TOPICS {
            send(&store, name, &[("key", &"v".repeat(150_000), 1)]);
        }
        let other = store.topic("other").unwrap().partition(0).unwrap();
        while other.append([Record::to("other").value(&[0; 1_000])], None, Acks::Leader).is_ok() {}
        store.sync().unwrap();

        let running = copier().start_with(&store, config).unwrap();
        assert!(next_failure(&store).is_full());
        for (step, name) in SPARE_TOPICS.into_iter().enumerate() {
            store.delete_records(name, 0, -1).unwrap();
            until(|| {
                clock.advance(Duration::from_millis(100));
                (values(&store, "out").len() >= (step + 1) * RECORDS_PER_STEP).then_some(())
            });
        }
        drop(running);
    }
}

#[test]
fn an_application_works_off_a_queue_that_has_filled_the_disk() {
    for config in [once(), AppConfig::default()] {
        let disk = SimDisk::in_memory();
        disk.set_capacity(Some(8_000_000));
        let store = with_topics(Store::options().disk(&disk).open(DIR).unwrap(), &[("out", 1)]);
        let queue = store.create_topic("in", TopicConfig::queue_for("app", 3_000_000).partitions(2)).unwrap();
        let job = "j".repeat(20_000);
        let mut jobs = 0;
        for number in 0..2 {
            let partition = queue.partition(number).unwrap();
            while partition.append([Record::to("in").key("k").value(&job)], None, Acks::Leader).is_ok() {
                jobs += 1;
            }
        }
        store.sync().unwrap();
        let app = Builder::new("app");
        app.stream::<String, String>("in").map_values(|_, job| job[..job.len() / 4].to_owned()).to("out");
        run(app, &store, config).stop().unwrap();
        assert!(values(&store, "out")["k"].len() >= jobs);
    }
}
