//! Runs Kafka's cleaner and the compaction of logstead on the same directories that Kafka wrote. The same
//! records must remain in the same batches, and Kafka must accept the files.
//!
//! Starting Kafka's classes is slow, so many directories are merged into one first. Their topics get the
//! number of the original directory as a prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::{Record, Store, TopicConfig};
use serde_json::{Value, json};

use crate::common::{Random, copy_dir, manual, seed};
use crate::support::oracle::Oracle;

const CHECKPOINTS: [&str; 4] = [
    "recovery-point-offset-checkpoint",
    "log-start-offset-checkpoint",
    "replication-offset-checkpoint",
    "cleaner-offset-checkpoint",
];

fn subdirs(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut dirs: Vec<PathBuf> = entries.filter(|path| path.is_dir()).collect();
    dirs.sort();
    dirs
}

/// Runs Kafka's cleaner on a copy of `source`.
///
/// It does nothing if it can reach no record after a partition's offset in `cleaner-offset-checkpoint`, while logstead
/// removes the tombstones and markers that are due. So these offsets are removed from `source`, and both clean the
/// whole partition.
fn compact_with_kafka(oracle: &Oracle, source: &Path, copy: &Path) {
    // Both cleaners run without a compaction lag. With a lag, Kafka takes the age of an empty segment from the file's
    // modification time, and stops there.
    let args = ["compact", "--config", "cleanup.policy=compact", "--config", "min.compaction.lag.ms=0"];
    let run = || oracle.ask(args, &[source.to_owned(), copy.to_owned()]);
    run();
    let files = [source, copy].map(|dir| dir.join("cleaner-offset-checkpoint"));
    let [before, after] = files.each_ref().map(|file| std::fs::read_to_string(file).unwrap());
    let (unmoved, moved): (Vec<_>, Vec<_>) =
        before.split_inclusive('\n').skip(2).partition(|line| after.contains(&format!("\n{line}")));
    if !unmoved.is_empty() {
        std::fs::write(&files[0], format!("0\n{}\n{}", moved.len(), moved.concat())).unwrap();
        std::fs::remove_dir_all(copy).unwrap();
        run();
    }
}

/// Merges directories and their settings into one.
fn merge(dirs: &[PathBuf], to: &Path) -> Value {
    std::fs::create_dir_all(to).unwrap();
    let mut checkpoints: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let (mut now, mut topics) = (0, serde_json::Map::new());
    for (i, dir) in dirs.iter().enumerate() {
        let settings = std::fs::read(dir.with_extension("oracle.json")).unwrap();
        let settings: Value = serde_json::from_slice(&settings).unwrap();
        now = now.max(settings["now"].as_u64().unwrap());
        for (topic, config) in settings["topics"].as_object().unwrap() {
            topics.insert(format!("d{i}.{topic}"), config.clone());
        }
        for partition in subdirs(dir) {
            let name = partition.file_name().unwrap().to_str().unwrap();
            copy_dir(&partition, &to.join(format!("d{i}.{name}")));
        }
        for name in CHECKPOINTS {
            let text = std::fs::read_to_string(dir.join(name)).unwrap_or_default();
            let lines = text.lines().skip(2).map(|line| format!("d{i}.{line}\n"));
            checkpoints.entry(name).or_default().extend(lines);
        }
    }
    for (name, lines) in checkpoints {
        let text = format!("0\n{}\n{}", lines.len(), lines.concat());
        std::fs::write(to.join(name), text).unwrap();
    }
    let settings = json!({ "now": now, "producer_id_expiration_ms": 86_400_000, "topics": topics });
    std::fs::write(to.with_extension("oracle.json"), settings.to_string()).unwrap();
    settings
}

/// Compacts every partition once, with these settings and at the time that they name.
fn compact(dir: &Path, settings: &Value) {
    let clock = ManualClock::new(settings["now"].as_u64().unwrap());
    let options = Store::options().maintenance(logstead::admin::Maintenance::Manual).clock(clock);
    let store = options.open(dir).unwrap();
    // A broker's directory has no `logstead-clock`, so tombstones and markers could stay for longer.
    store.trust_clock();
    let mut partitions = 0;
    for name in store.topic_names() {
        let topic = store.topic(&name).unwrap();
        partitions += topic.partitions();
        let count = topic.partitions().to_string();
        let mut properties = vec![
            ("num.partitions", count.as_str()),
            ("cleanup.policy", "compact"),
            ("min.cleanable.dirty.ratio", "0"),
        ];
        for (property, value) in settings["topics"][&name].as_object().unwrap() {
            let known =
                ["segment.bytes", "index.interval.bytes", "segment.index.bytes", "delete.retention.ms"];
            if known.contains(&property.as_str()) {
                properties.push((property, value.as_str().unwrap()));
            }
        }
        store.update_topic(&name, TopicConfig::from_properties(properties).unwrap()).unwrap();
    }
    // Each call compacts one partition.
    for _ in 0..=partitions {
        store.maintain().unwrap();
    }
    store.close().unwrap();
}

/// The remaining batches and records. They may be in other segments, and be compressed differently.
fn kept(lines: &str, starts: &BTreeMap<String, i64>) -> Vec<Value> {
    let all = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut kept: Vec<Value> = all
        .filter(|line| {
            let start = starts.get(line["partition"].as_str().unwrap_or_default()).copied().unwrap_or(0);
            match line["type"].as_str() {
                Some("record") => line["offset"].as_i64().unwrap() >= start,
                Some("batch") => line["last_offset"].as_i64().unwrap() >= start,
                _ => false,
            }
        })
        .collect();
    for line in &mut kept {
        let line = line.as_object_mut().unwrap();
        for free in ["file", "position", "size", "crc", "crc_valid"] {
            line.remove(free);
        }
    }
    kept
}

fn is_before_4_4(version: &str) -> bool {
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    (numbers.next(), numbers.next()) < (Some(4), Some(4))
}

/// Kafka before 4.4 always keeps the last batch of each cleaner run, even if it is empty. Since 4.4 it keeps
/// only the one that ends at the high watermark (KAFKA-20452), as logstead does. So older versions may have
/// one more empty batch per partition.
fn leave_out_ends_of_passes(their: &mut Vec<Value>, our: &[Value]) {
    let empty = |line: &Value| line["type"] == "batch" && line["count"] == 0;
    let place = |line: &Value| (line["partition"].to_string(), line["last_offset"].as_i64());
    let ours: BTreeSet<_> = our.iter().filter(|line| empty(line)).map(place).collect();
    let mut left_out = BTreeSet::new();
    their.retain(|line| !empty(line) || ours.contains(&place(line)) || !left_out.insert(place(line).0));
}

fn compare(oracle: &Oracle, dirs: &[PathBuf], home: &Path) {
    let (source, ours, theirs) = (home.join("source"), home.join("ours"), home.join("theirs"));
    let settings = merge(dirs, &source);
    compact_with_kafka(oracle, &source, &theirs);
    copy_dir(&source, &ours);
    std::fs::copy(source.with_extension("oracle.json"), ours.with_extension("oracle.json")).unwrap();
    compact(&ours, &settings);

    let starts = std::fs::read_to_string(source.join("log-start-offset-checkpoint")).unwrap();
    let starts = starts.lines().skip(2).filter_map(|line| {
        let mut words = line.split(' ');
        let (topic, partition) = (words.next()?, words.next()?);
        Some((format!("{topic}-{partition}"), words.next()?.parse().ok()?))
    });
    let starts: BTreeMap<String, i64> = starts.collect();
    let dump = |dir: &Path| kept(&oracle.ask(["dump"], &[dir.to_owned()]), &starts);
    let (before, our, mut their) = (dump(&source), dump(&ours), dump(&theirs));
    let verdict = &oracle.judge(&["--allow-torn-tail"], &[ours])[0];
    if is_before_4_4(verdict["kafka"].as_str().unwrap()) {
        leave_out_ends_of_passes(&mut their, &our);
    }
    let mut wrong = BTreeSet::new();
    let by_partition = |lines: &[Value]| {
        let mut all: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for line in lines {
            all.entry(line["partition"].as_str().unwrap().to_owned()).or_default().push(line.clone());
        }
        all
    };
    let (our_by, their_by) = (by_partition(&our), by_partition(&their));
    for (partition, their) in &their_by {
        let our = our_by.get(partition).map(Vec::as_slice).unwrap_or_default();
        let first = our.iter().zip(their).find(|(our, their)| our != their);
        if first.is_some() || our.len() != their.len() {
            let kind = partition[1..].split('.').next().and_then(|n| dirs.get(n.parse::<usize>().ok()?));
            let lens = (our.len(), their.len());
            wrong.insert(format!("{partition} ({kind:?}): {lens:?} lines; ours, theirs: {first:?}"));
        }
    }
    let wrong: Vec<String> = wrong.into_iter().collect();
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), their_by.len(), wrong.join("\n"));
    assert_eq!(our_by.len(), their_by.len());

    let bad: Vec<String> = verdict["partitions"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|partition| partition["ok"] != true)
        .map(|partition| format!("{}: {}", partition["partition"], partition["problems"]))
        .collect();
    assert!(
        bad.is_empty() && verdict["ok"] == true,
        "{} {}\n{}",
        verdict["problems"],
        bad.len(),
        bad.join("\n")
    );
    println!(
        "Kafka {}: {} directories, {} partitions, {} lines before, {} after",
        oracle.line(),
        dirs.len(),
        their_by.len(),
        before.len(),
        our.len()
    );
    assert!(before.len() > our.len());
}

fn random(oracle: &Oracle, count: usize, home: &Path) -> Vec<PathBuf> {
    // Kafka's cleaner removes records without a key, and logstead keeps them.
    let (_, cases) = oracle.random_with(&["--keyed"], count, seed() & 0xff_ffff, home);
    // If a time index is full, Kafka's cleaner fails with "Attempt to append to a full time index".
    let full = |dir: &PathBuf| dir.to_str().unwrap().ends_with("-index-full");
    let dirs = cases.into_iter().filter(|dir| !full(dir)).map(|dir| dir.join("log"));
    let dirs: Vec<PathBuf> = dirs.collect();
    assert!(dirs.len() * 10 >= count * 9, "{}", dirs.len());
    dirs
}

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn compaction_keeps_the_same_records_as_kafkas_cleaner() {
    let oracle = Oracle::find();
    let home = tempfile::tempdir().unwrap();
    compare(&oracle, &random(&oracle, 20, home.path()), home.path());
}

/// Appends records and tombstones of a few keys: without a transaction, or in one that commits or aborts.
fn write_round(store: &Store, random: &mut Random) {
    let producer = store.producer().unwrap();
    for _ in 0..40 {
        let transaction = (!random.one_in(3)).then(|| producer.begin().unwrap());
        for _ in 0..=random.below(3) {
            let (key, value) = (random.below(12).to_string(), random.next().to_string());
            let record = Record::to("t").key(&key);
            let record = if random.one_in(4) { record } else { record.value(&value) };
            transaction
                .as_ref()
                .map_or_else(|| producer.send(record), |txn| txn.send(record))
                .unwrap()
                .wait()
                .unwrap();
        }
        match transaction {
            Some(transaction) if random.one_in(3) => transaction.abort().unwrap(),
            Some(transaction) => transaction.commit().unwrap(),
            None => {}
        }
    }
}

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn both_cleaners_agree_in_each_of_several_rounds_of_appends_aborts_and_compactions() {
    let oracle = Oracle::find();
    let (home, mut random) = (tempfile::tempdir().unwrap(), Random(seed()));
    let (ours, clock) = (home.path().join("ours"), ManualClock::new(1_790_000_000_000));
    let properties = [
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0"),
        ("segment.bytes", "2000"),
        ("delete.retention.ms", "90000"),
    ];
    let config = TopicConfig::from_properties(properties).unwrap();
    let of_kafka = BTreeMap::from([properties[0], properties[3]]);
    for round in 0..5 {
        let store = manual(&clock).open(&ours).unwrap();
        store.open_topic("t", config.clone()).unwrap();
        write_round(&store, &mut random);
        store.close().unwrap();
        let [source, theirs] = ["source", "theirs"].map(|name| home.path().join(format!("{name}-{round}")));
        copy_dir(&ours, &source);
        let settings = json!({ "now": clock.now_ms(), "topics": { "t": of_kafka } });
        std::fs::write(source.with_extension("oracle.json"), settings.to_string()).unwrap();
        oracle.ask(["compact"], &[source.clone(), theirs.clone()]);
        let store = manual(&clock).open(&ours).unwrap();
        store.maintain().unwrap();
        store.close().unwrap();

        let [before, our, their] = [source, ours.clone(), theirs].map(|dir| {
            let mut lines = kept(&oracle.ask(["dump"], &[dir]), &BTreeMap::new());
            // Which empty batches stay depends on the version of Kafka.
            lines.retain(|line| line["partition"] == "t-0" && line["count"] != 0);
            lines
        });
        let first = our.iter().zip(&their).find(|(our, their)| our != their);
        assert_eq!((first, our.len()), (None, their.len()), "round {round}");
        assert!(our.len() < before.len());
        // The tombstones and markers of one round are removed two rounds later.
        clock.advance(Duration::from_secs(60));
    }
}

/// Of these directories, about 200 can be compared.
const MANY: usize = 212;

#[test]
#[ignore = "takes up to a minute; .ci/soak runs it"]
fn compaction_keeps_the_same_records_as_kafkas_cleaner_in_two_hundred_directories() {
    let oracle = Oracle::find();
    let home = tempfile::tempdir().unwrap();
    compare(&oracle, &random(&oracle, MANY, home.path()), home.path());
}

#[test]
#[ignore = "takes up to a minute; .ci/soak runs it"]
fn compaction_keeps_the_same_records_as_the_cleaner_of_kafka_3_9_in_two_hundred_directories() {
    let oracle = Oracle::of_line("3.9");
    let home = tempfile::tempdir().unwrap();
    compare(&oracle, &random(&oracle, MANY, home.path()), home.path());
}
