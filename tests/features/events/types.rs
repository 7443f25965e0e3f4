//! Events and snapshots that are types with `serde`.

use std::collections::BTreeMap;
use std::fmt::Debug;

use logstead::ErrorKind;
use logstead::codec::{CodecError, Json, Plain};
use logstead::events::{Aggregate, Event, EventType, Expected, RecordedEvent};
use logstead::testing::SimDisk;
use serde::{Deserialize, Serialize};

use super::room::{Change, Room, book, open_manual};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Shapes {
    Unit,
    #[serde(rename = "one.v2")]
    One(Option<bool>),
    Pair(u8, String),
    Measured(f64),
    Grid(BTreeMap<(u8, u8), u8>),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Moved { to: u8 },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Single {
    only: u8,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Adjacent {
    Moved(u8),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Moved { to: String },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct WithEnum {
    first: Shapes,
    second: u8,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Flat {
    name: String,
    #[serde(flatten)]
    rest: Single,
}

impl EventType for Adjacent {}
impl EventType for Untagged {}
impl EventType for WithEnum {}
impl EventType for Flat {}
impl EventType for Shapes {}
impl EventType for Tagged {}
impl EventType for Single {}

#[test]
fn each_shape_of_type_is_stored_as_a_kind_and_json_and_is_read_again() {
    fn check<T: EventType + Debug + PartialEq>(value: T, kind: &str, data: &str) {
        let (_store, events) = open_manual(&SimDisk::new(1));
        events.append("s", 0, [Event::encode(&value)]).unwrap();
        let stored = events.get(0).unwrap().unwrap();
        assert_eq!((stored.kind(), stored.data()), (kind, data.as_bytes()));
        assert_eq!(stored.decode::<T>().unwrap(), value);
    }
    check(Shapes::Unit, "Unit", "");
    check(Shapes::One(None), "one.v2", "null");
    check(Shapes::Pair(1, "a".into()), "Pair", r#"[1,"a"]"#);
    check(Change::Booked { day: 3 }, "Booked", r#"{"day":3}"#);
    check(Shapes::Measured(8.0 * 1.19 / 7.0), "Measured", "1.3599999999999999");
    check(Tagged::Moved { to: 2 }, "Moved", r#"{"to":2,"type":"Moved"}"#);
    check(Adjacent::Moved(2), "Moved", r#"{"c":2,"t":"Moved"}"#);
    check(Untagged::Moved { to: "a".into() }, "Untagged", r#"{"to":"a"}"#);
    check(WithEnum { first: Shapes::Unit, second: 1 }, "WithEnum", r#"{"first":"Unit","second":1}"#);
    check(Flat { name: "a".into(), rest: Single { only: 1 } }, "Flat", r#"{"name":"a","only":1}"#);
    check(Single { only: 1 }, "Single", r#"{"only":1}"#);
}

#[test]
fn a_value_that_could_not_be_read_again_is_not_appended() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    for value in [Shapes::Measured(f64::NAN), Shapes::Grid([((0, 0), 1)].into())] {
        let error = events.append("s", 0, [Event::encode(&Shapes::Unit), Event::encode(&value)]).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::UnencodableEvent { .. }), "{error}");
    }
    assert_eq!(events.last_position().unwrap(), None);
}

#[test]
fn old_forms_are_converted_and_unknown_ones_are_named() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    events.append("room", 0, [Event::new("Cleared", "null"), Event::new("reserved", "4")]).unwrap();
    let rooms = events.aggregates::<Room>();
    assert_eq!(rooms.execute("room", book(5)).unwrap().days, [4, 5]);
    assert_eq!(Room::decode(&events.get(1).unwrap().unwrap()).unwrap(), Change::Booked { day: 4 });
    assert!(events.get(2).unwrap().unwrap().tags().eq(["day:5"]));
    for (kind, data) in [("painted", ""), ("Booked", "{"), ("Booked", r#"{"day":"monday"}"#)] {
        let at =
            events.append(format!("{kind}{data}"), Expected::Any, [Event::new(kind, data)]).unwrap().start;
        let of_event = events.get(at).unwrap().unwrap().decode::<Change>().unwrap_err();
        for error in [of_event, rooms.load(&format!("{kind}{data}")).unwrap_err()] {
            assert!(
                matches!(error.kind(), ErrorKind::UnknownEvent { position, .. } if *position == at),
                "{error}"
            );
        }
    }
}

#[test]
fn a_codec_writes_the_snapshots_and_the_events_replace_those_that_it_cannot_read() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let rooms = || events.aggregates::<Room>().snapshots_with("rooms", 4, Json).unwrap();
    let writer = rooms();
    (0..6).for_each(|day| drop(writer.execute("room", book(day)).unwrap()));
    let room = rooms().load("room").unwrap();
    assert_eq!((&room.days, room.applied), (&(0..6).collect(), 2));
    assert_eq!(rooms().load_at_version("room", 5).unwrap().applied, 1);
    assert_eq!(rooms().load_at_version("room", 3).unwrap().days, [0, 1, 2]);
    let other = logstead::codec::Codec::to_vec(&Plain, &7_u32).unwrap();
    assert!(events.snapshots("rooms").unwrap().save("room", 6, &other).unwrap());
    assert_eq!(rooms().load("room").unwrap().applied, 6);
}

#[test]
fn an_aggregate_without_an_encoding_of_its_state_writes_no_snapshot_and_reads_none() {
    #[derive(Clone, Default)]
    struct Count(u32);
    impl Aggregate for Count {
        type Event = ();

        fn apply(&mut self, (): &()) {
            self.0 += 1;
        }

        fn encode((): &()) -> Event {
            Event::new("counted", "")
        }

        fn decode(_: &RecordedEvent) -> Result<(), CodecError> {
            Ok(())
        }
    }
    let (_store, events) = open_manual(&SimDisk::new(1));
    let counts = || events.aggregates::<Count>().snapshots("counts", 1).unwrap();
    counts().execute("s", |_| Ok::<_, logstead::Error>([(); 3])).unwrap();
    let snapshots = events.snapshots("counts").unwrap();
    assert_eq!(snapshots.load("s"), None);
    assert!(snapshots.save("s", 2, b"2").unwrap());
    assert_eq!(counts().load("s").unwrap().0, 3);
}

#[test]
fn a_snapshot_of_any_key_never_goes_back_and_is_dropped_with_its_events() {
    let (store, events) = open_manual(&SimDisk::new(1));
    let snapshots = events.snapshots("own").unwrap();
    assert!(snapshots.save("early", 0, b"empty").unwrap());
    events.append("a", 0, [Event::new("happened", "")]).unwrap();
    let saved = [5, 4, 5, 6].map(|version| snapshots.save("key", version, &[version as u8]).unwrap());
    assert_eq!(saved, [true, false, false, true]);
    assert_eq!(snapshots.load("key").map(|last| (last.version, last.state)), Some((6, vec![6])));
    assert_eq!(snapshots.load("other"), None);

    store.delete_topic("hotel").unwrap();
    let events = logstead::events::Events::open(&store, "hotel").unwrap();
    events.append("b", 0, [Event::new("happened", "")]).unwrap();
    let snapshots = events.snapshots("own").unwrap();
    assert_eq!((snapshots.load("key"), snapshots.load("early").unwrap().state), (None, b"empty".to_vec()));
    assert!(snapshots.save("key", 1, b"").unwrap());
}

#[test]
fn the_refusal_of_an_event_with_a_nan_names_its_field() {
    #[derive(Serialize, Deserialize)]
    struct Measured {
        celsius: f64,
    }
    impl EventType for Measured {}
    let (_store, events) = open_manual(&SimDisk::new(1));
    let refusal = events.append("roof", 0, [Event::encode(&Measured { celsius: f64::NAN })]).unwrap_err();
    assert!(refusal.to_string().contains("`celsius`"), "{refusal}");
}
