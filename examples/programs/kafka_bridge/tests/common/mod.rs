//! Code that the tests share. It starts a real broker and the bridge, and creates and checks records.

#![allow(clippy::unwrap_used, reason = "tests may panic")]
#![allow(dead_code, reason = "each test uses only a part of this module")]

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use logstead::{IsolationLevel, Record, Store};
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Header, Headers, Message, OwnedHeaders};
use rdkafka::producer::BaseRecord;
use rdkafka::{Offset, TopicPartitionList};
use tempfile::TempDir;

pub(crate) const PARTITIONS: i32 = 3;
pub(crate) const ANSWER: Duration = Duration::from_secs(30);

/// A broker of Kafka on the loopback interface, which is killed when this is dropped.
pub(crate) struct Broker {
    script: PathBuf,
    pub(crate) home: TempDir,
    pub(crate) address: String,
}

impl Broker {
    /// Prints why there is none if Kafka's classes are not installed. With `LOGSTEAD_ORACLE=required` that is a failure.
    pub(crate) fn start() -> Option<Broker> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../../shared/tools/kafka/broker.sh");
        let wanted = std::env::var("LOGSTEAD_ORACLE").unwrap_or_default();
        let java = Command::new("java").arg("-version").stderr(Stdio::null()).status().is_ok();
        if wanted == "never" || !script.exists() || !java {
            assert!(wanted != "required", "required, but java or {} is missing", script.display());
            eprintln!("skipped: this needs java and ../shared/tools/kafka");
            return None;
        }
        let mut broker = Broker { script, home: tempfile::tempdir().unwrap(), address: String::new() };
        broker.start_again();
        Some(broker)
    }

    pub(crate) fn start_again(&mut self) {
        self.address = self.run("start").trim().to_owned();
    }

    pub(crate) fn kill(&self) {
        self.run("kill9");
    }

    fn run(&self, action: &str) -> String {
        let output = Command::new(&self.script).arg(action).arg(self.home.path()).output().unwrap();
        assert!(output.status.success(), "{action}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn client(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &self.address).set("group.id", "test");
        config
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let _ = Command::new(&self.script).arg("kill9").arg(self.home.path()).stderr(Stdio::null()).status();
    }
}

/// The bridge as a process of its own, which is killed when this is dropped.
pub(crate) struct Bridge(Child);

impl Drop for Bridge {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn bridge(store: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kafka_bridge"));
    command.arg(store).args(args);
    command
}

/// Starts the bridge without waiting for its end.
pub(crate) fn start(mut command: Command) -> Bridge {
    Bridge(command.stdout(Stdio::null()).spawn().unwrap())
}

/// Runs the bridge until everything is copied, and returns what it printed.
pub(crate) fn finish(mut command: Command) -> String {
    let output = command.arg("--until-end").output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    eprint!("{errors}");
    String::from_utf8(output.stdout).unwrap()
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
pub(crate) fn in_kafka(client: &ClientConfig, topic: &str) -> Vec<Vec<Plain>> {
    let consumer: BaseConsumer = client.create().unwrap();
    let mut start = TopicPartitionList::new();
    start.add_partition_range(topic, 0, PARTITIONS - 1);
    start.set_all_offsets(Offset::Beginning).unwrap();
    consumer.assign(&start).unwrap();
    let mut found = vec![Vec::new(); PARTITIONS as usize];
    let is_at_end = || {
        let positions = consumer.position().unwrap();
        positions.elements().iter().all(|at| {
            let (_, end) = consumer.fetch_watermarks(topic, at.partition(), ANSWER).unwrap();
            end == 0 || at.offset() == Offset::Offset(end)
        })
    };
    while !is_at_end() {
        while let Some(message) = consumer.poll(Duration::from_millis(200)) {
            let message = message.unwrap();
            let headers = message.headers().into_iter().flat_map(Headers::iter);
            found[message.partition() as usize].push(Plain {
                key: message.key().map(<[u8]>::to_vec),
                value: message.payload().map(<[u8]>::to_vec),
                headers: headers.map(|h| (h.key.to_owned(), h.value.map(<[u8]>::to_vec))).collect(),
                timestamp: message.timestamp().to_millis().unwrap_or(-1),
            });
        }
    }
    found
}

/// The committed records of a topic in a store, by partition.
pub(crate) fn in_store(dir: &Path, topic: &str) -> Vec<Vec<Plain>> {
    let topic = Store::open(dir).unwrap().topic(topic).unwrap();
    let read = |partition| {
        let partition = topic.partition(partition).unwrap().isolation_level(IsolationLevel::ReadCommitted);
        let (mut found, mut next) = (Vec::new(), 0);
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
