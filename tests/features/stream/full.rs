//! An application waits while the disk or the store is full, and goes on afterwards.

use std::time::Duration;

use logstead::stream::{AppConfig, RunningApp};
use logstead::{Acks, ManualClock, Record, SimDisk, Store};

use super::{DIR, PATIENCE, count, counter, next_failure, once, run, send, until, with_topics};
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
    let running = counter().start_with(&store, config.commit_interval_ms(0)).unwrap();
    let error = next_failure(&store);
    assert!(error.is_full(), "{shortage:?}: {error}");
    Site { disk, clock, store, running }
}

#[test]
fn an_application_outlasts_a_lack_of_space_and_counts_each_record_once() {
    let shortages = [Shortage::Disk(0), Shortage::Disk(700), Shortage::Disk(30_000), Shortage::Store];
    for (shortage, config) in shortages.into_iter().flat_map(|it| [(it, once()), (it, AppConfig::default())])
    {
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
