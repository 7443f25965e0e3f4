//! Generates random directories that logstead wrote. A seed decides what happens to the store and how it
//! ends.
//!
//! The directories are written on the simulated disk, where syncs are fast and power cuts are possible. Then
//! they are copied to the real disk for Kafka's classes.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::writing::TimestampType;
use logstead::{
    Acks, CleanupPolicy, Compression, Durability, Header, ProducerConfig, Record, Store, StoreOptions, Topic,
    TopicConfig,
};
use serde_json::json;

use crate::common::{Random, codecs, manual};
use crate::dump::{json_bytes, json_text};
use crate::support::oracle::compare;

const ROOT: &str = "/s/data";
/// A copy made by `Store::checkpoint`.
const COPY: &str = "/s/copy";
const T0: i64 = 1_700_000_000_000;

/// What a directory is meant to test. It depends on the seed, so that consecutive seeds cover all kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Plain,
    Codecs,
    HeadersAndNulls,
    OddTimes,
    SmallSegments,
    FullIndexes,
    AppendTime,
    TopicCodec,
    ManyPartitions,
    Producers,
    Large,
    PageCache,
    Reopened,
    Altered,
    MadeAnew,
    Copied,
    /// Records were deleted at the start, up to the middle of a segment.
    Trimmed,
    /// The log was compacted more than once.
    Compacted,
    /// A process died, and the next one recovered the store.
    KilledRecovered,
    /// The directory as a killed process left it.
    Killed,
    /// The power was cut, and the next start recovered the store.
    CrashedRecovered,
    /// The directory as the power cut left it.
    Crashed,
}

/// All kinds, in the order of the seeds.
pub(crate) const KINDS: [Kind; 22] = [
    Kind::Plain,
    Kind::Codecs,
    Kind::HeadersAndNulls,
    Kind::OddTimes,
    Kind::SmallSegments,
    Kind::FullIndexes,
    Kind::AppendTime,
    Kind::TopicCodec,
    Kind::ManyPartitions,
    Kind::Producers,
    Kind::Large,
    Kind::PageCache,
    Kind::Reopened,
    Kind::Altered,
    Kind::MadeAnew,
    Kind::Copied,
    Kind::Trimmed,
    Kind::Compacted,
    Kind::KilledRecovered,
    Kind::Killed,
    Kind::CrashedRecovered,
    Kind::Crashed,
];

/// How complete the files of a directory must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Closed cleanly. Each segment was written without a restart, so even the places of its index entries
    /// are known.
    ClosedAtOnce,
    /// Closed cleanly.
    Closed,
    /// A process died. Everything that it wrote exists.
    Killed,
    /// The power was cut. Anything can follow the synced data.
    Crashed,
}

/// A generated directory and the records that were sent to it.
pub(crate) struct Story {
    pub(crate) seed: u64,
    pub(crate) kind: Kind,
    pub(crate) state: State,
    disk: SimDisk,
    root: &'static str,
    clock: ManualClock,
    random: Random,
    word: String,
    topics: BTreeMap<String, TopicConfig>,
    /// The records by partition and offset, and whether each must survive a crash.
    sent: BTreeMap<(String, i64), (String, bool)>,
    /// The offset of the newest record of each key, in compacted topics.
    youngest: BTreeMap<(String, Option<Vec<u8>>), i64>,
}

/// Generates the directory for a seed.
pub(crate) fn tell(seed: u64) -> Story {
    tell_as(seed, "")
}

/// Does the same with topic names that begin with `word`.
pub(crate) fn tell_as(seed: u64, word: &str) -> Story {
    let kind = KINDS[(seed % KINDS.len() as u64) as usize];
    let mut story = Story {
        seed,
        kind,
        state: State::ClosedAtOnce,
        disk: SimDisk::new(seed),
        root: ROOT,
        clock: ManualClock::new(T0 as u64),
        random: Random(seed),
        word: word.to_owned(),
        topics: BTreeMap::new(),
        sent: BTreeMap::new(),
        youngest: BTreeMap::new(),
    };
    story.go();
    story
}

impl Story {
    pub(crate) fn name(&self) -> String {
        format!("{}-{:?}", self.seed, self.kind)
    }

    #[cfg(feature = "cli")]
    pub(crate) fn topic_names(&self) -> Vec<String> {
        self.topics.keys().cloned().collect()
    }

    /// How to generate this directory again.
    pub(crate) fn replay(&self) -> String {
        format!("{:?}, replay with LOGSTEAD_SEED={}", self.kind, self.seed)
    }

    /// Copies the directory to the real disk. Writes the settings that Kafka's checks need next to it.
    pub(crate) fn put(&self, home: &Path) -> PathBuf {
        let dir = home.join(self.name());
        put(&self.disk, Path::new(self.root), &dir);
        let topics: BTreeMap<&String, _> = self
            .topics
            .iter()
            .map(|(name, config)| {
                let all: BTreeMap<&str, String> = config.properties().into_iter().collect();
                let wanted = ["index.interval.bytes", "segment.index.bytes", "segment.bytes"];
                (name, wanted.map(|name| (name, all[name].clone())).into_iter().collect::<BTreeMap<_, _>>())
            })
            .collect();
        let now = self.now();
        let settings = json!({ "now": now, "topics": topics }).to_string();
        std::fs::write(home.join(format!("{}.oracle.json", self.name())), settings).unwrap();
        dir
    }

    /// Recovers a copy of the directory on the real disk and returns its path.
    pub(crate) fn put_recovered(&self, home: &Path) -> PathBuf {
        let disk = self.disk.kill();
        self.options().disk(&disk).open(self.root).unwrap().close().unwrap();
        let dir = home.join(format!("{}-recovered", self.name()));
        put(&disk, Path::new(self.root), &dir);
        let settings = home.join(format!("{}.oracle.json", self.name()));
        std::fs::copy(settings, home.join(format!("{}-recovered.oracle.json", self.name()))).unwrap();
        dir
    }

    /// Compares the lines of a reader with the sent records.
    pub(crate) fn check(&self, lines: &[String]) -> Result<(), String> {
        if self.kind == Kind::Compacted {
            let sent: HashSet<&String> = self.sent.values().map(|(line, _)| line).collect();
            if let Some(line) = lines.iter().find(|line| !sent.contains(line)) {
                return Err(format!("nobody sent this: {line}"));
            }
        }
        let powerless = self.kind == Kind::Compacted
            || self.state == State::Crashed
            || self.kind == Kind::CrashedRecovered;
        if !powerless {
            return compare(self.sent.values().map(|(line, _)| line), lines);
        }
        // After a power cut it is not known which records of the last step exist. Only those that must have
        // survived are checked.
        let found: HashSet<&String> = lines.iter().collect();
        let must = self.sent.values().filter(|(_, must)| *must).map(|(line, _)| line);
        match must.clone().find(|line| !found.contains(line)) {
            Some(line) => {
                Err(format!("of {} records that must be there this is missing: {line}", must.count()))
            }
            None => Ok(()),
        }
    }

    fn now(&self) -> i64 {
        use logstead::clock::Clock;
        self.clock.now_ms()
    }

    fn options(&self) -> StoreOptions {
        manual(&self.clock)
    }

    fn open(&self) -> Store {
        self.options().disk(&self.disk).open(ROOT).unwrap()
    }

    // ───────── what happens

    fn go(&mut self) {
        let store = self.open();
        self.create(&store);
        match self.kind {
            Kind::Reopened | Kind::Altered => self.sittings(store),
            Kind::MadeAnew => self.make_anew(&store),
            Kind::Copied => self.copy(&store),
            Kind::Trimmed => self.trim(&store),
            Kind::Compacted => self.compact(&store),
            Kind::KilledRecovered | Kind::Killed => self.die(store),
            Kind::CrashedRecovered | Kind::Crashed => self.lose_power(store),
            _ => {
                self.fill(&store);
                store.close().unwrap();
            }
        }
    }

    fn create(&mut self, store: &Store) {
        let count = if self.kind == Kind::ManyPartitions { 1 } else { 1 + self.random.below(3) };
        let names = ["orders", "t", "a.b_c-d", "metrics.raw-2"];
        for i in 0..count {
            let name = names[((self.seed + i) % names.len() as u64) as usize];
            let (name, config) = (format!("{}{name}", self.word), self.config());
            store.create_topic(&name, config.clone()).unwrap();
            self.topics.insert(name, config);
        }
    }

    fn config(&mut self) -> TopicConfig {
        let pick = |random: &mut Random, from: &[u64]| from[random.below(from.len() as u64) as usize];
        let random = &mut self.random;
        let partitions =
            if self.kind == Kind::ManyPartitions { 3 + random.below(9) } else { 1 + random.below(3) };
        let durability = if self.kind == Kind::PageCache { Durability::PageCache } else { Durability::Disk };
        let mut config = TopicConfig::default()
            .partitions(partitions as u32)
            .durability(durability)
            .segment_bytes(pick(random, &[3_000, 8_000, 30_000, 1 << 20]))
            .index_interval_bytes(pick(random, &[0, 100, 700, 4_096]))
            // Kafka must ignore the files of the index.
            .index_keys(random.one_in(2));
        match self.kind {
            Kind::SmallSegments => config = config.segment_bytes(400 + random.below(1_500)),
            Kind::FullIndexes => {
                config = config.index_interval_bytes(50).segment_index_bytes(24 + random.below(200));
            }
            Kind::AppendTime => config = config.timestamp_type(TimestampType::LogAppendTime),
            Kind::TopicCodec => {
                let codecs = codecs();
                config = config.compression(codecs[random.below(codecs.len() as u64) as usize]);
            }
            Kind::Compacted => {
                config =
                    config.cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(2_000 + random.below(8_000));
            }
            Kind::Large => config = config.segment_bytes(1 << 20).index_interval_bytes(4_096),
            _ => {}
        }
        config
    }

    /// Appends to one topic after the other.
    fn fill(&mut self, store: &Store) {
        let steps = if self.kind == Kind::Large { 25 } else { 10 + self.random.below(40) };
        for _ in 0..steps {
            self.step(store);
        }
    }

    fn step(&mut self, store: &Store) {
        self.clock.advance(std::time::Duration::from_millis(self.random.below(3_000)));
        let names: Vec<String> = self.topics.keys().cloned().collect();
        let name = &names[self.random.below(names.len() as u64) as usize];
        let topic = store.topic(name).unwrap();
        match self.kind {
            Kind::Producers | Kind::ManyPartitions => self.send(store, &topic),
            _ if self.random.one_in(3) => self.send(store, &topic),
            _ => self.append(&topic),
        }
        if self.random.one_in(6) {
            store.maintain().unwrap();
        }
    }

    /// Appends one batch.
    fn append(&mut self, topic: &Topic) {
        let p = self.random.below(topic.partitions().into()) as i32;
        let parts: Vec<Parts> = (0..1 + self.random.below(self.batch_max())).map(|_| self.parts()).collect();
        let headers: Vec<Vec<Header<'_>>> = parts.iter().map(Parts::headers).collect();
        let records = parts.iter().zip(&headers).map(|(parts, headers)| parts.record(topic, headers));
        let acks = if self.random.one_in(3) { Acks::Leader } else { Acks::All };
        let receipt = match topic.partition(p).unwrap().append(records, None, acks) {
            Ok(receipt) => receipt,
            // The batch is larger than a segment.
            Err(error) => {
                assert!(matches!(error.kind(), logstead::ErrorKind::RecordTooLarge { .. }), "{error}");
                return;
            }
        };
        let must = acks == Acks::All
            && topic.config().properties().contains(&("logstead.durability", "disk".into()));
        for (offset, parts) in receipt.offsets.zip(&parts) {
            self.note(topic, p, offset, self.now(), parts, must);
        }
    }

    /// Sends records through a producer.
    fn send(&mut self, store: &Store, topic: &Topic) {
        let codecs = codecs();
        let codec = match self.kind {
            Kind::Plain => Compression::None,
            _ => codecs[self.random.below(codecs.len() as u64) as usize],
        };
        let acks = if self.random.one_in(3) { Acks::Leader } else { Acks::All };
        let size = [1, 500, 16 << 10][self.random.below(3) as usize];
        let config = ProducerConfig::default()
            .acks(acks)
            .compression(codec)
            .batch_size(size)
            .linger(Duration::from_secs(60));
        let producer = store.producer_with(config).unwrap();
        let must = acks == Acks::All
            && topic.config().properties().contains(&("logstead.durability", "disk".into()));
        let parts: Vec<Parts> =
            (0..1 + self.random.below(3 * self.batch_max())).map(|_| self.parts()).collect();
        let mut sent = Vec::new();
        for parts in &parts {
            let headers = parts.headers();
            let mut record = parts.record(topic, &headers);
            if self.random.one_in(4) {
                record = record.partition(self.random.below(topic.partitions().into()) as i32);
            }
            match producer.send(record) {
                Ok(delivery) => sent.push((delivery, parts)),
                Err(error) => {
                    assert!(matches!(error.kind(), logstead::ErrorKind::RecordTooLarge { .. }), "{error}");
                }
            }
        }
        producer.flush().unwrap();
        for (delivery, parts) in sent {
            let receipt = delivery.wait().unwrap();
            self.note(topic, receipt.partition, receipt.offset, receipt.timestamp_ms, parts, must);
        }
        producer.close().unwrap();
    }

    fn note(&mut self, topic: &Topic, partition: i32, offset: i64, now: i64, parts: &Parts, must: bool) {
        let append_time =
            topic.config().properties().contains(&("message.timestamp.type", "LogAppendTime".into()));
        let (kind, time) = if append_time { ("LogAppendTime", now) } else { ("CreateTime", parts.time) };
        let partition = format!("{}-{partition}", topic.name());
        let line = parts.line(&partition, offset, time, kind);
        let mut must = must;
        if self.kind == Kind::Compacted {
            // A tombstone can be removed after `delete.retention.ms`.
            must = parts.value.is_some();
            let before = self.youngest.insert((partition.clone(), parts.key.clone()), offset);
            if let Some((_, older)) = before.and_then(|at| self.sent.get_mut(&(partition.clone(), at))) {
                *older = false;
            }
        }
        self.sent.insert((partition, offset), (line, must));
    }

    fn batch_max(&self) -> u64 {
        if self.kind == Kind::Large { 30 } else { 8 }
    }

    fn parts(&mut self) -> Parts {
        let now = self.now();
        let random = &mut self.random;
        let time = match (self.kind, random.below(6)) {
            (Kind::OddTimes, 0) => -1,
            (Kind::OddTimes, 1) => random.below(3) as i64,
            (Kind::OddTimes, 2) => now + random.below(1_000_000) as i64,
            (Kind::OddTimes, 3) => now - random.below(1_000_000) as i64,
            (Kind::OddTimes, 4) => T0,
            (_, 5) => now - random.below(2_000) as i64,
            _ => now,
        };
        let nulls = if self.kind == Kind::HeadersAndNulls { 3 } else { 12 };
        let value_max = match (self.kind, random.below(8)) {
            (Kind::Large, 0) => 60_000,
            (Kind::Large, _) => 3_000,
            (Kind::SmallSegments, _) => 40,
            (_, 0) => 900,
            (_, 1) => 0,
            _ => 60,
        };
        // A compacted topic accepts only records with a key.
        let key = (self.kind == Kind::Compacted || !random.one_in(nulls)).then(|| match random.below(12) {
            0 => Vec::new(),
            n => format!("key-{}", random.below(20 * n)).into_bytes(),
        });
        let value = (!random.one_in(nulls)).then(|| bytes(random, value_max));
        let names = ["trace", "", "größe", "quote\"\\\n", "trace"];
        let headers = if random.one_in(nulls) { random.below(5) } else { 0 };
        let headers = (0..headers)
            .map(|_| {
                let name = names[random.below(names.len() as u64) as usize];
                (name, (!random.one_in(4)).then(|| bytes(random, 20)))
            })
            .collect();
        Parts { time, key, value, headers }
    }

    // ───────── how it ends

    fn sittings(&mut self, mut store: Store) {
        self.state = State::Closed;
        for _ in 0..1 + self.random.below(3) {
            self.fill(&store);
            match self.random.below(3) {
                0 => {
                    self.disk = self.disk.kill();
                    std::mem::forget(store);
                }
                _ => store.close().unwrap(),
            }
            store = self.open();
            if self.kind == Kind::Altered {
                self.alter(&store);
            }
        }
        self.fill(&store);
        store.close().unwrap();
    }

    fn alter(&mut self, store: &Store) {
        for (name, before) in self.topics.clone() {
            if self.random.one_in(3) {
                continue;
            }
            let topic = store.topic(&name).unwrap();
            let partitions = topic.partitions() + self.random.below(2) as u32;
            // Kafka's checks use one set of index settings per topic, so only other settings are changed.
            let config = before
                .partitions(partitions)
                .segment_bytes(2_000 + self.random.below(30_000))
                .durability(if self.random.one_in(3) { Durability::PageCache } else { Durability::Disk });
            store.update_topic(&name, config.clone()).unwrap();
            self.topics.insert(name, config);
        }
    }

    fn make_anew(&mut self, store: &Store) {
        self.fill(store);
        let name = self.topics.keys().next().unwrap().clone();
        store.delete_topic(&name).unwrap();
        self.sent.retain(|(partition, _), _| partition.rsplit_once('-').unwrap().0 != name);
        let config = self.config();
        store.create_topic(&name, config.clone()).unwrap();
        self.topics.insert(name, config);
        self.fill(store);
        store.clone().close().unwrap();
    }

    fn copy(&mut self, store: &Store) {
        self.disk.set_hard_links(self.random.one_in(2));
        for _ in 0..1 + self.random.below(3) {
            self.fill(store);
            store.checkpoint(COPY).unwrap();
        }
        (self.root, self.state) = (COPY, State::Closed);
        store.clone().close().unwrap();
    }

    fn trim(&mut self, store: &Store) {
        for _ in 0..3 {
            self.fill(store);
            let topics: Vec<(String, u32)> = self
                .topics
                .keys()
                .map(|name| (name.clone(), store.topic(name).unwrap().partitions()))
                .collect();
            for (name, partitions) in topics {
                let p = self.random.below(partitions.into()) as i32;
                let end = store.topic(&name).unwrap().partition(p).unwrap().try_high_watermark().unwrap();
                let before = self.random.below(end as u64 + 1) as i64;
                let start = store.delete_records(&name, p, before).unwrap();
                let of_it = format!("{name}-{p}");
                self.sent.retain(|(partition, offset), _| *partition != of_it || *offset >= start);
            }
        }
        self.state = State::Closed;
        store.clone().close().unwrap();
    }

    fn compact(&mut self, store: &Store) {
        for _ in 0..1 + self.random.below(3) {
            self.fill(store);
            for name in self.topics.keys() {
                store.compact_now(name).unwrap();
            }
        }
        self.fill(store);
        self.state = State::Closed;
        store.clone().close().unwrap();
    }

    fn die(&mut self, store: Store) {
        self.fill(&store);
        self.disk = self.disk.kill();
        std::mem::forget(store);
        self.state = State::Killed;
        if self.kind == Kind::KilledRecovered {
            let store = self.open();
            self.fill(&store);
            store.close().unwrap();
            self.state = State::Closed;
        }
    }

    fn lose_power(&mut self, store: Store) {
        self.fill(&store);
        // The power can be cut at each operation from here on.
        self.disk.record_states(true);
        let mut acked = vec![(self.disk.op_count(), self.sent.clone())];
        for _ in 0..2 + self.random.below(6) {
            self.step(&store);
            acked.push((self.disk.op_count(), self.sent.clone()));
        }
        let points = self.disk.crash_points();
        std::mem::forget(store);
        let point = &points[self.random.below(points.len() as u64) as usize];
        let states: Vec<SimDisk> = point.states(40, self.random.next()).collect();
        self.disk = states[self.random.below(states.len() as u64) as usize].clone();
        let known = acked.into_iter().rev().find(|(op, _)| *op <= point.op());
        self.sent = known.map(|(_, sent)| sent).unwrap_or_default();
        self.state = State::Crashed;
        if self.kind == Kind::CrashedRecovered {
            self.sent.retain(|_, (_, must)| *must);
            let store = self.open();
            self.fill(&store);
            store.close().unwrap();
            self.state = State::Closed;
        }
    }
}

/// Copies a directory of the simulated disk to the real one.
fn put(disk: &SimDisk, root: &Path, dir: &Path) {
    for file in disk.files() {
        let Ok(name) = file.strip_prefix(root) else { continue };
        let to = dir.join(name);
        std::fs::create_dir_all(to.parent().unwrap()).unwrap();
        std::fs::write(to, disk.read_file(&file).unwrap()).unwrap();
    }
}

/// The fields of a record.
struct Parts {
    time: i64,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(&'static str, Option<Vec<u8>>)>,
}

impl Parts {
    fn headers(&self) -> Vec<Header<'_>> {
        self.headers.iter().map(|(key, value)| Header { key, value: value.as_deref() }).collect()
    }

    fn record<'a>(&'a self, topic: &'a Topic, headers: &'a [Header<'a>]) -> Record<'a> {
        let mut record = Record::to(topic).headers(headers).timestamp_ms(self.time);
        if let Some(key) = &self.key {
            record = record.key(key);
        }
        if let Some(value) = &self.value {
            record = record.value(value);
        }
        record
    }

    /// The record in the format of Kafka's tools.
    fn line(&self, partition: &str, offset: i64, time: i64, kind: &str) -> String {
        let mut line =
            format!(r#"{{"type":"record","partition":"{partition}","offset":{offset},"timestamp":{time},"#);
        line += r#""key":"#;
        json_bytes(&mut line, self.key.as_deref());
        line += r#","value":"#;
        json_bytes(&mut line, self.value.as_deref());
        line += r#","headers":["#;
        for (i, (key, value)) in self.headers.iter().enumerate() {
            line += if i == 0 { "[" } else { ",[" };
            json_text(&mut line, key);
            line.push(',');
            json_bytes(&mut line, value.as_deref());
            line.push(']');
        }
        line + &format!(r#"],"timestamp_type":"{kind}","committed":true}}"#)
    }
}

/// Up to `max` bytes, either random or compressible.
fn bytes(random: &mut Random, max: u64) -> Vec<u8> {
    let len = random.below(max + 1);
    let noise = random.one_in(2);
    (0..len).map(|i| if noise { random.next() as u8 } else { b"{\"key\": 12}"[i as usize % 11] }).collect()
}
