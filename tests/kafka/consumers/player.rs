//! Carries out the calls of a script with logstead. `ConsumerScript.java` does the same with Kafka's clients, and
//! `tests/kafka/oracle/README.md` lists the calls.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::groups::OffsetAndMetadata;
use logstead::testing::SimDisk;
use logstead::{
    Consumer, ConsumerConfig, Error, ErrorKind, Producer, Record, Result, Store, TopicConfig, Transaction,
};
use serde_json::{Map, Value, json};

use crate::common::manual;

pub(super) struct Player {
    pub(super) store: Store,
    producer: Producer,
    /// Those of all transactions so far.
    producers: Vec<Producer>,
    pub(super) consumers: BTreeMap<i64, Consumer>,
    transactions: BTreeMap<i64, Transaction>,
    /// The number of partitions of each topic.
    topics: BTreeMap<String, i64>,
}

impl Player {
    pub(super) fn new() -> Player {
        let store =
            manual(&ManualClock::new(1_800_000_000_000)).disk(&SimDisk::new(1)).open("/data").unwrap();
        let producer = store.producer().unwrap();
        Player {
            store,
            producer,
            producers: Vec::new(),
            consumers: BTreeMap::new(),
            transactions: BTreeMap::new(),
            topics: BTreeMap::new(),
        }
    }

    /// Returns the names of all partitions.
    pub(super) fn partitions(&self) -> Vec<String> {
        self.topics
            .iter()
            .flat_map(|(topic, count)| (0..*count).map(move |p| format!("{topic}-{p}")))
            .collect()
    }

    pub(super) fn answer(&mut self, call: &Value) -> Value {
        or_kind(self.try_answer(call))
    }

    fn try_answer(&mut self, call: &Value) -> Result<Value> {
        match text(&call["call"]) {
            "create" | "grow" => self.set_topic(call)?,
            "send" => return self.send(call),
            "end" => return Ok(json!([or_kind(self.end(call)), self.committed()])),
            "delete" => {
                let (topic, number) = partition(text(&call["partition"]));
                return Ok(json!(self.store.delete_records(topic, number, int(&call["before"]))?));
            }
            "compact" => {
                self.store.compact_now(text(&call["topic"]))?;
                for name in texts(&call["partitions"]) {
                    let record = json!([call["at"].to_string(), "roll", call["at"]]);
                    self.send(&json!({"partition": name, "records": [record]}))?;
                }
            }
            "commit_group" => {
                let committed = self.store.group("g").commit_offsets(offsets(call));
                return Ok(json!([or_kind(committed), self.committed()]));
            }
            "open" => {
                let config = ConsumerConfig::from_properties([
                    ("auto.offset.reset", text(&call["reset"])),
                    ("isolation.level", text(&call["isolation"])),
                    ("enable.auto.commit", &call["auto"].to_string()),
                    ("max.poll.records", &call["records"].to_string()),
                ])?;
                let config = config.keep_key_order(false);
                self.consumers.insert(int(&call["consumer"]), self.store.group("g").consumer_with(config)?);
            }
            "close" => {
                // Kafka's consumer only logs that its last commit was refused.
                let _ = self.consumers.remove(&int(&call["consumer"])).unwrap().close();
                return Ok(self.committed());
            }
            _ => return self.answer_of_consumer(call),
        }
        Ok(Value::Null)
    }

    fn answer_of_consumer(&mut self, call: &Value) -> Result<Value> {
        let all = self.partitions();
        let consumer = self.consumers.get_mut(&int(&call["consumer"])).unwrap();
        let (topic, number) = call["partition"].as_str().map(partition).unwrap_or_default();
        match text(&call["call"]) {
            "assign" => return consumer.assign(texts(&call["partitions"]).map(partition)).map(Value::from),
            "subscribe" => return consumer.subscribe(texts(&call["topics"])).map(Value::from),
            "poll" => return Ok(json!([or_kind(poll(consumer)), positions(consumer)])),
            "commit" => {
                let committed = match (call["offsets"].is_object(), call["sync"] == true) {
                    (true, true) => consumer.commit_offsets(offsets(call)),
                    (true, false) => consumer.commit_offsets_async(offsets(call)),
                    (false, true) => consumer.commit(),
                    (false, false) => consumer.commit_async(),
                };
                return Ok(json!([or_kind(committed), self.committed()]));
            }
            "ends" => {
                let asked = || all.iter().map(|name| partition(name));
                let ends =
                    consumer.beginning_offsets(asked())?.into_iter().zip(consumer.end_offsets(asked())?);
                return Ok(all.iter().zip(ends).map(|(name, ends)| (name, json!(ends))).collect());
            }
            "time" => return Ok(json!(consumer.offsets_for_times([(topic, number, int(&call["at"]))])?[0])),
            "pause" => consumer.pause(topic, number)?,
            "resume" => consumer.resume(topic, number)?,
            "seek" => consumer.seek(topic, number, int(&call["offset"]))?,
            "seek_to_beginning" => consumer.seek_to_beginning()?,
            "seek_to_end" => consumer.seek_to_end()?,
            "seek_to_committed" => consumer.seek_to_committed()?,
            "seek_to_time" => consumer.seek_to_time(int(&call["at"]))?,
            "positions" => {}
            other => panic!("unknown call {other}"),
        }
        Ok(positions(consumer))
    }

    fn set_topic(&mut self, call: &Value) -> Result<()> {
        let (name, count) = (text(&call["topic"]), int(&call["partitions"]));
        let existed = self.topics.insert(name.to_owned(), count).is_some();
        if call["call"] == "grow" {
            return self.store.update_topic(name, self.store.topic(name)?.config().partitions(count as u32));
        }
        if existed {
            self.store.delete_topic(name)?;
        }
        let policy = if call["compacted"] == true { "compact,delete" } else { "delete" };
        let config = TopicConfig::from_properties([("retention.ms", "-1"), ("cleanup.policy", policy)])?;
        self.store.create_topic(name, config.partitions(count as u32)).map(drop)
    }

    fn send(&mut self, call: &Value) -> Result<Value> {
        let (topic, number) = partition(text(&call["partition"]));
        let txn = call["txn"].as_i64();
        let begin = || begin(&self.store, &mut self.producers);
        let txn = txn.map(|txn| &*self.transactions.entry(txn).or_insert_with(begin));
        let send = |record: &Value| {
            let to = Record::to(topic).partition(number).timestamp_ms(int(&record[2]));
            let record = to.key(text(&record[0])).value(text(&record[1]));
            if let Some(txn) = txn { txn.send(record) } else { self.producer.send(record) }
        };
        let sent: Vec<_> = call["records"].as_array().unwrap().iter().map(send).collect::<Result<_>>()?;
        sent.into_iter().map(|delivery| Ok(delivery.wait()?.offset)).collect()
    }

    fn end(&mut self, call: &Value) -> Result<()> {
        let txn = self
            .transactions
            .remove(&int(&call["txn"]))
            .unwrap_or_else(|| begin(&self.store, &mut self.producers));
        if let Some(consumer) = call["consumer"].as_i64().map(|number| &self.consumers[&number]) {
            match call["offsets"].is_object() {
                true => txn.commit_offsets_of(&consumer.group_metadata()?, offsets(call))?,
                false => txn.commit_offsets(consumer)?,
            }
        }
        if call["commit"] == true {
            txn.commit()?
        } else {
            txn.abort()?
        }
        // Kafka's high watermark has passed the markers when its transaction is complete.
        self.partitions().iter().try_for_each(|name| {
            let partition = self.store.topic(partition(name).0)?.partition(partition(name).1)?;
            partition.wait_committed(partition.try_log_end_offset()?, None).map(drop)
        })
    }

    pub(super) fn committed(&self) -> Value {
        let all = self.store.group("g").committed().unwrap();
        all.into_iter()
            .map(|(at, offset)| (at.to_string(), json!([offset.offset, offset.metadata])))
            .collect()
    }
}

/// Each transaction has its own producer, because one that has aborted would refuse to commit positions.
fn begin(store: &Store, producers: &mut Vec<Producer>) -> Transaction {
    producers.push(store.producer().unwrap());
    producers.last().unwrap().begin().unwrap()
}

/// Polls until nothing more comes. Returns the records and the errors of each partition.
fn poll(consumer: &mut Consumer) -> Result<Value> {
    let (mut got, mut failed) = (BTreeMap::<String, Vec<String>>::new(), Vec::new());
    // Whether Kafka returns records before the error for a missing position depends on timing, so none are compared.
    for (topic, number) in assignment(consumer) {
        consumer.position(&topic, number)?;
    }
    loop {
        match consumer.poll(Duration::ZERO) {
            Ok(records) if records.is_empty() => break,
            Ok(records) => {
                for record in &records {
                    let [key, value] =
                        [record.key(), record.value()].map(|b| str::from_utf8(b.unwrap()).unwrap());
                    let line = format!("{} {key} {value} {}", record.offset(), record.timestamp_ms());
                    got.entry(format!("{}-{}", record.topic(), record.partition())).or_default().push(line);
                }
            }
            Err(error) => {
                let ErrorKind::OffsetOutOfRange { topic, partition, .. } = error.kind() else {
                    return Err(error);
                };
                got.entry(format!("{topic}-{partition}")).or_default().push(kind(&error));
                consumer.pause(topic, *partition)?;
                failed.push((topic.clone(), *partition));
            }
        }
    }
    failed.iter().try_for_each(|(topic, partition)| consumer.resume(topic, *partition))?;
    Ok(json!(got))
}

pub(super) fn assignment(consumer: &Consumer) -> Vec<(String, i32)> {
    consumer.assignment().map(|(topic, number)| (topic.to_owned(), number)).collect()
}

fn positions(consumer: &mut Consumer) -> Value {
    let all = assignment(consumer).into_iter();
    all.map(|(topic, number)| (format!("{topic}-{number}"), or_kind(consumer.position(&topic, number))))
        .collect()
}

fn offsets(call: &Value) -> Vec<(&str, i32, OffsetAndMetadata)> {
    let all: &Map<_, _> = call["offsets"].as_object().unwrap();
    let offset =
        |value: &Value| OffsetAndMetadata::from(int(&value[0])).metadata("m".repeat(int(&value[1]) as usize));
    all.iter().map(|(name, value)| (partition(name).0, partition(name).1, offset(value))).collect()
}

fn or_kind(result: Result<impl Into<Value>>) -> Value {
    result.map_or_else(|error| kind(&error).into(), Into::into)
}

fn kind(error: &Error) -> String {
    format!("{:?}", error.kind()).split(' ').next().unwrap().to_owned()
}

pub(super) fn partition(name: &str) -> (&str, i32) {
    let (topic, number) = name.rsplit_once('-').unwrap();
    (topic, number.parse().unwrap())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn texts(value: &Value) -> impl Iterator<Item = &str> {
    value.as_array().unwrap().iter().map(text)
}

fn int(value: &Value) -> i64 {
    value.as_i64().unwrap()
}
