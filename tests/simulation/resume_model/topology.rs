//! Random topologies. Every step has its results in the topic `results`, and every table a name.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::stream::{
    Builder, Every, Hopping, JoinWithin, Output, Processor, Session, Sliding, Stream, Table, TimeWindows,
    Tumbling, Windowed,
};

use super::{INPUTS, STEP_MS, be_slow};
use crate::common::Random;

type Numbers<'b> = Stream<'b, String, i64>;

/// The names of the tables whose rows are compared.
#[derive(Default)]
pub(super) struct Tables {
    pub(super) plain: Vec<String>,
    pub(super) windowed: Vec<String>,
}

/// Combines two numbers so that their order matters.
fn mix(a: i64, b: i64) -> i64 {
    (a * 31 + b) % 1_000_003
}

/// Keeps a number for each key and one for all, and sends the latter at intervals of stream time.
struct Totals;

impl Processor<String, i64> for Totals {
    type Key = String;
    type Value = i64;

    fn process(&mut self, key: &String, value: &i64, time_ms: i64, output: &mut Output<'_, String, i64>) {
        let total = mix(output.get(key).unwrap_or(0), *value);
        output.put(key, &total);
        output.put(&"all".to_owned(), &total);
        output.send(key.clone(), total, time_ms);
    }

    fn punctuate(&mut self, now_ms: i64, output: &mut Output<'_, String, i64>) {
        let total = output.get(&"all".to_owned()).unwrap_or(0);
        output.send("all".to_owned(), total, now_ms);
    }
}

struct Growing<'b> {
    random: Random,
    streams: Vec<Numbers<'b>>,
    tables: Vec<Table<'b, String, i64>>,
    names: Tables,
}

impl<'b> Growing<'b> {
    /// One of the streams, mostly a recent one.
    fn stream(&mut self) -> Numbers<'b> {
        let count = self.streams.len() as u64;
        self.streams[self.random.below(count).max(self.random.below(count)) as usize].clone()
    }

    fn table(&mut self) -> Table<'b, String, i64> {
        self.tables[self.random.below(self.tables.len() as u64) as usize].clone()
    }

    fn ms(&mut self, steps: u64) -> u64 {
        (1 + self.random.below(steps)) * STEP_MS
    }

    fn plain(&mut self, name: String, table: Table<'b, String, i64>) -> Numbers<'b> {
        let table = table.named(&name);
        self.names.plain.push(name);
        self.tables.push(table.clone());
        table.to_stream().map_values(|_, value| value.unwrap_or(-1))
    }

    fn windowed(
        &mut self,
        name: String,
        table: Table<'b, Windowed<String>, i64>,
        may_suppress: bool,
    ) -> Numbers<'b> {
        let mut table = table.named(&name);
        self.names.windowed.push(name);
        if may_suppress && self.random.one_in(2) {
            table = table.suppress_until_window_closes();
        }
        table
            .to_stream()
            .map(|window, value| (window.key.clone(), mix(value.unwrap_or(-1), window.start % 1_009)))
    }

    fn step(&mut self, name: String) -> Numbers<'b> {
        let (stream, other, table, other_table) = (self.stream(), self.stream(), self.table(), self.table());
        let (size, grace, on_close) = (self.ms(8), self.ms(4), self.random.one_in(3));
        let within = JoinWithin::of_ms(self.ms(2)).grace_ms(grace);
        let fold = |a: i64, b: &i64| mix(a, *b);
        let key_of = |value: &i64| format!("k{}", value.rem_euclid(5));
        let or_none = |value: Option<&i64>| value.copied().unwrap_or(-1);
        match self.random.below(15) {
            0 => stream.select_key(move |_, value| key_of(value)),
            1 => stream.filter(|_, value| value % 3 != 0).merge(&other),
            2 => stream.join(&other, within, |a, b| mix(*a, *b)),
            3 => stream.outer_join(&other, within, move |a, b| mix(or_none(a), or_none(b))),
            4 => stream.left_join_table(&table, move |a, b| mix(*a, or_none(b))),
            5 => stream.process(Every::stream_time(Duration::from_millis(size)), || Totals),
            6 => self.plain(name, stream.group_by(move |_, value| key_of(value)).reduce(fold)),
            7 => self.plain(name, table.outer_join(&other_table, move |a, b| mix(or_none(a), or_none(b)))),
            8 => self.plain(name, table.join_foreign(&other_table, key_of, |a, b| mix(*a, *b))),
            9 => {
                let grouped = table.group_by(move |_, value| (key_of(value), *value));
                self.plain(name, grouped.reduce(|sum, value| sum + value, |sum, value| sum - value))
            }
            10 => table.suppress_for_ms(size, 3).to_stream().map_values(|_, value| value.unwrap_or(-1)),
            11 => {
                let sessions = stream.group_by_key().by_session(Session::of_ms(size).grace_ms(grace));
                let sessions = if on_close { sessions.emit_on_window_close() } else { sessions };
                self.windowed(name, sessions.reduce(fold), !on_close)
            }
            kind => {
                let windows: TimeWindows = match kind {
                    12 => Tumbling::of_ms(size).grace_ms(grace).into(),
                    13 => Hopping::of_ms(2 * size).every_ms(size).grace_ms(grace).into(),
                    _ => Sliding::of_ms(self.ms(3)).grace_ms(grace).into(),
                };
                let windows = stream.group_by(move |_, value| key_of(value)).windowed_by(windows);
                let windows = if on_close { windows.emit_on_window_close() } else { windows };
                self.windowed(name, windows.reduce(fold), !on_close)
            }
        }
    }
}

/// Builds the topology of this seed. With a clock, some of its functions are slow.
pub(super) fn build(seed: u64, clock: Option<ManualClock>) -> (Builder, Tables) {
    let app = Builder::new("app");
    let [left, right, rows] = INPUTS;
    let slow = move |_: &String, value: &i64| clock.iter().for_each(|clock| be_slow(clock, *value));
    let mut growing = Growing {
        random: Random(seed),
        streams: vec![app.stream(left).peek(slow), app.stream(right)],
        tables: vec![app.table(rows)],
        names: Tables::default(),
    };
    for step in 0..2 + growing.random.below(4) {
        let stream = growing.step(format!("table-{step}"));
        stream.map_values(move |_, value| format!("step {step}: {value}")).to("results");
        growing.streams.push(stream);
    }
    let names = std::mem::take(&mut growing.names);
    drop(growing);
    (app, names)
}
