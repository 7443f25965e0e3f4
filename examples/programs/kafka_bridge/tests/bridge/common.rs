//! Code that the tests share. It starts the bridge, and creates and checks records.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kafka_bridge::{Bridge, Error, Mismatch, Progress, Running};
use logstead::{IsolationLevel, Record, Store, TopicConfig};
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::message::{Header, Headers, Message, OwnedHeaders};
use rdkafka::producer::BaseRecord;
use rdkafka::{Offset, TopicPartitionList};

pub(crate) const PARTITIONS: i32 = 3;
pub(crate) const ANSWER: Duration = Duration::from_secs(120);

/// The bridge as a process of its own, which is killed when this is dropped.
pub(crate) struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn bridge(store: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kafka_bridge"));
    command.arg(store).args(args).env_remove("LOGSTEAD_KEY_FILE");
    command
}

/// Starts the bridge without waiting for its end.
pub(crate) fn start(mut command: Command) -> Process {
    Process(command.stdout(Stdio::null()).spawn().unwrap())
}

/// Runs the bridge until everything is copied, and returns what it printed.
pub(crate) fn finish(mut command: Command) -> String {
    let output = command.arg("--until-end").output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    eprint!("{errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs the bridge until it fails, and returns why.
pub(crate) fn fail(mut command: Command) -> String {
    let output = command.arg("--until-end").output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Copies everything with the library. Returns the number of records.
pub(crate) fn copy(bridge: &Bridge) -> Result<u64, Error> {
    Ok(bridge.start()?.finish()?.iter().map(|progress| progress.records).sum())
}

#[track_caller]
pub(crate) fn mismatch<T: std::fmt::Debug>(result: Result<T, Error>) -> Mismatch {
    match result {
        Err(Error::Position { why, .. }) => why,
        other => panic!("{other:?}"),
    }
}

/// Waits until the progress of all directions is as wanted. The bridge must not end before.
#[track_caller]
pub(crate) fn until(running: &mut Running, is_wanted: impl Fn(&Progress) -> bool) {
    while !running.progress().iter().all(&is_wanted) {
        assert!(!running.wait(Duration::from_millis(20)).unwrap());
    }
}

/// Returns a store in memory with a topic of one partition.
pub(crate) fn store_with(topic: &str, text: &str) -> Store {
    let store = Store::in_memory().unwrap();
    store.create_topic(topic, TopicConfig::keep_all()).unwrap();
    write(&store, topic, 0, text);
    store
}

/// Sends records. The words of `text` are their values, or `key=value`.
pub(crate) fn write(store: &Store, topic: &str, partition: i32, text: &str) {
    let records = text.split_whitespace().map(|word| record(topic, partition, word));
    store.producer().unwrap().send_all(records).unwrap();
}

pub(crate) fn record<'r>(topic: &'r str, partition: i32, word: &'r str) -> Record<'r> {
    let record = Record::to(topic).partition(partition);
    word.split_once('=').map_or(record.value(word), |(key, value)| record.key(key).value(value))
}

/// Returns the values with spaces between them, and ` | ` between the partitions.
pub(crate) fn text(partitions: &[Vec<Plain>]) -> String {
    let value = |record: &Plain| String::from_utf8(record.value.clone().unwrap_or(b"null".to_vec())).unwrap();
    let values = |records: &Vec<Plain>| records.iter().map(value).collect::<Vec<_>>().join(" ");
    partitions.iter().map(values).collect::<Vec<_>>().join(" | ")
}

/// A record without its place.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Plain {
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
    timestamp: i64,
}

impl Plain {
    /// The record with this number in a partition. Fields are null, empty or filled.
    pub(crate) fn new(partition: i32, number: usize) -> Plain {
        let bytes = |kind: usize, text: String| match kind {
            0 => None,
            1 => Some(Vec::new()),
            _ => Some(text.into_bytes()),
        };
        let header = |i: usize| (format!("header {i}"), bytes((number + i) % 4, format!("of {number}")));
        Plain {
            key: bytes(number % 5, format!("key {number}")),
            value: bytes(
                number % 7,
                format!("value {number} of partition {partition} {}", "-".repeat(number % 90)),
            ),
            headers: (0..number % 3).map(header).collect(),
            timestamp: if number.is_multiple_of(11) { -1 } else { 1_700_000_000_000 + number as i64 * 1_000 },
        }
    }

    pub(crate) fn for_kafka<'r>(&'r self, topic: &'r str, partition: i32) -> BaseRecord<'r, [u8], [u8]> {
        let mut record = BaseRecord::to(topic).partition(partition).timestamp(self.timestamp);
        (record.key, record.payload) = (self.key.as_deref(), self.value.as_deref());
        let headers = self.headers.iter().fold(OwnedHeaders::new(), |headers, (key, value)| {
            headers.insert(Header { key, value: value.as_ref() })
        });
        record.headers(headers)
    }

    pub(crate) fn send(&self, producer: &logstead::Producer, topic: &str, partition: i32) {
        let headers: Vec<_> = self
            .headers
            .iter()
            .map(|(key, value)| logstead::Header { key, value: value.as_deref() })
            .collect();
        let mut record =
            Record::to(topic).partition(partition).timestamp_ms(self.timestamp).headers(&headers);
        if let Some(key) = &self.key {
            record = record.key(key);
        }
        if let Some(value) = &self.value {
            record = record.value(value);
        }
        producer.send(record).unwrap();
    }
}

/// Checks that each partition has its records from the first to the last, each once and in order.
pub(crate) fn check(found: &[Vec<Plain>], counts: &[usize]) {
    assert_eq!(found.len(), counts.len());
    for (partition, (found, count)) in (0..).zip(found.iter().zip(counts)) {
        for (number, found) in found.iter().enumerate() {
            assert_eq!(*found, Plain::new(partition, number), "partition {partition}, record {number}");
        }
        assert_eq!(found.len(), *count, "partition {partition}");
    }
}

/// The committed records of a topic in Kafka, by partition.
pub(crate) fn in_kafka(client: &ClientConfig, topic: &str, from: Offset) -> Vec<Vec<Plain>> {
    let mut client = client.clone();
    client.set("enable.partition.eof", "true").set("enable.auto.commit", "false");
    let consumer: BaseConsumer = client.create().unwrap();
    let partitions =
        consumer.fetch_metadata(Some(topic), ANSWER).unwrap().topics()[0].partitions().len() as i32;
    // The markers of a transaction are written after its commit has returned.
    let all: BaseConsumer = client.set("isolation.level", "read_uncommitted").create().unwrap();
    for partition in 0..partitions {
        let end = |client: &BaseConsumer| client.fetch_watermarks(topic, partition, ANSWER).ok();
        while end(&consumer).is_none_or(|stable| Some(stable) != end(&all)) {}
    }
    let mut start = TopicPartitionList::new();
    start.add_partition_range(topic, 0, partitions - 1);
    start.set_all_offsets(from).unwrap();
    consumer.assign(&start).unwrap();
    let mut found = vec![Vec::new(); partitions as usize];
    let mut ended = BTreeSet::new();
    while ended.len() < found.len() {
        let message = match consumer.poll(ANSWER).unwrap() {
            Err(KafkaError::PartitionEOF(partition)) => {
                ended.insert(partition);
                continue;
            }
            message => message.unwrap(),
        };
        let headers = message.headers().into_iter().flat_map(Headers::iter);
        found[message.partition() as usize].push(Plain {
            key: message.key().map(<[u8]>::to_vec),
            value: message.payload().map(<[u8]>::to_vec),
            headers: headers.map(|h| (h.key.to_owned(), h.value.map(<[u8]>::to_vec))).collect(),
            timestamp: message.timestamp().to_millis().unwrap_or(-1),
        });
    }
    found
}

/// The committed records of a topic in a store, by partition.
pub(crate) fn in_store(store: &Store, topic: &str) -> Vec<Vec<Plain>> {
    let topic = store.topic(topic).unwrap();
    let read = |partition| {
        let partition = topic.partition(partition).unwrap().isolation_level(IsolationLevel::ReadCommitted);
        let mut found = Vec::new();
        let mut next = 0;
        loop {
            let records = partition.read(next, 1 << 20).unwrap();
            let Some(after) = records.next_offset() else { return found };
            found.extend(
                records.iter().map(|record| Plain {
                    key: record.key().map(<[u8]>::to_vec),
                    value: record.value().map(<[u8]>::to_vec),
                    headers: record
                        .headers()
                        .iter()
                        .map(|h| (h.key.to_owned(), h.value.map(<[u8]>::to_vec)))
                        .collect(),
                    timestamp: record.timestamp_ms(),
                }),
            );
            next = after;
        }
    };
    (0..topic.partitions() as i32).map(read).collect()
}

/// Random numbers that repeat with `LOGSTEAD_SEED`.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new() -> Random {
        let seed =
            std::env::var("LOGSTEAD_SEED").map_or(1, |text| text.parse().expect("LOGSTEAD_SEED: a number"));
        eprintln!("replay with LOGSTEAD_SEED={seed}");
        Random(seed)
    }

    pub(crate) fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (self.0 >> 33) as usize % n
    }
}
