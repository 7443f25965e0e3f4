//! Lets Kafka's classes check directories that both sides have written: those that Kafka created and logstead
//! continued, copied, or searched by time, and segments in the old message formats.
//!
//! The test needs Kafka's classes, see `tests/kafka/support/oracle.rs`, and prints a message when it skips. Random
//! directories are in `kafka_ours.rs` and `kafka_theirs.rs`.

use std::path::{Path, PathBuf};

use logstead::{Acks, Record, Store};
use serde_json::Value;

use crate::common::{Random, sample};
use crate::dump;
use crate::support::oracle::{Oracle, compare, named, partition_dirs, problems, unpacked};
use crate::support::reading::record_for_time;
use crate::support::stories;

fn record_lines(text: &str) -> Vec<&str> {
    text.lines().filter(|line| line.contains(r#""type":"record""#)).collect()
}

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn every_random_directory_of_kafkas_reads_as_kafka_reads_it() {
    let home = tempfile::tempdir().unwrap();
    let home = unpacked("random-40.tar.zst", home.path());
    let logs = named(&home, "log");
    assert!(logs.len() > 30, "{}", logs.len());
    for log in &logs {
        let mut ours = Vec::new();
        assert_eq!(dump::dump(log, None, &mut ours).unwrap(), 0, "{}", log.display());
        let theirs = std::fs::read_to_string(log.with_file_name("expected.jsonl")).unwrap();
        assert_eq!(
            String::from_utf8(ours).unwrap().lines().collect::<Vec<_>>(),
            record_lines(&theirs),
            "{}",
            log.display()
        );
    }
}

// There is one intended difference. Kafka searches only the first segment whose newest record is new enough,
// and finds nothing if that record is below the start of the log. logstead continues in the next segments.
#[test]
#[ignore = "takes up to a minute; .ci/run runs it"]
fn times_are_found_where_kafka_finds_them() {
    let oracle = Oracle::find();
    let home = tempfile::tempdir().unwrap();
    let random = unpacked("random-40.tar.zst", home.path());
    let mut dirs = sample(named(&random, "log"), 3);
    dirs.extend(sample(0..16, 3).into_iter().map(|seed| stories::tell(seed).put(home.path())));
    let mut random = Random(7);
    let mut times = vec![0, 1, 1_600_000_000_000, i64::MAX - 1];
    for dir in &dirs {
        let mut ours = Vec::new();
        dump::dump(dir, None, &mut ours).unwrap();
        let ours = String::from_utf8(ours).unwrap();
        let lines: Vec<&str> = ours.lines().collect();
        for _ in 0..lines.len().min(6) {
            let record: Value =
                serde_json::from_str(lines[random.below(lines.len() as u64) as usize]).unwrap();
            let time = record["timestamp"].as_i64().unwrap() + random.below(3) as i64 - 1;
            times.push(time.max(0));
        }
    }
    let at = times.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let (mut compared, mut beyond) = (0, 0);
    let answers = oracle.ask(["times", "--at", &at], &dirs);
    let mut answers = answers.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).peekable();
    for dir in &dirs {
        let store = Store::open_read_only(dir).unwrap();
        let mut left: usize = times.len() * partition_dirs(dir).len();
        while left > 0 {
            left -= 1;
            let answer = answers.next().unwrap();
            let (topic, p) = answer["partition"].as_str().unwrap().rsplit_once('-').unwrap();
            let partition = store.topic(topic).unwrap().partition(p.parse().unwrap()).unwrap();
            let partition = partition.isolation_level(logstead::IsolationLevel::ReadUncommitted);
            let time = answer["at"].as_i64().unwrap();
            let theirs = answer["offset"].as_i64().zip(answer["timestamp"].as_i64());
            let ours = partition.offset_for_time(time).unwrap();
            assert_eq!(ours, record_for_time(&partition, time, theirs), "{}: {answer}", dir.display());
            beyond += usize::from(ours != theirs);
            compared += 1;
        }
    }
    assert_eq!(answers.next(), None);
    println!(
        "{compared} times compared, {beyond} found after a marker, or beyond the one segment where Kafka looks"
    );
}

/// Appends to every partition of a directory, and again after reopening it. Returns the output of `dump`.
fn continue_directory(dir: &Path) -> Vec<String> {
    for sitting in 0..2 {
        let store = Store::open(dir).unwrap();
        for name in store.topic_names().iter().filter(|name| !name.starts_with("__")) {
            let topic = store.topic(name).unwrap();
            for p in 0..topic.partitions() as i32 {
                let Ok(partition) = topic.partition(p) else { continue };
                for i in 0..3_i64 {
                    let time = 1_700_000_000_000 + i * 1_000 + sitting;
                    let value = vec![b'x'; 200];
                    let record = Record::to(&topic).key("ours").value(&value).timestamp_ms(time);
                    partition.append([record, record], None, Acks::All).unwrap();
                }
            }
        }
        store.close().unwrap();
    }
    let mut ours = Vec::new();
    assert_eq!(dump::dump(dir, None, &mut ours).unwrap(), 0, "{}", dir.display());
    String::from_utf8(ours).unwrap().lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "takes up to a minute; .ci/run runs it"]
fn kafka_finds_nothing_wrong_in_its_own_directories_that_we_continued() {
    let oracle = Oracle::find();
    let home = tempfile::tempdir().unwrap();
    let random = unpacked("random-40.tar.zst", home.path());
    let mut dirs = sample(named(&random, "log"), 3);
    // This topic allows only three index entries per segment. The directory does not contain that setting, so
    // logstead adds more, and Kafka cannot close such a segment.
    dirs.retain(|dir| !dir.to_str().unwrap().contains("index-full"));
    for broker in ["broker-3.9-clean", "broker-3.9-kill9", "broker-4.x-clean", "broker-4.x-kill9"] {
        let home = unpacked(&format!("{broker}.tar.zst"), home.path());
        dirs.extend(named(&home, "data"));
    }
    let ours: Vec<Vec<String>> = dirs.iter().map(|dir| continue_directory(dir)).collect();
    let mut wrong = Vec::new();
    for (dir, verdict) in dirs.iter().zip(oracle.judge(&[], &dirs)) {
        if verdict["ok"] != true {
            wrong.push(format!("{}: {}", dir.display(), problems(&verdict)));
        }
    }
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), dirs.len(), wrong.join("\n"));
    for ((dir, ours), seen) in dirs.iter().zip(&ours).zip(oracle.view(&dirs)) {
        compare(&seen.records, ours).unwrap_or_else(|why| panic!("{}: {why}", dir.display()));
    }
}

/// Segments in formats 0 and 1 that Kafka wrote, and one that mixes them and is long enough to have index
/// entries.
fn old_segments() -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/legacy");
    let mut names: Vec<PathBuf> =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    names.retain(|name| name.extension().is_some_and(|extension| extension == "log"));
    names.sort();
    let mut segments: Vec<Vec<u8>> = names.iter().map(|name| std::fs::read(name).unwrap()).collect();
    let mut mixed = Vec::new();
    let mut moved = 0;
    for round in 0..100 {
        let name = names[round % names.len()].to_str().unwrap();
        // In compressed sets of format 0, the inner records store absolute offsets, so they cannot be
        // shifted.
        if name.contains("v0-") && !name.contains("none") {
            continue;
        }
        let mut segment = segments[round % names.len()].clone();
        let mut at = 0;
        while at < segment.len() {
            let offset = i64::from_be_bytes(segment[at..at + 8].try_into().unwrap()) + moved;
            segment[at..at + 8].copy_from_slice(&offset.to_be_bytes());
            at += 12 + u32::from_be_bytes(segment[at + 8..at + 12].try_into().unwrap()) as usize;
        }
        mixed.extend(segment);
        moved += 15;
    }
    assert!(mixed.len() > 8 * 4_096, "{} bytes: too few for an index", mixed.len());
    segments.push(mixed);
    segments
}

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn kafka_finds_nothing_wrong_in_old_segments_that_we_recovered_and_continued() {
    let oracle = Oracle::find();
    let home = tempfile::tempdir().unwrap();
    let mut dirs = Vec::new();
    for (i, segment) in old_segments().iter().enumerate() {
        let dir = home.path().join(i.to_string());
        std::fs::create_dir_all(dir.join("t-0")).unwrap();
        std::fs::write(dir.join("t-0").join(format!("{:020}.log", 100)), segment).unwrap();
        dirs.push(dir);
    }
    // Kafka calls the timestamp type of format 0 `NoTimestampType`. logstead has no such type; the timestamps
    // are -1.
    let theirs_as_ours = |line: &str| line.replace("NoTimestampType", "CreateTime");
    let mut before = Vec::new();
    for dir in &dirs {
        assert_eq!(dump::dump(dir, None, &mut before).unwrap(), 0, "{}", dir.display());
    }
    let view = || -> Vec<String> {
        let seen = oracle.view(&dirs).into_iter().flat_map(|seen| seen.records);
        seen.map(|line| theirs_as_ours(&line)).collect()
    };
    let theirs = view();
    assert!(theirs.len() > 12 * 12, "{}", theirs.len());
    assert_eq!(String::from_utf8(before).unwrap().lines().collect::<Vec<_>>(), theirs);

    let ours = dirs.iter().map(|dir| continue_directory(dir)).collect::<Vec<_>>().concat();
    for (dir, verdict) in dirs.iter().zip(oracle.judge(&[], &dirs)) {
        assert_eq!(verdict["ok"], true, "{}: {}", dir.display(), problems(&verdict));
    }
    assert_eq!(ours, view());
}

#[test]
#[ignore = "takes up to a minute; .ci/run runs it"]
fn verify_finds_nothing_wrong_in_kafkas_directories_and_checkpoints_of_them_hold_the_same() {
    let home = tempfile::tempdir().unwrap();
    let random = unpacked("random-40.tar.zst", home.path());
    let mut dirs = named(&random, "log");
    for broker in ["broker-3.9-clean", "broker-3.9-kill9", "broker-4.x-clean", "broker-4.x-kill9"] {
        let home = unpacked(&format!("{broker}.tar.zst"), home.path());
        dirs.extend(named(&home, "data"));
    }
    let mut batches = 0;
    for (i, dir) in dirs.iter().enumerate() {
        let report = Store::verify(dir).unwrap();
        assert!(report.is_sound() && report.unchecked.is_empty(), "{}: {report}", dir.display());
        batches += report.batches;
        let copy = home.path().join(format!("copy-{i}"));
        let store = Store::open(dir).unwrap();
        let done = store.checkpoint(&copy).unwrap();
        assert_eq!(store.checkpoint(&copy).unwrap().bytes_copied, 0, "{}: {done}", dir.display());
        let report = Store::verify(&copy).unwrap();
        assert!(report.is_sound(), "{}: {report}", copy.display());
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        assert_eq!(dump::dump(dir, None, &mut theirs).unwrap(), 0);
        assert_eq!(dump::dump(&copy, None, &mut ours).unwrap(), 0);
        assert_eq!(String::from_utf8(ours).unwrap(), String::from_utf8(theirs).unwrap(), "{}", dir.display());
        store.close().unwrap();
    }
    assert!(batches > 1_000, "{batches}");
}
