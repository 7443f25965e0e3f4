//! The tables of an application do not depend on how its input is laid out.
//!
//! A random topology runs with one partition and one thread, and then with other numbers of partitions and threads,
//! with records in other partitions than those of their keys, with added partitions, with one input far behind, and
//! with restarts. Senders spell keys in several ways, and a release joins the tables after their input was deleted. The
//! final tables must be the same.
//!
//! If each key stays in one partition, windows and joins have the rows of runs over each partition alone.
//!
//! The model leaves out what depends on order by its definition: a stream that is joined with a table, the last value
//! of records from several inputs, and records that come after the grace period of a window or of a join of streams.

use std::collections::BTreeMap;

use logstead::codec::{Json, Plain};
use logstead::stream::{
    AppConfig, Builder, Every, JoinWithin, Output, Processor, Ranking, RunningApp, Session, Sliding, Stored,
    Stream, Table, Tumbling, Windowed,
};
use logstead::typed::TypedTopic;
use logstead::{Record, Store, TopicConfig};

use super::{caught_up, run, store};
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
    /// The tables that nothing follows yet.
    last: Vec<Table<'b, String, u64>>,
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

/// Replaces each value by the number of records that its key has had.
struct Numbers;

impl<K: Stored + Clone> Processor<K, u64> for Numbers {
    type Key = K;
    type Value = u64;

    fn process(&mut self, key: &K, _: &u64, time: i64, output: &mut Output<'_, K, u64>) {
        let number = output.get(key).unwrap_or(0_u64) + 1;
        output.put(key, &number);
        output.send(key.clone(), number, time);
    }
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
        let choice = self.random.below(if depth == 0 { 3 } else { 13 });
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
            8 | 9 if is_ordered => {
                let stream = if choice == 8 { stream.select_key(|_, value| key(*value)) } else { stream };
                (stream.process(Every::stream_ms(10), || Numbers), true)
            }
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
            _ => {
                let table = self.table(2);
                return self.last.push(table);
            }
        };
        // This table keeps the rows of expired windows too.
        windows.to_stream().to_table().named(&self.name(kind, rows::<Windowed<String>, u64>));
    }
}

fn outer(a: Option<&u64>, b: Option<&u64>) -> u64 {
    a.unwrap_or(&0) * 100 + b.unwrap_or(&0)
}

/// Runs the topology of this seed until it has processed everything, and returns its tables.
fn tables(seed: u64, store: &Store, config: AppConfig, joins: bool) -> BTreeMap<String, Vec<String>> {
    let app = Builder::new("app");
    let mut topology =
        Topology { app: &app, random: Random(seed), tables: Vec::new(), has_middle: false, last: Vec::new() };
    topology.add_tables();
    topology.add_tables();
    // This table has more tasks than any other, so a join with it moves their rows.
    let wide = app.table::<String, u64>("wide").named("wide");
    for table in std::mem::take(&mut topology.last).iter().filter(|_| joins) {
        table.outer_join(&wide, outer).named(&topology.name("release", rows::<String, u64>));
    }
    let names = topology.tables;
    // A new table counts the deleted input as missed, although it gets its rows from the tables before it.
    let is_release = joins
        && store.topic("app-wide-changelog").is_ok()
        && !store.topic_names().iter().any(|name| name.contains("release"));
    let running = run(app, store, config);
    assert_eq!(
        running.skipped(),
        if is_release { running.dropped().missed } else { 0 },
        "{:?}",
        running.dropped()
    );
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
        let key = if *topic == "json" { key + &" ".repeat(*time as usize % 3) } else { key };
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
    let topics = || INPUTS.into_iter().chain(["middle", "wide"]);
    let plain = store(&Vec::from_iter(topics().map(|topic| (topic, 1))));
    let wide = Vec::from_iter((0..5).map(|number| ("wide", key(number), number, 0)));
    send(&plain, wide.iter().chain(&input), None);
    let expected = tables(seed, &plain, AppConfig::default(), true);

    let layout = Vec::from_iter(
        topics().map(|topic| (topic, if topic == "wide" { 7 } else { 1 + random.below(4) as u32 })),
    );
    let (behind, is_scattered, grows) =
        (INPUTS.get(random.below(6) as usize), random.one_in(3), random.one_in(3));
    let (store, mut found) = (store(&layout), BTreeMap::new());
    let (late, early): (Vec<_>, Vec<_>) = input.iter().partition(|(topic, ..)| Some(topic) == behind);
    send(&store, wide.iter(), None);
    let release = random.below(3);
    for (round, part) in (0..).zip(early.chunks(early.len().div_ceil(2)).chain([&late[..]])) {
        send(&store, part.iter().copied(), is_scattered.then_some(&mut random));
        let config =
            AppConfig::default().threads(1 + random.below(3) as usize).exactly_once(random.one_in(2));
        found = tables(seed, &store, config, round >= release);
        for topic in INPUTS.map(|name| store.topic(name).unwrap()).iter().filter(|_| round < release) {
            let end = topic.partition(0).unwrap().try_high_watermark().unwrap();
            store.delete_records(topic.name(), 0, end).unwrap();
        }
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
    for_seeds(cases(40, 500), check);
}

fn for_seeds(cases: usize, check: fn(u64)) {
    let first = seed();
    in_parallel(if soak() { 20_000 } else { fewer(cases) }, |number| {
        let seed = first.wrapping_add(number as u64);
        telling(|| format!("replay with LOGSTEAD_SEED={seed}"), || check(seed));
    });
}

struct Idle;

impl Processor<String, u64> for Idle {
    type Key = ();
    type Value = ();

    fn process(&mut self, _: &String, _: &u64, _: i64, _: &mut Output<'_, (), ()>) {}
}

/// An application whose table `all` depends on the stream time.
fn timed(kind: u64) -> Builder {
    let app = Builder::new("app");
    let stream = app.stream::<String, u64>("a").filter(|_, value| value % 5 > 0);
    if kind == 7 {
        let _ = stream.repartition().process(Every::stream_ms(10), || Idle);
    }
    if kind == 8 {
        stream.process(Every::stream_ms(10), || Numbers).to_table().named("numbers");
    }
    let windows = match kind {
        0 | 7..=9 => stream.group_by_key().windowed_by(Tumbling::of_ms(16).grace_ms(3)).count(),
        1 => stream.group_by_key().windowed_by(Sliding::of_ms(8).grace_ms(0)).count(),
        2 => stream.group_by_key().by_session(Session::of_ms(5).grace_ms(0)).count(),
        4..=6 => {
            let known = stream.join_table(&app.table::<String, u64>("b").named("b"), |a, b| a + b);
            known.group_by_key().windowed_by(Tumbling::of_ms(16).grace_ms(0)).count()
        }
        _ => {
            let pairs =
                stream.join(&app.stream::<String, u64>("a"), JoinWithin::of_ms(9).grace_ms(0), |a, b| a + b);
            pairs.group_by_key().windowed_by(Tumbling::of_ms(16).grace_ms(0)).count()
        }
    };
    let changes = windows.named("open").to_stream();
    changes.to_table().named("all");
    if kind == 9 {
        let counts = changes.map_values(|_, _| 0_u64);
        counts.process(Every::stream_ms(10), || Numbers).to_table().named("numbers");
    }
    app
}

fn check_partitions(seed: u64) {
    let mut random = Random(seed);
    let (kind, sites) = (seed % 10, 2 + random.below(2) as usize);
    let mut record = |site, time| {
        ("a", format!("{site}/{}", key(random.next())), random.below(100), time + random.below(20) as i64)
    };
    let input =
        Vec::from_iter((0..sites).map(|site| Vec::from_iter((0..RECORDS).map(|time| record(site, time)))));
    let read = |running: &RunningApp| {
        let [open, all] = ["open", "all"].map(|name| rows::<Windowed<String>, u64>(running, name));
        let numbers = match kind {
            8 => rows::<String, u64>(running, "numbers"),
            9 => rows::<Windowed<String>, u64>(running, "numbers"),
            _ => Vec::new(),
        };
        [open, all, numbers].concat()
    };
    let table = Vec::from_iter(input.iter().flatten().map(|(_, key, ..)| ("b", key.clone(), 1, 0)));
    let (mut expected, mut late) = (Vec::new(), 0);
    for records in &input {
        let alone = store(&[("a", 1), ("b", 1)]);
        send(&alone, table.iter().chain(records), None);
        let running = run(timed(kind), &alone, AppConfig::default());
        expected.extend(read(&running));
        late += running.dropped().late;
    }

    // The table has fewer partitions than the stream, as many, or more.
    let layout = [("a", sites as u32), ("b", sites as u32 + kind.max(4) as u32 - 5)];
    let (store, mut found_late) = (store(&layout), 0);
    send(&store, table.iter(), None);
    let start = |threads: u64| run(timed(kind), &store, AppConfig::default().threads(threads as usize + 1));
    let (mut running, producer) = (start(random.below(3)), store.producer().unwrap());
    let mut left = Vec::from_iter(input.iter().map(|records| records.iter()));
    while left.iter().any(|records| records.len() > 0) {
        let site = random.below(sites as u64) as usize;
        for (topic, key, value, time) in left[site].by_ref().take(50) {
            let record = Record::to(*topic).partition(site as i32).key(key).timestamp_ms(*time);
            producer.send(record.value(&value.to_be_bytes())).unwrap();
        }
        producer.flush().unwrap();
        caught_up(&running);
        if random.one_in(3) {
            found_late += running.dropped().late;
            running.stop().unwrap();
            running = start(random.below(3));
        }
    }
    assert_eq!(found_late + running.dropped().late, late);
    assert_eq!(crate::common::sorted(read(&running)), crate::common::sorted(expected));
}

#[test]
fn windows_and_joins_are_those_of_each_partition_alone_however_far_one_lags() {
    for_seeds(cases(40, 250), check_partitions);
}
