//! Random values with `serde`, in each place that stores them: a value is refused, or it is equal after a restart.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use logstead::codec::{Codec, CodecError, Json, Plain};
use logstead::events::{
    Aggregate, Event, EventType, Events, Expected, Query, RecordedEvent, TypedAggregate, TypedView,
    ViewConfig,
};
use logstead::pool::{HandlerError, OnError};
use logstead::stream::{self, AppConfig, Builder, RunningApp, Serde, Session, TestDriver, Windowed};
use logstead::testing::SimDisk;
use logstead::typed::TypedTopic;
use logstead::{Error, ErrorKind, Record, Store, TopicConfig};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::{Random, cases, seed};

const PATIENCE: Duration = Duration::from_secs(60);

/// A value without a part that is read by its content, so that only the first one of each shape is decoded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Plainly {
    #[default]
    Unit,
    Double(f64),
    Single(f32),
    Wide(u128),
    Text(String, char),
    Limit(Option<f64>),
    Patch(Option<Option<u8>>),
    Flag(Option<()>),
    Set(HashSet<u8>),
    List(Vec<Plainly>),
    ByNumber(BTreeMap<i16, Plainly>),
    ByPair(BTreeMap<(u8, u8), bool>),
    Sparse {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        required: Vec<u8>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        optional: Option<Box<Plainly>>,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum ByContent {
    Tagged(Tagged),
    Untagged(Untagged),
    Document(Option<Value>),
    Flat {
        #[serde(flatten)]
        rest: BTreeMap<String, Plainly>,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Holds { inner: Plainly },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Small(u8),
    Large(u64),
}

fn float(random: &mut Random) -> f64 {
    let special = [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, f64::MAX, 0.1];
    special.get(random.below(12) as usize).copied().unwrap_or_else(|| f64::from_bits(random.next()))
}

fn plainly(random: &mut Random, depth: u32) -> Plainly {
    let some = |random: &mut Random| Vec::from_iter((0..random.below(3)).map(|_| plainly(random, depth - 1)));
    match random.below(if depth == 0 { 10 } else { 15 }) {
        0 => Plainly::Unit,
        1 => Plainly::Double(float(random)),
        2 => Plainly::Single(float(random) as f32),
        3 => Plainly::Wide(u128::from(random.next()) << random.below(64)),
        4 => Plainly::Text("null \"[{\\\0".repeat(random.below(150) as usize), '\u{10ffff}'),
        5 => Plainly::Limit((!random.one_in(4)).then(|| float(random))),
        6 => Plainly::Patch([None, Some(None), Some(Some(1))][random.below(3) as usize]),
        7 => Plainly::Flag(random.one_in(2).then_some(())),
        8 => Plainly::Set((0..random.below(9) as u8).collect()),
        9 => Plainly::ByPair((0..random.below(2) as u8).map(|n| ((n, n), true)).collect()),
        10 | 11 => Plainly::List(some(random)),
        12 | 13 => Plainly::ByNumber((-1..).zip(some(random)).collect()),
        _ => Plainly::Sparse {
            required: vec![1; random.below(3) as usize],
            optional: some(random).pop().map(Box::new),
        },
    }
}

fn nested(levels: u64) -> Value {
    (0..levels).fold(Value::Null, |inner, _| Value::Array(vec![inner]))
}

fn by_content(random: &mut Random) -> ByContent {
    match random.below(6) {
        0 | 1 => ByContent::Tagged(Tagged::Holds { inner: plainly(random, 2) }),
        2 if random.one_in(3) => ByContent::Untagged(Untagged::Small(5)),
        2 => ByContent::Untagged(Untagged::Large(random.below(512))),
        3 => ByContent::Flat { rest: [("field".to_owned(), plainly(random, 1))].into() },
        _ => ByContent::Document(Some(nested([0, 1, 127, 128, 250, 300][random.below(6) as usize]))),
    }
}

trait Sample: Clone + std::fmt::Debug + PartialEq + EventType + stream::Json + Send + Sync {}

impl EventType for Plainly {}
impl EventType for ByContent {}
impl stream::Json for Plainly {}
impl stream::Json for ByContent {}
impl Sample for Plainly {}
impl Sample for ByContent {}

/// The last event of a stream.
#[derive(Clone)]
struct Last<T>(Option<T>);

impl<T> Default for Last<T> {
    fn default() -> Self {
        Last(None)
    }
}

impl<T: Sample> TypedAggregate for Last<T> {
    type Event = T;

    fn apply(&mut self, event: &T) {
        self.0 = Some(event.clone());
    }
}

#[derive(Serialize, Deserialize)]
struct Touched;

impl EventType for Touched {}

/// A state that gets its value from the test, and can have it after a restart only from a snapshot.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Kept<T>(Vec<T>);

impl<T> Default for Kept<T> {
    fn default() -> Self {
        Kept(Vec::new())
    }
}

thread_local!(static NEXT: std::cell::RefCell<Option<Box<dyn std::any::Any>>> = const { std::cell::RefCell::new(None) });

impl<T: Sample> TypedAggregate for Kept<T> {
    type Event = Touched;

    fn apply(&mut self, _: &Touched) {
        self.0.extend(NEXT.take().map(|value| *value.downcast::<T>().unwrap()));
    }
}

/// A view and a table that get the value with the number of each event or record, if there are values.
fn rows<T: Sample>(store: &Store, events: &Events, values: &[T]) -> (TypedView<String, T>, RunningApp) {
    let (of_view, of_table) = (values.to_vec(), values.to_vec());
    let view =
        events.view_with("rows", Query::kinds(["Touched"]), ViewConfig::new(Json), move |event, rows| {
            let put = rows.put(event.stream(), &of_view[event.stream().parse::<usize>()?]);
            assert!(put.is_ok() || matches!(put.unwrap_err().kind(), ErrorKind::Unencodable { .. }));
            Ok(())
        });
    let app = Builder::new("app");
    let value = move |key: &String, _: &String, _| Some(of_table[key.parse::<usize>().unwrap()].clone());
    app.stream::<String, String>("numbers").group_by_key().aggregate(|| None, value).named("rows");
    let running = app.start_with(store, AppConfig::default().on_error(OnError::Skip)).unwrap();
    assert!(running.wait_caught_up(PATIENCE).unwrap());
    (view.unwrap(), running)
}

fn is_refused_or_equal_everywhere<T: Sample>(values: &[T]) {
    let disk = SimDisk::new(1);
    let open = || {
        let store = Store::options().disk(&disk).open("/data").unwrap();
        (Events::open(&store, "events").unwrap(), store.timers("later").unwrap(), store)
    };
    let topic = TypedTopic::<String, T>::new("typed", Plain, Json);
    let kept = |events: &Events| events.aggregates::<Kept<T>>().snapshots_with("kept", 1, Json).unwrap();
    let names = Vec::from_iter((0..values.len()).map(|number| number.to_string()));

    let (events, timers, store) = open();
    let (producer, lasts, mut refused_events) = (store.producer().unwrap(), events.aggregates(), Vec::new());
    store.create_topic("typed", TopicConfig::keep_all().index_keys(true)).unwrap();
    store.create_topic("numbers", TopicConfig::keep_all()).unwrap();
    for (name, value) in names.iter().zip(values) {
        match lasts.execute(&format!("event-{name}"), |_: &Last<T>| Ok::<_, Error>([value.clone()])) {
            Ok(last) => assert_eq!(last.0.as_ref(), Some(value)),
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::UnencodableEvent { .. }), "{error}");
                refused_events.push(name);
            }
        }
        NEXT.set(Some(Box::new(value.clone())));
        kept(&events).execute(name, |_| Ok::<_, Error>([Touched])).unwrap();
        drop(topic.send(&producer, name, value));
        if let Ok(encoded) = topic.encode(name, value) {
            timers.send_after(name, Duration::from_secs(86_400), encoded.record()).unwrap();
        }
        drop(producer.send(Record::to("numbers").key(name).value("")).unwrap());
    }
    producer.flush().unwrap();
    let (view, running) = rows(&store, &events, values);
    view.update().unwrap();
    running.stop().unwrap();
    drop((view, timers));
    store.close().unwrap();

    let (events, timers, store) = open();
    let (view, running) = rows::<T>(&store, &events, &[]);
    let (table, mut accepted) = (running.table::<String, T>("rows").unwrap(), 0);
    for (name, value) in names.iter().zip(values) {
        // Without the check, this is what a program would get back.
        let unchecked = serde_json::to_vec(value).ok().and_then(|json| Json.decode(&json).ok());
        let expected: Option<T> = unchecked.filter(|read| read == value);
        accepted += usize::from(expected.is_some());
        let record = store.topic("typed").unwrap().last_of(name).unwrap();
        let timer = timers.get(name).unwrap();
        let places = [
            ("snapshot", kept(&events).load(name).unwrap().0.first().cloned()),
            ("view", view.get(name).unwrap()),
            ("table", table.get(name).unwrap()),
            ("topic", record.map(|record| topic.decode(record.record()).unwrap().value)),
            ("timer", timer.map(|timer| Json.decode(timer.value().unwrap()).unwrap())),
        ];
        for (place, found) in places {
            assert_eq!(found, expected, "{place}: {value:?}");
        }
        let event = events.aggregates::<Last<T>>().load(&format!("event-{name}")).unwrap().0.clone();
        assert_eq!(event.as_ref(), Some(value).filter(|_| !refused_events.contains(&name)));
        // An event is made of a `Value`, which has no numbers above 64 bits.
        assert!(event.is_some() || expected.is_none() || serde_json::to_value(value).is_err(), "{value:?}");
    }
    assert!(accepted > values.len() / 4 && accepted < values.len() * 9 / 10, "{accepted} were accepted");
    running.stop().unwrap();
}

#[test]
fn a_value_is_refused_or_equal_after_a_restart() {
    let mut random = Random(seed());
    is_refused_or_equal_everywhere(&Vec::from_iter(
        (0..crate::common::plain_or(60, cases(200, 5_000))).map(|_| plainly(&mut random, 2)),
    ));
}

#[test]
fn a_value_that_is_read_by_its_content_is_refused_or_equal_after_a_restart() {
    let mut random = Random(seed());
    is_refused_or_equal_everywhere(&Vec::from_iter(
        (0..crate::common::plain_or(60, cases(100, 2_000))).map(|_| by_content(&mut random)),
    ));
}

#[test]
fn what_json_cannot_tell_apart_is_accepted_only_if_the_type_reads_it_back() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Patch {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
        phone: Option<Option<String>>,
    }
    fn present<'de, D: serde::Deserializer<'de>>(field: D) -> Result<Option<Option<String>>, D::Error> {
        Option::deserialize(field).map(Some)
    }
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Twins {
        First { id: u8 },
        Second { id: u8 },
    }
    #[derive(Serialize, Deserialize)]
    struct Extended {
        id: u8,
        #[serde(flatten)]
        more: BTreeMap<String, u8>,
    }
    let extended =
        |names: &[&str]| Extended { id: 1, more: names.iter().map(|name| ((*name).into(), 2)).collect() };
    assert_eq!(
        [&[][..], &["id"], &["other"]].map(|names| Json.to_vec(&extended(names)).is_ok()),
        [true, false, true]
    );
    for patch in [None, Some(None)].map(|phone| Patch { phone }) {
        assert_eq!(Codec::<Patch>::decode(&Json, &Json.to_vec(&patch).unwrap()).unwrap(), patch);
    }
    assert!(Json.to_vec(&Twins::First { id: 1 }).is_ok() && Json.to_vec(&Twins::Second { id: 1 }).is_err());
}

#[test]
fn formatted_text_and_bytes_are_accepted_only_if_they_are_read_back_the_same() {
    /// Reading drops the spaces around the text.
    #[derive(Serialize, Deserialize)]
    struct Name(#[serde(serialize_with = "formatted", deserialize_with = "trimmed")] String);
    fn formatted<S: serde::Serializer>(text: &str, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(text)
    }
    fn trimmed<'de, D: serde::Deserializer<'de>>(from: D) -> Result<String, D::Error> {
        String::deserialize(from).map(|text| text.trim().to_owned())
    }
    /// Reading sorts the bytes.
    #[derive(Serialize, Deserialize)]
    struct Blob(#[serde(serialize_with = "as_bytes", deserialize_with = "sorted")] Vec<u8>);
    fn as_bytes<S: serde::Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }
    fn sorted<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        let mut bytes = Vec::deserialize(from)?;
        bytes.sort_unstable();
        Ok(bytes)
    }
    // The refusals come first, because a shape that was accepted once is not decoded again.
    assert!(Json.to_vec(&Name(" ada".to_owned())).is_err());
    assert!(Json.to_vec(&Blob(vec![2, 1])).is_err());
    assert_eq!(Json.to_vec(&Name("ada".to_owned())).unwrap(), br#""ada""#);
    assert_eq!(Json.to_vec(&Blob(vec![1, 2])).unwrap(), b"[1,2]");
}

#[test]
fn json_of_any_depth_is_an_error_or_a_value() {
    let decode =
        |levels: usize| Codec::<Value>::decode(&Json, ("[".repeat(levels) + &"]".repeat(levels)).as_bytes());
    assert!(decode(256).is_ok());
    for levels in [257, 1_000_000] {
        assert!(decode(levels).unwrap_err().to_string().contains("more than 256 levels"));
    }
}

/// It writes all numbers, and reads only the even ones.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Even(u8);

fn even(bytes: &[u8]) -> Result<Even, CodecError> {
    bytes
        .first()
        .filter(|number| *number % 2 == 0)
        .map(|number| Even(*number))
        .ok_or_else(|| "it is odd".into())
}

impl Codec<Even> for Even {
    fn encode(&self, value: &Even, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.push(value.0);
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Even, CodecError> {
        even(bytes)
    }
}

impl Serde for Even {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.0);
    }

    fn decode(bytes: &[u8]) -> Result<Even, HandlerError> {
        Ok(even(bytes)?)
    }
}

impl Aggregate for Even {
    type Event = Even;

    fn apply(&mut self, event: &Even) {
        *self = *event;
    }

    fn encode(event: &Even) -> Event {
        Event::new("set", [event.0 % 100])
    }

    fn decode(event: &RecordedEvent) -> Result<Even, CodecError> {
        even(event.data())
    }
}

#[test]
fn an_encoding_of_the_program_cannot_store_what_it_does_not_read() {
    let topic = TypedTopic::without_keys("even", Even(0));
    assert_eq!([2, 3].map(|number| topic.encode(&(), &Even(number)).is_ok()), [true, false]);

    let app = Builder::new("app");
    app.stream::<String, u8>("in")
        .group_by_key()
        .aggregate(Even::default, |_, new, _| Even(*new))
        .named("last");
    let mut driver = TestDriver::new(app).unwrap();
    assert_eq!([2_u8, 3].map(|number| driver.push("in", "k".to_owned(), number, 0).is_ok()), [true, false]);
    assert_eq!(driver.table::<String, Even>("last").unwrap().get(&"k".to_owned()).unwrap(), Some(Even(2)));

    let events = Events::open(&Store::in_memory().unwrap(), "events").unwrap();
    let evens = events.aggregates::<Even>();
    let set = |number| evens.execute("s", |_| Ok::<_, Error>([Even(number)]));
    assert!(matches!(set(3).unwrap_err().kind(), ErrorKind::UnencodableEvent { .. }));
    // The state has what was stored, and not what was decided.
    assert_eq!(
        (*set(104).unwrap(), *evens.load("s").unwrap(), events.version("s").unwrap()),
        (Even(4), Even(4), 1)
    );
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Price {
    orders: u32,
    last: f64,
}

impl stream::Json for Price {}

fn price(_: &String, last: &f64, before: Price) -> Price {
    Price { orders: before.orders + 1, last: *last }
}

#[test]
fn a_row_in_which_an_earlier_version_has_stored_nan_is_read() {
    let store = Store::in_memory().unwrap();
    store.create_topic("in", TopicConfig::keep_all()).unwrap();
    let send = |last: f64| {
        store.producer().unwrap().send_all([Record::to("in").key("k").value(&last.to_be_bytes())])
    };
    let run = |app: Builder| {
        let running = app.start(&store).unwrap();
        assert!(running.wait_caught_up(PATIENCE).unwrap());
        running
    };
    send(f64::NAN).unwrap();
    let earlier = Builder::new("app");
    let row = |_: &String, _: &f64, _| json!({ "orders": 1, "last": null }).to_string().into_bytes();
    earlier.stream::<String, f64>("in").group_by_key().aggregate(Vec::new, row).named("prices");
    run(earlier).stop().unwrap();

    let app = Builder::new("app");
    app.stream::<String, f64>("in").group_by_key().aggregate(Price::default, price).named("prices");
    let running = run(app);
    let row = || running.table::<String, Price>("prices").unwrap().rows().unwrap().remove(0).value;
    assert!(row().last.is_nan());
    send(2.5).unwrap();
    assert!(running.wait_caught_up(PATIENCE).unwrap());
    assert_eq!(row(), Price { orders: 2, last: 2.5 });
    running.stop().unwrap();
}

#[test]
fn a_refused_result_leaves_the_sessions_that_its_record_would_have_merged() {
    let app = Builder::new("app");
    let merge = |a: Price, b: Price| Price { orders: a.orders + b.orders, last: b.last };
    let sessions =
        app.stream::<String, f64>("in").group_by_key().by_session(Session::of_ms(10).grace_ms(100));
    sessions.aggregate(Price::default, price, merge).named("prices");
    let mut driver = TestDriver::new(app).unwrap();
    let mut push = |last: f64, time| driver.push("in", "k".to_owned(), last, time);
    assert!(push(1.0, 0).is_ok() && push(2.0, 20).is_ok());
    let refused = push(f64::NAN, 10).unwrap_err().to_string();
    assert!(refused.contains("Price cannot be stored"), "{refused}");
    let rows = driver.table::<Windowed<String>, Price>("prices").unwrap().rows().unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| (row.key.start, row.value.last))), [(0, 1.0), (20, 2.0)]);
    let input = driver.push("in", "k".to_owned(), Price { orders: 0, last: f64::NAN }, 30).unwrap_err();
    assert!(matches!(input.kind(), ErrorKind::Unencodable { .. }), "{input}");
}

#[test]
fn an_f32_in_an_event_has_the_digits_of_an_f64_and_is_read_back_the_same() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Scale {
        Weighed(f32),
    }
    impl EventType for Scale {}

    let events = Events::open(&Store::in_memory().unwrap(), "scale").unwrap();
    events.append("s", 0, [Event::encode(&Scale::Weighed(0.1))]).unwrap();
    let stored = events.get(0).unwrap().unwrap();
    assert_eq!(stored.data(), b"0.10000000149011612");
    assert_eq!(stored.decode::<Scale>().unwrap(), Scale::Weighed(0.1));
}

const RESERVED_KEYS: [&str; 2] = ["$serde_json::private::RawValue", "$serde_json::private::Number"];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Attributes {
    Texts(BTreeMap<String, String>),
    Document(Value),
}

impl EventType for Attributes {}
impl stream::Json for Attributes {}
impl Sample for Attributes {}

/// With the value "1", a `Value` that misreads the key becomes a number, and gives no error.
fn attributes_with(keys: &[&str]) -> [Attributes; 2] {
    let texts = BTreeMap::from_iter(keys.iter().map(|key| ((*key).to_owned(), "1".to_owned())));
    let document = serde_json::to_value(&texts).unwrap();
    [Attributes::Texts(texts), Attributes::Document(document)]
}

#[test]
fn an_event_with_a_key_that_serde_json_reserves_is_refused() {
    let events = Events::open(&Store::in_memory().unwrap(), "events").unwrap();
    let lasts = events.aggregates::<Last<Attributes>>();
    for key in RESERVED_KEYS {
        for value in attributes_with(&[key]).into_iter().chain(attributes_with(&["!", key])) {
            let error = lasts.execute("s", |_| Ok::<_, Error>([value.clone()])).map(drop).unwrap_err();
            assert!(matches!(error.kind(), ErrorKind::UnencodableEvent { .. }), "{error}");
            assert!(events.append("s", 0, [Event::encode(&value)]).is_err());
        }
    }
    assert_eq!(events.version("s").unwrap(), 0);
}

#[test]
fn a_key_that_serde_json_reserves_is_refused_in_a_document_and_kept_in_a_map() {
    for key in RESERVED_KEYS {
        for [texts, document] in [attributes_with(&[key]), attributes_with(&["!", key])] {
            let bytes = Json.to_vec(&texts).unwrap();
            assert_eq!(Codec::<Attributes>::decode(&Json, &bytes).unwrap(), texts);
            assert!(Json.to_vec(&document).is_err(), "{document:?}");
        }
    }
    let app = Builder::new("app");
    let [_, reserved] = RESERVED_KEYS;
    let last = move |_: &String, index: &u8, _| attributes_with(&[reserved]).into_iter().nth((*index).into());
    app.stream::<String, u8>("in").group_by_key().aggregate(|| None, last).named("last");
    let mut driver = TestDriver::new(app).unwrap();
    assert_eq!([0_u8, 1].map(|index| driver.push("in", "k".to_owned(), index, 0).is_ok()), [true, false]);
}

#[test]
fn a_text_that_only_looks_like_a_reserved_key_is_accepted() {
    let events = Events::open(&Store::in_memory().unwrap(), "events").unwrap();
    let [reserved, _] = RESERVED_KEYS;
    let keys = ["$colour", "$serde_json::private::", &format!("{reserved}s"), &format!("{{\"{reserved}")];
    let as_text =
        Attributes::Document(json!({ "a": [reserved, reserved], "b": format!("{{\"{reserved}\":1}}") }));
    for value in keys.iter().flat_map(|key| attributes_with(&[key])).chain([as_text]) {
        assert_eq!(Codec::<Attributes>::decode(&Json, &Json.to_vec(&value).unwrap()).unwrap(), value);
        let position = events.append("s", Expected::Any, [Event::encode(&value)]).unwrap().start;
        assert_eq!(events.get(position).unwrap().unwrap().decode::<Attributes>().unwrap(), value);
    }
}
