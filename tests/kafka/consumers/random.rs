//! Makes random scripts. Each call is carried out with logstead at once, so the next one can use offsets that exist.
//! The scripts leave out the calls that `docs/kafka.md` lists as refused or different.

use std::collections::BTreeMap;

use logstead::IsolationLevel;
use serde_json::{Value, json};

use super::player::{Player, assignment, partition};
use crate::common::Random;

const CALLS: usize = 90;
/// The topic `c` is compacted.
const TOPICS: [&str; 2] = ["a", "c"];
/// Each compaction sends a record that is this much younger than the last such one: see `ConsumerScript.java`.
const ROLL_MS: i64 = 20_000_000_000_000;

/// What the script has done with a consumer.
#[derive(Clone, Default)]
struct Reader {
    is_subscribed: bool,
    commits_automatically: bool,
    starts_at_end: bool,
    /// How many partitions the store had at its last poll.
    partitions_at_poll: usize,
    /// Its last known positions.
    positions: Value,
    /// Its positions at each of its commits.
    committed: Vec<Value>,
}

struct Writer {
    random: Random,
    player: Player,
    calls: Vec<Value>,
    readers: BTreeMap<i64, Reader>,
    /// The open transactions, each with its first offset in each partition.
    transactions: BTreeMap<i64, BTreeMap<String, i64>>,
    records: i64,
    compactions: i64,
}

pub(super) fn script(seed: u64) -> Value {
    let mut writer = Writer {
        random: Random(seed),
        player: Player::new(),
        calls: Vec::new(),
        readers: BTreeMap::new(),
        transactions: BTreeMap::new(),
        records: 0,
        compactions: 0,
    };
    TOPICS.into_iter().for_each(|topic| writer.create(topic));
    while writer.calls.len() < CALLS {
        writer.step();
    }
    json!({"name": format!("LOGSTEAD_SEED={seed}"), "calls": writer.calls})
}

impl Writer {
    fn call(&mut self, call: Value) -> Value {
        let answer = self.player.answer(&call);
        let positions = match call["call"].as_str().unwrap() {
            "poll" => &answer[1],
            name if name.starts_with("seek") || name == "positions" => &answer,
            _ => &Value::Null,
        };
        if positions.is_object() {
            let reader = self.readers.get_mut(&call["consumer"].as_i64().unwrap()).unwrap();
            reader.positions = positions.clone();
            if call["call"] == "poll" {
                reader.partitions_at_poll = self.player.partitions().len();
            }
        }
        self.calls.push(call);
        answer
    }

    fn below(&mut self, n: i64) -> i64 {
        self.random.below(n as u64) as i64
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len() as i64) as usize].clone()
    }

    fn start_and_end(&self, name: &str) -> (i64, i64) {
        let (topic, number) = partition(name);
        let partition = self.player.store.topic(topic).unwrap().partition(number).unwrap();
        (partition.try_log_start_offset().unwrap(), partition.try_high_watermark().unwrap())
    }

    fn offset_in(&mut self, name: &str) -> i64 {
        self.below(self.start_and_end(name).1 + 1)
    }

    /// Lowers the offset for a deletion until the last deleted offset has a committed record.
    fn after_a_record(&self, name: &str, before: i64) -> i64 {
        let (topic, number) = partition(name);
        let partition = self.player.store.topic(topic).unwrap().partition(number).unwrap();
        let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
        (1..=before).rfind(|before| !matches!(partition.get(before - 1), Ok(None))).unwrap_or(0)
    }

    /// Times rise, but not strictly. They are older than every marker.
    fn time(&mut self, record: i64) -> i64 {
        1_000 + record * 10 + self.below(60)
    }

    fn step(&mut self) {
        let (at, topic) = (self.pick(&self.player.partitions()), self.pick(&TOPICS));
        let (consumer, txn) = (self.below(2), self.below(2));
        match self.below(100) {
            0..13 => self.send(&at, None),
            13..25 => self.send(&at, Some(txn)),
            25..32 if self.transactions.contains_key(&txn) => self.end(txn, json!({})),
            32..35 => {
                let before = self.offset_in(&at) + i64::from(self.random.one_in(6));
                // An open transaction keeps its records.
                let before = self
                    .transactions
                    .values()
                    .filter_map(|first| first.get(&at).copied())
                    .fold(before, i64::min);
                let before = self.after_a_record(&at, before);
                self.call(json!({"call": "delete", "partition": at, "before": before}));
            }
            35..38 => self.compact(),
            38..40 => {
                let partitions = self.player.store.topic(topic).unwrap().partitions() + 1;
                self.call(json!({"call": "grow", "topic": topic, "partitions": partitions}));
            }
            40 => self.create(topic),
            41..43 => {
                let offsets = json!({&at: [self.offset_in(&at), 0]});
                self.call(json!({"call": "commit_group", "offsets": offsets}));
            }
            _ if self.readers.contains_key(&consumer) => self.use_consumer(consumer, at),
            _ => self.open(consumer),
        }
    }

    fn create(&mut self, topic: &str) {
        self.end_all();
        Vec::from_iter(self.readers.keys().copied()).into_iter().for_each(|consumer| self.close(consumer));
        let partitions = 1 + self.below(2);
        self.call(
            json!({"call": "create", "topic": topic, "partitions": partitions, "compacted": topic == "c"}),
        );
    }

    fn next_record(&mut self, key: &str) -> Value {
        self.records += 1;
        json!([key, self.records.to_string(), self.time(self.records)])
    }

    fn send(&mut self, at: &str, txn: Option<i64>) {
        let mut records = Vec::new();
        for _ in 0..=self.below(4) {
            let key = format!("k{}", self.below(4));
            records.push(self.next_record(&key));
        }
        let offsets = self.call(json!({"call": "send", "partition": at, "txn": txn, "records": records}));
        if let Some(txn) = txn {
            let first = offsets[0].as_i64().unwrap();
            self.transactions.entry(txn).or_default().entry(at.to_owned()).or_insert(first);
        }
    }

    /// `call` may name a consumer and offsets.
    fn end(&mut self, txn: i64, mut call: Value) {
        self.transactions.remove(&txn);
        // Unlike in Kafka, an abort would rewind a consumer whose positions it has.
        let has_positions = call["consumer"].is_i64() && !call["offsets"].is_object();
        let commits = has_positions || !self.random.one_in(3);
        (call["call"], call["txn"], call["commit"]) = (json!("end"), json!(txn), json!(commits));
        self.call(call);
    }

    fn end_all(&mut self) {
        self.transactions.clone().into_keys().for_each(|txn| self.end(txn, json!({})));
    }

    fn compact(&mut self) {
        // With an open transaction, the result depends on where the segments end.
        self.end_all();
        let mut partitions = self.player.partitions();
        partitions
            .retain(|name| name.starts_with('c') && self.start_and_end(name).0 < self.start_and_end(name).1);
        self.compactions += 1;
        let at = self.compactions * ROLL_MS;
        self.call(json!({"call": "compact", "topic": "c", "partitions": partitions, "at": at}));
    }

    fn has_member(&self) -> bool {
        self.readers.values().any(|reader| reader.is_subscribed)
    }

    fn open(&mut self, consumer: i64) {
        // Which of several members gets a partition depends on their ids, so the group has one at most.
        let is_subscribed = !self.has_member() && !self.random.one_in(3);
        let commits_automatically = !is_subscribed && self.random.one_in(4);
        let reset = self.pick(&["earliest", "latest", "none"][..if is_subscribed { 2 } else { 3 }]);
        let (isolation, records) =
            (self.pick(&["read_committed", "read_uncommitted"]), self.pick(&[1, 3, 500]));
        let starts_at_end = reset == "latest";
        let reader = Reader { is_subscribed, commits_automatically, starts_at_end, ..Reader::default() };
        self.readers.insert(consumer, reader);
        self.call(json!({
            "call": "open", "consumer": consumer, "reset": reset, "isolation": isolation, "records": records,
            "auto": commits_automatically,
        }));
        if is_subscribed {
            let topics = self.pick(&[&TOPICS[..], &TOPICS[..1], &TOPICS[1..]]);
            self.call(json!({"call": "subscribe", "consumer": consumer, "topics": topics}));
            self.fix_start(consumer, "poll");
        } else {
            self.assign(consumer);
        }
    }

    fn assign(&mut self, consumer: i64) {
        let mut partitions = self.player.partitions();
        let one = self.pick(&partitions);
        partitions.retain(|name| *name == one || self.random.one_in(2));
        self.readers.get_mut(&consumer).unwrap().positions = Value::Null;
        self.call(json!({"call": "assign", "consumer": consumer, "partitions": partitions}));
        self.fix_start(consumer, "positions");
    }

    /// Makes Kafka read the end now, as logstead has done.
    fn fix_start(&mut self, consumer: i64, call: &str) {
        if self.readers[&consumer].starts_at_end {
            self.call(json!({"call": call, "consumer": consumer}));
        }
    }

    fn close(&mut self, consumer: i64) {
        self.readers.remove(&consumer);
        self.call(json!({"call": "close", "consumer": consumer}));
    }

    fn use_consumer(&mut self, consumer: i64, any: String) {
        let reader = self.readers[&consumer].clone();
        let assigned = assignment(&self.player.consumers[&consumer]);
        let assigned: Vec<String> =
            assigned.iter().map(|(topic, number)| format!("{topic}-{number}")).collect();
        let at = if assigned.is_empty() || self.random.one_in(12) { any } else { self.pick(&assigned) };
        let record = self.below(self.records + 1);
        let has_committed = assigned.iter().all(|name| self.player.committed().get(name).is_some());
        let mut call = match self.below(100) {
            _ if assigned.is_empty() => json!({"call": "poll"}),
            0..28 => json!({"call": "poll"}),
            28..52 => return self.commit(consumer, &assigned),
            52..60 if !reader.committed.is_empty() => return self.repeat(consumer, &assigned),
            52..64 => json!({"call": "seek", "partition": at, "offset": self.offset_in(&at)}),
            64..66 if !reader.commits_automatically => {
                // Which of two errors is returned is not compared.
                let lowest = if assigned.contains(&at) { -1 } else { 0 };
                let offset = self.pick(&[lowest, self.start_and_end(&at).1 + 2]);
                json!({"call": "seek", "partition": at, "offset": offset})
            }
            // Unlike in Kafka, a seek of all partitions would also move those that the member has not received yet.
            66..77 if reader.is_subscribed && reader.partitions_at_poll != self.player.partitions().len() => {
                json!({"call": "poll"})
            }
            66..69 => json!({"call": "seek_to_beginning"}),
            69..73 => json!({"call": "seek_to_end"}),
            73..77 => json!({"call": "seek_to_time", "at": self.time(record)}),
            77..80 if has_committed => json!({"call": "seek_to_committed"}),
            80..83 => json!({"call": "pause", "partition": at}),
            83..87 => json!({"call": "resume", "partition": at}),
            87..90 => json!({"call": "time", "partition": at, "at": self.time(record)}),
            90..93 if !reader.is_subscribed => return self.assign(consumer),
            93..96 => return self.close(consumer),
            _ => json!({"call": "ends"}),
        };
        call["consumer"] = json!(consumer);
        self.call(call);
    }

    /// Goes back to the positions of an earlier commit, and commits again.
    fn repeat(&mut self, consumer: i64, assigned: &[String]) {
        let earlier = self.pick(&self.readers[&consumer].committed.clone());
        for name in assigned.iter().filter(|name| earlier[name].is_i64()) {
            self.call(
                json!({"call": "seek", "consumer": consumer, "partition": name, "offset": earlier[name]}),
            );
        }
        self.commit(consumer, assigned);
    }

    fn commit(&mut self, consumer: i64, assigned: &[String]) {
        if self.readers[&consumer].positions.is_null() {
            self.call(json!({"call": "positions", "consumer": consumer}));
        }
        let reader = self.readers[&consumer].clone();
        let is_valid =
            |name: &String| reader.positions[name].as_i64().is_some_and(|p| p <= self.start_and_end(name).1);
        let mut call = json!({"consumer": consumer});
        let mut is_refused = !reader.is_subscribed && self.has_member();
        if assigned.iter().all(is_valid) && !self.random.one_in(4) {
            self.readers.get_mut(&consumer).unwrap().committed.push(reader.positions);
        } else {
            let (at, metadata) = (self.pick(assigned), self.pick(&[0, 0, 0, 3, 3, 5_000]));
            // Which of two errors is returned is not compared.
            let metadata = if is_refused { 0 } else { metadata };
            is_refused |= metadata > 4_096;
            call["offsets"] = json!({&at: [self.offset_in(&at), metadata]});
        }
        if !is_refused && !reader.commits_automatically && self.random.one_in(3) {
            let txn = self.below(2);
            return self.end(txn, call);
        }
        (call["call"], call["sync"]) = (json!("commit"), json!(self.random.one_in(2)));
        self.call(call);
    }
}
