//! The steps of streams against their definitions, in random programs. No other implementation is the judge here.
//!
//! Each value names the records from which it was made, so a result shows what it contains. Where the results may
//! deviate from a definition, the test quotes the sentence of the manual that says so.

mod joins;
mod tables;
mod windows;

use std::collections::BTreeMap;

use logstead::stream::{AppConfig, Builder, RunningApp, Stored, Stream, TestDriver, View};
use logstead::{Record, Store};

use super::{caught_up, store};
use crate::common::{Random, cases, fewer, seed, telling};

const INPUTS: [&str; 2] = ["left", "right"];

fn one_of<T: Copy>(random: &mut Random, all: &[T]) -> T {
    all[random.below(all.len() as u64) as usize]
}

fn up_to(random: &mut Random, most: i64) -> i64 {
    random.below(most as u64 + 1) as i64
}

/// A record of the input. Its value is its number.
#[derive(Clone, Copy, Debug)]
struct Input {
    number: usize,
    topic: usize,
    key: u64,
    time: i64,
    has_value: bool,
}

impl Input {
    fn key(&self) -> String {
        format!("k{}", self.key)
    }

    fn value(&self) -> Option<String> {
        self.has_value.then(|| self.number.to_string())
    }
}

/// Returns records for so many topics, which lag by up to `lag` behind the stream time.
fn draw_inputs(random: &mut Random, topics: u64, lag: i64) -> Vec<Input> {
    let keys = 1 + random.below(3);
    let pace = one_of(random, &[1, 2, 5]);
    let mut now = one_of(random, &[0, 1_000]);
    let draw = |number| {
        now += up_to(random, pace) * if random.one_in(20) { 10 } else { 1 };
        let delay = if random.one_in(2) { up_to(random, lag) } else { 0 };
        let time = (now - delay).max(0);
        Input { number, topic: random.below(topics) as usize, key: random.below(keys), time, has_value: true }
    };
    (0..20).map(draw).collect()
}

/// A result of the step with the number `step`.
#[derive(Clone, Debug, PartialEq)]
struct Output {
    step: usize,
    key: String,
    value: Option<String>,
    time: i64,
}

/// Sends the records of a step to the topic that [`Rig::push`] reads.
fn publish(step: usize, records: &Stream<'_, String, Option<String>>) {
    records.map(move |key, value| (format!("{step}/{key}"), value.clone())).to("out");
}

fn output(key: &str, value: Option<String>, time: i64) -> Output {
    let (step, key) = key.split_once('/').unwrap();
    Output { step: step.parse().unwrap(), key: key.to_owned(), value, time }
}

/// Applies the results of one step to its rows.
fn fold(rows: &mut BTreeMap<String, String>, step: usize, outputs: &[Output]) {
    for output in outputs.iter().filter(|output| output.step == step) {
        match &output.value {
            Some(value) => rows.insert(output.key.clone(), value.clone()),
            None => rows.remove(&output.key),
        };
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Driver,
    /// The application is restarted after every fifth record.
    Store,
}

/// Runs an application one record at a time.
enum Rig<'b> {
    Driver(Box<TestDriver>),
    Store {
        build: &'b dyn Fn() -> Builder,
        store: Store,
        app: Option<RunningApp>,
        read_to: i64,
        late_before: u64,
    },
}

impl<'b> Rig<'b> {
    fn new(place: Place, build: &'b dyn Fn() -> Builder) -> Rig<'b> {
        if place == Place::Driver {
            return Rig::Driver(Box::new(TestDriver::new(build()).unwrap()));
        }
        let store = store(&[(INPUTS[0], 1), (INPUTS[1], 1), ("out", 1)]);
        Rig::Store { build, store, app: None, read_to: 0, late_before: 0 }
    }

    /// Returns the results that a record causes.
    fn push(&mut self, input: &Input) -> Vec<Output> {
        let topic = INPUTS[input.topic];
        match self {
            Rig::Driver(driver) => {
                driver.push(topic, input.key(), input.value(), input.time).unwrap();
                let results = driver.read::<String, Option<String>>("out").unwrap();
                results
                    .into_iter()
                    .map(|result| output(&result.key, result.value, result.timestamp_ms))
                    .collect()
            }
            Rig::Store { build, store, app, read_to, late_before } => {
                if let Some(running) = app.take_if(|_| input.number.is_multiple_of(5)) {
                    *late_before += running.dropped().late;
                    running.stop().unwrap();
                }
                let running =
                    app.get_or_insert_with(|| build().start_with(store, AppConfig::default()).unwrap());
                let key = input.key();
                let value = input.value();
                let record = Record::to(topic)
                    .key(&key)
                    .optional_value(value.as_deref().map(str::as_bytes))
                    .timestamp_ms(input.time);
                store.producer().unwrap().send_all([record]).unwrap();
                caught_up(running);

                let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
                let mut outputs = Vec::new();
                for records in store.topic("out").unwrap().partition(0).unwrap().scan(*read_to) {
                    for record in &records.unwrap() {
                        let key = text(record.key().unwrap());
                        outputs.push(output(&key, record.value().map(text), record.timestamp_ms()));
                        *read_to = record.offset() + 1;
                    }
                }
                outputs
            }
        }
    }

    /// Returns how many records have counted as late. A driver does not tell.
    fn late(&self) -> Option<u64> {
        match self {
            Rig::Driver(_) => None,
            Rig::Store { app, late_before, .. } => Some(late_before + app.as_ref()?.dropped().late),
        }
    }

    fn table<K: Stored>(&self, name: &str) -> View<K, String> {
        match self {
            Rig::Driver(driver) => driver.table(name).unwrap(),
            Rig::Store { app, .. } => app.as_ref().unwrap().table(name).unwrap(),
        }
    }
}

/// Checks many programs on the driver, and a few on a store.
fn check_programs(check: impl Fn(&mut Random, Place)) {
    let seed = seed();
    for (place, programs) in [(Place::Driver, cases(400, 10_000)), (Place::Store, cases(12, 500))] {
        for number in 0..fewer(programs) {
            let seed = seed.wrapping_add(number);
            telling(
                || format!("replay with LOGSTEAD_SEED={seed}: {place:?}"),
                || check(&mut Random(seed), place),
            );
        }
    }
}
