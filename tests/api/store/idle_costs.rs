//! A store with little to do writes little, and its threads sleep.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::pool::HandlerError;
use logstead::testing::SimDisk;
use logstead::{Record, Store, TopicConfig};

use crate::common::{manual, start_pool};
use crate::waiting::{PATIENCE, until};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

#[test]
fn a_few_records_cost_one_sync_each_and_the_recovery_point_follows_after_minutes_or_a_megabyte() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_800_000_000_000));
    let store = manual(&clock).disk(&disk).open("/data").unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let write = |bytes: usize, pause: Duration| {
        producer.send(Record::to("t").value(&vec![0; bytes])).unwrap().wait().unwrap();
        clock.advance(pause);
        store.maintain().unwrap();
        String::from_utf8(disk.read_file("/data/recovery-point-offset-checkpoint").unwrap()).unwrap()
    };
    assert_eq!(write(100, SECOND), "0\n1\nt 0 1\n");
    let before = disk.counts();
    (0..10).for_each(|_| drop(write(100, SECOND)));
    let after = disk.counts();
    let syncs = after.syncs + after.dir_syncs - before.syncs - before.dir_syncs;
    assert_eq!((syncs, after.renames - before.renames), (10, 0));
    assert_eq!(write(100, 300 * SECOND), "0\n1\nt 0 12\n");
    assert_eq!(write(600_000, SECOND), "0\n1\nt 0 12\n");
    assert_eq!(write(600_000, SECOND), "0\n1\nt 0 14\n");
}

/// A manual clock that counts who has asked to be woken, and that may refuse it.
#[derive(Debug)]
struct Wrapped {
    clock: ManualClock,
    wakes: bool,
    asked: Arc<AtomicUsize>,
}

impl Clock for Wrapped {
    fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    fn wake_on_change(&self, wake: Weak<dyn Fn() + Send + Sync>) -> bool {
        self.asked.fetch_add(1, Ordering::SeqCst);
        self.wakes && self.clock.wake_on_change(wake)
    }
}

#[test]
fn a_timer_a_retry_and_a_commit_follow_a_clock_that_is_moved_whether_or_not_it_wakes_them() {
    for wakes in [true, false] {
        let (clock, asked) = (ManualClock::new(1_800_000_000_000), Arc::default());
        let wrapped = Wrapped { clock: clock.clone(), wakes, asked: Arc::clone(&asked) };
        let store = Store::options().disk(&SimDisk::new(1)).clock(wrapped).open("/data").unwrap();
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        let (timers, (sender, calls)) = (store.timers("d").unwrap(), mpsc::channel());
        timers.send_after("1", DAY, Record::to("t")).unwrap();
        let pool = start_pool(&store.group("g"), ["t"], 1, move |_| {
            sender.send(())?;
            match logstead::pool::current_attempt() {
                Some(1) => Err(HandlerError::retry_after(DAY, "busy")),
                _ => Ok(()),
            }
        });
        let pool = pool.unwrap();
        clock.advance(DAY);
        calls.recv_timeout(PATIENCE).unwrap();
        until(|| pool.progress().failures == 1);
        clock.advance(DAY);
        calls.recv_timeout(PATIENCE).unwrap();
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        until(|| {
            clock.advance(DAY);
            pool.progress().partitions[0].committed >= Some(1)
        });
        assert_eq!(asked.load(Ordering::SeqCst), 3, "the maintenance, the timers and the pool");
    }
}

#[test]
fn a_manual_clock_wakes_the_maintenance() {
    let clock = ManualClock::new(1_800_000_000_000);
    let store = Store::options().disk(&SimDisk::new(1)).clock(clock.clone()).open("/data").unwrap();
    let partition =
        store.create_topic("t", TopicConfig::default().retention(DAY)).unwrap().partition(0).unwrap();
    store.producer().unwrap().send(Record::to("t")).unwrap().wait().unwrap();
    until(|| {
        clock.advance(DAY);
        partition.try_log_start_offset().unwrap() > 0
    });
}

#[test]
fn a_pool_without_partitions_ends_when_its_store_is_closed() {
    let store = Store::in_memory().unwrap();
    let group = store.group("g");
    let pool = start_pool(&group, ["missing"], 1, |_| Ok(())).unwrap();
    until(|| group.describe().is_ok_and(|group| !group.members.is_empty()));
    store.close().unwrap();
    let (sender, ended) = mpsc::channel();
    std::thread::spawn(move || sender.send(pool.join()));
    assert!(matches!(ended.recv_timeout(PATIENCE).unwrap().unwrap_err().kind(), logstead::ErrorKind::Closed));
}
