//! Runs topologies that are declared in a file, and prints what they did. With runs of Kafka Streams as input,
//! this shows whether `logstead::stream` gives the same results.
//!
//! ```text
//! cargo run --release --features stream --example topology -- [--restart] RUNS.jsonl
//! ```
//!
//! Each line of the file is a run: `{"name": …, "topology": [steps], "input": [records], "expect": …}`. For each
//! run this prints a line with the results in their order (`output`, where `at` is the position of the input
//! that caused the result) and the rows of the named tables (`stores`). If the run has an `expect`, the line
//! also says whether both are the `same`, apart from the differences that the module `stream` lists: see
//! `differences.txt`. The exit status is 1 if any run differs otherwise.
//!
//! Without `--restart` the test driver runs the topologies. With it they run on a store, which has one partition for
//! each topic, and the application is stopped and started again after each input. A store knows no order between
//! topics, so the results of one input are sorted by topic. If the results of a run cannot be compared, the line says
//! why in `not_compared`, and only the tables count.
//!
//! ```json
//! {"name": "late",
//!  "topology": [{"op": "stream", "topic": "in"}, {"op": "group_by_key"},
//!               {"op": "count", "window": {"tumbling": 10, "grace": 5}, "store": "s"},
//!               {"op": "to", "topic": "out"}],
//!  "input": [{"topic": "in", "key": "a", "value": 7, "timestamp": 3}, {"advance": 100}]}
//! ```
//!
//! If a run has several sub-topologies and a timer that follows stream time, only its tables are compared, and the
//! program says so. The reason is that Kafka's test driver has one stream time for the whole topology. A running
//! application has one for each task, here as in Kafka Streams. A table that follows such a timer can differ for the
//! same reason.

// The crate itself may not read files in this way, but a program that uses it may.
#![allow(clippy::disallowed_methods, reason = "the input file does not belong to a store")]

mod differences;
mod functions;
mod restart;
mod steps;

use std::collections::BTreeMap;
use std::error::Error;
use std::process::ExitCode;

use logstead::stream::{Builder, Stored, TestDriver, View, Windowed};
use serde_json::{Value as Json, json};

use differences::{Verdict, judge, sum_of};
use functions::Value;
use steps::{Rows, Steps};

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> Outcome<ExitCode> {
    let (flags, files): (Vec<String>, Vec<String>) =
        std::env::args().skip(1).partition(|arg| arg == "--restart");
    let file = files.first().ok_or("usage: topology [--restart] RUNS.jsonl")?;
    let mut verdicts = Vec::new();
    let mut only_tables = Vec::new();
    for line in std::fs::read_to_string(file)?.lines().filter(|line| !line.trim().is_empty()) {
        let run: Json = serde_json::from_str(line)?;
        let named = |error| format!("{}: {error}", run["name"]);
        let driven = answer(&run).map_err(named)?;
        let mut answer =
            if flags.is_empty() { driven.clone() } else { restart::answer(&run).map_err(named)? };
        if run.get("expect").is_some() {
            let has_survived = flags.is_empty() || restart::is_same(&answer, &driven);
            let verdict = if has_survived { judge(&run, &driven) } else { Verdict::Wrong };
            answer["same"] = (verdict != Verdict::Wrong).into();
            answer["sum"] = sum_of(&driven).into();
            verdicts.push(verdict);
            only_tables.extend(answer.get("not_compared").map(|why| format!("{}: {why}", run["name"])));
        }
        println!("{answer}");
    }
    for run in &only_tables {
        eprintln!("only the tables were compared in {run}");
    }
    let count = |wanted| verdicts.iter().filter(|verdict| **verdict == wanted).count();
    let [listed, possible, wrong] = [Verdict::Listed, Verdict::Possible, Verdict::Wrong].map(count);
    if !verdicts.is_empty() {
        let runs = verdicts.len();
        eprintln!(
            "{runs} runs, {wrong} differ, {listed} differ as listed, {possible} of other seeds may differ"
        );
    }
    // One random run in eight meets a listed reason.
    let is_plausible = possible <= verdicts.len() / 5;
    Ok(if wrong == 0 && is_plausible { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the topology of a run, and its named tables.
fn build(run: &Json) -> Outcome<(Builder, Vec<(String, Rows)>)> {
    let app = Builder::new("topology");
    let mut steps = Steps::new(&app);
    for step in run["topology"].as_array().ok_or("the run has no topology")? {
        steps.add(step).map_err(|error| format!("{step}: {error}"))?;
    }
    let tables = steps.into_tables();
    Ok((app, tables))
}

enum Input<'a> {
    /// The wall clock advances by this many milliseconds.
    Advance(u64),
    Record {
        topic: &'a str,
        key: Option<String>,
        value: Option<Value>,
        time: i64,
    },
}

fn inputs(run: &Json) -> Outcome<Vec<Input<'_>>> {
    let all = run["input"].as_array().ok_or("the run has no input")?.iter();
    all.map(|input| match input["advance"].as_u64() {
        Some(ms) => Ok(Input::Advance(ms)),
        None => Ok(Input::Record {
            topic: input["topic"].as_str().ok_or("a record has no topic")?,
            key: input["key"].as_str().map(str::to_owned),
            value: Value::from_json(&input["value"]),
            time: input["timestamp"].as_i64().ok_or("a record has no timestamp")?,
        }),
    })
    .collect()
}

/// Describes a result. The last step has written its key as JSON, with its window.
fn result(at: usize, topic: &str, key: &[u8], value: Option<Value>, time: i64) -> Outcome<Json> {
    let mut line: Json = serde_json::from_slice(key)?;
    line["at"] = at.into();
    line["to"] = topic.into();
    line["value"] = value.map_or(Json::Null, |value| value.to_json());
    line["timestamp"] = time.into();
    Ok(line)
}

/// Runs a topology with its input in the test driver.
fn answer(run: &Json) -> Outcome<Json> {
    let (app, tables) = build(run)?;
    let mut driver = TestDriver::new(app)?;
    let mut output = Vec::new();
    for (at, input) in inputs(run)?.into_iter().enumerate() {
        match input {
            Input::Advance(ms) => driver.advance_ms(ms)?,
            Input::Record { topic, key, value, time } => driver.push(topic, key, value, time)?,
        }
        for sample in driver.read_all::<Vec<u8>, Option<Value>>()? {
            output.push(result(at, &sample.topic, &sample.key, sample.value, sample.timestamp_ms)?);
        }
    }
    Ok(json!({"name": run["name"], "output": output, "stores": stores(&driver, tables)?}))
}

/// A test driver, or an application on a store.
trait Tables {
    fn view<K: Stored>(&self, name: &str) -> logstead::Result<View<K, Vec<u8>>>;
}

impl Tables for TestDriver {
    fn view<K: Stored>(&self, name: &str) -> logstead::Result<View<K, Vec<u8>>> {
        self.table(name)
    }
}

fn stores(app: &impl Tables, tables: Vec<(String, Rows)>) -> Outcome<BTreeMap<String, Vec<Json>>> {
    tables.into_iter().map(|(name, kind)| rows_of(app, &name, kind).map(|rows| (name, rows))).collect()
}

/// The rows of a table, sorted by key and window.
fn rows_of(app: &impl Tables, table: &str, kind: Rows) -> Outcome<Vec<Json>> {
    let mut rows = Vec::new();
    if kind.windowed {
        for row in app.view::<Windowed<String>>(table)?.rows()? {
            let Windowed { key, start, end, .. } = row.key;
            let value = kind.value(&row.value)?;
            let time = if kind.session { None } else { Some(row.timestamp_ms) };
            rows.push(((key, start, end), Some([start, end]), value, time));
        }
    } else {
        for row in app.view::<String>(table)?.rows()? {
            rows.push(((row.key, 0, 0), None, kind.value(&row.value)?, Some(row.timestamp_ms)));
        }
    }
    rows.sort_by(|a, b| a.0.cmp(&b.0));
    let rows = rows.into_iter().map(|((key, ..), window, value, time)| {
        let mut row = json!({"key": key, "value": value.to_json()});
        if let Some(window) = window {
            row["window"] = json!(window);
        }
        if let Some(time) = time {
            row["timestamp"] = time.into();
        }
        row
    });
    Ok(rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The runs were made with Kafka Streams 4.3.1. Each shows one of its rules.
    fn runs() -> Vec<Json> {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/streams.jsonl");
        let runs = std::fs::read_to_string(file).unwrap();
        assert!(runs.lines().count() >= 98);
        runs.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn restarts_change_neither_tables_nor_results() {
        let one_in = if std::env::var_os("LOGSTEAD_FULL").is_some() { 1 } else { 6 };
        for run in runs().into_iter().step_by(one_in) {
            let answer = restart::answer(&run).unwrap();
            let driven = super::answer(&run).unwrap();
            assert!(restart::is_same(&answer, &driven), "{answer} is not {driven}");
        }
    }

    #[test]
    fn the_results_are_those_of_kafka_streams() {
        for run in runs() {
            let answer = answer(&run).unwrap();
            assert!(judge(&run, &answer) != Verdict::Wrong, "{answer} is not {}", run["expect"]);
        }
    }
}
