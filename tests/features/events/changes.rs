//! Event types that change after events were stored: their forms, and the queries that name their kinds.

use std::fmt::Debug;
use std::time::Duration;

use logstead::codec::CodecError;
use logstead::events::{
    Append, Event, EventType, Events, Expected, Query, RecordedEvent, TypedAggregate, Upgrade,
};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, Result, TopicConfig};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::room::open_manual;
use crate::tasks::{Task, poll_and_drop};

fn stored(event: Event) -> RecordedEvent {
    let (_store, events) = open_manual(&SimDisk::new(1));
    events.append("s", 0, [event]).unwrap();
    events.get(0).unwrap().unwrap()
}

fn read<T: EventType>(kind: &str, data: &str) -> Option<T> {
    stored(Event::new(kind, data)).decode().ok()
}

fn assert_stored_as<T: EventType + Debug + PartialEq>(value: T, kind: &str, data: &str) {
    let event = stored(Event::encode(&value));
    assert_eq!((event.kind(), event.data(), event.decode::<T>().unwrap()), (kind, data.as_bytes(), value));
}

macro_rules! event_types {
    ($($item:item)*) => {$(#[derive(Debug, PartialEq, Serialize, Deserialize)] $item)*};
}

#[test]
fn a_struct_is_decoded_only_from_its_own_kind_or_an_earlier_one() {
    event_types! { struct Deposited { cents: u8 } struct Pinged; struct Rated(u8); }
    impl EventType for Deposited {
        const RENAMED: &[(&str, &str)] = &[("Paid", "Deposited"), ("Put", "Paid")];
    }
    impl EventType for Pinged {}
    impl EventType for Rated {}
    let cents =
        ["Deposited", "Paid", "Put", "Withdrawn"].map(|kind| read::<Deposited>(kind, r#"{"cents":1}"#));
    assert_eq!(cents.map(|read| read.is_some()), [true, true, true, false]);
    assert_eq!((read("Pinged", "null"), read::<Pinged>("Other", "")), (Some(Pinged), None));
    assert_eq!((read("Rated", "3"), read::<Rated>("Other", "3")), (Some(Rated(3)), None));
}

#[test]
fn a_variant_without_fields_can_get_some_in_each_representation() {
    event_types! {
        enum Keyed { Left { why: Option<u8> }, Moved { to: u8 } }
        #[serde(tag = "t")] enum Tagged { Left { why: Option<u8> } }
        #[serde(tag = "t", content = "c")] enum Adjacent { Left { why: Option<u8> } }
        enum Open { Left { why: Option<u8> }, #[serde(untagged)] Unknown(Value) }
        struct Left { why: Option<u8> }
    }
    impl EventType for Keyed {}
    impl EventType for Tagged {}
    impl EventType for Adjacent {}
    impl EventType for Open {}
    impl EventType for Left {}
    assert_eq!((read("Left", ""), read::<Keyed>("Moved", "")), (Some(Keyed::Left { why: None }), None));
    assert_eq!(read("Left", r#"{"t":"Left"}"#), Some(Tagged::Left { why: None }));
    assert_eq!(read("Left", r#"{"t":"Left"}"#), Some(Adjacent::Left { why: None }));
    assert_eq!(
        (read("Left", ""), read("Left", "null")),
        (Some(Open::Left { why: None }), Some(Left { why: None }))
    );
}

#[test]
fn a_tagged_enum_is_renamed_by_its_kind_its_tag_or_its_list() {
    event_types! { #[serde(tag = "type")] enum Order { Submitted { count: u8 } } }
    impl EventType for Order {
        const RENAMED: &[(&str, &str)] = &[("Listed", "Submitted")];

        const UPGRADES: &[Upgrade] = &[|kind, data| match kind.as_str() {
            "ByKind" => *kind = "Submitted".into(),
            "ByTag" => data["type"] = "Submitted".into(),
            _ => {}
        }];
    }
    let (_store, events) = open_manual(&SimDisk::new(1));
    let old = |kind| Event::new(kind, json!({ "type": kind, "count": 1 }).to_string());
    events.append("s", 0, ["ByKind", "ByTag", "Other", "Listed"].map(old)).unwrap();
    events.append("t", 0, [Event::new("Notified", r#"{"type":"Submitted","count":1}"#)]).unwrap();
    let found =
        events.with_type::<Order>().read(&Query::kinds(["Submitted"]), ..).unwrap().map(Result::unwrap);
    let found = Vec::from_iter(found.map(|event| (event.position(), event.decode().unwrap())));
    assert_eq!(found, [0, 1, 3].map(|position| (position, Order::Submitted { count: 1 })));
}

#[test]
fn a_catch_all_variant_gets_unknown_kinds_and_changes_no_other() {
    event_types! {
        enum Keyed { Paid { cents: u8 }, Closed, #[serde(untagged)] Unknown(Value) }
        #[serde(tag = "t")] enum Tagged { Paid { cents: u8 }, #[serde(untagged)] Unknown(Value) }
        enum Other { Paid { cents: u8 }, #[serde(other)] Unknown }
        #[serde(tag = "t", content = "c")] enum Adjacent { Paid(u8), #[serde(other)] Unknown }
    }
    impl EventType for Keyed {}
    impl EventType for Tagged {}
    impl EventType for Other {}
    impl EventType for Adjacent {}
    assert_stored_as(Keyed::Paid { cents: 5 }, "Paid", r#"{"cents":5}"#);
    assert_stored_as(Keyed::Closed, "Closed", "");
    assert_stored_as(Keyed::Unknown(json!({ "New": 1 })), "Keyed", r#"{"New":1}"#);
    assert_stored_as(Tagged::Paid { cents: 5 }, "Paid", r#"{"cents":5,"t":"Paid"}"#);
    assert_stored_as(Tagged::Unknown(json!({ "a": 1 })), "Tagged", r#"{"a":1}"#);
    assert_eq!(read("New", r#""Closed""#), Some(Keyed::Unknown(json!({ "New": "Closed" }))));
    assert_eq!(read("New", r#"{"t":"New"}"#), Some(Tagged::Unknown(json!({ "t": "New" }))));
    assert_eq!(read("New", r#"{"a":1}"#), Some(Other::Unknown));
    assert_eq!(read("New", r#"{"t":"New","c":1}"#), Some(Adjacent::Unknown));
    // A known kind with wrong data must not pass as an unknown one.
    assert_eq!((read::<Keyed>("Paid", "[]"), read::<Other>("Paid", "[]")), (None, None));
    assert_eq!(read::<Tagged>("Paid", r#"{"t":"Paid"}"#), None);

    // Earlier versions gave all events of such a type its name as their kind.
    let (_store, events) = open_manual(&SimDisk::new(1));
    let paid = Keyed::Paid { cents: 5 };
    events.append("s", 0, [Event::new("Keyed", r#"{"Paid":{"cents":5}}"#), Event::encode(&paid)]).unwrap();
    for kind in ["Paid", "Keyed"] {
        let found = events.clone().with_type::<Keyed>().read(&Query::kinds([kind]), ..).unwrap();
        assert_eq!(
            found.filter(|event| event.as_ref().unwrap().decode::<Keyed>().unwrap() == paid).count(),
            2
        );
    }
}

event_types! {
    enum Offer { Welcomed, Withdrawn, Registered, Moved, #[serde(alias = "Gone")] Left }
}

impl EventType for Offer {
    const UPGRADES: &[Upgrade] = &[|kind, _| match kind.as_str() {
        "Greeted" => *kind = "Welcomed".into(),
        "Revoked" => *kind = "Withdrawn".into(),
        "Foreign" => panic!("a part of the test"),
        _ => {}
    }];

    fn split(kind: &str, _: &[u8]) -> Result<Option<Vec<Offer>>, CodecError> {
        Ok(match kind {
            "SignedUp" => Some(vec![Offer::Registered, Offer::Moved]),
            "Broken" => Some(Vec::new()),
            _ => None,
        })
    }
}

#[derive(Clone, Debug, Default)]
struct Seen(Vec<String>);

impl TypedAggregate for Seen {
    type Event = Offer;

    fn apply(&mut self, offer: &Offer) {
        self.0.push(format!("{offer:?}"));
    }
}

fn add(events: &Events, kind: &str) {
    events.append("s", Expected::Any, [Event::new(kind, "")]).unwrap();
}

fn is_left_out<T: Debug>(result: Result<T>) -> bool {
    result.is_err_and(|error| error.to_string().contains("Greeted at position 0"))
}

#[test]
fn an_event_that_is_split_or_skipped_counts_as_one_version() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    events.append("s", 0, [Event::new("SignedUp", ""), Event::new("Broken", "[".repeat(1_000))]).unwrap();
    let seen = events.aggregates::<Seen>();
    let after = seen.execute("s", |_| Ok::<_, Error>([Offer::Left])).unwrap();
    assert_eq!((after.0.join(" "), after.version()), ("Registered Moved Left".to_owned(), 3));
    let moved = seen.command_over(Query::kinds(["Moved"])).execute(|_| Ok::<_, Error>([])).unwrap();
    assert_eq!(moved.0, ["Moved"]);
    for (stream, expected) in [("s", "Moved"), ("other", "")] {
        let query = Query::stream(stream).with_kinds(["Moved"]);
        assert_eq!(seen.command_over(query).execute(|_| Ok::<_, Error>([])).unwrap().0.concat(), expected);
    }
    let first = events.get(0).unwrap().unwrap();
    assert_eq!(first.decode_all::<Offer>().unwrap(), [Offer::Registered, Offer::Moved]);
    assert!(first.decode::<Offer>().unwrap_err().to_string().contains("decode_all"));
}

#[test]
fn reads_subscriptions_and_views_find_earlier_kinds_with_and_without_an_index_of_kinds() {
    for headers in [&["tag"][..], &["tag", "type"]] {
        let (store, _) = open_manual(&SimDisk::new(1));
        let config = TopicConfig::default().index_headers(headers.iter().copied());
        let events = Events::open_with(&store, "shop", config).unwrap();
        ["Greeted", "Foreign", "Welcomed", "Revoked", "Gone"].into_iter().for_each(|kind| add(&events, kind));
        let query = Query::kinds(["Welcomed", "Left"]);
        let mut subscription = events.subscribe("offers", query.clone()).unwrap();
        let view = events.view("offers", query.clone(), |event, rows| {
            rows.put(event.kind(), format!("{:?}", event.decode::<Offer>()?));
            Ok(())
        });
        // It is enough that any handle knows the type before the first event is read.
        let _other = Events::open(&store, "shop").unwrap().aggregates::<Seen>();
        let position = |event: Result<RecordedEvent>| event.unwrap().position();
        assert!(events.read(&query, ..).unwrap().rev().map(position).eq([4, 2, 0]));
        let followed = std::iter::from_fn(|| subscription.next_within(Duration::ZERO).transpose());
        assert!(followed.map(position).eq([0, 2, 4]));
        assert!(view.unwrap().all().unwrap().into_keys().eq(["Gone", "Greeted", "Welcomed"]));
    }
}

#[test]
fn a_reader_that_has_left_out_an_earlier_kind_gets_an_error_when_the_type_becomes_known() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let query = || Query::kinds(["Welcomed"]);
    add(&events, "Greeted");
    let view = events.view("offers", query(), |event, _| Ok(event.decode::<Offer>().map(drop)?)).unwrap();
    let mut subscription = events.follow(query(), None).unwrap();
    view.update().unwrap();
    assert!(subscription.next_within(Duration::ZERO).unwrap().is_none());
    add(&events, "Welcomed");
    let [all, later] = [0, 1].map(|from| events.read(&query(), from..).unwrap().next().unwrap().unwrap());

    for _ in 0..2 {
        assert!(is_left_out(view.update()) && is_left_out(all.decode::<Offer>()));
        assert!(is_left_out(subscription.next_within(Duration::ZERO)));
    }
    assert_eq!(later.decode::<Offer>().unwrap(), Offer::Welcomed);
    assert_eq!(events.read(&query(), ..).unwrap().count(), 2);
}

#[test]
fn a_condition_sees_an_earlier_kind_that_is_committed_or_only_written() {
    let (store, events) = open_manual(&SimDisk::new(1));
    let unless =
        |kind| Append::new().without_stream([Event::new("x", "")]).unless(Query::kinds([kind]), None);
    add(&events, "Greeted");
    let events = events.with_type::<Offer>();
    assert!(events.commit(unless("Welcomed")).unwrap_err().is_conflict());
    events.commit(unless("Withdrawn")).unwrap();

    assert!(poll_and_drop(events.append_async("t", 0, [Event::new("Revoked", "")])).is_none());
    let mut late = Task::pending(events.commit_async(unless("Withdrawn")));
    store.maintain().unwrap();
    assert!(late.run().unwrap().unwrap_err().is_conflict());
}

#[test]
fn a_request_from_before_a_rename_is_repeated_or_an_error_and_never_decided_again() {
    event_types! { enum Old { Greeted, Revoked } enum Listed { Welcomed, Withdrawn } }
    impl EventType for Old {}
    impl EventType for Listed {
        const RENAMED: &[(&str, &str)] = &[("Greeted", "Welcomed"), ("Revoked", "Withdrawn")];
    }
    struct Any<T>(Option<T>);
    impl<T> Default for Any<T> {
        fn default() -> Self {
            Any(None)
        }
    }
    impl<T> Clone for Any<T> {
        fn clone(&self) -> Self {
            Any(None)
        }
    }
    impl<T: EventType> TypedAggregate for Any<T> {
        type Event = T;

        fn apply(&mut self, _: &T) {}
    }
    fn request<T: EventType>(events: &Events, kinds: &[&str], event: fn() -> T) -> Result<bool> {
        let any = events.aggregates::<Any<T>>();
        any.command_over(Query::kinds(kinds))
            .once("r")
            .execute(|_| Ok([event()]))
            .map(|done| done.is_repeated())
    }
    for count in [1, 2] {
        let disk = SimDisk::new(1);
        let (_store, events) = open_manual(&disk);
        assert!(!request(&events, &["Greeted", "Revoked"][..count], || Old::Greeted).unwrap());
        let kinds = &["Welcomed", "Withdrawn"][..count];
        assert!(request(&open_manual(&disk.crash(1)).1, kinds, || Listed::Welcomed).unwrap());
        // No event shows that `upgrade` has renamed the second kind.
        match request(&open_manual(&disk.crash(1)).1, kinds, || Offer::Welcomed) {
            Ok(is_repeated) => assert!(is_repeated && count == 1),
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::InvalidConfig { name: "once", .. }) && count == 2)
            }
        }
    }
}

/// Stores an event of a newer program between known ones, and checks that only states without it get a snapshot.
fn check_snapshots_with<T: EventType + 'static>(known: T, newer: Event) {
    struct Count<T>(u8, std::marker::PhantomData<fn() -> T>);
    impl<T> Clone for Count<T> {
        fn clone(&self) -> Self {
            Count(self.0, self.1)
        }
    }
    impl<T> PartialEq for Count<T> {
        fn eq(&self, other: &Self) -> bool {
            self.0 == other.0
        }
    }
    impl<T> Default for Count<T> {
        fn default() -> Self {
            Count(0, std::marker::PhantomData)
        }
    }
    impl<T: EventType> TypedAggregate for Count<T> {
        type Event = T;
        fn apply(&mut self, _: &T) {
            self.0 += 1;
        }
    }
    struct OneByte;
    impl<T> logstead::codec::Codec<Count<T>> for OneByte {
        fn encode(&self, count: &Count<T>, bytes: &mut Vec<u8>) -> std::result::Result<(), CodecError> {
            bytes.push(count.0);
            Ok(())
        }
        fn decode(&self, bytes: &[u8]) -> std::result::Result<Count<T>, CodecError> {
            Ok(Count(bytes[0], std::marker::PhantomData))
        }
    }

    let (_store, events) = open_manual(&SimDisk::new(1));
    let counts = events.aggregates::<Count<T>>().snapshots_with("count", 1, OneByte).unwrap();
    let snapshots = events.snapshots("count").unwrap();
    for event in [Event::encode(&known), newer, Event::encode(&known)] {
        let version = events.version("s").unwrap();
        events.append("s", version, [event]).unwrap();
        assert_eq!(u64::from(counts.load("s").unwrap().0), version + 1);
        assert_eq!(snapshots.load("s").unwrap().version, 1, "{}", std::any::type_name::<T>());
    }
}

#[test]
fn a_state_that_has_skipped_an_unknown_kind_gets_no_snapshot() {
    macro_rules! check {
        ($(#[$form:meta])*, { $($last:tt)* }, $data:expr) => {{
            #[derive(Serialize, Deserialize)]
            $(#[$form])*
            enum Change { Known { cents: u8 }, $($last)* }
            impl EventType for Change {}
            check_snapshots_with(Change::Known { cents: 1 }, Event::new("Later", $data));
        }};
    }
    check!(, { #[serde(other)] Newer }, r#"{"cents":2}"#);
    check!(, { #[serde(untagged)] Newer(Value) }, r#"{"cents":2}"#);
    check!(#[serde(tag = "t")], { #[serde(other)] Newer }, r#"{"t":"Later","cents":2}"#);
    check!(#[serde(tag = "t")], { #[serde(untagged)] Newer(Value) }, r#"{"t":"Later","cents":2}"#);
    check!(#[serde(tag = "t", content = "c")], { #[serde(other)] Newer }, r#"{"t":"Later","c":{"cents":2}}"#);
}
