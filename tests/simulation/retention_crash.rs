//! Cuts the power at every disk operation of retention and `delete_records` on the simulated disk. Each time
//! the disk can be left in many states. In every one the store must open, the log must start at the old or
//! the new start, and all committed records after it must exist.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use logstead::admin::RecoveryEvent;
use logstead::clock::ManualClock;
use logstead::testing::{CrashPoint, SimDisk};
use logstead::{Acks, Durability, Partition, Record, Store, TopicConfig};

use crate::common::{self, Random, crash_disk, in_parallel, manual, seed, soak, telling, value};

const DIR: &str = "/s/data";
const HOUR: u64 = 3_600_000;

/// What must hold after `op` disk operations.
#[derive(Clone, Copy, Debug)]
struct Mark {
    op: u64,
    /// The number of acknowledged records.
    acked: usize,
    /// The start of the log that was acknowledged.
    start: usize,
    /// The start that was requested, or that retention may have chosen.
    wanted: usize,
}

struct Run {
    seed: u64,
    durability: Durability,
    disk: SimDisk,
    clock: ManualClock,
    sent: Vec<Vec<u8>>,
    marks: Vec<Mark>,
}

impl Run {
    fn new(seed: u64, durability: Durability) -> Run {
        let (disk, clock) = (crash_disk(seed), ManualClock::new(1_700_000_000_000));
        Run { seed, durability, disk, clock, sent: Vec::new(), marks: Vec::new() }
    }

    fn options(&self, disk: &SimDisk) -> logstead::StoreOptions {
        // With an interval, closing a segment does not start retention, so the start moves only where the test says.
        manual(&self.clock).disk(disk).retention_check_interval(Duration::from_secs(300))
    }

    fn config(&self) -> TopicConfig {
        // Five or six records per segment.
        TopicConfig::default()
            .durability(self.durability)
            .segment_bytes(1_000)
            .index_interval_bytes(300)
            .retention_bytes(1_500)
            .retention(Duration::from_millis(HOUR))
    }

    fn mark(&mut self, start: usize, wanted: usize) {
        self.marks.push(Mark { op: self.disk.op_count(), acked: self.sent.len(), start, wanted });
    }

    fn append(&mut self, partition: &Partition, count: usize) {
        let last = *self.marks.last().unwrap();
        for _ in 0..count {
            let value = value(self.seed, self.sent.len() as u64, 60);
            self.sent.push(value.clone());
            partition.append([Record::to(partition.topic()).value(&value)], None, Acks::All).unwrap();
            self.mark(last.start, last.wanted);
        }
    }

    /// Runs `work`, which moves the start of the log to `wanted` at most.
    fn moving(&mut self, partition: &Partition, wanted: usize, work: impl FnOnce()) {
        let before = partition.try_log_start_offset().unwrap() as usize;
        self.mark(before, wanted);
        work();
        let after = partition.try_log_start_offset().unwrap() as usize;
        assert!((before..=wanted).contains(&after));
        self.mark(after, after);
    }

    fn go(&mut self) {
        let store = self.options(&self.disk).open(DIR).unwrap();
        let topic = store.create_topic("t", self.config()).unwrap();
        let partition = topic.partition(0).unwrap();
        self.mark(0, 0);
        self.disk.record_states(true);
        self.append(&partition, 27);
        // Retention by size.
        let end = self.sent.len();
        self.moving(&partition, end, || assert!(store.run_retention_now().unwrap().segments >= 2));
        self.append(&partition, 4);
        // Deletes records up to the middle of a segment, and then several segments.
        let start = partition.try_log_start_offset().unwrap();
        self.moving(&partition, start as usize + 2, || {
            assert_eq!(store.delete_records("t", 0, start + 2).unwrap(), start + 2)
        });
        self.append(&partition, 9);
        self.clock.advance(Duration::from_millis(1_100));
        store.maintain().unwrap();
        let before = self.sent.len() - 3;
        self.moving(&partition, before, || assert!(store.delete_records("t", 0, before as i64).is_ok()));
        self.append(&partition, 13);
        // Retention by time deletes everything. The active segment is closed first.
        self.clock.advance(Duration::from_millis(2 * HOUR));
        let end = self.sent.len();
        self.moving(&partition, end, || assert!(store.run_retention_now().unwrap().segments > 0));
        assert_eq!(partition.try_log_start_offset().unwrap() as usize, end);
        self.append(&partition, 7);
        let last = *self.marks.last().unwrap();
        drop((topic, partition));
        store.close().unwrap();
        self.mark(last.start, last.wanted);
    }

    fn mark_at(&self, op: u64) -> Mark {
        *self.marks.iter().rev().find(|mark| mark.op <= op).unwrap_or(&self.marks[0])
    }

    /// Checks the records of a partition: they must begin at an acknowledged or requested start, include
    /// everything that was committed after it, and nothing else.
    fn holds(&self, partition: &Partition, mark: Mark) -> (usize, usize) {
        let (start, end) = (
            partition.try_log_start_offset().unwrap() as usize,
            partition.try_high_watermark().unwrap() as usize,
        );
        assert!(start >= mark.start, "the start moved back from {} to {start}", mark.start);
        assert!(start <= mark.wanted, "the start is {start}, and nobody wanted more than {}", mark.wanted);
        if self.durability == Durability::Disk {
            assert!(end >= mark.acked, "{end} of {} acknowledged records", mark.acked);
        }
        let mut at = start;
        while at < end {
            let records = partition.read(at as i64, 2_000).unwrap_or_else(|error| panic!("{error}"));
            for record in &records {
                assert_eq!(record.offset(), at as i64);
                assert_eq!(record.value(), self.sent.get(at).map(Vec::as_slice), "another value at {at}");
                at += 1;
            }
        }
        (start, end)
    }

    fn opens(&self, disk: &SimDisk, mark: Mark) -> (Store, usize, usize) {
        let store = self.options(disk).open(DIR).unwrap_or_else(|error| panic!("does not open: {error}"));
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        let (start, end) = self.holds(&partition, mark);
        for report in &store.recovery_report().partitions {
            for event in &report.events {
                let is_known = match event {
                    RecoveryEvent::TailCut { .. } | RecoveryEvent::LeftoverRemoved { .. } => true,
                    // In a `PageCache` topic a power cut may remove anything that was not synced.
                    RecoveryEvent::SegmentSetAside { .. } => self.durability == Durability::PageCache,
                    _ => false,
                };
                assert!(is_known, "{event}");
            }
        }
        (store, start, end)
    }

    /// Segments that are being deleted must not be reported as damage. Index files may be incomplete after a
    /// crash, because they are only hints.
    fn is_sound(&self, disk: &SimDisk) {
        let verified = self.options(disk).verify(DIR).unwrap();
        let is_index = |file: &Path| file.extension().is_some_and(|kind| kind != "log");
        assert!(verified.damaged.iter().all(|found| is_index(&found.file)), "{verified}");
    }

    /// Checks everything that must hold for a disk after a crash.
    fn survives(&self, disk: &SimDisk, mark: Mark, random: &mut Random) {
        if random.one_in(4) {
            let before = disk.content_hash();
            let reader = self.options(disk).open_read_only(DIR).unwrap();
            let partition = reader.topic("t").unwrap().partition(0).unwrap();
            self.holds(&partition, Mark { acked: 0, ..mark });
            if self.durability == Durability::Disk {
                self.is_sound(disk);
            }
            assert_eq!(disk.content_hash(), before, "a reader changed something");
        }
        let (store, start, end) = self.opens(disk, mark);
        let now = Mark { start, wanted: start, acked: end, op: 0 };
        if random.one_in(8) {
            // Records that exist after a recovery must survive a crash that follows at once.
            self.opens(&disk.crash(random.next()), now);
        }
        let again = disk.kill();
        drop(store);
        let before = again.content_hash();
        let (store, ..) = self.opens(&again, now);
        assert_eq!(again.content_hash(), before, "a second recovery changed something");
        if random.one_in(4) {
            self.is_sound(&again);
        }
        // The store accepts appends, and retention runs again.
        let topic = store.topic("t").unwrap();
        let next = value(self.seed, end as u64, 60);
        let receipt = topic.partition(0).unwrap().append(
            [Record::to(&topic).value(&next)],
            Some(end as i64),
            Acks::All,
        );
        assert_eq!(receipt.unwrap().offsets.start, end as i64);
        store.run_retention_now().unwrap();
        let partition = topic.partition(0).unwrap();
        let start = partition.try_log_start_offset().unwrap();
        assert!(start >= now.start as i64);
        drop((topic, partition));
        store.close().unwrap();
        let store = self.options(&again).open(DIR).unwrap();
        assert!(store.recovery_report().clean);
        assert_eq!(store.topic("t").unwrap().partition(0).unwrap().try_log_start_offset().unwrap(), start);
    }

    /// Cuts the power during the recovery.
    fn survives_twice(&self, disk: &SimDisk, mark: Mark, limit: usize, random: &mut Random) -> usize {
        disk.record_states(true);
        let (store, ..) = self.opens(disk, mark);
        let points = disk.crash_points();
        disk.record_states(false);
        drop(store);
        let mut count = 0;
        for point in &points {
            for disk in point.states(limit, random.next()) {
                self.opens(&disk, mark);
                count += 1;
            }
        }
        count
    }
}

fn all_crashes(seed: u64, durability: Durability, limit: usize, twice_one_in: u64) -> (usize, usize) {
    let mut run = Run::new(seed, durability);
    run.go();
    let points: Vec<CrashPoint> = common::sample(run.disk.crash_points(), 6);
    run.disk.record_states(false);
    let (run, seen, twice) = (&run, Mutex::new(HashSet::new()), AtomicUsize::new(0));
    in_parallel(points.len(), |i| {
        let point = &points[i];
        let (mark, mut random) = (run.mark_at(point.op()), Random(seed ^ point.op()));
        for (n, disk) in point.states(limit, seed).enumerate() {
            if !seen.lock().unwrap().insert((disk.content_hash(), mark.acked, mark.start)) {
                continue;
            }
            let which =
                || format!("seed {seed}, {durability}, crash after operation {}, state {n}", point.op());
            telling(which, || {
                if random.one_in(twice_one_in) {
                    let count = run.survives_twice(&disk.crash(0), mark, 6, &mut random);
                    twice.fetch_add(count, Ordering::Relaxed);
                }
                run.survives(&disk, mark, &mut random);
            });
        }
    });
    eprintln!("{} operations", points.len());
    let seen = seen.into_inner().unwrap().len();
    (seen, twice.into_inner())
}

#[test]
fn no_crash_moves_the_start_back_or_loses_a_committed_record_after_it() {
    let seed = seed();
    let (limit, runs) = if soak() { (1_000, 20) } else { (common::cases(6, 16), 1) };
    let (mut states, mut twice) = (0, 0);
    for run in 0..runs {
        let (once, again) =
            all_crashes(seed + run, Durability::Disk, limit, common::plain_or(3, common::cases(30, 60)));
        (states, twice) = (states + once, twice + again);
    }
    eprintln!("{states} different states of crashes, {twice} of crashes during recovery");
    assert!(states >= crate::common::fewer(common::cases(100, 2_000)), "only {states}");
    assert!(twice >= common::cases(1, 200), "only {twice}");
}

#[test]
fn a_start_is_durable_in_a_page_cache_topic_too() {
    let seed = seed();
    let (limit, runs) = if soak() { (1_000, 20) } else { (common::cases(3, 12), 1) };
    let mut states = 0;
    for run in 0..runs {
        states += all_crashes(seed + run, Durability::PageCache, limit, 40).0;
    }
    eprintln!("{states} different states");
}

/// Kills the process before each operation in turn. The start may never move back, and no acknowledged record
/// may be lost.
#[test]
fn after_a_kill_before_any_operation_the_log_accepts_records() {
    let seed = seed();
    for durability in [Durability::Disk, Durability::PageCache] {
        let mut run = Run::new(seed, durability);
        run.go();
        let points = common::sample(run.disk.crash_points(), 1);
        let run = &run;
        in_parallel(points.len(), |i| {
            let (point, mark) = (&points[i], run.mark_at(points[i].op()));
            telling(
                || format!("seed {seed}, {durability}, killed after operation {}", point.op()),
                || {
                    let (store, _, end) = run.opens(&point.killed(seed), mark);
                    assert!(end >= mark.acked, "{end} of {} acknowledged records", mark.acked);
                    drop(store);
                },
            );
        });
    }
}
