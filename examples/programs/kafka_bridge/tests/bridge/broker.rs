//! The broker of Kafka that the tests share, on the loopback interface.

use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use kafka_bridge::Bridge;
use logstead::Store;
use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};
use rdkafka::{Offset, TopicPartitionList};

use crate::common::{ANSWER, in_kafka};
use crate::secure;

static BROKER: LazyLock<RwLock<Broker>> = LazyLock::new(|| RwLock::new(Broker::start()));

pub(crate) struct Broker {
    script: PathBuf,
    pub(crate) home: PathBuf,
    pub(crate) address: String,
    /// The listener that wants TLS and a password. It exists from the second start on.
    pub(crate) secure_address: String,
    pub(crate) has_restarted: bool,
    /// Kills the broker and deletes its files when this program ends, in whatever way.
    _cleaner: Child,
}

impl Broker {
    /// Returns the broker for a test that has topics and a name of its own.
    pub(crate) fn shared() -> RwLockReadGuard<'static, Broker> {
        BROKER.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns it for a test that kills it.
    pub(crate) fn alone() -> RwLockWriteGuard<'static, Broker> {
        BROKER.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn start() -> Broker {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/kafka/oracle/broker.sh");
        let java = Command::new("java").arg("-version").stderr(Stdio::null()).status().is_ok();
        assert!(java && script.exists(), "this test needs java and {}", script.display());
        let home = tempfile::tempdir().unwrap().keep();
        // Its input ends with this program.
        let clean = r#"trap '' INT; read -r _; "$0" kill9 "$1"; rm -rf "$1""#;
        let mut cleaner = Command::new("sh");
        cleaner.args(["-c", clean]).args([&script, &home]).stdin(Stdio::piped());
        let _cleaner = cleaner.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let (address, secure_address) = Default::default();
        let mut broker = Broker { script, home, address, secure_address, has_restarted: false, _cleaner };
        let settings = ["offsets.topic.num.partitions=1", "log.cleaner.backoff.ms=500"];
        broker.address =
            broker.run("start", &settings.map(|setting| ["--broker", setting]).concat()).trim().to_owned();
        broker.secure_address = secure::add_listener(&broker.home);
        broker
    }

    pub(crate) fn start_again(&mut self) {
        self.run("start", &[]);
        self.has_restarted = true;
    }

    pub(crate) fn kill(&self) {
        self.run("kill9", &[]);
    }

    fn run(&self, action: &str, args: &[&str]) -> String {
        let output = Command::new(&self.script).arg(action).arg(&self.home).args(args).output().unwrap();
        assert!(output.status.success(), "{action}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn client(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &self.address).set("group.id", "test").set("fetch.wait.max.ms", "10");
        config.set("reconnect.backoff.max.ms", "500");
        config
    }

    pub(crate) fn bridge(&self, store: &Store, name: &str) -> Bridge {
        Bridge::new(store).name(name).set("bootstrap.servers", &self.address)
    }

    pub(crate) fn admin(&self) -> AdminClient<DefaultClientContext> {
        self.client().create().unwrap()
    }

    pub(crate) fn create(&self, name: &str, partitions: i32, settings: &[(&str, &str)]) {
        let topic = NewTopic::new(name, partitions, TopicReplication::Fixed(1));
        let topic = settings.iter().fold(topic, |topic, (name, value)| topic.set(name, value));
        pollster::block_on(self.admin().create_topics([&topic], &AdminOptions::new())).unwrap()[0]
            .as_ref()
            .unwrap();
        self.wait_for_partitions(name, partitions);
    }

    pub(crate) fn add_partitions(&self, name: &str, total: i32) {
        let more = NewPartitions::new(name, total as usize);
        pollster::block_on(self.admin().create_partitions([&more], &AdminOptions::new())).unwrap()[0]
            .as_ref()
            .unwrap();
        self.wait_for_partitions(name, total);
    }

    pub(crate) fn delete(&self, name: &str) {
        pollster::block_on(self.admin().delete_topics(&[name], &AdminOptions::new())).unwrap()[0]
            .as_ref()
            .unwrap();
        self.wait_for_partitions(name, 0);
    }

    pub(crate) fn delete_records(&self, name: &str, before: Offset) {
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_offset(name, 0, before).unwrap();
        let done = pollster::block_on(self.admin().delete_records(&offsets, &AdminOptions::new())).unwrap();
        done.elements()[0].error().unwrap();
    }

    fn wait_for_partitions(&self, name: &str, count: i32) {
        let client: BaseConsumer = self.client().create().unwrap();
        while client.fetch_metadata(Some(name), ANSWER).unwrap().topics()[0].partitions().len()
            != count as usize
        {}
        while (0..count).any(|partition| client.fetch_watermarks(name, partition, ANSWER).is_err()) {}
    }

    /// Sends records, outside of transactions. The words of `text` are their values, or `key=value`.
    pub(crate) fn write(&self, topic: &str, partition: i32, text: &str) {
        let producer: ThreadedProducer<DefaultProducerContext> =
            self.client().set("enable.idempotence", "true").create().unwrap();
        for word in text.split(' ') {
            let (key, value) = word.split_once('=').map_or((None, word), |(key, value)| (Some(key), value));
            let record = BaseRecord { key, ..BaseRecord::to(topic).partition(partition).payload(value) };
            producer.send(record).map_err(|(error, _)| error).unwrap();
        }
        producer.flush(ANSWER).unwrap();
    }

    /// Overwrites bytes in the first segment of a partition, and leaves the checksum of their batch as it is.
    pub(crate) fn overwrite(&self, partition: &str, old: &[u8], new: &[u8]) {
        let path = self.home.join(format!("data/{partition}/00000000000000000000.log"));
        let segment = fs::read(&path).unwrap();
        let start = segment.windows(old.len()).position(|bytes| bytes == old).unwrap();
        let mut file = fs::OpenOptions::new().write(true).open(path).unwrap();
        file.seek(SeekFrom::Start(start as u64)).unwrap();
        file.write_all(new).unwrap();
    }

    /// Returns the committed values of a topic, with spaces between them and ` | ` between the partitions.
    pub(crate) fn values(&self, topic: &str) -> String {
        crate::common::text(&in_kafka(&self.client(), topic, Offset::Beginning))
    }

    /// Returns those that a consumer of this group gets.
    pub(crate) fn unread(&self, group: &str, topic: &str) -> String {
        let mut client = self.client();
        client.set("group.id", group).set("auto.offset.reset", "error");
        crate::common::text(&in_kafka(&client, topic, Offset::Stored))
    }
}
