//! Moves topics to real brokers and back. A single-node broker takes over topics of logstead, serves them to
//! a consumer and appends to them. Then they move back, logstead appends to them, and a broker of another
//! Kafka version takes them over. Half of the topics are moved with the command line tool.
//!
//! The tests need Kafka's classes: see `tests/kafka/support/oracle.rs`.
//! `LOGSTEAD_SEED=n` repeats a run.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use logstead::{Acks, ErrorKind, Record, Store, TopicConfig};
use serde_json::json;

use crate::adopt;
use crate::common::{self, sorted};
use crate::dump;
use crate::support::oracle::{Oracle, Seen, compare, keep, problems, workplace};
use crate::support::stories;
use crate::support::stories::{KINDS, Kind};

/// The kinds of generated directories whose topics are moved.
const TOLD: [Kind; 8] = [
    Kind::Codecs,
    Kind::HeadersAndNulls,
    Kind::OddTimes,
    Kind::SmallSegments,
    Kind::AppendTime,
    Kind::ManyPartitions,
    Kind::KilledRecovered,
    Kind::CrashedRecovered,
];

#[test]
#[ignore = "starts real brokers, which takes half a minute for each Kafka version; .ci/run runs it"]
fn topics_move_to_brokers_and_back() {
    let oracles = Oracle::all();
    let seed = common::seed() / KINDS.len() as u64 * KINDS.len() as u64;
    let home = workplace();
    let mut topics: Vec<Grown> = TOLD.iter().map(|kind| Grown::told(seed, *kind, home.path())).collect();
    topics.push(Grown::with_transactions(home.path()));
    for oracle in &oracles {
        let place = home.path().join(oracle.line());
        let done = std::panic::catch_unwind(|| grow(oracle, &place, topics.clone()));
        topics = done.unwrap_or_else(|panic| {
            keep(home.path(), &format!("adopt-{seed}"));
            std::panic::resume_unwind(panic)
        });
    }
    let records: usize = topics.iter().map(|topic| topic.lines().len()).sum();
    println!("{} topics, {records} records, through {} brokers and back", topics.len(), oracles.len());
}

/// A broker that started there would lack the commits that only the journal has.
#[test]
#[ignore = "starts a real broker twice; .ci/soak runs it"]
fn a_broker_refuses_a_directory_with_a_journal() {
    let (oracle, home) = (Oracle::find(), workplace());
    let run =
        |action| oracle.script("broker.sh").arg(action).arg(home.path()).output().unwrap().status.success();
    assert!(run("start") && run("stop"));
    std::fs::create_dir(home.path().join("data/logstead-journal")).unwrap();
    let has_started = run("start");
    run("kill9");
    let log = std::fs::read_to_string(home.path().join("server.log")).unwrap();
    assert!(!has_started && log.contains("logstead-journal"), "{log}");
}

/// A topic and the directory of its store.
#[derive(Clone)]
struct Grown {
    store: PathBuf,
    topic: String,
}

impl Grown {
    /// Writes a directory of this kind and returns its first topic, under a unique name.
    fn told(seed: u64, kind: Kind, home: &Path) -> Grown {
        let seed = seed + KINDS.iter().position(|known| *known == kind).unwrap() as u64;
        let story = stories::tell_as(seed, &format!("{kind:?}."));
        let topic = story.topic_names()[0].clone();
        Grown { store: story.put(home), topic }
    }

    /// Writes a topic with committed and aborted transactions over its partitions.
    fn with_transactions(home: &Path) -> Grown {
        let grown = Grown { store: home.join("transactions"), topic: "transactions".to_owned() };
        let store = Store::open(&grown.store).unwrap();
        let topic = store.create_topic(&grown.topic, TopicConfig::default().partitions(3)).unwrap();
        let producer = store.producer().unwrap();
        for i in 0..30 {
            let txn = producer.begin().unwrap();
            for partition in 0..3 {
                let value = format!("{i} {}", if i % 3 == 0 { "aborted" } else { "committed" });
                txn.send(Record::to(&topic).partition(partition).value(&value)).unwrap().wait().unwrap();
            }
            if i % 3 == 0 { txn.abort() } else { txn.commit() }.unwrap();
        }
        store.close().unwrap();
        grown
    }

    /// The records of the topic, sorted, because clients read the partitions in a different order.
    fn lines(&self) -> Vec<String> {
        read(&self.store, &self.topic)
    }
}

fn read(dir: &Path, topic: &str) -> Vec<String> {
    let mut lines = Vec::new();
    assert_eq!(dump::dump(dir, Some(topic), &mut lines).unwrap(), 0, "{}", dir.display());
    sorted(String::from_utf8(lines).unwrap().lines().map(str::to_owned).collect())
}

/// A single-node broker whose files are all in one directory.
struct Broker<'o> {
    oracle: &'o Oracle,
    home: PathBuf,
}

impl Drop for Broker<'_> {
    fn drop(&mut self) {
        // This has no effect if the broker was stopped before.
        let kill =
            self.oracle.script("broker.sh").arg("kill9").arg(&self.home).stderr(Stdio::null()).status();
        drop(kill);
    }
}

impl Broker<'_> {
    fn run(&self, args: &[&str], input: Option<&str>) -> String {
        let mut command = self.oracle.script("broker.sh");
        command.arg(args[0]).arg(&self.home).args(&args[1..]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(input.unwrap_or_default().as_bytes()).unwrap();
        drop(stdin);
        let output = child.wait_with_output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "broker.sh {args:?}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn data(&self) -> PathBuf {
        self.home.join("data")
    }

    /// All records that consumers get, with and without `read_committed`.
    fn consume(&self) -> Seen {
        let mut seen = Seen::of(&self.run(&["client", "consume"], None));
        seen.records = sorted(seen.records);
        seen
    }
}

/// Moves the topics to a broker, which serves them and appends to them. Then takes them back and appends
/// here.
fn grow(oracle: &Oracle, place: &Path, topics: Vec<Grown>) -> Vec<Grown> {
    let broker = Broker { oracle, home: place.join("broker") };
    std::fs::create_dir_all(place).unwrap();
    broker.run(&["start"], None);
    for grown in &topics {
        let found = Store::open_read_only(&grown.store).unwrap().topic(&grown.topic).unwrap();
        let partitions = found.partitions().to_string();
        let settings = adopt::kafka_settings(&found.config());
        let settings: Vec<String> = settings
            .iter()
            .flat_map(|(name, value)| ["--config".to_owned(), format!("{name}={value}")])
            .collect();
        let mut args = vec!["client", "create", &grown.topic, &partitions];
        args.extend(settings.iter().map(String::as_str));
        broker.run(&args, None);
    }
    let error = adopt::to_kafka(&topics[0].store, &topics[0].topic, &broker.data()).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Locked { .. }), "the broker runs: {error}");
    let refused = logstead("to-kafka", &topics[0].topic, &topics[0].store, &broker.data());
    let why = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(2) && why.contains("is in use by"), "the broker runs: {why}");
    broker.run(&["stop"], None);
    for (i, grown) in topics.iter().enumerate() {
        if i % 2 == 0 {
            println!("{}", adopt::to_kafka(&grown.store, &grown.topic, &broker.data()).unwrap());
        } else {
            print_moved(logstead("to-kafka", &grown.topic, &grown.store, &broker.data()));
        }
    }
    let again = adopt::to_kafka(&topics[0].store, &topics[0].topic, &broker.data()).unwrap_err();
    assert!(matches!(again.kind(), ErrorKind::TransferRefused { .. }), "{again}");

    // The broker serves the same records.
    broker.run(&["start"], None);
    let served = broker.consume();
    let ours = sorted(topics.iter().flat_map(Grown::lines).collect());
    same(&format!("Kafka {} serves", oracle.line()), &ours, &served.records);
    // It can append to them with new producers.
    let more: Vec<String> = topics.iter().flat_map(more_records).collect();
    broker.run(&["client", "produce"], Some(&more.join("\n")));
    let served = broker.consume();
    assert_eq!(served.records.len(), ours.len() + more.len());
    let error = adopt::from_kafka(&broker.data(), &topics[0].topic, &place.join("running")).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Locked { .. }), "the broker runs: {error}");
    broker.run(&["stop"], None);

    // All records come back, and logstead can append to them.
    let back: Vec<Grown> = topics
        .iter()
        .enumerate()
        .map(|(i, grown)| {
            let store = place.join(&grown.topic);
            if i % 2 == 0 {
                println!("{}", adopt::from_kafka(&broker.data(), &grown.topic, &store).unwrap());
            } else {
                print_moved(logstead("from-kafka", &grown.topic, &store, &broker.data()));
            }
            Grown { store, topic: grown.topic.clone() }
        })
        .collect();
    let ours = sorted(back.iter().flat_map(Grown::lines).collect());
    same(&format!("taken from Kafka {}", oracle.line()), &served.records, &ours);
    back.iter().for_each(go_on);
    let dirs: Vec<PathBuf> = back.iter().map(|grown| grown.store.clone()).collect();
    for (grown, verdict) in back.iter().zip(oracle.judge(&[], &dirs)) {
        assert_eq!(verdict["ok"], true, "{}: {}", grown.topic, problems(&verdict));
    }
    // The broker's own directory can be opened too, and accepts records.
    let store = Store::open(broker.data()).unwrap();
    store.close().unwrap();
    let ours = sorted(topics.iter().flat_map(|grown| read(&broker.data(), &grown.topic)).collect());
    same("the broker's directory, opened here", &served.records, &ours);
    back
}

/// Runs the command line tool to copy a topic.
fn logstead(transfer: &str, topic: &str, store: &Path, log_dir: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_logstead"));
    command.arg("--dir").arg(store).args([transfer, topic]).arg(log_dir).output().unwrap()
}

#[track_caller]
fn print_moved(output: Output) {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    print!("{}", String::from_utf8(output.stdout).unwrap());
}

#[track_caller]
fn same(what: &str, expected: &[String], found: &[String]) {
    compare(expected, found).unwrap_or_else(|why| panic!("{what}: {why}"));
}

/// The input for Kafka's producer: three records for each partition.
fn more_records(grown: &Grown) -> Vec<String> {
    let partitions = Store::open_read_only(&grown.store).unwrap().topic(&grown.topic).unwrap().partitions();
    let line = |partition: u32, i: u32| {
        json!({"topic": grown.topic, "partition": partition, "key": "a2V5", "value": "ZnJvbSBLYWZrYQ==",
               "headers": [["n", i.to_string().repeat(4)]]})
        .to_string()
    };
    (0..partitions).flat_map(|partition| (0..3).map(move |i| line(partition, i))).collect()
}

/// Appends a batch to every partition.
fn go_on(grown: &Grown) {
    let store = Store::open(&grown.store).unwrap();
    let topic = store.topic(&grown.topic).unwrap();
    for p in 0..topic.partitions() as i32 {
        let records = ["one", "two"].map(|value| Record::to(&topic).key("ours").value(value));
        topic.partition(p).unwrap().append(records, None, Acks::All).unwrap();
    }
    store.close().unwrap();
}
