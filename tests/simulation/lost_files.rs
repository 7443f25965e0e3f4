//! Removes, empties, truncates and changes each small file of a store, after a clean shutdown and after a
//! kill. Then opens the store for writing and read-only. Each time the following must hold:
//!
//! - Every committed record can be read with its own offset and value, and no deleted record can.
//! - Groups continue at their committed offsets, and named producers know their last record.
//! - The recovery report and `Store::verify` name what was lost.
//!
//! [`WORTH`] lists the exceptions. `every_feature::damage` checks the table in `FORMAT.md`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Durability, ErrorKind, Partition, ProducerConfig, Record, TopicConfig};

use crate::common::{self, in_parallel, manual};

const DIR: &str = "/s";

/// The files of a store, by their paths in it.
type Files = BTreeMap<String, Vec<u8>>;
/// The values of the records in a partition, by offset.
type Records = BTreeMap<i64, String>;

/// What may be lost when a file is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Worth {
    /// Nothing. The file is written again.
    Nothing,
    /// Nothing. The file is not always repaired, so `Store::verify` may report it again.
    Named,
    /// No record. Offsets after the last one may count as missing.
    LaterOffsets,
    /// Records of this partition, but no others. The recovery report, or the read, says which are missing.
    Records,
}

/// What may be lost with each file, by the end of its name. The first matching row applies.
const WORTH: [(&str, Worth); 7] = [
    (".log", Worth::Records),
    // These files are only hints. A wrong one is rebuilt when it is read.
    (".index", Worth::Named),
    (".timeindex", Worth::Named),
    (".sum", Worth::Named),
    // This file is not needed as long as the catalog exists.
    ("partition.metadata", Worth::Named),
    // A wrong start offset can look valid, and no other file contradicts it.
    ("leader-epoch-checkpoint", Worth::Named),
    // Only a backup has the id of the store, so a file with a wrong checksum stays until a repair.
    ("meta.properties", Worth::Named),
];

fn worth(file: &str) -> Worth {
    WORTH.iter().find(|(name, _)| file.ends_with(name)).map_or(Worth::Nothing, |(_, worth)| *worth)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    Removed,
    Emptied,
    /// Without its last two bytes.
    Cut,
    Halved,
    /// Flips the lowest bit of the last character before the line end, which changes a digit by one.
    LastBit,
    /// Flips the third-lowest bit of that character, which changes a digit by four.
    LastBitButTwo,
    /// Flips one bit in the middle.
    MiddleBit,
}

impl Damage {
    const ALL: [Damage; 7] = [
        Damage::Removed,
        Damage::Emptied,
        Damage::Cut,
        Damage::Halved,
        Damage::LastBit,
        Damage::LastBitButTwo,
        Damage::MiddleBit,
    ];

    /// The files with this one damaged, or `None` if it cannot be damaged in this way.
    fn of(self, files: &Files, name: &str) -> Option<Files> {
        let (mut files, mut bytes) = (files.clone(), files[name].clone());
        let (len, end) = (bytes.len(), bytes.trim_ascii_end().len());
        match self {
            Damage::Removed => {
                files.remove(name);
                return Some(files);
            }
            _ if len < 2 => return None,
            Damage::Emptied => bytes.clear(),
            Damage::Cut => bytes.truncate(len - 2),
            Damage::Halved => bytes.truncate(len / 2),
            Damage::LastBit => bytes[end.max(1) - 1] ^= 1,
            Damage::LastBitButTwo => bytes[end.max(1) - 1] ^= 4,
            Damage::MiddleBit => bytes[len / 2] ^= 1,
        }
        files.insert(name.to_owned(), bytes);
        Some(files)
    }
}

fn files_of(disk: &SimDisk, root: &str) -> Files {
    let inside = |path: &Path| Some(path.strip_prefix(root).ok()?.to_str().unwrap().to_owned());
    let files = disk.files().into_iter().filter_map(|path| Some((inside(&path)?, path)));
    files.map(|(name, path)| (name, disk.read_file(path).unwrap())).collect()
}

fn disk_of(files: &Files) -> SimDisk {
    let disk = SimDisk::new(7);
    for (name, bytes) in files {
        disk.write_file(Path::new(DIR).join(name), bytes).unwrap();
    }
    disk
}

/// The records that can be read, and the offsets that are reported as unreadable.
fn read(partition: &Partition) -> (Records, Vec<std::ops::Range<i64>>) {
    let (mut records, mut missing) = (Records::new(), Vec::new());
    for found in partition.scan(partition.try_log_start_offset().unwrap()) {
        match found {
            Ok(found) => records.extend(found.iter().map(|record| {
                (record.offset(), String::from_utf8_lossy(record.value().unwrap_or_default()).into_owned())
            })),
            Err(error) => match error.kind() {
                ErrorKind::Corrupt { offsets, .. } => missing.push(offsets.clone()),
                other => panic!("{other:?}"),
            },
        }
    }
    (records, missing)
}

const TOPICS: [&str; 5] = ["kept", "deleted", "expired", "latest", "cached"];

struct Made {
    clock: ManualClock,
    /// The files of the store, by the way in which it ended.
    left: [(&'static str, Files); 3],
    records: BTreeMap<&'static str, Records>,
    /// The offset of the last record of the named producer.
    last: Option<i64>,
}

/// A store with everything that can be in one: several segments, deleted records and segments, compactions, a
/// group, and a named producer.
fn make() -> Made {
    let (disk, clock) = (SimDisk::new(7), ManualClock::new(1_700_000_000_000));
    let store = manual(&clock).disk(&disk).open(DIR).unwrap();
    let config = || TopicConfig::default().segment_bytes(700).index_interval_bytes(200).retention(None);
    for name in TOPICS {
        let config = match name {
            "latest" => config().cleanup_policy(CleanupPolicy::COMPACT),
            "cached" => config().durability(Durability::PageCache),
            "expired" => config().retention_bytes(900),
            _ => config(),
        };
        let topic = store.create_topic(name, config).unwrap();
        for i in 0..23 {
            let (key, value) = (format!("{}", i % 5), format!("{name} {i} {}", "x".repeat(40)));
            let record = Record::to(&topic).key(&key).value(&value);
            topic.partition(0).unwrap().append([record], None, Acks::All).unwrap();
        }
    }
    let import = store.producer_with(ProducerConfig::default().producer_name("import")).unwrap();
    import.send(Record::to("kept").value("by import")).unwrap().wait().unwrap();
    let last = import.last_offset("kept", 0).unwrap();
    drop(import);
    store.delete_records("deleted", 0, 13).unwrap();
    assert!(store.run_retention_now().unwrap().segments > 0);
    store.compact_now("latest").unwrap();
    store.group("g").commit_offsets([("kept", 0, 9)]).unwrap();
    let records = TOPICS.map(|name| {
        let (records, missing) = read(&store.topic(name).unwrap().partition(0).unwrap());
        assert!(missing.is_empty() && !records.is_empty());
        (name, records)
    });
    assert_eq!(records[1].1.keys().next(), Some(&13));
    assert!(records[3].1.len() < 23);
    store.checkpoint("/copy").unwrap();
    let killed = files_of(&disk.kill(), DIR);
    store.close().unwrap();
    let left = [
        ("after a clean stop", files_of(&disk, DIR)),
        ("after a kill", killed),
        ("in a checkpoint", files_of(&disk, "/copy")),
    ];
    Made { clock, left, records: records.into(), last }
}

/// The problems of a store with one damaged file.
fn check(made: &Made, files: &Files, name: &str, worth: Worth, read_only: bool) -> Vec<String> {
    let disk = disk_of(files);
    let mut wrong = Vec::new();
    let options = || manual(&made.clock).disk(&disk);
    let sound = options().verify(DIR).unwrap().is_sound();
    let mut told = String::new();
    // A writer opens the store twice, to check what the first open left behind.
    for time in if read_only { 0..1 } else { 0..2 } {
        let store = match if read_only { options().open_read_only(DIR) } else { options().open(DIR) } {
            Ok(store) => store,
            Err(error) => return vec![format!("it does not open: {error}")],
        };
        told += &store.recovery_report().to_string();
        for (topic, expected) in &made.records {
            let partition = match store.topic(topic).and_then(|topic| topic.partition(0)) {
                Ok(partition) => partition,
                Err(error) if worth == Worth::Records && name.starts_with(topic) => {
                    told += &error.to_string();
                    continue;
                }
                Err(error) => {
                    wrong.push(format!("{time}: {topic}: {error}"));
                    continue;
                }
            };
            let (found, missing) = read(&partition);
            let strange: Vec<_> =
                found.iter().filter(|(offset, value)| expected.get(offset) != Some(value)).collect();
            if !strange.is_empty() {
                wrong.push(format!("{time}: {topic} has records that it had not: {:?}", strange[0]));
            }
            if worth == Worth::Records && name.starts_with(topic) {
                if found.len() < expected.len() && missing.is_empty() && !told.contains(topic) && sound {
                    wrong.push(format!("{time}: {topic} has {} records, silently", found.len()));
                }
            } else if found.len() < expected.len() || !missing.is_empty() && worth != Worth::LaterOffsets {
                wrong.push(format!("{time}: {topic} has {} records, and {missing:?}", found.len()));
            }
        }
        if !(worth == Worth::Records && name.starts_with("__consumer_offsets")) {
            match store.group("g").committed() {
                Ok(offsets) if offsets.first().is_some_and(|(_, committed)| committed.offset == 9) => {}
                other => wrong.push(format!("{time}: the group's offset: {other:?}")),
            }
        }
        if !read_only {
            let import = store.producer_with(ProducerConfig::default().producer_name("import")).unwrap();
            match import.last_offset("kept", 0) {
                Ok(last) if last == made.last => {}
                Err(error) if error.is_corrupt() && worth == Worth::Records && name.starts_with("kept") => {}
                other => wrong.push(format!("{time}: the producer's last record: {other:?}")),
            }
        }
        if let Err(error) = store.close() {
            wrong.push(format!("{time}: close: {error}"));
        }
    }
    let is_reported = ["logstead-topics", "logstead-producers"].contains(&name);
    if is_reported && (sound || !told.contains(name)) {
        wrong.push(format!("nobody says that it is damaged: {sound}, {told}"));
    }
    if !read_only && worth == Worth::Nothing {
        let report = options().verify(DIR).unwrap();
        if !report.is_sound() {
            wrong.push(format!("it is still damaged: {report}"));
        }
    }
    wrong
}

/// Damages the files in all ways for which `chosen` returns true. It gets the way in which the store ended,
/// the file name, and the damage.
fn damage_all(made: &Made, chosen: impl Fn(&str, &str, Damage) -> bool) {
    let mut cases = Vec::new();
    for (left, files) in &made.left {
        assert_eq!(check(made, files, "nothing", Worth::Nothing, false), [""; 0], "{left}");
        for name in files.keys() {
            for damage in Damage::ALL.into_iter().filter(|damage| chosen(left, name, *damage)) {
                cases.extend(damage.of(files, name).map(|damaged| (*left, name, damage, damaged)));
            }
        }
    }
    let wrong = Mutex::new(Vec::new());
    let cases = common::sample(cases, 8);
    in_parallel(cases.len() * 2, |case| {
        let (left, name, damage, files) = &cases[case / 2];
        let read_only = case % 2 == 1;
        let found = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            // With another valid topic id, the directory belongs to another topic. A read-only store reports
            // that.
            let has_other_id = read_only
                && name.ends_with("partition.metadata")
                && [Damage::LastBit, Damage::LastBitButTwo, Damage::MiddleBit].contains(damage);
            // After a kill, no file says where a `PageCache` topic ended.
            let has_no_proof = name.starts_with("cached") && *left == "after a kill";
            // Without a clean stop, a recovery point that is too high counts as a gap, which `marks` checks.
            let has_other_end = name.starts_with("recovery-point")
                && *left != "after a clean stop"
                && [Damage::LastBit, Damage::LastBitButTwo].contains(damage);
            let worth = if has_other_end { Worth::LaterOffsets } else { worth(name) };
            if has_no_proof || has_other_id { Vec::new() } else { check(made, files, name, worth, read_only) }
        }));
        let found = found.unwrap_or_else(|_| vec!["it panics".to_owned()]);
        if !found.is_empty() {
            let how = if read_only { "read-only" } else { "for writing" };
            wrong.lock().unwrap().push(format!("{name} {damage:?} {left}, {how}: {}", found.join("; ")));
        }
    });
    let mut wrong = wrong.into_inner().unwrap();
    wrong.sort();
    assert!(wrong.is_empty(), "{} of {} cases:\n{}", wrong.len(), cases.len() * 2, wrong.join("\n"));
}

#[test]
fn a_lost_or_damaged_file_costs_no_more_than_listed() {
    // One file of each kind: of the store, of a log that starts inside a segment, and of a compacted log.
    let of_one = [
        "deleted-0/00000000000000000015",
        "latest-0/00000000000000000015.log",
        "latest-0/seg-00000000000000000015",
    ];
    damage_all(&make(), |left, name, damage| {
        let (dir, file) = name.split_once('/').unwrap_or(("", name));
        let tells_start = ["start", "epoch", "cleaned"].iter().any(|word| file.contains(word));
        let is_of_segment = file.starts_with(|c: char| c.is_ascii_digit()) || file.starts_with("seg-");
        match is_of_segment {
            _ if left == "in a checkpoint" && !tells_start => false,
            true => {
                of_one.iter().any(|segment| name.starts_with(segment))
                    && [Damage::Removed, Damage::Halved, Damage::LastBit].contains(&damage)
            }
            false => ["", "deleted-0"].contains(&dir) || name == "latest-0/logstead-cleaned",
        }
    });
}

#[test]
#[ignore = "takes long; .ci/soak runs it"]
fn any_lost_or_damaged_file_costs_no_more_than_listed() {
    damage_all(&make(), |_, _, _| true);
}
