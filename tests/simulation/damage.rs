//! Damages the files of a log at random places. Every record in an undamaged batch must still be readable at
//! its own offset, the lost offsets must be reported, and no offset may be used twice.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, Durability, ErrorKind, Partition, Record, Store, StoreOptions, TopicConfig,
};

use crate::common::{Random, cases, in_parallel, manual, prove, seed, soak, telling, value};

const DIR: &str = "/data";

/// The value that is appended after the damage.
const MORE: &[u8] = b"more";

/// A store whose topic has several segments, with one to four records per batch. Each value contains its own
/// offset.
struct Sample {
    seed: u64,
    disk: SimDisk,
    clock: ManualClock,
    durability: Durability,
    end: End,
    /// The offsets that can be read. In a compacted topic some are missing.
    offsets: BTreeSet<i64>,
    count: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Closed,
    Killed,
    /// Compacted and closed cleanly.
    Compacted,
}

/// The position of a batch in a file.
struct Batch {
    log: PathBuf,
    bytes: Range<usize>,
    offsets: Range<i64>,
}

impl Sample {
    fn new(seed: u64, durability: Durability, end: End) -> Sample {
        let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        let config =
            TopicConfig::default().durability(durability).segment_bytes(4_000).index_interval_bytes(700);
        let config =
            if end == End::Compacted { config.cleanup_policy(CleanupPolicy::COMPACT) } else { config };
        let topic = store.create_topic("t", config).unwrap();
        let partition = topic.partition(0).unwrap();
        let (mut random, mut count) = (Random(seed), 0);
        while count < 90 {
            let len = 1 + random.below(4);
            let keys: Vec<_> = (0..len).map(|_| random.below(40).to_string()).collect();
            let values: Vec<_> = (count..count + len).map(|n| value(seed, n, n as usize % 90)).collect();
            let records =
                keys.iter().zip(&values).map(|(key, value)| Record::to(&topic).key(key).value(value));
            partition.append(records, Some(count as i64), Acks::All).unwrap();
            count += len;
        }
        if end == End::Compacted {
            store.compact_now("t").unwrap();
        }
        let mut sample = Sample {
            seed,
            disk: disk.clone(),
            clock,
            durability,
            end,
            offsets: BTreeSet::new(),
            count: count as i64,
        };
        let (offsets, lost) = sample.read(&partition);
        assert!(lost.is_empty() && (offsets.len() < count as usize) == (end == End::Compacted));
        sample.offsets = offsets;
        match end {
            End::Killed => sample.disk = disk.kill(),
            End::Closed | End::Compacted => store.close().unwrap(),
        }
        sample
    }

    fn options(&self, disk: &SimDisk) -> StoreOptions {
        manual(&self.clock).disk(disk)
    }

    fn logs(&self) -> Vec<PathBuf> {
        let files = self.disk.files().into_iter();
        files.filter(|file| file.extension().is_some_and(|e| e == "log")).collect()
    }

    fn batches(&self) -> Vec<Batch> {
        let mut batches = Vec::new();
        for log in self.logs() {
            let (bytes, mut at) = (self.disk.read_file(&log).unwrap(), 0);
            // After a kill zeros may follow the data.
            while bytes[at..].iter().any(|byte| *byte != 0) {
                let field =
                    |from: usize| i32::from_be_bytes(bytes[at + from..at + from + 4].try_into().unwrap());
                let base = i64::from_be_bytes(bytes[at..at + 8].try_into().unwrap());
                let end = at + 12 + field(8) as usize;
                let offsets = base..base + i64::from(field(23)) + 1;
                batches.push(Batch { log: log.clone(), bytes: at..end, offsets });
                at = end;
            }
        }
        batches
    }

    /// Reads all records and continues after each error at the offset that it names. Returns the offsets that
    /// were read and those that were reported as lost.
    fn read(&self, partition: &Partition) -> (BTreeSet<i64>, BTreeSet<i64>) {
        let (mut found, mut lost) = (BTreeSet::new(), BTreeSet::new());
        let (mut at, end) =
            (partition.try_log_start_offset().unwrap(), partition.try_high_watermark().unwrap());
        while at < end {
            match partition.read(at, 500) {
                Ok(records) => {
                    for record in records.iter().filter(|record| record.value() != Some(MORE)) {
                        let number = prove(self.seed, record.value().unwrap());
                        assert_eq!(number, record.offset() as u64, "the record of another offset");
                        assert!(found.insert(record.offset()), "read twice");
                    }
                    match records.next_offset() {
                        Some(next) => at = next,
                        None => break,
                    }
                }
                Err(error) => {
                    let ErrorKind::Corrupt { offsets, resume_at, .. } = error.kind() else {
                        panic!("{error:?}")
                    };
                    // Compaction may have removed the records between `at` and the first damaged offset.
                    assert!(offsets.start >= at && offsets.end == *resume_at && *resume_at > at, "{error}");
                    lost.extend(offsets.start..(*resume_at).min(self.count));
                    at = *resume_at;
                }
            }
        }
        (found, lost)
    }

    /// Returns the offsets that may be lost if these are damaged.
    fn lost_with(&self, mut touched: BTreeSet<i64>) -> BTreeSet<i64> {
        let last = self.batches().pop().unwrap().offsets;
        let is_unproven = (self.durability, self.end) == (Durability::PageCache, End::Killed);
        if is_unproven && touched.last() == Some(&(last.start - 1)) {
            // Nothing else stores the offsets of the last batch.
            touched.extend(last);
        }
        touched
    }

    /// Checks a damaged copy in which only these offsets are damaged.
    fn holds(&self, disk: &SimDisk, touched: &BTreeSet<i64>) {
        let untouched: BTreeSet<i64> = self.offsets.difference(touched).copied().collect();
        let check = |partition: &Partition, who: &str| {
            let (found, lost) = self.read(partition);
            let missed: Vec<_> = untouched.difference(&found).collect();
            assert!(
                missed.is_empty(),
                "{who} misses {missed:?}, damaged are {touched:?}, reported are {lost:?}"
            );
            let silent: Vec<_> =
                self.offsets.iter().filter(|o| !found.contains(o) && !lost.contains(o)).collect();
            // If nothing proves that a damaged end was committed, recovery may truncate it.
            let may_be_cut = self.end == End::Killed && self.durability == Durability::PageCache;
            assert!(silent.is_empty() || may_be_cut, "{who} does not tell that {silent:?} are lost");
        };
        let report = self.options(disk).verify(DIR).unwrap();
        assert!(!report.is_sound() || self.end == End::Killed, "verify finds nothing");
        let reader = self.options(disk).open_read_only(DIR).unwrap();
        check(&reader.topic("t").unwrap().partition(0).unwrap(), "a reader");
        let store = self.options(disk).open(DIR).unwrap();
        let topic = store.topic("t").unwrap();
        let partition = topic.partition(0).unwrap();
        check(&partition, "the writer");
        let next = partition
            .append([Record::to(&topic).key("k").value(MORE)], None, Acks::All)
            .unwrap()
            .offsets
            .start;
        let last = untouched.last().map_or(0, |last| last + 1);
        assert!(next >= last, "{next} was given out before");
        let killed = disk.kill();
        store.close().unwrap();
        for disk in [disk, &killed] {
            let store = self.options(disk).open(DIR).unwrap();
            let partition = store.topic("t").unwrap().partition(0).unwrap();
            check(&partition, "the next writer");
            assert_eq!(partition.get(next).unwrap().unwrap().record().value(), Some(MORE));
        }
    }
}

fn damage_anywhere(durability: Durability, end: End) {
    let seed = seed();
    let sample = Sample::new(seed, durability, end);
    let (batches, rounds) = (sample.batches(), if soak() { 20_000 } else { crate::common::fewer(60) });
    in_parallel(rounds, |round| {
        let mut random = Random(seed ^ (round as u64) << 32);
        // Damages bytes where two batches meet, since the first header fields are not covered by a checksum.
        let border = &batches[random.below(batches.len() as u64) as usize];
        let mut bytes = sample.disk.read_file(&border.log).unwrap();
        let to = (border.bytes.start + random.below(24) as usize).clamp(1, bytes.len());
        let len = if random.one_in(2) { 1 + random.below(40) } else { 1 + random.below(900) } as usize;
        let range = to.saturating_sub(len)..to;
        let kind = random.below(4);
        let before = bytes.clone();
        for byte in &mut bytes[range.clone()] {
            *byte = match kind {
                0 => 0,
                1 => 0xee,
                2 => *byte ^ 1 << random.below(8),
                _ => random.next() as u8,
            };
        }
        let is_touched = |batch: &&Batch| {
            batch.log == border.log && bytes[batch.bytes.clone()] != before[batch.bytes.clone()]
        };
        let touched: BTreeSet<i64> =
            batches.iter().filter(is_touched).flat_map(|b| b.offsets.clone()).collect();
        if touched.is_empty() {
            return;
        }
        let disk = sample.disk.kill();
        disk.write_file(&border.log, &bytes).unwrap();
        telling(
            || {
                format!(
                    "seed {seed}, {durability}, {end:?}, round {round}: {range:?} of {}",
                    border.log.display()
                )
            },
            || sample.holds(&disk, &sample.lost_with(touched.clone())),
        );
    });
}

/// The checksum does not cover the length field. The wrong lengths make a batch end too early, inside the next batch,
/// at the end of the next batch, and at the end of the segment.
#[test]
fn a_wrong_length_hides_no_other_batch() {
    for durability in [Durability::Disk, Durability::PageCache] {
        for end in [End::Closed, End::Killed] {
            let sample = Sample::new(seed(), durability, end);
            let batches = sample.batches();
            // These include the last indexed batch, after which opening the log starts its scan.
            let damaged = &batches[batches.len() - crate::common::plain_or(3, cases(8, batches.len()))..];
            in_parallel(damaged.len(), |at| {
                let batch = &damaged[at];
                let later: Vec<_> = damaged[at + 1..].iter().filter(|later| later.log == batch.log).collect();
                let ends = later.first().into_iter().chain(later.last()).map(|later| later.bytes.end);
                for to in ends.chain([batch.bytes.end - 5, batch.bytes.end + 32]) {
                    let (disk, mut bytes) = (sample.disk.kill(), sample.disk.read_file(&batch.log).unwrap());
                    let length = (to - batch.bytes.start - 12) as i32;
                    bytes[batch.bytes.start + 8..][..4].copy_from_slice(&length.to_be_bytes());
                    disk.write_file(&batch.log, &bytes).unwrap();
                    telling(
                        || format!("{durability}, {end:?}, {:?} ends at byte {to}", batch.offsets),
                        || sample.holds(&disk, &sample.lost_with(batch.offsets.clone().collect())),
                    );
                }
            });
        }
    }
}

#[test]
fn behind_damage_after_a_clean_stop_every_record_has_its_own_offset() {
    damage_anywhere(Durability::Disk, End::Closed);
    damage_anywhere(Durability::PageCache, End::Closed);
}

#[test]
fn behind_damage_after_a_kill_every_record_has_its_own_offset() {
    damage_anywhere(Durability::Disk, End::Killed);
    damage_anywhere(Durability::PageCache, End::Killed);
}

#[test]
fn behind_damage_in_a_compacted_topic_every_record_has_its_own_offset() {
    damage_anywhere(Durability::Disk, End::Compacted);
    damage_anywhere(Durability::PageCache, End::Compacted);
}

/// Replaces the last segment of a closed store by other content or deletes it, and also deletes the file
/// `also`.
fn exchange_last(durability: Durability, also: Option<&str>) {
    let sample = Sample::new(5, durability, End::Closed);
    let log = sample.logs().pop().unwrap();
    let bytes = sample.disk.read_file(&log).unwrap();
    let batches: Vec<Batch> = sample.batches().into_iter().filter(|batch| batch.log == log).collect();
    let middle = batches[batches.len() / 2].bytes.start;
    // A file of the same length in which the last batch has another producer id.
    let mut other = bytes.clone();
    let last = batches.last().unwrap().bytes.start;
    other[last + 43] ^= 1;
    let sum = crc32c::crc32c(&other[last + 21..]);
    other[last + 17..last + 21].copy_from_slice(&sum.to_be_bytes());
    let cases: [(&str, Option<Vec<u8>>); 6] = [
        ("an older copy", Some(bytes[..middle].to_vec())),
        ("cut inside a batch", Some(bytes[..middle + 30].to_vec())),
        ("emptied", Some(Vec::new())),
        ("zeros", Some(vec![0; bytes.len()])),
        ("removed", None),
        ("another log", Some(other)),
    ];
    // Only `logstead-committed` can detect a different file of the same length.
    let seen = if also == Some("logstead-committed") { 5 } else { 6 };
    for (case, bytes) in cases.into_iter().take(seen) {
        let disk = SimDisk::new(3);
        for file in sample.disk.files().iter().filter(|f| **f != log && !also.is_some_and(|a| f.ends_with(a)))
        {
            disk.write_file(file, sample.disk.read_file(file).unwrap()).unwrap();
        }
        let kept = bytes.as_ref().map_or(0, Vec::len);
        if let Some(bytes) = bytes {
            disk.write_file(&log, bytes).unwrap();
        }
        let is_gone = |batch: &&Batch| batch.bytes.end > kept || case == "zeros";
        let gone: BTreeSet<i64> = batches.iter().filter(is_gone).flat_map(|b| b.offsets.clone()).collect();
        telling(
            || format!("{durability}, {case}, without {also:?}"),
            || {
                let report = sample.options(&disk).verify(DIR).unwrap();
                assert!(!report.is_sound(), "{report}");
                let reader = sample.options(&disk).open_read_only(DIR).unwrap();
                let partition = reader.topic("t").unwrap().partition(0).unwrap();
                assert_eq!(sample.read(&partition).1, gone, "a reader is told");
                let store = sample.options(&disk).open(DIR).unwrap();
                let topic = store.topic("t").unwrap();
                let partition = topic.partition(0).unwrap();
                assert_eq!(sample.read(&partition).1, gone, "the writer is told");
                let receipt =
                    partition.append([Record::to(&topic).key("k").value(MORE)], None, Acks::All).unwrap();
                assert_eq!(receipt.offsets.start, sample.count, "no offset is given out twice");
            },
        );
    }
}

#[test]
fn a_replaced_last_segment_is_reported() {
    for also in [None, Some("recovery-point-offset-checkpoint")] {
        exchange_last(Durability::Disk, also);
        exchange_last(Durability::PageCache, also);
    }
    exchange_last(Durability::Disk, Some("logstead-committed"));
    exchange_last(Durability::PageCache, Some("logstead-committed"));
}

#[test]
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the test truncates a file directly")]
fn reading_a_segment_that_another_program_truncated_is_an_error() {
    const RECORDS: i64 = 100;
    // The first segment is closed, or it is the active one.
    for (segment_bytes, read_before) in [(100_000, true), (100_000, false), (1 << 30, true), (1 << 30, false)]
    {
        let home = tempfile::tempdir().unwrap();
        let store = Store::open(home.path()).unwrap();
        let topic = store.create_topic("t", TopicConfig::default().segment_bytes(segment_bytes)).unwrap();
        let partition = topic.partition(0).unwrap();
        for _ in 0..RECORDS {
            partition.append([Record::to(&topic).value(&[7; 5_000])], None, Acks::Leader).unwrap();
        }
        store.producer().unwrap().flush().unwrap();
        partition.append([Record::to(&topic).value("last")], None, Acks::All).unwrap();
        if read_before {
            // Segments are mapped into memory when they are first read.
            assert_eq!(
                partition.scan(0).map(|found| found.unwrap().len()).sum::<usize>(),
                RECORDS as usize + 1
            );
        }
        let log = home.path().join("t-0/00000000000000000000.log");
        std::fs::File::options().write(true).open(&log).unwrap().set_len(32_000).unwrap();
        let (mut read, mut lost) = (0, Vec::new());
        for found in partition.scan(0) {
            match found {
                Ok(found) => read += found.len() as i64,
                Err(error) => match error.kind() {
                    ErrorKind::Corrupt { file, offsets, .. } if *file == log => lost.push(offsets.clone()),
                    other => panic!("{other:?}"),
                },
            }
        }
        assert!(
            matches!(&lost[..], [lost] if lost.start == 6 && lost.end - lost.start + read == RECORDS + 1),
            "{lost:?}"
        );
        assert!(partition.get(10).is_err());
        assert!(partition.get(3).unwrap().is_some());
    }
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the test deletes files as another program would")]
fn the_deletion_of_the_newest_segment_of_an_open_store_is_an_error_that_names_the_file() {
    let names = |error: &logstead::Error, file: &str| {
        assert!(matches!(error.kind(), ErrorKind::Poisoned { from: 0, .. }), "{error}");
        assert!(error.to_string().contains(file) && error.to_string().contains("deleted"), "{error}");
    };
    let first = "t-0/00000000000000000000.log";
    for durability in [Durability::Disk, Durability::PageCache] {
        let home = tempfile::tempdir().unwrap();
        let open = |dir: &str| {
            let store = Store::open(home.path().join(dir)).unwrap();
            let topic =
                store.create_topic("t", TopicConfig::keep_all().durability(durability).segment_bytes(4_000));
            let partition = topic.unwrap().partition(0).unwrap();
            append(&partition, 3);
            std::fs::remove_file(home.path().join(dir).join(first)).unwrap();
            (store, partition)
        };
        if durability == Durability::Disk {
            // The sync notices it, so the record is not acknowledged.
            let (store, partition) = open("sync");
            let append_more = || partition.append([Record::to("t").value("v")], None, Acks::All);
            names(&append_more().unwrap_err(), first);
            names(&append_more().unwrap_err(), first);
            store.recover("t", 0).unwrap();
            append(&partition, 1);
            store.close().unwrap();
        }
        // So does an append that begins a new segment, and closing the store.
        let (store, partition) = open("roll");
        let error = (0..100)
            .find_map(|_| partition.append([Record::to("t").value(&[0; 1_000])], None, Acks::Leader).err());
        names(&error.unwrap(), first);
        drop(store);
        let (store, _) = open("close");
        let error = store.close().unwrap_err();
        assert!(error.to_string().contains(first), "{error}");
    }
}

fn append(partition: &Partition, records: usize) {
    for _ in 0..records {
        partition.append([Record::to("t").value("v")], None, Acks::All).unwrap();
    }
}
