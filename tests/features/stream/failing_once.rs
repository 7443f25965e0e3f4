//! No error of the program's code is swallowed: one call of a codec or of a state store fails, and the application is
//! started again. Its results must be those of a run without the failure.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;
use std::sync::Mutex;

use logstead::pool::HandlerError;
use logstead::stream::{
    AppConfig, Builder, Every, Hopping, JoinWithin, Json, Output, Processor, Session, Sliding, StateStore,
    Stored, Stream, Table, Tumbling,
};
use logstead::{Result, Store, TopicConfig};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{PATIENCE, send, store, values};
use crate::common::{every_nth, telling};

/// A plain `cargo test` fails one in this many places.
const PLAIN_STEP: usize = 16;

/// The calls of one run. A codec has no context, so only one test can use this.
static CALLS: Mutex<Calls> = Mutex::new(Calls { depths: Vec::new(), failing: None });

struct Calls {
    /// The address of each call's stack frame. Calls with the same one nearly always come from the same place.
    depths: Vec<usize>,
    failing: Option<usize>,
}

fn call() -> Result<(), &'static str> {
    let mut calls = CALLS.lock().unwrap();
    let number = calls.depths.len();
    let depth = std::ptr::from_ref(std::hint::black_box(&number)).addr();
    calls.depths.push(depth);
    if calls.failing == Some(number) { Err("this call fails") } else { Ok(()) }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Word(String);

impl Json for Word {}

impl Serialize for Word {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        call().map_err(serde::ser::Error::custom)?;
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Word {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Word, D::Error> {
        let text = String::deserialize(deserializer)?;
        call().map_err(serde::de::Error::custom)?;
        Ok(Word(text))
    }
}

#[derive(Default)]
struct Rows(BTreeMap<Vec<u8>, Vec<u8>>);

impl StateStore for Rows {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> Result<bool, HandlerError> {
        call()?;
        Ok(self.0.get(key).map(|row| value.extend(row)).is_some())
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), HandlerError> {
        call()?;
        self.0.insert(key.to_vec(), value.to_vec());
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), HandlerError> {
        call()?;
        self.0.remove(key);
        Ok(())
    }

    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), HandlerError> {
        call()?;
        let _ = self.0.range(from.to_vec()..).all(|(key, value)| visit(key, value));
        Ok(())
    }
}

/// Sends the previous value of each key.
struct Previous;

impl Processor<Word, Word> for Previous {
    type Key = Word;
    type Value = Word;

    fn process(&mut self, key: &Word, value: &Word, time: i64, output: &mut Output<'_, Word, Word>) {
        let previous: Option<Word> = output.get(key);
        output.put(key, value);
        output.send(key.clone(), word(previous), time);
    }
}

fn word(value: impl Debug) -> Word {
    Word(format!("{value:?}").replace(|c: char| !c.is_alphanumeric(), ""))
}

fn joined(one: Word, other: &Word) -> Word {
    Word(one.0 + &other.0)
}

fn emit<K: Stored + Debug, V: Stored + Debug>(table: &Table<'_, K, V>) {
    table.to_stream().map(|key, value| (word(key), word(value))).to("out");
}

fn others<'b>(words: &Stream<'b, Word, Word>) -> Stream<'b, Word, Word> {
    words.filter(|_, value| value.0 == "a")
}

fn tumbling() -> Tumbling {
    Tumbling::of_ms(4).grace_ms(0)
}

type Steps = fn(&Stream<'_, Word, Word>);

const ALL_STEPS: &[(&str, Steps)] = &[
    ("reduce", |words| emit(&words.group_by(|_, value| value.clone()).reduce(joined))),
    ("count_by", |words| _ = words.count_by(|_, value| value.clone()).named("late")),
    ("hopping", |words| {
        emit(&words.group_by_key().windowed_by(Hopping::of_ms(4).every_ms(2).grace_ms(0)).reduce(joined));
    }),
    ("closed windows", |words| {
        emit(&words.group_by_key().windowed_by(tumbling()).emit_on_window_close().reduce(joined));
    }),
    ("sliding", |words| {
        let windows = words.group_by_key().windowed_by(Sliding::of_ms(3).grace_ms(0));
        emit(&windows.emit_on_window_close().reduce(joined));
    }),
    ("sessions", |words| {
        let sessions = words.group_by_key().by_session(Session::of_ms(2).grace_ms(0));
        emit(&sessions.emit_on_window_close().reduce(joined));
    }),
    ("top", |words| {
        let counts = words.group_by_key().windowed_by(tumbling()).count();
        emit(&counts.top(1, |_, count| *count).suppress_until_window_closes());
    }),
    ("suppress_for", |words| emit(&words.to_table().suppress_for_ms(3, 1))),
    ("join of streams", |words| {
        let within = JoinWithin::of_ms(2).grace_ms(0);
        words.outer_join(&others(words), within, |one, other| word((one, other))).to("out");
    }),
    ("join with a table", |words| {
        words.left_join_table(&others(words).to_table(), |one, other| word((one, other))).to("out");
    }),
    ("join of tables", |words| {
        emit(&words.to_table().outer_join(&others(words).to_table(), |one, other| word((one, other))));
    }),
    ("foreign keys", |words| {
        let table = words.to_table();
        emit(&table.join_foreign(&table, Word::clone, |one, other| word((one, other))));
    }),
    ("regrouping", |words| {
        emit(&words.to_table().group_by(|key, value| (value.clone(), key.clone())).count())
    }),
    ("processor", |words| words.process(Every::stream_ms(5), || Previous).to("out")),
];

/// The key, the value and the timestamp of the records of each release.
const INPUT: [&[(&str, &str, i64)]; 2] = [
    &[("a", "a", 10), ("b", "a", 11), ("a", "b", 12), ("b", "c", 17)],
    &[("b", "b", 18), ("d", "a", 19), ("a", "a", 20), ("a", "d", 60), ("b", "a", 61), ("d", "d", 62)],
];

/// The rows of the table `late`.
type LateRows = Vec<(Word, u64)>;

/// Processes all records. The second release has a further table, which it must fill.
fn work(store: &Store, steps: Steps, config: &AppConfig, release: usize) -> Result<LateRows> {
    let app = Builder::new("app");
    let words = app.stream("in");
    steps(&words);
    if release > 0 && !app.describe().to_string().contains("late") {
        words.group_by_key().count().named("late");
    }
    let running = app.start_with(store, config.clone())?;
    assert!(running.wait_caught_up(PATIENCE)?);
    let rows = if release > 0 { running.table("late")?.rows()? } else { Vec::new() };
    running.stop()?;
    Ok(rows.into_iter().map(|row| (row.key, row.value)).collect())
}

fn outcome(
    steps: Steps,
    config: &AppConfig,
    failing: Option<usize>,
) -> (BTreeMap<String, Vec<String>>, LateRows) {
    *CALLS.lock().unwrap() = Calls { depths: Vec::new(), failing };
    let store = store(&[("in", 1), ("out", 1)]);
    let mut rows = Vec::new();
    for (release, records) in INPUT.into_iter().enumerate() {
        store.update_topic("in", TopicConfig::default().partitions(1 + release as u32)).unwrap();
        let texts = Vec::from_iter(
            records.iter().map(|(key, value, time)| (format!("{key:?}"), format!("{value:?}"), *time)),
        );
        send(&store, "in", &Vec::from_iter(texts.iter().map(|(key, value, time)| (&**key, &**value, *time))));
        let attempt = || work(&store, steps, config, release);
        rows = attempt().or_else(|_| attempt()).unwrap();
    }
    (values(&store, "out"), rows)
}

#[test]
fn a_call_of_a_codec_or_a_state_store_that_fails_once_changes_no_result() {
    let config = AppConfig::default().threads(1).state_store(|_, _| Ok(Rows::default()));
    for (name, steps) in ALL_STEPS {
        let expected = outcome(*steps, &config, None);
        let depths = std::mem::take(&mut CALLS.lock().unwrap().depths);
        let mut tried = HashSet::new();
        let first_of_each = (0..depths.len()).filter(|number| tried.insert(depths[*number]));
        for number in every_nth(first_of_each, PLAIN_STEP, 0) {
            let which = || format!("{name}, call {number}");
            assert_eq!(telling(which, || outcome(*steps, &config, Some(number))), expected, "{}", which());
        }
    }
}
