//! `logstead dump-log` prints what Kafka's `kafka-dump-log` prints, and the command moves topics into and out of the
//! directory of a broker.
//!
//! The tests need Kafka's classes, see `tests/kafka/support/oracle.rs`, and print a message when they skip.
//! `LOGSTEAD_SEED=n` repeats a run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use logstead::inspect::batch_size;

use crate::common::{self, sorted};
use crate::support::oracle::{Oracle, Seen, compare, problems, unpacked, workplace};

#[test]
#[ignore = "takes up to a minute; .ci/run runs it"]
fn random_directories_are_dumped_as_kafka_dumps_them() {
    let oracle = Oracle::find();
    let home = workplace();
    let (_, cases) = oracle.random(common::cases(25, 100), common::seed() & 0xff_ffff, home.path());
    let files: Vec<PathBuf> = cases.iter().flat_map(|case| segments(&case.join("log"))).collect();
    compare_dumps(&oracle, &files);
}

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn a_batch_that_is_torn_at_any_byte_is_dumped_as_kafka_dumps_it() {
    let oracle = Oracle::find();
    let home = workplace();
    // With this seed, the generator writes small batches with each codec, and markers of transactions.
    let (_, cases) = oracle.random(5, 77, home.path());
    let mut batches = BTreeMap::new();
    for file in cases.iter().flat_map(|case| segments(&case.join("log"))) {
        let bytes = std::fs::read(file).unwrap();
        let mut rest = &bytes[..];
        while let Some(batch) = batch_size(rest).and_then(|size| rest.split_off(..size)) {
            // These bits of the attributes are the codec and the flag of markers.
            let longest: &mut Vec<u8> = batches.entry(batch[22] & 0x27).or_default();
            if (longest.len()..400).contains(&batch.len()) {
                *longest = batch.to_vec();
            }
        }
    }
    assert_eq!(batches.values().filter(|batch| !batch.is_empty()).count(), 6);
    let mut files = Vec::new();
    for batch in batches.values() {
        for end in 1..batch.len() {
            // The file ends there, or zeros follow up to the end of the batch or beyond it.
            for len in [end, batch.len(), batch.len() + 30] {
                let mut torn = batch[..end].to_vec();
                torn.resize(len, 0);
                let file = home.path().join(format!("{:020}.log", files.len()));
                std::fs::write(&file, torn).unwrap();
                files.push(file);
            }
        }
    }
    compare_dumps(&oracle, &files);
}

fn compare_dumps(oracle: &Oracle, files: &[PathBuf]) {
    let ours = Command::new(env!("CARGO_BIN_EXE_logstead"))
        .args(["dump-log", "--print-data-log"])
        .args(files)
        .output()
        .unwrap();
    let ours = String::from_utf8_lossy(&ours.stdout).into_owned();
    let (ours, theirs) = (by_file(&ours), dumped_by_kafka(oracle, files));
    assert_eq!((ours.len(), theirs.len()), (files.len(), files.len()));
    let mut lines = 0;
    for ((file, ours), (theirs, is_whole)) in files.iter().zip(&ours).zip(&theirs) {
        lines += theirs.lines().count();
        let wrong = ours.lines().zip(theirs.lines()).find(|(ours, theirs)| ours != theirs);
        assert_eq!(wrong, None, "{}", file.display());
        // Kafka's tool ends with an error in a file whose end is damaged; ours says what is wrong there.
        let same_len = if *is_whole { ours.len() == theirs.len() } else { ours.len() > theirs.len() };
        assert!(same_len, "{}: {} and {} bytes", file.display(), ours.len(), theirs.len());
    }
    println!("{} files, {lines} lines", files.len());
}

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn topics_move_between_a_store_and_the_directory_of_a_broker() {
    let oracle = Oracle::find();
    let home = workplace();
    let broker = unpacked("broker-4.x-clean.tar.zst", home.path());
    let logstead = |line: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_logstead"));
        let output = command.args(["--dir", "store"]).args(line).current_dir(&broker).output().unwrap();
        assert!(output.status.success(), "{line:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let read = |topic: &str| sorted(Seen::of(&logstead(&["read", topic, "--format", "json"])).records);

    let served = Seen::of(&std::fs::read_to_string(broker.join("expected.jsonl")).unwrap()).records;
    for topic in ["codecs", "idempotent", "trimmed", "txn"] {
        logstead(&["from-kafka", topic, "data"]);
        let name = format!(r#""partition":"{topic}-"#);
        let theirs = sorted(served.iter().filter(|line| line.contains(&name)).cloned().collect());
        assert!(!theirs.is_empty(), "{topic}");
        compare(&theirs, &read(topic)).unwrap_or_else(|why| panic!("{topic}: {why}"));
    }

    // The metadata of the cluster tells that the last partition is elsewhere.
    std::fs::rename(broker.join("data/compacted-1"), broker.join("elsewhere")).unwrap();
    let other = logstead::Store::open(broker.join("other")).unwrap();
    let take = || other.take_from_broker(broker.join("data"), "compacted", logstead::TopicConfig::default());
    assert!(take().unwrap_err().to_string().contains("because the topic has 2 partitions"));
    std::fs::rename(broker.join("elsewhere"), broker.join("data/compacted-1")).unwrap();
    assert!(!take().unwrap().may_lack_partitions);

    // The broker has an empty topic with this name.
    std::fs::write(broker.join("lines.txt"), "one\ntwo\n").unwrap();
    logstead(&["write", "empty", "lines.txt", "--create"]);
    logstead(&["to-kafka", "empty", "data"]);
    let verdicts = oracle.judge(&[], &[broker.join("data")]);
    assert_eq!(verdicts[0]["ok"], true, "{}", problems(&verdicts[0]));
    let theirs = Seen::of(&oracle.ask(["view"], &[broker.join("data/empty-0")])).records;
    assert_eq!((theirs.len(), &theirs), (2, &read("empty")));
}

/// The `.log` files of all partitions.
fn segments(log_dir: &Path) -> Vec<PathBuf> {
    let entries = |dir: &Path| {
        let mut paths: Vec<PathBuf> =
            std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    };
    let partitions = entries(log_dir).into_iter().filter(|path| path.is_dir());
    let files = partitions.flat_map(|partition| entries(&partition));
    files.filter(|path| path.extension().is_some_and(|extension| extension == "log")).collect()
}

/// Splits the output into the parts of the files.
fn by_file(output: &str) -> Vec<String> {
    output.split("Dumping /").skip(1).map(|part| format!("Dumping /{part}")).collect()
}

/// What Kafka's tool prints for each file, and whether it reached the end of the file.
fn dumped_by_kafka(oracle: &Oracle, files: &[PathBuf]) -> Vec<(String, bool)> {
    let output = oracle.java("tests/kafka/support/DumpEach.java").args(files).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let without_error = |part: String| match part.split_once("Stopped by ") {
        Some((printed, _)) => (printed.to_owned(), false),
        None => (part, true),
    };
    by_file(&String::from_utf8_lossy(&output.stdout)).into_iter().map(without_error).collect()
}
