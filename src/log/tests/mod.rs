//! Tests of a whole log, on the simulated disk and on the real one. A letter and a number at the start of a
//! name, such as `d05`, mean an acceptance case, which describes Kafka's behaviour.
//!
//! Kafka also cuts a log when the partition's leader demands it. Here only recovery does, so the tests of
//! cuts damage the end of a log and open it again.

mod compaction;

use super::*;
use crate::base::config::TopicConfig;
use crate::base::sync::{AtomicBool, Mutex, OnceLock, Ordering};
use crate::base::time::{Clock, ManualClock};
use crate::base::types::{Durability, ReadVisibility, TopicName};
use crate::disk::{Disk, EntryKind, File, Open, SimDisk, Storage, forward, read_small};
use crate::format::record::{BatchBuilder, Compression, Sealed, TimestampType};
use std::path::{Path, PathBuf};
use std::time::Duration;

mod producers;
mod replay;

type Opened = (Arc<Log>, Vec<RecoveryEvent>);

impl Log {
    /// Searches among all records.
    fn offset_for_time(&self, timestamp: i64) -> Result<Option<(Offset, i64)>> {
        self.find_time(timestamp, crate::base::config::IsolationLevel::ReadUncommitted)
    }
}

/// A partition's directory, and what its log is opened with.
struct Bench {
    storage: Arc<dyn Storage>,
    root: PathBuf,
    clock: ManualClock,
    /// Keeps the temporary directory until the test ends.
    _home: Option<tempfile::TempDir>,
}

const NOW_MS: u64 = 1_700_000_000_000;

impl Bench {
    fn new(storage: Arc<dyn Storage>, home: Option<tempfile::TempDir>) -> Bench {
        let root = home.as_ref().map_or(PathBuf::from("/s"), |home| home.path().to_owned());
        storage.create_dir(&root.join("t-0")).unwrap();
        Bench { storage, root, clock: ManualClock::new(NOW_MS), _home: home }
    }

    fn env(&self, mode: Mode) -> Arc<LogEnv> {
        Arc::new(LogEnv::new(EnvOptions {
            storage: Arc::clone(&self.storage),
            clock: Arc::new(self.clock.clone()),
            root: self.root.clone(),
            failures: crate::base::failures::Failures::new(&self.root, false),
            keyring: Default::default(),
            mode,
            threads: 1,
            max_open_files: 200,
            producer_names: Arc::default(),
            producer_id_expiration_ms: 86_400_000,
            restart_interval_bytes: 4 << 20,
            index_memory: Arc::new(IndexMemory::new(0, 100)),
            memory_maps: true,
        }))
    }

    fn open_with(&self, config: &TopicConfig, hints: OpenHints) -> Opened {
        self.try_open(config, hints).unwrap()
    }

    fn try_open(&self, config: &TopicConfig, hints: OpenHints) -> Result<Opened> {
        let env = self.env(Mode::Writer { in_memory: false, journal: None });
        Log::open(&env, &TopicName::new("t").unwrap(), 0, Arc::new(config.clone()), hints, Arc::default())
    }

    /// Opens a contiguous log as after a crash, with nothing proven.
    fn open(&self, config: &TopicConfig) -> Opened {
        self.open_with(config, OpenHints { is_created_here: true, ..OpenHints::default() })
    }

    /// Opens the log as after a crash, in a directory that a broker has created.
    fn open_kafkas(&self) -> Opened {
        self.open_with(&page_cache(), OpenHints::default())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join("t-0").join(name)
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        read_small(self.storage.as_ref(), &self.path(name)).unwrap()
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        let file = self.storage.open(&self.path(name), Open::Truncate).unwrap();
        file.write_at(bytes, 0).unwrap();
        file.sync_data().unwrap();
    }

    fn plant(&self, base: Offset, batches: &[Vec<u8>]) {
        self.write(&log_name(base), &batches.concat());
    }

    fn damage(&self, name: &str, position: usize, bytes: &[u8]) {
        let file = self.storage.open(&self.path(name), Open::Write).unwrap();
        file.write_at(bytes, position as u64).unwrap();
        file.sync_data().unwrap();
    }

    fn names(&self) -> Vec<String> {
        let entries = self.storage.list(&self.root.join("t-0")).unwrap();
        let files = entries.into_iter().filter(|entry| entry.kind == EntryKind::File);
        let mut names: Vec<String> = files.map(|entry| entry.name).collect();
        names.sort();
        names
    }

    /// Returns the base offsets of the `.log` files.
    fn bases(&self) -> Vec<Offset> {
        self.names().iter().filter_map(|name| name.strip_suffix(".log")?.parse().ok()).collect()
    }
}

/// A disk that runs `hook` inside each of its directory syncs, as another thread might.
struct Hooked {
    disk: SimDisk,
    hook: Box<dyn Fn() + Send + Sync>,
}

impl std::fmt::Debug for Hooked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hooked")
    }
}

impl Storage for Hooked {
    fn sync_dir(&self, dir: &Path) -> Result<()> {
        (self.hook)();
        self.disk.sync_dir(dir)
    }

    forward! { disk:
        fn list(dir: &Path) -> Result<Vec<crate::disk::Entry>>;
        fn create_dir(dir: &Path) -> Result<()>;
        fn open(path: &Path, how: Open) -> Result<Arc<dyn File>>;
        fn rename(from: &Path, to: &Path) -> Result<()>;
        fn hard_link(from: &Path, to: &Path) -> Result<bool>;
        fn canonical(path: &Path) -> Result<PathBuf>;
        fn remove_file(path: &Path) -> Result<()>;
        fn remove_dir(dir: &Path) -> Result<()>;
        fn lock(path: &Path) -> Result<Box<dyn crate::disk::LockGuard>>;
        fn may_be_locked(path: &Path) -> bool;
        fn has_restarted_since(written_ms: i64) -> bool;
        fn has_windows_rules() -> bool;
        fn foreign_owner(dir: &Path) -> Result<Option<(u32, u32)>>;
        fn fork_detector() -> Option<&Arc<crate::disk::ForkDetector>>;
        fn free_bytes(dir: &Path) -> Option<u64>;
    }
}

/// Runs a case on the simulated disk and on the real one.
fn each(case: impl Fn(&Bench)) {
    let disk = SimDisk::new(1);
    disk.set_time_ms(NOW_MS.cast_signed());
    case(&Bench::new(Arc::new(disk), None));
    case(&Bench::new(Arc::new(Disk::new(16)), Some(tempfile::tempdir().unwrap())));
}

/// Settings that neither limit what a crash can leave nor publish the committed end, as in Kafka.
fn page_cache() -> TopicConfig {
    TopicConfig::default().durability(Durability::PageCache)
}

fn log_name(base: Offset) -> String {
    format!("{base:020}.log")
}

fn sealed(records: &[(Offset, i64)], compression: Compression) -> Sealed {
    let base = records[0].0;
    let mut builder = BatchBuilder::new(0);
    for (offset, timestamp) in records {
        let delta = i32::try_from(offset - base).unwrap();
        builder.push_at(delta, *timestamp, Some(b"key"), Some(b"value"), &[]).unwrap();
    }
    let mut sealed = builder.seal(compression, None, &mut Vec::new()).unwrap();
    sealed.place(base, 0);
    sealed
}

fn batch(records: &[(Offset, i64)]) -> Vec<u8> {
    sealed(records, Compression::None).bytes().to_vec()
}

fn one(offset: Offset) -> Vec<u8> {
    batch(&[(offset, offset * 10)])
}

/// Appends one record with this timestamp and returns its offset.
fn append(log: &Arc<Log>, timestamp: i64) -> Offset {
    let mut batches = [sealed(&[(0, timestamp)], Compression::None)];
    assert_eq!(log.append(&mut batches, None, crate::log::Purpose::Records).unwrap().count(), 1);
    log.wait_committed(log.log_end(), None).unwrap();
    batches[0].header().base_offset
}

/// Returns all offsets that can be read, in order.
fn offsets(log: &Arc<Log>) -> Vec<Offset> {
    let mut offsets = Vec::new();
    let mut at = log.log_start();
    while at < log.high_watermark() {
        let records = log.read(at, ReadOptions::max_bytes(1 << 20)).unwrap();
        offsets.extend(records.iter().map(|record| record.offset()));
        at = records.next_offset().unwrap_or(log.high_watermark());
    }
    offsets
}

fn segments(log: &Log) -> Vec<Offset> {
    log.segments.all().iter().map(|segment| segment.base()).collect()
}

fn out_of_range(result: Result<Records>) -> Option<(Offset, std::ops::Range<Offset>)> {
    match result.err()?.kind() {
        ErrorKind::OffsetOutOfRange { requested, valid, .. } => Some((*requested, valid.clone())),
        _ => None,
    }
}

/// Pseudo-random numbers (splitmix64). The seed is printed.
struct Random(u64);

impl Random {
    fn new(what: &str) -> Random {
        let seed = std::env::var("LOGSTEAD_SEED").ok().and_then(|seed| seed.parse().ok());
        let seed = seed.unwrap_or(1);
        println!("{what}: replay with LOGSTEAD_SEED={seed}");
        Random(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, n: usize) -> usize {
        (self.next() % n as u64) as usize
    }

    fn bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.next() as u8).collect()
    }
}

// ───────── B: a file of batches

#[test]
fn a_partial_batch_at_the_end_is_cut_and_reported() {
    for k in [0, 2, 4, 5, 6, 8, 20, 60] {
        each(|bench| {
            let whole = [one(0), one(1), one(2)].concat();
            let partial = one(3)[..k].to_vec();
            bench.write(&log_name(0), &[&whole[..], &partial].concat());
            let (log, events) = bench.open(&page_cache());
            assert_eq!(offsets(&log), [0, 1, 2]);
            assert_eq!(bench.read(&log_name(0)).unwrap(), whole);
            match &*events {
                // Zeros are not reported: they are also written ahead of the data.
                [] => assert!(partial.iter().all(|byte| *byte == 0), "{k} bytes"),
                [RecoveryEvent::TailCut { position, bytes, quarantine: None, .. }] => {
                    assert_eq!((*position, *bytes), (whole.len() as u64, k as u64));
                }
                other => panic!("{other:?}"),
            }
        });
    }
}

#[test]
fn a_file_larger_than_a_segment_can_be_is_refused() {
    let bench = Bench::new(Arc::new(Disk::new(16)), Some(tempfile::tempdir().unwrap()));
    bench.plant(0, &[one(0)]);
    bench.storage.open(&bench.path(&log_name(0)), Open::Write).unwrap().set_len(1 << 31).unwrap();
    for clean in [false, true] {
        let hints = OpenHints { clean, is_created_here: true, ..OpenHints::default() };
        let error = bench.try_open(&page_cache(), hints).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Damaged { .. }), "{error}");
        assert!(error.to_string().contains(&log_name(0)), "{error}");
    }
    // Nothing was cut.
    assert_eq!(bench.storage.open(&bench.path(&log_name(0)), Open::Read).unwrap().len().unwrap(), 1 << 31);
}

#[test]
fn a_search_by_time_finds_no_record_before_the_start() {
    each(|bench| {
        bench.plant(
            0,
            &[batch(&[(0, 100), (1, 200)]), batch(&[(2, 50), (3, 300)]), batch(&[(4, 250), (5, 400)])],
        );
        let (log, _) = bench.open_kafkas();
        let find = |log: &Log, time| log.offset_for_time(time).unwrap();
        for (time, found) in [(0, 0), (100, 0), (101, 1), (200, 1), (201, 3), (300, 3), (301, 5), (400, 5)] {
            assert_eq!(find(&log, time).map(|found| found.0), Some(found), "{time}");
        }
        assert_eq!(find(&log, 401), None);
        drop(log);
        let (log, _) =
            bench.open_with(&page_cache(), OpenHints { log_start: Some(2), ..OpenHints::default() });
        assert_eq!(find(&log, 60), Some((3, 300)));
        assert_eq!(find(&log, 0), Some((2, 50)));
    });
}

// ───────── D: one segment, cut by recovery

#[test]
fn the_log_continues_after_each_of_thirty_cuts() {
    each(|bench| {
        for o in 0..30 {
            let (log, _) = bench.open(&page_cache());
            assert_eq!((append(&log, -1), append(&log, -1)), (o, o + 1));
            log.close().unwrap();
            let file = bench.read(&log_name(0)).unwrap();
            // Damages the last byte of the second record.
            bench.damage(&log_name(0), file.len() - 1, &[!file[file.len() - 1]]);
            let (log, events) = bench.open(&page_cache());
            assert!(matches!(&*events, [RecoveryEvent::TailCut { .. }]), "{events:?}");
            assert_eq!(offsets(&log), (0..=o).collect::<Vec<_>>());
            assert!(out_of_range(log.read(o + 2, ReadOptions::max_bytes(1))).is_some());
            log.close().unwrap();
        }
    });
}

#[test]
fn a_cut_after_a_gap_leaves_the_records_before_the_gap() {
    each(|bench| {
        bench.plant(40, &[one(40), one(43)]);
        bench.damage(&log_name(40), one(40).len() + 65, &[0xff]);
        let (log, _) = bench.open_kafkas();
        assert_eq!(offsets(&log), [40]);
        assert_eq!(log.log_end(), 41);
    });
}

#[test]
fn a_cut_removes_index_entries_and_the_largest_timestamp() {
    each(|bench| {
        let size = one(40).len();
        let config = page_cache().index_interval_bytes(2 * size as u64 - 1);
        let (log, _) = bench.open_with(&config, OpenHints { log_start: Some(40), ..OpenHints::default() });
        for offset in 40..70 {
            assert_eq!(append(&log, offset * 10), offset);
        }
        log.close().unwrap();
        // The entry that closes a segment is missing, because one more batch was appended after it.
        assert_eq!(bench.read("00000000000000000040.timeindex").unwrap().len() / 12, 15);
        bench.damage(&log_name(40), size + 65, &[0xff]);
        let (log, _) = bench.open_with(&config, OpenHints { log_start: Some(40), ..OpenHints::default() });
        assert_eq!(log.log_end(), 41);
        assert_eq!(log.segments.last().unwrap().max_timestamp().unwrap(), 400);
        assert_eq!(log.offset_for_time(401).unwrap(), None);
        log.close().unwrap();
        // Only the entry that closes the segment is left.
        assert_eq!(bench.read("00000000000000000040.timeindex").unwrap().len() / 12, 1);
        assert_eq!(bench.read("00000000000000000040.index").unwrap().len() / 8, 0);
    });
}

#[test]
fn a_segment_cut_to_nothing_takes_the_same_offsets_again() {
    each(|bench| {
        bench.plant(40, &[one(40), one(41)]);
        bench.damage(&log_name(40), 30, &[0xff; 4]);
        let config = page_cache().segment_duration(Duration::from_secs(1));
        let file = bench.read(&log_name(40)).unwrap();
        bench.write(&log_name(40), &file[..file.len() - one(41).len()]);
        bench.clock.advance(Duration::from_secs(100));
        let (log, _) = bench.open_with(&config, OpenHints::default());
        assert_eq!((log.log_start(), log.log_end()), (40, 40));
        assert_eq!((append(&log, 400), append(&log, 410)), (40, 41));
        // The age of the segment begins with the new first record.
        assert_eq!(segments(&log), [40]);
        assert_eq!(log.offset_for_time(401).unwrap(), Some((41, 410)));
    });
}

#[test]
fn garbage_indexes_are_rebuilt_by_recovery() {
    each(|bench| {
        let mut random = Random::new("d11");
        let config = page_cache().index_interval_bytes(1);
        let (log, _) = bench.open(&config);
        for offset in 0..100 {
            append(&log, offset * 10);
        }
        log.close().unwrap();
        for name in ["00000000000000000000.index", "00000000000000000000.timeindex"] {
            let len = bench.read(name).unwrap().len();
            bench.write(name, &random.bytes(len));
        }
        let (log, _) = bench.open(&config);
        for i in 0..100 {
            assert_eq!(log.get(i, Visible::All).unwrap().unwrap().record().offset(), i);
            assert_eq!(log.offset_for_time(i * 10).unwrap(), Some((i, i * 10)));
            let next = (i < 99).then(|| (i + 1, (i + 1) * 10));
            assert_eq!(log.offset_for_time(i * 10 + 1).unwrap(), next);
        }
    });
}

#[test]
fn damage_up_to_the_end_of_a_log_leaves_all_records_before_it() {
    each(|bench| {
        let mut random = Random::new("d13");
        let size = one(10).len();
        for _ in 0..10 {
            bench.plant(0, &(10..30).map(one).collect::<Vec<_>>());
            let (k, within) = (random.below(20), random.below(size));
            let position = k * size + within;
            bench.damage(&log_name(0), position, &random.bytes(20 * size - position));
            let (log, _) = bench.open_kafkas();
            assert_eq!(offsets(&log), (10..10 + k as Offset).collect::<Vec<_>>(), "{k} {within}");
        }
    });
}

// ───────── E: rolling

#[test]
fn a_new_segment_begins_when_the_active_one_is_full() {
    each(|bench| {
        let size = one(0).len() as u64;
        let (log, _) = bench.open(&page_cache().segment_bytes(10 * (size - 1)));
        for _ in 0..11 {
            append(&log, 0);
        }
        assert_eq!(segments(&log).len(), 2);
    });
}

#[test]
fn without_timestamps_a_new_segment_begins_by_the_time_since_the_first_write() {
    each(|bench| {
        let (log, _) = bench.open(&page_cache().segment_duration(Duration::from_secs(1)));
        bench.clock.advance(Duration::from_millis(1_001));
        append(&log, -1);
        append(&log, -1);
        assert_eq!(segments(&log), [0]);
        bench.clock.advance(Duration::from_millis(1_001));
        append(&log, -1);
        assert_eq!(segments(&log), [0, 2]);
    });
}

#[test]
fn with_timestamps_a_new_segment_begins_by_the_age_of_the_records() {
    each(|bench| {
        let (log, _) = bench.open(&page_cache().segment_duration(Duration::from_secs(1)).retention(None));
        append(&log, 5_000);
        append(&log, 6_000);
        assert_eq!(segments(&log), [0]);
        append(&log, 6_001);
        assert_eq!(segments(&log), [0, 2]);
    });
}

#[test]
fn an_append_without_batches_begins_no_segment() {
    each(|bench| {
        let (log, _) = bench.open(&page_cache().segment_duration(Duration::from_secs(1)));
        append(&log, -1);
        bench.clock.advance(Duration::from_secs(3_600));
        assert_eq!(log.append(&mut [], None, crate::log::Purpose::Records).unwrap().count(), 0);
        assert_eq!(segments(&log), [0]);
    });
}

#[test]
fn segment_jitter_ms_makes_a_segment_younger_by_at_most_that_time() {
    each(|bench| {
        let (segment_ms, jitter_ms) = (1_000, 500);
        let (log, _) = bench.open(
            &page_cache()
                .segment_duration(Duration::from_millis(segment_ms))
                .segment_jitter(Duration::from_millis(jitter_ms)),
        );
        append(&log, -1);
        let real_ms = log.writer.segment_ms();
        assert!((segment_ms - jitter_ms..=segment_ms).contains(&real_ms), "{real_ms}");
        bench.clock.advance(Duration::from_millis(segment_ms - jitter_ms));
        append(&log, -1);
        assert_eq!(segments(&log), [0]);
        bench.clock.advance(Duration::from_millis(real_ms + 1 - (segment_ms - jitter_ms)));
        append(&log, -1);
        assert_eq!(segments(&log), [0, 2]);
    });
}

#[test]
fn an_offset_too_far_from_the_base_begins_a_new_segment() {
    each(|bench| {
        let far = Offset::from(i32::MAX);
        bench.plant(0, &[one(0), one(far - 1)]);
        // Records that have expired on arrival would begin a segment by their age.
        let (log, _) = bench.open_with(&page_cache().retention(None), OpenHints::default());
        assert_eq!(append(&log, 0), far);
        assert_eq!(segments(&log), [0]);
        assert_eq!(append(&log, 0), far + 1);
        assert_eq!(segments(&log), [0, far + 1]);
        log.close().unwrap();
        let (log, events) = bench.open_kafkas();
        assert_eq!(events, []);
        assert_eq!(offsets(&log), [0, far - 1, far, far + 1]);
    });
}

#[test]
fn full_indexes_begin_a_new_segment() {
    each(|bench| {
        // The index has space for two time entries, and one is kept for the roll.
        let (log, _) = bench.open(&page_cache().segment_index_bytes(24).index_interval_bytes(1));
        for i in 0..5 {
            append(&log, i);
        }
        assert_eq!(segments(&log), [0, 2, 4]);
        log.close().unwrap();
        let (log, _) = bench.open(&page_cache());
        assert_eq!(offsets(&log), [0, 1, 2, 3, 4]);
    });
}

#[test]
fn other_index_settings_count_for_the_segment_that_is_being_written() {
    each(|bench| {
        let (log, _) = bench.open(&page_cache());
        append(&log, 0);
        log.set_config(&Arc::new(page_cache().segment_index_bytes(24).index_interval_bytes(1)));
        for i in 1..5 {
            append(&log, i);
        }
        assert_eq!(segments(&log), [0, 2, 4]);
    });
}

#[test]
fn a_closed_segment_has_exact_indexes_and_is_synced_before_the_recovery_point_passes_it() {
    each(|bench| {
        let size = one(0).len() as u64;
        let (log, _) = bench.open(&page_cache().segment_bytes(4 * size).index_interval_bytes(1));
        for i in 0..5 {
            append(&log, i * 10);
        }
        assert_eq!(segments(&log), [0, 4]);
        log.sync_due().unwrap();
        assert!(log.recovery_point() >= 4);
        let entry =
            |ms: i64, offset: i32| [ms.to_be_bytes().to_vec(), offset.to_be_bytes().to_vec()].concat();
        assert_eq!(
            bench.read("00000000000000000000.timeindex").unwrap(),
            [entry(10, 1), entry(20, 2), entry(30, 3)].concat()
        );
        assert_eq!(bench.read("00000000000000000000.index").unwrap().len(), 3 * 8);
    });
}

// A segment in the list cannot have the base of the next one, because that is the log's end. But a file with
// this name can exist.
#[test]
fn a_stray_file_at_the_next_base_is_no_part_of_the_log() {
    each(|bench| {
        let size = one(0).len() as u64;
        let (log, _) = bench.open(&page_cache().segment_bytes(2 * size));
        append(&log, 0);
        append(&log, 1);
        bench.plant(2, &[one(2), one(3), one(4)]);
        append(&log, 2);
        assert_eq!(segments(&log), [0, 2]);
        assert_eq!(offsets(&log), [0, 1, 2]);
        log.close().unwrap();
        assert_eq!(offsets(&bench.open(&page_cache()).0), [0, 1, 2]);
    });
}

// ───────── F: reads and appends

#[test]
fn reads_outside_the_log_are_out_of_range_at_its_end_empty() {
    each(|bench| {
        bench.plant(1_024, &[one(1_024)]);
        let (log, _) = bench.open(&page_cache());
        assert!(log.read(1_025, ReadOptions::max_bytes(1_000)).unwrap().is_empty());
        assert_eq!(out_of_range(log.read(0, ReadOptions::max_bytes(1_000))), Some((0, 1_024..1_025)));
        assert_eq!(out_of_range(log.read(1_026, ReadOptions::max_bytes(1_000))), Some((1_026, 1_024..1_025)));
        assert_eq!(out_of_range(log.read(-1, ReadOptions::max_bytes(1_000))), Some((-1, 1_024..1_025)));
    });
}

#[test]
fn at_least_one_whole_batch_is_read_however_few_bytes_are_asked_for() {
    each(|bench| {
        // Batches of two records with gaps between their offsets.
        bench.plant(0, &(0..50).map(|i| batch(&[(i * 7, i), (i * 7 + 3, i)])).collect::<Vec<_>>());
        let (log, _) = bench.open_kafkas();
        for i in 0..346 {
            let records = log.read(i, ReadOptions::max_bytes(1)).unwrap();
            let first = records.batches().next().unwrap();
            assert_eq!(records.batches().count(), 1);
            // The batch with the smallest last offset that is at least `i`.
            let expected = (0..50).map(|k| k * 7 + 3).find(|last| *last >= i).unwrap();
            assert_eq!(first.last_offset(), expected, "{i}");
            assert_eq!(records.next_offset(), Some(expected + 1));
        }
    });
}

#[test]
fn a_read_in_a_gap_between_segments_returns_what_comes_after() {
    each(|bench| {
        bench.plant(0, &[one(0), one(1)]);
        bench.plant(10, &[one(10), one(11)]);
        let (log, _) = bench.open_kafkas();
        for offset in 2..=10 {
            assert_eq!(
                log.read(offset, ReadOptions::max_bytes(1)).unwrap().iter().next().unwrap().offset(),
                10,
                "{offset}"
            );
        }
        assert_eq!(offsets(&log), [0, 1, 10, 11]);
    });
}

// In topics that this crate has created, a gap between segments is an error and is not skipped.
#[test]
fn a_gap_in_a_contiguous_log_is_an_error_that_says_where_to_continue() {
    each(|bench| {
        bench.plant(0, &[one(0), one(1)]);
        bench.plant(10, &[one(10), one(11)]);
        let proven = OpenHints { recovery_point: Some(12), is_created_here: true, ..OpenHints::default() };
        let (log, _) = bench.open_with(&page_cache(), proven);
        let error = log.read(5, ReadOptions::max_bytes(1)).unwrap_err();
        let ErrorKind::Corrupt { offsets, resume_at, file, .. } = error.kind() else { panic!("{error}") };
        assert_eq!((offsets.clone(), *resume_at), (5..10, 10));
        assert!(file.ends_with(log_name(0)));
        assert_eq!(log.read(10, ReadOptions::max_bytes(1 << 20)).unwrap().len(), 2);
    });
}

#[test]
fn a_batch_that_is_too_large_is_refused_and_the_log_is_unchanged() {
    each(|bench| {
        let size = batch(&[(0, 0), (1, 0)]).len();
        for config in [page_cache().max_message_bytes(size - 1), page_cache().segment_bytes(size as u64 - 1)]
        {
            let (log, _) = bench.open(&config);
            let before = (log.log_end(), bench.read(&log_name(0)).unwrap());
            let error = log
                .append(
                    &mut [sealed(&[(0, 0), (1, 0)], Compression::None)],
                    None,
                    crate::log::Purpose::Records,
                )
                .unwrap_err();
            let ErrorKind::RecordTooLarge { bytes, limit, .. } = error.kind() else { panic!("{error}") };
            assert_eq!((*bytes, *limit), (size, size - 1));
            assert_eq!((log.log_end(), bench.read(&log_name(0)).unwrap()), before);
            append(&log, 0);
            log.close().unwrap();
        }
    });
}

// The result has no leader epoch, because there is only one leader.
#[test]
fn a_search_by_time_finds_the_first_record_that_is_not_older() {
    each(|bench| {
        let (log, _) = bench.open(&page_cache());
        append(&log, 1_000);
        append(&log, 1_001);
        assert_eq!(log.offset_for_time(1_000).unwrap(), Some((0, 1_000)));
        assert_eq!(log.offset_for_time(1_001).unwrap(), Some((1, 1_001)));
        assert_eq!(log.offset_for_time(1_002).unwrap(), None);
        assert_eq!((log.log_start(), log.high_watermark()), (0, 2));
    });
}

#[test]
fn append_time_is_stamped_and_the_payload_is_left_as_it_came() {
    let mut codecs = vec![Compression::None];
    codecs.extend(
        [Compression::Lz4, Compression::Zstd, Compression::Snappy, Compression::Gzip]
            .into_iter()
            .filter(|c| c.is_built()),
    );
    each(|bench| {
        let config = page_cache().timestamp_type(TimestampType::LogAppendTime);
        let (log, _) = bench.open(&config);
        for (i, codec) in codecs.iter().enumerate() {
            let came = sealed(&[(0, 5), (1, 7), (2, 6)], *codec);
            let payload = came.bytes()[61..].to_vec();
            let mut batches = [came];
            log.append(&mut batches, None, crate::log::Purpose::Records).unwrap().count();
            let header = *batches[0].header();
            assert_eq!((header.base_offset, header.max_timestamp), (i as Offset * 3, NOW_MS as i64));
            assert_eq!(&batches[0].bytes()[61..], payload);
            let records = log.read(header.base_offset, ReadOptions::max_bytes(1)).unwrap();
            assert_eq!(records.len(), 3);
            assert!(records.iter().all(|record| record.timestamp_ms() == NOW_MS as i64));
        }
    });
}

// ───────── G: opening and recovery

/// Appends thirty records to several segments and closes the log in order. Returns the bases of the segments.
fn thirty(bench: &Bench, config: &TopicConfig) -> Vec<Offset> {
    let (log, _) = bench.open(config);
    for i in 0..30 {
        append(&log, i * 10);
    }
    let bases = segments(&log);
    log.close().unwrap();
    bases
}

fn rolling() -> TopicConfig {
    page_cache().segment_bytes(7 * one(1).len() as u64).index_interval_bytes(one(1).len() as u64)
}

fn assert_thirty(log: &Arc<Log>) {
    assert_eq!(offsets(log), (0..30).collect::<Vec<_>>());
    for i in 0..30 {
        assert_eq!(log.offset_for_time(i * 10).unwrap(), Some((i, i * 10)));
        assert_eq!(log.get(i, Visible::All).unwrap().unwrap().record().timestamp_ms(), i * 10);
    }
    assert_eq!(log.offset_for_time(291).unwrap(), None);
}

#[test]
fn after_a_clean_stop_the_log_is_as_before_and_no_segment_is_read() {
    each(|bench| {
        let bases = thirty(bench, &rolling());
        let indexes = |bench: &Bench| {
            let names = bench.names();
            let indexes = names.into_iter().filter(|name| name.ends_with("index"));
            indexes.map(|name| (bench.read(&name), name)).collect::<Vec<_>>()
        };
        let before = indexes(bench);
        // This damage in the value of a record would be found by a scan.
        bench.damage(&log_name(0), 80, &[0xff]);
        let hints = OpenHints {
            recovery_point: Some(30),
            clean: true,
            is_created_here: true,
            ..OpenHints::default()
        };
        let (log, events) = bench.open_with(&rolling(), hints);
        assert_eq!(events, []);
        assert_eq!((log.log_end(), log.recovery_point(), segments(&log)), (30, 30, bases));
        log.close().unwrap();
        assert_eq!(indexes(bench), before);
    });
}

// Kafka leaves the saved recovery point as it is until the next flush. Here recovery syncs what it has
// read, because a second crash must not remove what readers can already see.
#[test]
fn after_a_crash_all_whole_records_are_there_and_synced() {
    each(|bench| {
        thirty(bench, &rolling());
        let hints = OpenHints { recovery_point: Some(10), is_created_here: true, ..OpenHints::default() };
        let (log, events) = bench.open_with(&rolling(), hints);
        assert_eq!(events, []);
        assert_thirty(&log);
        assert_eq!(log.recovery_point(), 30);
    });
}

#[test]
fn the_saved_recovery_point_stays_in_a_sealed_segment_until_its_sync_has_ended() {
    let disk = SimDisk::new(1);
    let shared = Arc::new((OnceLock::<Arc<Log>>::new(), Mutex::new(Vec::new())));
    let in_hook = Arc::clone(&shared);
    let hook = Box::new(move || {
        let Some(log) = in_hook.0.get() else { return };
        log.roll_active().unwrap();
        let point = log.recovery_point_to_remember();
        in_hook.1.lock().push(point);
    });
    let (log, _) = Bench::new(Arc::new(Hooked { disk, hook }), None).open(&page_cache());
    append(&log, 1);
    log.roll_active().unwrap();
    append(&log, 2);
    shared.0.set(Arc::clone(&log)).unwrap();
    // The segment is sealed during the first sync, so only the second one writes its indexes.
    log.sync_everything().unwrap();
    log.sync_everything().unwrap();
    assert_eq!(segments(&log), [0, 1, 2]);
    assert_eq!(*shared.1.lock(), [0, 1]);
    assert_eq!(log.recovery_point_to_remember(), 2);
}

#[test]
fn a_roll_does_not_move_the_saved_recovery_point_back() {
    let (log, _) = Bench::new(Arc::new(SimDisk::new(1)), None).open(&page_cache());
    append(&log, 1);
    log.sync_everything().unwrap();
    assert_eq!(log.recovery_point_to_remember(), 1);
    log.roll_active().unwrap();
    assert_eq!(log.recovery_point_to_remember(), 1);
}

#[test]
fn missing_index_files_are_rebuilt() {
    for clean in [false, true] {
        each(|bench| {
            thirty(bench, &rolling());
            let before: Vec<_> = bench.names().into_iter().map(|name| (bench.read(&name), name)).collect();
            for (_, name) in before.iter().filter(|(_, name)| name.ends_with("index")) {
                bench.storage.remove_file(&bench.path(name)).unwrap();
            }
            let recovery_point = clean.then_some(30);
            let (log, events) = bench.open_with(
                &rolling(),
                OpenHints { recovery_point, clean, is_created_here: true, ..OpenHints::default() },
            );
            assert_eq!(events, []);
            assert_thirty(&log);
            log.close().unwrap();
        });
    }
}

#[test]
fn a_missing_index_is_rebuilt_and_other_segments_are_left_alone() {
    each(|bench| {
        let bases = thirty(bench, &rolling());
        let index_name = format!("{:020}.index", bases[1]);
        let index = bench.read(&index_name).unwrap();
        assert!(!index.is_empty());
        bench.storage.remove_file(&bench.path(&index_name)).unwrap();
        let others: Vec<_> = bench
            .names()
            .into_iter()
            .filter(|name| !name.starts_with(&format!("{:020}", bases[1])) && !name.starts_with("logstead"))
            .map(|name| (bench.read(&name), name))
            .collect();
        let hints = OpenHints {
            recovery_point: Some(30),
            clean: true,
            is_created_here: true,
            ..OpenHints::default()
        };
        // After a clean stop, the index is rebuilt in memory when a search needs it.
        let (log, _) = bench.open_with(&rolling(), hints.clone());
        assert_thirty(&log);
        assert_eq!(log.segments.all()[1].offset_index_bytes().unwrap(), index);
        log.close().unwrap();
        for (bytes, name) in others {
            assert_eq!(bench.read(&name), bytes, "{name}");
        }
        // After a crash, recovery writes the file again.
        let (log, _) = bench.open_with(&rolling(), OpenHints { clean: false, ..hints });
        assert_eq!(bench.read(&index_name), Some(index));
        log.close().unwrap();
    });
}

#[test]
fn indexes_without_a_log_are_removed_and_reported() {
    each(|bench| {
        bench.plant(0, &[one(0)]);
        bench.write("00000000000000000005.index", b"");
        bench.write("00000000000000000005.timeindex", &[0; 12]);
        let (log, mut events) = bench.open(&page_cache());
        assert_eq!(offsets(&log), [0]);
        events.sort_by_key(ToString::to_string);
        let removed = |name| RecoveryEvent::LeftoverRemoved { file: bench.path(name) };
        assert_eq!(events, ["00000000000000000005.index", "00000000000000000005.timeindex"].map(removed));
        assert!(!bench.names().iter().any(|name| name.starts_with("00000000000000000005")));
    });
}

#[test]
fn random_bytes_after_log_and_index_lose_no_record() {
    each(|bench| {
        let mut random = Random::new("g06");
        thirty(bench, &rolling());
        for _ in 0..10 {
            let last = *bench.bases().last().unwrap();
            for suffix in ["log", "index"] {
                let name = format!("{last:020}.{suffix}");
                let mut bytes = bench.read(&name).unwrap_or_default();
                let more = 1 + random.below(1_024);
                bytes.extend(random.bytes(more));
                bench.write(&name, &bytes);
            }
            let (log, events) = bench.open(&rolling());
            assert!(matches!(&*events, [RecoveryEvent::TailCut { .. }]), "{events:?}");
            assert_thirty(&log);
            log.close().unwrap();
        }
    });
}

// Kafka deletes the segments after the cut. Here they are set aside as a whole and named in the report. In a
// broker's log offsets may have gaps, so readers would not notice that records are missing.
#[test]
fn damage_above_the_recovery_point_of_a_brokers_log_cuts_there_and_later_segments_are_set_aside() {
    each(|bench| {
        let bases = thirty(bench, &rolling());
        assert!(bases.len() >= 4, "{bases:?}");
        let (middle, size) = (bases[1], one(1).len());
        let later: Vec<_> = bases[2..].iter().map(|base| bench.read(&log_name(*base)).unwrap()).collect();
        bench.damage(&log_name(middle), size + 65, &[0xff]);
        let hints = OpenHints { recovery_point: Some(middle), ..OpenHints::default() };
        let (log, events) = bench.open_with(&rolling(), hints);
        assert_eq!(offsets(&log), (0..=middle).collect::<Vec<_>>());
        assert_eq!(bench.bases(), [bases[0], middle]);
        let RecoveryEvent::TailCut { file, quarantine: Some(_), .. } = &events[0] else {
            panic!("{events:?}")
        };
        assert!(file.ends_with(log_name(middle)));
        for (bytes, event) in later.iter().zip(&events[1..]) {
            let RecoveryEvent::SegmentSetAside { quarantine: Some(to), .. } = event else {
                panic!("{event}")
            };
            let name = to.file_name().unwrap().to_str().unwrap();
            assert_eq!(bench.read(name).as_ref(), Some(bytes));
        }
        assert_eq!(events.len(), 1 + later.len());
        assert_eq!(append(&log, -1), middle + 1);
    });
}

#[test]
fn after_the_death_of_a_process_a_page_cache_log_loses_the_damaged_batch_only() {
    each(|bench| {
        let bases = thirty(bench, &rolling());
        bench.damage(&log_name(bases[1]), one(1).len() + 65, &[0xff]);
        let hints = OpenHints { is_created_here: true, ..OpenHints::default() };
        let (log, events) = bench.open_with(&rolling(), hints);
        assert!(matches!(&*events, [RecoveryEvent::Rot { .. }]), "{events:?}");
        assert_eq!(bench.bases()[..bases.len()], bases);
        let lost = bases[1] + 1;
        for offset in 0..30 {
            match log.read(offset, ReadOptions::max_bytes(1)) {
                Ok(records) => assert_eq!(records.iter().next().unwrap().offset(), offset),
                Err(error) => {
                    let ErrorKind::Corrupt { offsets, .. } = error.kind() else { panic!("{error}") };
                    assert_eq!((offset, offsets.clone()), (lost, lost..lost + 1));
                }
            }
        }
        assert_eq!(append(&log, -1), 30);
    });
}

// As in Kafka, opening does not read below the recovery point. But here no read returns damaged bytes.
#[test]
fn damage_below_the_recovery_point_is_found_by_reads() {
    each(|bench| {
        let bases = thirty(bench, &rolling());
        bench.damage(&log_name(0), one(1).len() + 65, &[0xff]);
        let hints =
            OpenHints { recovery_point: Some(bases[2]), is_created_here: true, ..OpenHints::default() };
        let (log, events) = bench.open_with(&rolling(), hints);
        assert_eq!(events, []);
        let error = log.read(1, ReadOptions::max_bytes(1)).unwrap_err();
        let ErrorKind::Corrupt { offsets, resume_at: 2, .. } = error.kind() else { panic!("{error}") };
        assert_eq!(*offsets, 1..2);
        assert_eq!(log.read(2, ReadOptions::max_bytes(1)).unwrap().iter().next().unwrap().offset(), 2);
        assert_eq!(log.log_end(), 30);
    });
}

#[test]
fn a_log_that_ends_below_its_start_is_replaced_by_an_empty_one() {
    each(|bench| {
        bench.plant(0, &[one(0), one(1)]);
        bench.damage(&log_name(0), 0, &[0xff; 200]);
        let (log, events) = bench.open_with(
            &page_cache(),
            OpenHints { log_start: Some(4), recovery_point: Some(0), ..OpenHints::default() },
        );
        assert_eq!((log.log_start(), log.log_end(), segments(&log)), (4, 4, vec![4]));
        assert!(matches!(events.as_slice(), [.., RecoveryEvent::SegmentSetAside { .. }]), "{events:?}");
        assert_eq!(bench.bases(), [4]);
        assert_eq!(append(&log, -1), 4);
    });
}

// The offset file of log starts has no checksum. If it is wrong, it must not remove committed records from the
// log.
#[test]
fn a_wrong_offset_file_removes_nothing_from_a_contiguous_log() {
    for proven in [2, 900] {
        each(|bench| {
            bench.plant(0, &[one(0), one(1)]);
            let hints = OpenHints {
                log_start: Some(800),
                recovery_point: Some(proven),
                is_created_here: true,
                ..OpenHints::default()
            };
            let (log, events) = bench.open_with(&page_cache(), hints);
            let told = events.iter().filter(|event| matches!(event, RecoveryEvent::Rot { .. })).count();
            // The events name the wrong offset file and, in one case, the missing records.
            assert_eq!(told, if proven == 900 { 2 } else { 1 }, "{events:?}");
            assert_eq!((log.log_start(), bench.bases()[0]), (0, 0));
            assert_eq!(log.read(0, ReadOptions::max_bytes(1 << 20)).unwrap().iter().count(), 2);
            assert_eq!(append(&log, -1), proven);
        });
    }
}

/// Returns a batch of a transaction, or its marker.
fn of_producer(
    offset: Offset,
    producer_id: i64,
    marker: Option<crate::format::record::ControlType>,
) -> Vec<u8> {
    let mut builder = BatchBuilder::new(0);
    let control = marker.is_some();
    let sequence = if control { -1 } else { 0 };
    builder.set_fields(crate::format::record::BatchFields {
        producer_id,
        producer_epoch: 0,
        base_sequence: sequence,
        transactional: true,
        control,
        ..Default::default()
    });
    match marker {
        Some(marker) => builder.push_end_marker(1, marker, 0).unwrap(),
        None => builder.push(1, Some(b"key"), Some(b"value"), &[]).unwrap(),
    };
    let mut sealed = builder.seal(Compression::None, None, &mut Vec::new()).unwrap();
    sealed.place(offset, 0);
    sealed.bytes().to_vec()
}

#[test]
fn a_reader_beside_a_broker_sees_a_transaction_once_it_has_ended() {
    use crate::base::config::IsolationLevel::ReadCommitted;
    use crate::format::record::ControlType::{Abort, Commit};
    each(|bench| {
        let batches = [
            of_producer(0, 7, None),
            of_producer(1, 8, None),
            of_producer(2, 7, Some(Abort)),
            of_producer(3, 7, None),
            of_producer(4, 8, Some(Commit)),
            of_producer(5, 7, Some(Commit)),
        ];
        bench.plant(0, &batches[..1]);
        let env = bench.env(Mode::Reader {
            view: None,
            shows: ReadVisibility::Committed,
            watcher: Some(Watcher::new(&bench.storage, false)),
        });
        let (name, config) = (TopicName::new("t").unwrap(), Arc::new(page_cache()));
        let (log, _) = Log::open(&env, &name, 0, config, OpenHints::default(), Arc::default()).unwrap();
        // The last stable offset, and the offsets that readers see below it.
        let expected: [(Offset, &[Offset]); 6] =
            [(0, &[]), (0, &[]), (1, &[]), (1, &[]), (3, &[1]), (6, &[1, 3])];
        for (i, (end, shown)) in expected.into_iter().enumerate() {
            bench.plant(0, &batches[..=i]);
            log.refresh().unwrap();
            assert_eq!(log.high_watermark(), i as Offset + 1);
            assert_eq!(log.read_end(ReadCommitted).unwrap(), end, "after batch {i}");
            let options = ReadOptions { isolation_level: ReadCommitted, ..ReadOptions::max_bytes(1 << 20) };
            let records = log.read(0, options).unwrap();
            assert_eq!(records.iter().map(|record| record.offset()).collect::<Vec<_>>(), shown);
        }
    });
}

#[test]
fn one_thread_syncs_for_all_who_wait_for_several_logs() {
    let bench = Bench::new(Arc::new(SimDisk::in_memory()), None);
    let (log, _) = bench.open(&TopicConfig::default());
    let env = Arc::clone(&log.env);
    let write = || {
        log.append(&mut [sealed(&[(0, 1)], Compression::None)], None, crate::log::Purpose::Records)
            .unwrap()
            .count();
        SyncRequest::durable([Arc::clone(&log)])
    };
    let wait = |request: Arc<SyncRequest>| {
        assert!(env.sync_together(&request, None));
        assert!(request.is_over() && request.failure_of(&log).is_none());
    };
    // The first thread has to wait for this one. Meanwhile others come.
    let lead = log.try_lead().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| wait(write()));
        while !env.flush.waves.is_syncing() {
            std::thread::yield_now();
        }
        for count in 1..=5 {
            scope.spawn(|| wait(write()));
            while env.flush.waves.waiting() < count {
                std::thread::yield_now();
            }
        }
        let request = write();
        assert!(!env.sync_together(&request, Some(std::time::Instant::now())), "the time was up");
        assert_eq!(env.flush.waves.waiting(), 5);
        drop(lead);
    });
    assert_eq!((log.high_watermark(), LogStats::of(&log).syncs.count()), (7, 1));
}

#[test]
fn a_thread_that_becomes_the_leader_after_the_close_changes_no_file() {
    let disk = SimDisk::in_memory();
    let bench = Bench::new(Arc::new(disk.clone()), None);
    let append = |log: &Arc<Log>| {
        let mut batches = [sealed(&[(0, 1)], Compression::None)];
        assert_eq!(log.append(&mut batches, None, crate::log::Purpose::Records).unwrap().count(), 1);
    };
    let (closed, _) = bench.open(&TopicConfig::default());
    append(&closed);
    closed.close().unwrap();
    let (reopened, _) = bench.open(&TopicConfig::default());
    append(&reopened);
    reopened.sync_all().unwrap();
    let operations = disk.op_count();

    closed.try_lead().unwrap().commit().unwrap();
    closed.sync_due().unwrap();
    closed.sync_all().unwrap();

    let committed = flush::committed_file::Committed::read(&disk, &bench.root.join("t-0")).unwrap();
    assert_eq!(committed.unwrap().end_offset, 2);
    assert_eq!(disk.op_count(), operations);
}

#[test]
fn calls_that_fail_during_a_deletion_return_the_deletion_as_the_reason() {
    let bench = Bench::new(Arc::new(SimDisk::in_memory()), None);
    let (log, _) = bench.open(&TopicConfig::default());
    let lead = log.try_lead().unwrap();
    std::thread::scope(|scope| {
        let deletion = scope.spawn(|| log.abandon(ErrorKind::TopicDeleted { topic: "t".to_owned() }));
        let refused = loop {
            match log.check_writable() {
                Ok(()) => std::thread::yield_now(),
                Err(refused) => break refused,
            }
        };
        assert!(!deletion.is_finished(), "a sync is under way");
        assert!(matches!(refused.kind(), ErrorKind::TopicDeleted { .. }), "{refused}");
        drop(lead);
    });
}

#[test]
fn a_search_that_has_to_index_a_deleted_log_returns_the_deletion_as_the_reason() {
    let bench = Bench::new(Arc::new(SimDisk::in_memory()), None);
    let (log, _) = bench.open(&TopicConfig::default().index_keys(true));
    let mut batches = [sealed(&[(0, 1)], Compression::None)];
    assert_eq!(log.append(&mut batches, None, crate::log::Purpose::Records).unwrap().count(), 1);
    log.sync_all().unwrap();
    log.abandon(ErrorKind::TopicDeleted { topic: "t".to_owned() });
    let wanted = super::key_index::SearchTerm::Key(b"k".to_vec());
    let refused = log.key_index().last_of(wanted, Visible::All).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::TopicDeleted { .. }), "{refused}");
}

/// The records are in a map of the file. Cutting that part of the file would kill the process when it reads them.
#[test]
fn records_of_a_reader_stay_readable_after_a_recovery_that_cuts_them_off() {
    let bench = Bench::new(Arc::new(Disk::new(16)), Some(tempfile::tempdir().unwrap()));
    let (log, _) = bench.open(&page_cache());
    for _ in 0..3 {
        let mut builder = BatchBuilder::new(0);
        builder.push(1, None, Some(&[7; 20_000]), &[]).unwrap();
        log.append(
            &mut [builder.seal(Compression::None, None, &mut Vec::new()).unwrap()],
            None,
            crate::log::Purpose::Records,
        )
        .unwrap()
        .count();
    }
    let held = log.read(0, ReadOptions::max_bytes(1 << 20)).unwrap();
    assert_eq!(held.len(), 3);
    log.abandon(ErrorKind::Closed);
    [30_000, 50_000].into_iter().for_each(|position| bench.damage(&log_name(0), position, &[8]));

    let (log, _) = bench.open(&page_cache());
    assert_eq!(log.log_end(), 1, "cut in front of the second batch");
    // This append must not change the file that is mapped.
    append(&log, 1);
    assert_eq!(offsets(&log), [0, 1]);
    let sevens = |value: &[u8]| value.iter().filter(|byte| **byte == 7).count();
    let values = held.iter().filter_map(|record| record.value());
    // Windows maps no active segment, so there the records are a copy from before the damage.
    let damaged = 19_999 + usize::from(crate::base::sys::HAS_WINDOWS_RULES);
    assert_eq!(values.map(sevens).collect::<Vec<_>>(), [20_000, damaged, damaged]);
}

/// A reader that stepped over such corruption would skip the records that get these offsets.
#[test]
fn a_read_that_a_recovery_overtakes_reports_no_corruption() {
    let disk = SimDisk::new(1);
    let bench = Bench::new(Arc::new(disk.clone()), None);
    let (old_log, _) = bench.open(&page_cache());
    append(&old_log, 1);
    disk.fail_nth(crate::disk::FaultOp::SyncData, 1, crate::disk::FaultKind::Io, false);
    old_log.sync_all().unwrap_err();
    old_log.abandon(ErrorKind::Closed);
    // The recovery drops the cached pages, and the device has never got the batch.
    bench.damage(&log_name(0), 0, &[0; 16]);

    let error = old_log.read(0, ReadOptions::max_bytes(1 << 20)).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Poisoned { .. }), "{error}");
}

#[test]
fn an_abandoned_log_is_not_kept_by_the_list_of_unsynced_logs() {
    let bench = Bench::new(Arc::new(SimDisk::in_memory()), None);
    let (log, _) = bench.open(&TopicConfig::default());
    append(&log, 1);
    log.schedule_sync();
    assert!(Arc::strong_count(&log) > 1);
    log.abandon(ErrorKind::Closed);
    log.flush.unsynced.forget_listed();
    log.schedule_sync();
    assert_eq!(Arc::strong_count(&log), 1);
}

#[test]
fn a_cut_tail_is_copied_and_a_damaged_segment_gets_no_more_records() {
    for is_created_here in [false, true] {
        each(|bench| {
            bench.plant(0, &[one(0), one(1), one(2)]);
            let at = one(0).len();
            bench.damage(&log_name(0), at + 65, &[0xff]);
            let before = bench.read(&log_name(0)).unwrap();
            let recovery_point = is_created_here.then_some(3);
            let hints = OpenHints { is_created_here, recovery_point, ..OpenHints::default() };
            let (log, _) = bench.open_with(&page_cache(), hints);
            if is_created_here {
                assert_eq!((append(&log, -1), bench.bases()), (3, vec![0, 3]));
                assert_eq!(bench.read(&log_name(0)).unwrap(), before);
            } else {
                assert_eq!(bench.read(&format!("quarantine-{:020}-{at}", 0)).unwrap(), before[at..]);
            }
        });
    }
}
