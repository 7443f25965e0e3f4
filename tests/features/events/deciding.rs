//! What a command decides on and what that costs: committed events, several streams, and remembered states.

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use logstead::codec::Json;
use logstead::events::{Aggregates, Event, EventType, Events, Expected, OtherStreams, Query, TypedAggregate};
use logstead::testing::SimDisk;
use logstead::{Durability, Error, ErrorKind, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use super::room::{Change, Failure, Room, book, open_manual, open_threaded};
use crate::tasks::{Task, poll_and_drop, run_all};

thread_local!(static APPLIED: Cell<u64> = const { Cell::new(0) });

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Taken(u32);

impl EventType for Taken {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Stock {
    taken: u32,
}

impl TypedAggregate for Stock {
    type Event = Taken;

    fn apply(&mut self, Taken(count): &Taken) {
        self.taken += count;
        APPLIED.set(APPLIED.get() + 1);
    }
}

fn waits_for_itself(error: &Failure) -> bool {
    matches!(error.downcast_ref::<Error>().map(Error::kind), Some(ErrorKind::WouldWaitForItself { .. }))
}

/// Takes one of `limit` towels for each day, and books the days.
fn book_with_towels(
    stocks: &Aggregates<Stock>,
    days: u32,
    limit: u32,
) -> impl Fn(&Room, &mut OtherStreams<'_>) -> Result<Vec<Change>, Failure> + Copy {
    move |_, others| {
        for _ in 0..days {
            if others.load(stocks, "towels")?.taken == limit {
                return Err("no towels".into());
            }
            others.append(stocks, "towels", [Taken(1)])?;
        }
        Ok((0..days).map(|day| Change::Booked { day }).collect())
    }
}

#[test]
fn a_refusal_and_an_empty_decision_wait_for_the_request_that_was_dropped_before() {
    for (scope, refuses) in (0..3).flat_map(|scope| [(scope, false), (scope, true)]) {
        let (store, events) = open_manual(&SimDisk::new(1));
        let rooms = events.aggregates::<Room>();
        // The last query does not mean the events of the request.
        let command = || match scope {
            0 => rooms.command("room").once("r"),
            _ => rooms.command_over(Query::tags([format!("day:{scope}")])).once("r"),
        };
        assert!(poll_and_drop(command().run(book(1))).is_none());
        let expired = |_: &Room| if refuses { Err(Failure::from("expired")) } else { Ok([]) };
        let mut again = Task::pending(command().run(expired));
        assert!(poll_and_drop(rooms.command("other room").run(expired)).is_some());
        store.maintain().unwrap();
        assert!(again.run().unwrap().unwrap().is_repeated());
    }
}

#[test]
fn a_command_within_the_decision_for_the_same_state_is_an_error() {
    let (store, events) = open_manual(&SimDisk::new(1));
    let (rooms, others) =
        (events.aggregates::<Room>(), Events::open(&store, "hotel").unwrap().aggregates::<Room>());
    let clear = |_: &Room| Ok::<_, Failure>([Change::Cleared]);
    let within =
        |inner: &dyn Fn() -> Result<(), Failure>| rooms.execute("room", |room| inner().and(clear(room)));
    assert!(waits_for_itself(&within(&|| rooms.execute("room", clear).map(drop)).unwrap_err()));
    assert_eq!(events.version("room").unwrap(), 0);
    assert_eq!(within(&|| rooms.execute("other room", clear).map(drop)).unwrap().version(), 1);
    // These do not wait, but each time they outdate the state.
    assert!(waits_for_itself(&within(&|| others.execute("room", clear).map(drop)).unwrap_err()));
    let append = || Ok(events.append("room", Expected::Any, [Event::encode(&Change::Cleared)]).map(drop)?);
    assert!(waits_for_itself(&within(&append).unwrap_err()));
}

#[test]
fn a_command_within_a_decision_with_the_priority_does_not_wait_for_one_that_gives_way() {
    const CONFLICTS_FOR_PRIORITY: u32 = 10;
    let (_store, events) = open_threaded();
    let stocks = events.aggregates::<Stock>();
    let take = |count| stocks.command("numbers").run(move |_| Ok::<_, Error>([Taken(count)]));
    let mut rival = Task::new(take(100));
    let mut decisions = 0;
    let decide = |_: &Stock| {
        decisions += 1;
        if decisions <= CONFLICTS_FOR_PRIORITY {
            let outdate = || events.append("towels", Expected::Any, [Event::encode(&Taken(1))]);
            thread::scope(|scope| scope.spawn(outdate).join().unwrap())?;
        } else {
            // The rival takes the turn of the stream, and keeps it while it waits for this decision.
            thread::scope(|scope| drop(scope.spawn(|| assert!(rival.step().is_none()))));
            // The first poll writes the event, unless the command has to wait.
            drop(poll_and_drop(take(1)));
        }
        Ok::<_, Error>([Taken(1)])
    };
    stocks.execute("towels", decide).unwrap();
    assert_eq!(stocks.load("numbers").unwrap().taken, 1);
}

#[test]
fn a_command_appends_to_several_streams_once_or_not_at_all() {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    let (rooms, stocks) = (events.aggregates::<Room>(), events.aggregates::<Stock>());
    let request = |room: &str| rooms.command(room).once("r").header("user", "ada");
    let first = request("room").execute_across(book_with_towels(&stocks, 2, 3)).unwrap();
    assert_eq!((&first.days[..], first.version(), first.positions()), (&[0, 1][..], 2, 0..4));
    assert_eq!(events.get(3).unwrap().unwrap().header("user"), Some(&b"ada"[..]));
    assert!(request("other room").execute_across(book_with_towels(&stocks, 2, 3)).is_err());
    assert_eq!((events.version("other room").unwrap(), stocks.load("towels").unwrap().taken), (0, 2));
    let only_towels =
        |_: &Room, others: &mut OtherStreams<'_>| others.append(&stocks, "towels", [Taken(9)]).map(|()| []);
    assert_eq!(request("hall").execute_across(only_towels).unwrap().positions(), 4..5);
    assert!(
        !stocks.command("towels").once("r").execute(|_| Ok::<_, Error>([Taken(1)])).unwrap().is_repeated()
    );

    let elsewhere = Events::open(&store, "other").unwrap().aggregates::<Stock>();
    for (stocks, stream) in [(&stocks, "attic"), (&elsewhere, "towels")] {
        let error =
            request("attic").execute_across(|_, others| others.load(stocks, stream).map(|_| [])).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::InvalidRecord { .. }), "{error}");
    }

    let (_store, events) = open_manual(&disk.crash(1));
    let (rooms, stocks) = (events.aggregates::<Room>(), events.aggregates::<Stock>());
    for (room, booked, positions) in [("room", 2, 0..4), ("hall", 0, 4..5)] {
        let again = rooms.command(room).once("r").execute_across(book_with_towels(&stocks, 1, 99)).unwrap();
        assert_eq!((again.is_repeated(), again.events().len(), again.days.len()), (true, booked, booked));
        assert_eq!(again.positions(), positions);
    }
}

#[test]
fn a_refusal_waits_for_what_was_written_to_another_stream() {
    let (store, events) = open_manual(&SimDisk::new(1));
    let (rooms, stocks) = (events.aggregates::<Room>(), events.aggregates::<Stock>());
    assert!(poll_and_drop(events.append_async("towels", 0, [Event::encode(&Taken(1))])).is_none());
    let mut running = Task::pending(rooms.command("room").run_across(book_with_towels(&stocks, 1, 0)));
    let outcome = (0..3).find_map(|_| store.maintain().ok().and_then(|_| running.run()));
    assert_eq!(outcome.unwrap().unwrap().days, [0]);
}

#[test]
fn commands_that_share_another_stream_take_turns_and_never_take_too_much() {
    let (_store, events) = open_threaded();
    let (rooms, stocks, decisions) =
        (events.aggregates::<Room>(), events.aggregates::<Stock>(), AtomicU32::new(0));
    let decide = |room: &Room, others: &mut OtherStreams<'_>| {
        decisions.fetch_add(1, Ordering::Relaxed);
        book_with_towels(&stocks, 1, 30)(room, others)
    };
    fn sent<T: Send>(future: T) -> T {
        future
    }
    // Some of the names are sorted before the shared one, and some after it.
    let names = (0..40).map(|number| format!("{}{number}", ["a", "z"][number % 2]));
    let outcomes = run_all(names.map(|name| sent(rooms.command(name).run_across(decide))));
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 30);
    assert_eq!(stocks.load("towels").unwrap().taken, 30);
    assert!(decisions.into_inner() <= 3 * 40);
}

#[test]
fn commands_and_repeated_requests_apply_only_what_came_after_a_known_state() {
    for over_query in [false, true] {
        let store = Store::in_memory().unwrap();
        let events =
            Events::open_with(&store, "shop", TopicConfig::default().durability(Durability::PageCache));
        let events = events.unwrap();
        let open = || events.aggregates::<Stock>().snapshots_with("stock", 50, Json).unwrap();
        // Returns the state after the request, and the number of events that were applied for it.
        let take = |stocks: &Aggregates<Stock>, request: u32| {
            let command =
                if over_query { stocks.command_over(Query::kinds(["Taken"])) } else { stocks.command("s") };
            APPLIED.set(0);
            let outcome = command.once(request.to_string()).execute(|_| Ok::<_, Error>([Taken(1)])).unwrap();
            assert_eq!(outcome.taken, request);
            APPLIED.get()
        };
        let stocks = open();
        assert!((1..=1_010).all(|request| take(&stocks, request) == 1));
        assert_eq!((take(&open(), 1_011), take(&open(), 920)), (11, 11 + 20));
        store.compact_now("shop.snapshots").unwrap();
        for age in [0, 15, 70, 200] {
            assert!(take(&stocks, 1_010 - age) <= u64::from(2 * age + 64));
        }
    }
}
