//! Kafka's log classes write random directories, some of them with crashes and incomplete ends. logstead must
//! read them as Kafka does, and Kafka must accept what logstead appends.
//!
//! The test needs Kafka's classes, see `tests/kafka/support/oracle.rs`, and prints a message when it skips.
//! `LOGSTEAD_SEED=n` repeats a run.

use std::path::{Path, PathBuf};

use logstead::{Acks, Record, Store, TopicConfig};
use serde_json::Value;

use crate::common;
use crate::support::oracle;
use crate::support::oracle::{Oracle, Seen, compare, keep, problems, workplace};
use crate::support::reading::{as_kafka_saw_it, read};

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn we_read_a_few_random_directories_as_kafka_does() {
    let oracle = Oracle::find();
    read_random(&oracle, 20);
}

#[test]
#[ignore = "takes up to a minute; .ci/soak runs it"]
fn we_read_two_hundred_random_directories_as_kafka_does() {
    for oracle in Oracle::all() {
        // The newest version gets most directories, because the files of the older one contain nothing else.
        let count = if oracle.line() == oracle::LINES[0] { 200 } else { 40 };
        read_random(&oracle, if common::soak() { 10 * count } else { count });
    }
}

/// Lets Kafka write `count` directories, reads them, appends to them, and lets Kafka check the result.
fn read_random(oracle: &Oracle, count: usize) {
    let home = workplace();
    let (seed, cases) = oracle.random(count, common::seed() & 0xff_ffff, home.path());
    let mut wrong = Vec::new();
    let mut tell = |case: &Path, why: String| {
        let name = case.file_name().unwrap().to_str().unwrap().to_owned();
        keep(case, &format!("random-{}-{seed}", oracle.line()));
        wrong.push(format!("{name} of seed {seed}, Kafka {}: {why}", oracle.line()));
    };
    let mut ours = Vec::new();
    for case in &cases {
        let expected = Seen::of(&std::fs::read_to_string(case.join("expected.jsonl")).unwrap());
        if let Err(why) = as_kafka_saw_it(&case.join("log"), &expected) {
            tell(case, why);
        }
        ours.push(go_on(&case.join("log")));
    }
    let dirs: Vec<PathBuf> = cases.iter().map(|case| case.join("log")).collect();
    for ((case, verdict), (seen, ours)) in
        cases.iter().zip(oracle.judge(&[], &dirs)).zip(oracle.view(&dirs).iter().zip(&ours))
    {
        if verdict["ok"] != true {
            tell(case, format!("when we had gone on, Kafka complained: {}", problems(&verdict)));
        }
        if let Err(why) = compare(ours, &seen.records) {
            tell(case, format!("when we had gone on, Kafka read something else: {why}"));
        }
    }
    assert!(wrong.is_empty(), "{} of {count}:\n{}", wrong.len(), wrong.join("\n\n"));
    println!(
        "Kafka {}: {count} directories, {} records",
        oracle.line(),
        ours.iter().map(Vec::len).sum::<usize>()
    );
}

/// Appends to every partition, and again after reopening, with Kafka's index settings. Returns the records
/// that can then be read.
fn go_on(dir: &Path) -> Vec<String> {
    let settings = std::fs::read_to_string(dir.with_file_name("log.oracle.json")).unwrap();
    let settings: Value = serde_json::from_str(&settings).unwrap();
    for sitting in 0..2 {
        let store = Store::open(dir).unwrap();
        for name in store.topic_names() {
            let topic = store.topic(&name).unwrap();
            if sitting == 0 {
                store.update_topic(&name, config(&settings["topics"][&name], topic.partitions())).unwrap();
            }
            for p in 0..topic.partitions() as i32 {
                let partition = topic.partition(p).unwrap();
                for i in 0..3_i64 {
                    let (time, value) = (1_700_000_000_000 + i * 1_000 + sitting, [b'x'; 200]);
                    let record = Record::to(&topic).key("ours").value(&value).timestamp_ms(time);
                    partition.append([record, record], None, Acks::All).unwrap();
                }
            }
        }
        store.close().unwrap();
    }
    read(dir)
}

/// The topic settings that are not stored in the directory.
fn config(settings: &Value, partitions: u32) -> TopicConfig {
    let wanted = ["index.interval.bytes", "segment.index.bytes"];
    let found = wanted.iter().filter_map(|name| Some((*name, settings[*name].as_str()?)));
    TopicConfig::from_properties(found).unwrap().partitions(partitions)
}
