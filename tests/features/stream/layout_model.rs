//! The tables of an application do not depend on how its input is laid out.
//!
//! A random topology runs with one partition and one thread, and then with other numbers of partitions and threads,
//! with records in other partitions than those of their keys, with added partitions, with one input far behind, and
//! with restarts. The final tables must be the same.
//!
//! The model leaves out what depends on order by its definition: a stream that is joined with a table, the last value
//! of records from several inputs, and records that come after the grace period of a window or of a join of streams.

use std::collections::BTreeMap;

use logstead::codec::{Json, Plain};
use logstead::stream::{
    AppConfig, Builder, JoinWithin, Ranking, RunningApp, Session, Stored, Stream, Table, Tumbling, Windowed,
};
use logstead::typed::TypedTopic;
use logstead::{Record, Store, TopicConfig};

use super::{run, store};
use crate::common::{Random, cases, fewer, in_parallel, seed, soak, telling};

/// The keys of `json` are in quotes. The application writes to `middle`.
const INPUTS: [&str; 4] = ["a", "b", "c", "json"];
const RECORDS: i64 = 80;
/// A grace period that covers any lag.
const LONG_MS: u64 = 10_000;

/// A stream, and whether its records come from one input. Only then their order is the same in each run.
type Records<'b> = (Stream<'b, String, u64>, bool);
type Windows<'b> = Table<'b, Windowed<String>, u64>;
/// Returns the rows of the table with this name.
type Read = fn(&RunningApp, &str) -> Vec<String>;

struct Topology<'b> {
    app: &'b Builder,
    random: Random,
    tables: Vec<(String, Read)>,
    has_middle: bool,
}

fn rows<K: Stored + std::fmt::Debug, V: Stored + std::fmt::Debug>(
    app: &RunningApp,
    name: &str,
) -> Vec<String> {
    let rows = app.table::<K, V>(name).unwrap().rows().unwrap();
    crate::common::sorted(rows.iter().map(|row| format!("{:?} {:?}", row.key, row.value)).collect())
}

fn key(number: u64) -> String {
    format!("k{}", number % 5)
}

impl<'b> Topology<'b> {
    fn input(&mut self) -> &'static str {
        INPUTS[self.random.below(3) as usize]
    }

    fn name(&mut self, kind: &str, read: Read) -> String {
        let name = format!("{kind}-{}", self.tables.len());
        self.tables.push((name.clone(), read));
        name
    }

    fn stream(&mut self, depth: u64) -> Records<'b> {
        let choice = self.random.below(if depth == 0 { 3 } else { 11 });
        match choice {
            0 => return (self.app.stream_of(&TypedTopic::new("json", Json, Plain)), true),
            1 | 2 => return (self.app.stream(self.input()), true),
            _ => {}
        }
        let (stream, is_ordered) = self.stream(depth - 1);
        match choice {
            3 => (stream.select_key(|_, value| key(*value)), is_ordered),
            4 => (stream.repartition(), is_ordered),
            5 if !std::mem::replace(&mut self.has_middle, true) => (stream.through("middle"), is_ordered),
            6 => {
                let within = JoinWithin::of_ms(6).grace_ms(LONG_MS);
                (stream.join(&self.stream(depth - 1).0, within, |a, b| (a + 2 * b) % 100), false)
            }
            7 => (stream.filter(|_, value| value % 4 > 0), is_ordered),
            _ => (stream.merge(&self.stream(depth - 1).0), false),
        }
    }

    fn table(&mut self, depth: u64) -> Table<'b, String, u64> {
        let (kind, table) = match self.random.below(if depth == 0 { 4 } else { 8 }) {
            0 => ("topic", self.app.table(self.input())),
            1 => ("count", self.stream(1).0.count_by(|_, value| key(*value))),
            2 | 3 => ("sum", self.stream(2).0.group_by_key().reduce(|sum, value| sum + value)),
            4 => ("join", self.table(depth - 1).join(&self.table(depth - 1), |a, b| a * 3 + b)),
            5 => ("outer", self.table(depth - 1).outer_join(&self.table(depth - 1), outer)),
            6 => {
                let (left, right) = (self.table(depth - 1), self.table(depth - 1));
                ("foreign", left.join_foreign(&right, |value| key(*value), |a, b| a * 3 + b))
            }
            _ => {
                let groups = self
                    .table(depth - 1)
                    .group_by(|name, value| (key(u64::from(name.as_bytes()[1] / 2)), *value));
                // A group that has had a row for a moment stays at 0.
                let sums = groups.reduce(|sum, value| sum + value, |sum, value| sum - value);
                ("total", sums.filter(|_, sum| *sum > 0))
            }
        };
        table.named(&self.name(kind, rows::<String, u64>))
    }

    fn windows(&mut self) -> Windows<'b> {
        let (stream, is_ordered) = self.stream(1);
        let grace = if is_ordered { 0 } else { LONG_MS };
        stream.group_by_key().windowed_by(Tumbling::of_ms(16).grace_ms(grace)).count()
    }

    fn add_tables(&mut self) {
        let (kind, windows) = match self.random.below(10) {
            0 => {
                let name = self.name("all", rows::<(), u64>);
                self.app.stream::<(), u64>(self.input()).group_by_key().count().named(&name);
                return;
            }
            1 => {
                let name = self.name("top", rows::<Windowed<()>, Ranking<String, u64>>);
                self.windows().top(2, |_, count| *count).filter(|_, _| true).named(&name);
                return;
            }
            2 => ("windows", self.windows()),
            3 => ("joined-windows", self.windows().join(&self.windows(), |a, b| a * 100 + b)),
            4 => ("outer-windows", self.windows().outer_join(&self.windows(), outer)),
            5 => {
                let sessions = Session::of_ms(9).grace_ms(LONG_MS);
                ("sessions", self.stream(2).0.group_by_key().by_session(sessions).count())
            }
            _ => return drop(self.table(2)),
        };
        // This table keeps the rows of expired windows too.
        windows.to_stream().to_table().named(&self.name(kind, rows::<Windowed<String>, u64>));
    }
}

fn outer(a: Option<&u64>, b: Option<&u64>) -> u64 {
    a.unwrap_or(&0) * 100 + b.unwrap_or(&0)
}

/// Runs the topology of this seed until it has processed everything, and returns its tables.
fn tables(seed: u64, store: &Store, config: AppConfig) -> BTreeMap<String, Vec<String>> {
    let app = Builder::new("app");
    let mut topology = Topology { app: &app, random: Random(seed), tables: Vec::new(), has_middle: false };
    topology.add_tables();
    topology.add_tables();
    let names = topology.tables;
    let running = run(app, store, config);
    assert_eq!(running.skipped(), 0, "{:?}", running.dropped());
    let tables = names.into_iter().map(|(name, read)| (name.clone(), read(&running, &name))).collect();
    running.stop().unwrap();
    tables
}

/// A topic, a key, a value and a time.
type Input = (&'static str, String, u64, i64);

fn send<'i>(store: &Store, input: impl Iterator<Item = &'i Input>, mut scatter: Option<&mut Random>) {
    let producer = store.producer().unwrap();
    for (topic, key, value, time) in input {
        let (key, value) =
            (if *topic == "json" { format!("{key:?}") } else { key.clone() }, value.to_be_bytes());
        let mut record = Record::to(*topic).key(&key).value(&value).timestamp_ms(*time);
        if let Some(random) = &mut scatter {
            record = record.partition(random.below(store.topic(topic).unwrap().partitions().into()) as i32);
        }
        producer.send(record).unwrap();
    }
    producer.flush().unwrap();
}

fn check(seed: u64) {
    let mut random = Random(!seed);
    let record = |time| (INPUTS[random.below(4) as usize], key(random.next()), random.below(100), time);
    let input: Vec<Input> = (0..RECORDS).map(record).collect();
    let topics = || INPUTS.into_iter().chain(["middle"]);
    let plain = store(&Vec::from_iter(topics().map(|topic| (topic, 1))));
    send(&plain, input.iter(), None);
    let expected = tables(seed, &plain, AppConfig::default());

    let layout = Vec::from_iter(topics().map(|topic| (topic, 1 + random.below(4) as u32)));
    let (behind, is_scattered, grows) =
        (INPUTS.get(random.below(6) as usize), random.one_in(3), random.one_in(3));
    let (store, mut found) = (store(&layout), BTreeMap::new());
    let (late, early): (Vec<_>, Vec<_>) = input.iter().partition(|(topic, ..)| Some(topic) == behind);
    for part in early.chunks(early.len().div_ceil(2)).chain([&late[..]]) {
        send(&store, part.iter().copied(), is_scattered.then_some(&mut random));
        let config =
            AppConfig::default().threads(1 + random.below(3) as usize).exactly_once(random.one_in(2));
        found = tables(seed, &store, config);
        if grows {
            let topic = store.topic(layout[random.below(5) as usize].0).unwrap();
            store
                .update_topic(topic.name(), TopicConfig::default().partitions(topic.partitions() + 1))
                .unwrap();
        }
    }
    for (name, rows) in &expected {
        assert_eq!(
            &found[name], rows,
            "{name}: {layout:?}, behind {behind:?}, scattered {is_scattered}, grows {grows}"
        );
    }
}

#[test]
fn tables_are_those_of_one_partition_and_one_thread_with_any_layout_of_the_input() {
    let first = seed();
    in_parallel(if soak() { 20_000 } else { fewer(cases(24, 500)) }, |number| {
        let seed = first.wrapping_add(number as u64);
        telling(|| format!("replay with LOGSTEAD_SEED={seed}"), || check(seed));
    });
}
