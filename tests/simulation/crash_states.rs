//! Cuts the power at every disk operation of a workload. Each time the disk can be left in many states:
//! writes can be lost, incomplete or reordered, and file names can be lost. Every state must open, have all
//! acknowledged records, and have no record that was not sent.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{CrashPoint, FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, ErrorKind, Record, Store, TopicConfig};

use crate::common::{
    self, Random, append_one, check, check_polled, crash_disk, different_states, in_parallel,
    producer_config, seed, soak, telling, topic_config, value,
};

const RECORDS: u64 = 108;
const RECORDS_A_COMMIT: u64 = 9;
const DIR: &str = "/s/data";

/// The progress of a workload.
struct Run {
    seed: u64,
    durability: Durability,
    config: TopicConfig,
    records_a_commit: u64,
    disk: SimDisk,
    clock: ManualClock,
    sent: Vec<Vec<u8>>,
    /// The number of acknowledged records, by the number of disk operations. `None`: not even the topic is
    /// acknowledged yet.
    acked: Vec<(u64, Option<usize>)>,
}

impl Run {
    fn new(seed: u64, durability: Durability) -> Run {
        let (disk, clock) = (crash_disk(seed), ManualClock::new(1_700_000_000_000));
        Run {
            seed,
            durability,
            config: topic_config(durability),
            records_a_commit: RECORDS_A_COMMIT,
            disk,
            clock,
            sent: Vec::new(),
            acked: vec![(0, None)],
        }
    }

    fn options(&self, disk: &SimDisk) -> logstead::StoreOptions {
        crate::common::with_key(&self.clock).disk(disk)
    }

    fn note(&mut self, acked: usize) {
        self.acked.push((self.disk.op_count(), Some(acked)));
    }

    /// Creates a topic, commits twelve groups of several batches (or more and smaller ones), starts a new segment
    /// twice, and closes the store. Stops at the first error.
    fn go(&mut self) -> logstead::Result<()> {
        let store = self.options(&self.disk).open(DIR)?;
        let result = self.fill(&store);
        if result.is_err() {
            // A dead process does nothing any more, so the store is not dropped here.
            std::mem::forget(store);
            return result;
        }
        store.close()
    }

    fn fill(&mut self, store: &Store) -> logstead::Result<()> {
        let topic = match store.create_topic("t", crate::common::plain_by_default(self.config.clone())) {
            Err(error) if matches!(error.kind(), ErrorKind::TopicExists { .. }) => store.topic("t")?,
            other => other?,
        };
        self.note(0);
        // With `linger.ms` = 0 each full batch is written on its own, so there are more writes that can be
        // lost, incomplete or reordered.
        let producer = store.producer_with(producer_config(Acks::All).linger(Duration::ZERO))?;
        let mut random = Random(self.seed);
        let result = (|| {
            for _ in 0..RECORDS / self.records_a_commit {
                let mut last = None;
                for _ in 0..self.records_a_commit {
                    let value = value(self.seed, self.sent.len() as u64, 250 + random.below(400) as usize);
                    self.sent.push(value.clone());
                    last = Some(producer.send(Record::to(&topic).key("k").value(&value))?);
                }
                self.clock.advance(std::time::Duration::from_millis(300));
                store.maintain()?;
                if let Some(last) = last {
                    assert_eq!(last.wait()?.offset, self.sent.len() as i64 - 1);
                    self.note(self.sent.len());
                }
            }
            Ok(())
        })();
        if result.is_err() {
            std::mem::forget(producer);
        }
        result
    }

    /// The number of records that were acknowledged after `op` operations.
    fn acked_at(&self, op: u64) -> Option<usize> {
        self.acked.iter().rev().find(|(ops, _)| *ops <= op).and_then(|(_, acked)| *acked)
    }

    /// The number of records that must survive a power cut after `op` operations.
    fn kept_at(&self, op: u64) -> Option<usize> {
        self.acked_at(op).map(|acked| if self.durability == Durability::Disk { acked } else { 0 })
    }

    /// Checks that the disk opens, has at least `kept` records, and has none that was not sent. Returns the
    /// number of records.
    fn opens(&self, disk: &SimDisk, kept: Option<usize>) -> (Store, usize) {
        let store = self.options(disk).open(DIR).unwrap_or_else(|error| panic!("does not open: {error}"));
        let end = match store.topic("t") {
            Ok(topic) => {
                let partition = topic.partition(0).unwrap_or_else(|error| panic!("{error}"));
                check(&partition, &self.sent).unwrap_or_else(|e| panic!("{e}\n{}", store.recovery_report()))
            }
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::UnknownTopic { .. }), "{error}");
                assert_eq!(kept, None, "the topic is gone");
                store.create_topic("t", crate::common::plain_by_default(self.config.clone())).unwrap();
                0
            }
        };
        assert!(end >= kept.unwrap_or(0), "{end} of {kept:?}\n{}", store.recovery_report());
        (store, end)
    }

    /// The number of records that a read-only store shows before a writer has recovered the disk. Checks that
    /// reading changes nothing.
    fn shown(&self, disk: &SimDisk) -> usize {
        let before = disk.content_hash();
        let Ok(store) = self.options(disk).open_read_only(DIR) else { return 0 };
        let shown = store.topic("t").map_or(0, |topic| {
            let partition = topic.partition(0).unwrap_or_else(|error| panic!("{error}"));
            check(&partition, &self.sent).unwrap()
        });
        store.close().unwrap();
        assert_eq!(disk.content_hash(), before, "a reader changed something");
        shown
    }

    /// Checks everything that must hold for a disk after a crash.
    fn survives(&self, disk: &SimDisk, kept: Option<usize>, random: &mut Random) {
        let files = disk.files();
        proven_segments_are_complete(disk);
        let shown = if random.one_in(5) { self.shown(disk) } else { 0 };
        let (store, end) = self.opens(disk, kept);
        assert!(shown <= end, "a reader saw {shown} records, the writer found {end}");
        // If the disk had no partition yet, opening it just created one, and there was nothing to recover.
        let made = !files.iter().any(|file| file.starts_with("/s/data/t-0"));
        if random.one_in(8) {
            // Records that exist after a recovery must survive a crash that follows at once.
            self.opens(&disk.crash(random.next()), Some(end));
        }
        let again = disk.kill();
        let was_clean = store.recovery_report().clean;
        drop(store);
        let has_recovered_once = !was_clean;
        let before = content(&again, has_recovered_once);
        let (store, end_again) = self.opens(&again, Some(end));
        assert_eq!(end_again, end);
        // After a clean stop the time index can end with an entry for the last record, if its batch is small. A
        // recovery leaves that entry out.
        let may_lose_entry = was_clean && self.records_a_commit < RECORDS_A_COMMIT;
        if !made && !may_lose_entry {
            assert!(content(&again, has_recovered_once) == before, "a second recovery changed something");
        }
        // Every state must accept an append. For one state in three, the test also checks what happens in the
        // following runs.
        let next = value(self.seed, end as u64, 300);
        append_one(&store, "t", end, &next);
        if !random.one_in(3) {
            return;
        }
        let after_append = again.crash(random.next());
        store.close().unwrap();
        // Kafka must find all index files if it opens this directory.
        let files: Vec<String> = again.files().iter().map(|file| file.display().to_string()).collect();
        for log in files.iter().filter(|file| file.ends_with(".log")) {
            for index in [".index", ".timeindex"].map(|suffix| log.replace(".log", suffix)) {
                assert!(files.contains(&index), "{index} is missing: {files:?}");
            }
        }
        let mut sent = self.sent[..end].to_vec();
        sent.push(next);
        let must = if self.durability == Durability::Disk { end + 1 } else { end };
        for (disk, clean) in [(&again, true), (&after_append, false)] {
            let store = self.options(disk).open(DIR).unwrap();
            assert_eq!(store.recovery_report().clean, clean);
            let found = check_polled(&store, "t", &sent).unwrap();
            assert!(found >= if clean { end + 1 } else { must }, "{found} of {must}");
        }
    }

    /// Cuts the power during the recovery. The next recovery must still find at least `kept` records. Returns
    /// the number of disk states that were checked.
    fn survives_twice(
        &self,
        disk: &SimDisk,
        kept: Option<usize>,
        limit: usize,
        random: &mut Random,
    ) -> usize {
        disk.record_states(true);
        let (store, _) = self.opens(disk, kept);
        let points = disk.crash_points();
        disk.record_states(false);
        drop(store);
        let mut count = 0;
        for point in &points {
            for disk in point.states(limit, random.next()) {
                self.opens(&disk, kept);
                count += 1;
            }
        }
        count
    }
}

/// Returns the files that a recovery must not change. A clean open does not look at the restart point, which a power cut
/// can have torn, so the first recovery may write that one.
fn content(disk: &SimDisk, has_recovered_once: bool) -> BTreeMap<PathBuf, Vec<u8>> {
    let files =
        disk.files().into_iter().filter(|file| has_recovered_once || !file.ends_with("logstead-restart"));
    files.map(|file| (file.clone(), disk.read_file(file).unwrap())).collect()
}

/// After a crash, Kafka repairs segments only from the one that contains the recovery point on. So earlier ones must
/// end with their last batch, and have complete time indexes. (Kafka rebuilds a missing offset index in any segment.)
/// An empty time index would hide all timestamps of its segment.
fn proven_segments_are_complete(disk: &SimDisk) {
    let Ok(points) = disk.read_file(format!("{DIR}/recovery-point-offset-checkpoint")) else { return };
    let text = String::from_utf8(points).unwrap();
    let proven = text.lines().skip(2).find_map(|line| line.strip_prefix("t 0 "));
    let proven: i64 = proven.map_or(0, |offset| offset.parse().unwrap());
    let bases = disk.files().into_iter().filter(|file| file.starts_with("/s/data/t-0"));
    let mut bases: Vec<i64> = bases
        .filter(|file| file.extension().is_some_and(|e| e == "log"))
        .map(|file| file.file_stem().unwrap().to_str().unwrap().parse().unwrap())
        .collect();
    bases.sort_unstable();
    for pair in bases.windows(2).filter(|pair| pair[1] <= proven) {
        let file = |suffix: &str| disk.read_file(format!("{DIR}/t-0/{:020}.{suffix}", pair[0]));
        let log = file("log").unwrap();
        let (mut at, mut youngest) = (0, -1);
        while at + 61 <= log.len() && log[at + 16] == 2 {
            youngest = youngest.max(i64::from_be_bytes(log[at + 35..at + 43].try_into().unwrap()));
            at += 12 + u32::from_be_bytes(log[at + 8..at + 12].try_into().unwrap()) as usize;
        }
        assert_eq!(at, log.len(), "bytes follow the batches of segment {} below {proven}", pair[0]);
        if file("index").is_ok() {
            let times = file("timeindex").unwrap();
            let last = times.chunks_exact(12).last().map(|entry| entry[..8].try_into().unwrap());
            assert_eq!(last.map(i64::from_be_bytes), Some(youngest), "of segment {} below {proven}", pair[0]);
        }
    }
}

/// Runs the workload and checks the possible disk states at every crash point. Returns the number of
/// different states.
fn all_crashes(seed: u64, durability: Durability, limit: usize, twice_one_in: u64) -> (usize, usize) {
    all_crashes_of(Run::new(seed, durability), limit, twice_one_in)
}

fn all_crashes_of(mut run: Run, limit: usize, twice_one_in: u64) -> (usize, usize) {
    let (seed, durability) = (run.seed, run.durability);
    run.disk.record_states(true);
    run.go().unwrap();
    let points: Vec<CrashPoint> = common::sample(run.disk.crash_points(), 3);
    run.disk.record_states(false);
    let logs = run.disk.files().iter().filter(|f| f.extension().is_some_and(|e| e == "log")).count();
    assert_eq!(logs, 3, "two rolls");
    let different = different_states(&points, limit, seed, |point| run.kept_at(point.op()));
    let twice = AtomicUsize::new(0);
    in_parallel(points.len(), |i| {
        let point = &points[i];
        let (acked, mut random) = (run.kept_at(point.op()), Random(seed ^ point.op()));
        for (n, disk) in point.states(limit, seed).enumerate().filter(|(n, _)| different[i].contains(n)) {
            let which =
                || format!("seed {seed}, {durability}, crash after operation {}, state {n}", point.op());
            telling(which, || {
                if random.one_in(twice_one_in) {
                    let count = run.survives_twice(&disk.crash(0), acked, 6, &mut random);
                    twice.fetch_add(count, Ordering::Relaxed);
                }
                run.survives(&disk, acked, &mut random);
            });
        }
    });
    (different.iter().map(HashSet::len).sum(), twice.into_inner())
}

#[test]
fn no_crash_takes_a_committed_record_or_invents_one() {
    let seed = seed();
    let (limit, runs) = if soak() { (1_000, 20) } else { (common::cases(20, 200), 1) };
    let (mut states, mut twice) = (0, 0);
    for run in 0..runs {
        let (once, again) =
            all_crashes(seed + run, Durability::Disk, limit, common::plain_or(12, common::cases(50, 100)));
        (states, twice) = (states + once, twice + again);
    }
    eprintln!("{states} different states of crashes, {twice} of crashes during recovery");
    assert!(states >= crate::common::fewer(common::cases(200, 5_000)), "only {states}");
    assert!(twice >= common::cases(1, 500), "only {twice}");
}

#[test]
fn no_crash_beside_zeros_written_ahead_takes_a_committed_record_or_invents_one() {
    let seed = seed();
    let (limit, runs) = if soak() { (1_000, 5) } else { (common::cases(3, 12), 1) };
    for run in 0..runs {
        let small_commits = || Run { records_a_commit: 2, ..Run::new(seed + run, Durability::Disk) };
        let mut first = small_commits();
        first.disk.record_states(true);
        first.go().unwrap();
        let points = first.disk.crash_points();
        let has_zeros = |disk: SimDisk| {
            let logs = disk.files().into_iter().filter(|file| file.extension().is_some_and(|e| e == "log"));
            logs.map(|log| disk.read_file(log).unwrap()).any(|bytes| bytes.ends_with(&[0; 500]))
        };
        let beside_zeros = points.iter().filter(|point| has_zeros(point.killed(seed))).count();
        assert!(beside_zeros > points.len() / 4, "{beside_zeros} of {} crash points", points.len());
        let (states, twice) = all_crashes_of(small_commits(), limit, 100);
        eprintln!("{states} different states of crashes, {twice} of crashes during recovery");
    }
}

#[test]
fn no_crash_of_an_encrypted_topic_takes_a_committed_record_or_makes_one_unreadable() {
    let seed = seed();
    let (limit, runs) = if soak() { (1_000, 5) } else { (common::cases(3, 12), 1) };
    for run in 0..runs {
        let config = topic_config(Durability::Disk).encrypted();
        let (states, _) =
            all_crashes_of(Run { config, ..Run::new(seed + run, Durability::Disk) }, limit, 100);
        eprintln!("{states} different states of crashes");
    }
}

#[test]
fn a_power_cut_leaves_a_prefix_of_a_page_cache_topic() {
    let seed = seed();
    let (limit, runs) = if soak() { (1_000, 20) } else { (common::cases(3, 8), 1) };
    let mut states = 0;
    for run in 0..runs {
        states += all_crashes(seed + run, Durability::PageCache, limit, 40).0;
    }
    eprintln!("{states} different states");
}

/// Kills the process before each operation of the workload in turn. All acknowledged records must survive.
/// Then the workload continues, and a power cut must not lose any record that was acknowledged since.
fn kill_everywhere(durability: Durability) {
    let seed = seed();
    let mut run = Run::new(seed, durability);
    run.disk.record_states(true);
    run.go().unwrap();
    let points = common::sample(run.disk.crash_points(), 3);
    let run = &run;
    in_parallel(points.len(), |i| {
        let point = &points[i];
        telling(
            || format!("seed {seed}, killed after operation {}", point.op()),
            || {
                let disk = point.killed(seed);
                proven_segments_are_complete(&disk);
                let acked = run.acked_at(point.op());
                let shown = run.shown(&disk);
                assert!(shown >= acked.unwrap_or(0), "a reader saw {shown} of {acked:?}");
                let (store, end) = run.opens(&disk, acked);
                assert!(shown <= end, "a reader saw {shown} records, the writer found {end}");
                // These records are in files whose directory entries were possibly never synced by the dead
                // process.
                let next = value(seed, end as u64, 50);
                append_one(&store, "t", end, &next);
                let mut sent = run.sent[..end].to_vec();
                sent.push(next);
                let kept = if durability == Durability::Disk { end + 1 } else { end };
                for i in 0..4 {
                    let store = run.options(&disk.crash(i)).open(DIR).unwrap();
                    let partition = store.topic("t").unwrap().partition(0).unwrap();
                    let found = check(&partition, &sent).unwrap();
                    assert!(found >= kept, "{found} of {kept}\n{}", store.recovery_report());
                }
            },
        );
    });
    eprintln!("{} kills", points.len());
}

#[test]
fn a_kill_before_any_operation_takes_nothing_acknowledged_on_disk() {
    kill_everywhere(Durability::Disk);
}

#[test]
fn a_kill_before_any_operation_takes_nothing_acknowledged_in_the_page_cache() {
    kill_everywhere(Durability::PageCache);
}

#[test]
fn a_roll_behind_a_remembered_sync_leaves_whole_indexes() {
    let run = Run::new(seed(), Durability::Disk);
    let store = run.options(&run.disk).open(DIR).unwrap();
    let topic = store
        .create_topic("t", crate::common::plain_by_default(topic_config(Durability::Disk).segment_bytes(500)))
        .unwrap();
    append_one(&store, "t", 0, &value(run.seed, 0, 300));
    run.clock.advance(std::time::Duration::from_secs(300));
    store.maintain().unwrap();
    // This append starts a new segment, and no sync follows.
    let partition = topic.partition(0).unwrap();
    partition.append([Record::to(&topic).value(&value(run.seed, 1, 300))], None, Acks::Leader).unwrap();
    let disk = run.disk.kill();
    let points = disk.read_file(format!("{DIR}/recovery-point-offset-checkpoint")).unwrap();
    assert_eq!(points, b"0\n1\nt 0 1\n");
    assert!(disk.files().iter().any(|file| file.ends_with("00000000000000000001.log")));
    proven_segments_are_complete(&disk);
}

/// Returns a store with six committed records and a saved recovery point after them. Their segment ends with zeros, or
/// with a failed write that was cut off. That cut is not synced.
fn synced_with_bytes_to_cut(run: &mut Run, failed_write: bool) -> Store {
    let store = run.options(&run.disk).open(DIR).unwrap();
    store
        .create_topic("t", crate::common::plain_by_default(run.config.clone().segment_bytes(2_000)))
        .unwrap();
    for i in 0..6 {
        run.sent.push(value(run.seed, i as u64, 50));
        append_one(&store, "t", i, &run.sent[i]);
    }
    run.clock.advance(std::time::Duration::from_secs(300));
    store.maintain().unwrap();
    let read = |name: &str| run.disk.read_file(format!("{DIR}/{name}")).unwrap();
    assert_eq!(read("recovery-point-offset-checkpoint"), b"0\n1\nt 0 6\n");
    assert!(read("t-0/00000000000000000000.log").ends_with(&[0; 500]));
    if failed_write {
        run.disk.fail_write_short(1, FaultKind::Io, 30);
        append(&store, b"fails").unwrap_err();
    }
    // This record does not fit into the segment.
    run.sent.push(value(run.seed, 6, 1_500));
    store
}

fn append(store: &Store, value: &[u8]) -> logstead::Result<()> {
    let topic = store.topic("t")?;
    topic.partition(0)?.append([Record::to(&topic).value(value)], None, Acks::Leader).map(drop)
}

#[test]
fn no_crash_brings_back_bytes_that_were_cut_from_a_segment_below_the_recovery_point() {
    for failed_write in [false, true] {
        let mut run = Run::new(seed(), Durability::Disk);
        let store = synced_with_bytes_to_cut(&mut run, failed_write);
        run.disk.record_states(true);
        append(&store, &run.sent[6]).unwrap();
        for point in run.disk.crash_points() {
            for disk in point.states(common::fewer(100), run.seed) {
                proven_segments_are_complete(&disk);
                run.opens(&disk, Some(6));
            }
        }
    }
}

#[test]
fn a_failed_sync_of_the_cut_before_a_new_segment_poisons_the_partition() {
    let mut run = Run::new(seed(), Durability::Disk);
    let store = synced_with_bytes_to_cut(&mut run, false);
    run.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    for _ in 0..2 {
        let error = append(&store, &run.sent[6]).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Poisoned { from: 6, .. }), "{error}");
    }
    assert_eq!(run.opens(&run.disk.crash(run.seed), Some(6)).1, 6);
}
