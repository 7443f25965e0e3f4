//! Runs a topology on a store, with a stop and a new start after each input.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::stream::{AppConfig, RunningApp, Serde, Stored, View};
use logstead::testing::SimDisk;
use logstead::{IsolationLevel, Record, Store, TopicConfig};
use serde_json::{Value as Json, json};

use crate::functions::Value;
use crate::{Input, Outcome, Tables, build, inputs, result, stores};

const PATIENCE: Duration = Duration::from_secs(60);

impl Tables for RunningApp {
    fn view<K: Stored>(&self, name: &str) -> logstead::Result<View<K, Vec<u8>>> {
        self.table(name)
    }
}

pub(crate) fn answer(run: &Json) -> Outcome<Json> {
    let clock = ManualClock::new(0);
    let store = Store::options().disk(&SimDisk::in_memory()).clock(clock.clone()).open("data")?;
    // The offset of the next result in each topic.
    let mut written = BTreeMap::new();
    for step in run["topology"].as_array().into_iter().flatten() {
        let Some(topic) = step["topic"].as_str() else { continue };
        store.open_topic(topic, TopicConfig::keep_all())?;
        if step["op"] == "to" {
            written.insert(topic, 0);
        }
    }
    let caught_up = |running: RunningApp| -> Outcome<RunningApp> {
        if running.wait_caught_up(PATIENCE)? {
            Ok(running)
        } else {
            Err("the application is too slow".into())
        }
    };
    let start = || caught_up(build(run)?.0.start_with(&store, AppConfig::default().exactly_once(true))?);
    let mut running = start()?;
    let producer = store.producer()?;
    let mut output = Vec::new();
    for (at, input) in inputs(run)?.into_iter().enumerate() {
        match input {
            Input::Advance(ms) => clock.advance(Duration::from_millis(ms)),
            Input::Record { topic, key, value, time } => {
                let mut bytes = Vec::new();
                if let Some(value) = &value {
                    value.encode(&mut bytes);
                }
                let record = Record::to(topic).timestamp_ms(time);
                let record = key.as_ref().map_or(record, |key| record.key(key));
                producer.send(if value.is_some() { record.value(&bytes) } else { record })?.wait()?;
            }
        }
        caught_up(running)?.stop()?;
        running = start()?;
        for (topic, next) in &mut written {
            let partition = store.topic(topic)?.partition(0)?.isolation_level(IsolationLevel::ReadCommitted);
            for records in partition.scan(*next) {
                for record in &records? {
                    let value =
                        record.value().map(Value::decode).transpose().map_err(|error| error.to_string())?;
                    output.push(result(
                        at,
                        topic,
                        record.key().unwrap_or_default(),
                        value,
                        record.timestamp_ms(),
                    )?);
                    *next = record.offset() + 1;
                }
            }
        }
    }
    let (app, tables) = build(run)?;
    let mut answer = json!({"name": run["name"], "output": output, "stores": stores(&running, tables)?});
    let has_timer = |step: &Json| step["op"] == "punctuate" && step["clock"] != "wall";
    if run["topology"].as_array().into_iter().flatten().any(has_timer)
        && app.describe().to_string().matches("Sub-topology").count() > 1
    {
        answer["not_compared"] =
            "a timer follows stream time, and Kafka's test driver has one stream time for all sub-topologies"
                .into();
    }
    Ok(answer)
}

/// Compares an answer with that of the test driver.
pub(crate) fn is_same(answer: &Json, expected: &Json) -> bool {
    let mut output = expected["output"].as_array().cloned().unwrap_or_default();
    output.sort_by_key(|result| (result["at"].as_u64(), result["to"].as_str().map(str::to_owned)));
    answer["stores"] == expected["stores"]
        && (answer.get("not_compared").is_some() || answer["output"] == json!(output))
}
