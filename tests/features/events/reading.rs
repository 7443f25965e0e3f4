//! Lists of streams, earlier states, positions, and the cost of reading.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::events::{Append, Bookmark, Event, Events, Expected, Query};
use logstead::testing::SimDisk;
use logstead::{Acks, Durability, ErrorKind, Record, Store, TopicConfig};

use super::room::{Change, Room, open_manual};
use crate::common::{Random, cases, manual, manual_on, seed};

fn append(events: &Events, stream: &str, kind: &str) {
    events.append(stream, Expected::Any, [Event::new(kind, "")]).unwrap();
}

#[test]
fn streams_are_listed_in_order_without_those_that_were_erased() {
    let (store, events) = open_manual(&SimDisk::new(1));
    let list = |prefix: &str, after: &str| {
        let streams = events.streams(prefix).unwrap().after(after).map(Result::unwrap);
        streams.map(|(name, version)| format!("{name}={version}")).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(list("", ""), "");
    ["b2", "a", "b", "b1", "c", "b2"].into_iter().for_each(|stream| append(&events, stream, "made"));
    assert_eq!(list("", ""), "a=1 b=1 b1=1 b2=2 c=1");
    assert_eq!([list("b", "a"), list("b", "b"), list("b", "b2")], ["b=1 b1=1 b2=2", "b1=1 b2=2", ""]);

    let other = Events::open(&store, "hotel").unwrap();
    append(&other, "b3", "made");
    other.erase(["b1"]).unwrap();
    let foreign = Record::to("hotel").key("b4").value("no event");
    store.topic("hotel").unwrap().partition(0).unwrap().append([foreign], None, Acks::All).unwrap();
    assert_eq!(list("b", ""), "b=1 b2=2 b3=1");
    assert_eq!(events.last_position().unwrap(), Some(6));
    let exists = [-1, 0, 3, 6, 7, 8, 9, i64::MAX].map(|position| events.get(position).unwrap().is_some());
    assert_eq!(exists, [false, true, false, true, false, false, false, false]);
}

#[test]
fn a_query_is_narrowed_by_kinds_and_tags_and_a_prefix_is_also_a_condition() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    for (stream, kind, tag) in
        [("room-1", "x", "t"), ("a-room-1", "x", "t"), ("room-2", "y", "u"), ("room", "y", "t")]
    {
        events.append(stream, 0, [Event::new(kind, "").tag(tag)]).unwrap();
    }
    let found = |query: Query| {
        Vec::from_iter(events.read(&query, ..).unwrap().map(|event| event.unwrap().position()))
    };
    let rooms = || Query::stream_prefix("room-");
    assert_eq!(found(rooms()), [0, 2]);
    assert_eq!(found(rooms().or(Query::stream("room")).with_kinds(["y".to_owned()])), [2, 3]);
    assert_eq!(found(rooms().or(Query::stream("room")).with_tags(["t".to_owned()])), [0, 3]);
    assert_eq!(found(Query::kinds(["x", "y"]).with_kinds(["y", "z"])), [2, 3]);
    assert_eq!(found(Query::kinds(["x"]).with_kinds(["y"])), [0; 0]);
    assert!(events.commit(Append::new().unless(rooms(), 1)).unwrap_err().is_conflict());
    events.commit(Append::new().unless(rooms(), 2)).unwrap();
}

#[test]
fn an_aggregate_is_loaded_as_it_was_at_a_version_or_a_time() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let booked = (1..=3).map(|day| Event::encode(&Change::Booked { day }).timestamp_ms(i64::from(day) * 10));
    events.append("room", 0, booked).unwrap();
    let rooms = events.aggregates::<Room>();
    // The second time the handle remembers the current state.
    for _ in 0..2 {
        let at_version = [0, 1, 3, 4].map(|version| rooms.load_at_version("room", version).unwrap());
        let at_time = [9, 19, 30, 31].map(|time| rooms.load_at_time("room", time).unwrap());
        for states in [at_version, at_time] {
            assert_eq!(
                states.map(|room| (room.version(), room.days.len())),
                [(0, 0), (1, 1), (3, 3), (3, 3)]
            );
        }
        assert_eq!(rooms.load("room").unwrap().days, [1, 2, 3]);
    }
}

#[test]
fn the_position_of_a_subscription_is_read_and_set_and_does_not_expire() {
    let (clock, disk) = (ManualClock::new(1_700_000_000_000), SimDisk::new(1));
    let store = manual(&clock).disk(&disk).open("/data").unwrap();
    let events = Events::open(&store, "hotel").unwrap();
    (0..3).for_each(|_| append(&events, "a", "happened"));
    assert_eq!(events.subscription_position("mail").unwrap(), None);
    for after in [Some(1), None, Some(2), Some(0)] {
        events.set_subscription_position("mail", after).unwrap();
        clock.advance(Duration::from_secs(60 * 86_400));
        store.maintain().unwrap();
        assert_eq!(events.subscription_position("mail").unwrap(), after);
        let mut subscription = events.subscribe("mail", Query::all()).unwrap();
        let next = subscription.next_within(Duration::ZERO).unwrap().map(|event| event.position());
        assert_eq!(next, Some(after.map_or(0, |after| after + 1)).filter(|next| *next < 3));
        assert!(events.set_subscription_position("mail", None).is_err(), "a subscription is reading");
    }
    assert!(events.set_subscription_position("mail", 3).is_err());
}

#[test]
fn a_bookmark_is_refused_by_a_store_that_was_restored_also_after_it_has_grown_again() {
    let disk = SimDisk::new(1);
    let (_store, events) = open_manual(&disk);
    append(&events, "a", "kept");
    let (_restored_store, restored) = open_manual(&disk.kill());
    append(&events, "b", "lost");
    let [kept, lost] =
        [0, 1].map(|at| events.get(at).unwrap().unwrap().bookmark().to_string().parse::<Bookmark>().unwrap());
    for _ in 0..3 {
        let error = restored.follow_from(Query::all(), lost).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::UnknownBookmark { position: 1, .. }), "{error}");
        append(&restored, "b", "new");
    }
    // Erasing the event of a bookmark loses nothing after it.
    restored.erase(["a"]).unwrap();
    for (events, kind) in [(&events, "lost"), (&restored, "new")] {
        assert_eq!(events.follow_from(Query::all(), kept).unwrap().next().unwrap().unwrap().kind(), kind);
    }
    for text in ["", "1", "-1-00000000", "1-0", "1-0000000g", "x-00000000"] {
        assert!(text.parse::<Bookmark>().is_err(), "{text}");
    }
}

fn without_syncs() -> (Store, Events) {
    let store = manual_on(&SimDisk::new(1)).open("/data").unwrap();
    let config = TopicConfig::default().durability(Durability::PageCache).index_headers(["type"]);
    let events = Events::open_with(&store, "plant", config).unwrap();
    (store, events)
}

#[test]
fn the_records_that_are_read_do_not_grow_with_the_stream_or_depend_on_the_order_of_tags() {
    let (store, events) = without_syncs();
    for batch in 0..1_000 {
        let seat = |seat| Event::new("taken", "").tag("flight").tag(format!("seat:{}", batch * 4 + seat));
        events.append("long", Expected::Any, (0..4).map(seat)).unwrap();
    }
    events.append("long", Expected::Any, [Event::new("landed", "").tag("flight")]).unwrap();
    // The first search indexes all records.
    assert_eq!(events.version("long").unwrap(), 4_001);
    let read_by = |call: &dyn Fn() -> usize, expected: usize| {
        let before = store.stats().total().read.records;
        assert_eq!(call(), expected);
        store.stats().total().read.records - before
    };
    assert_eq!(read_by(&|| events.version("long").unwrap() as usize, 4_001), 1);
    for from in [1, 500, 2_000, 3_900] {
        let read = read_by(&|| events.read_stream("long", from..from + 10).unwrap().count(), 10);
        assert!(read < 150, "{read} records for the page at {from}");
    }
    let rare = [
        Query::tags(["flight", "seat:7"]),
        Query::tags(["seat:7", "flight"]),
        Query::stream("long").with_tags(["seat:7"]),
        Query::matching(["landed"], ["flight"]),
    ];
    for query in rare {
        assert_eq!(read_by(&|| events.read(&query, ..).unwrap().count(), 1), 1, "{query:?}");
    }
}

#[test]
fn a_long_stream_is_read_from_any_version_and_both_ends_while_its_index_moves_to_a_file() {
    let mut random = Random(seed());
    let (store, events) = without_syncs();
    for _ in 0..100 {
        let stream = if random.one_in(2) { "long" } else { "other" };
        let count = 1 + random.below(12) as usize;
        events.append(stream, Expected::Any, vec![Event::new("happened", ""); count]).unwrap();
    }
    let last = events.version("long").unwrap();
    let mut ranges = Vec::new();
    for _ in 0..cases(20, 500) {
        let (first, count) = (1 + random.below(last), random.below(last));
        ranges.push((
            first..(first + count).min(last + 1),
            events.read_stream("long", first..first + count).unwrap(),
        ));
    }
    append(&events, "long", "later");
    events.version("long").unwrap();
    for is_closed in [false, true] {
        if is_closed {
            // This writes the entries of the index to a file.
            store.clone().close().unwrap();
        }
        for (versions, found) in &mut ranges {
            for _ in 0..if is_closed { last + 1 } else { random.below(last / 4) } {
                let (found, expected) = match random.one_in(2) {
                    true => (found.next(), versions.next()),
                    false => (found.next_back(), versions.next_back()),
                };
                assert_eq!(found.map(|event| event.unwrap().version()), expected);
            }
        }
    }
}
