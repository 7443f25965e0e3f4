//! Commands with options, commands over queries, and appends that do more than add to one stream.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Barrier, mpsc};
use std::time::Duration;

use logstead::events::{Aggregates, Append, Command, Event, Events, Expected, Query};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind};

use super::room::{Change, Failure, Room, book, open_manual, open_threaded};
use crate::tasks::{Task, block_on, poll_and_drop, run_all};

fn command<'a>(rooms: &'a Aggregates<Room>, over_query: bool) -> Command<'a, Room> {
    if over_query { rooms.command_over(Query::kinds(["Booked"])) } else { rooms.command("room") }
}

fn kind(error: &Failure) -> &ErrorKind {
    error.downcast_ref::<Error>().unwrap().kind()
}

#[test]
fn a_command_adds_its_headers_and_tags_and_checks_its_condition() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let rooms = events.aggregates::<Room>();
    let closed = || Query::tags(["closed".to_owned()]);
    let command =
        || rooms.command("room").header("user", "ada").tag(String::from("web")).unless(closed(), None);
    let booked = command().execute(book(1)).unwrap();
    assert_eq!(
        (booked.events(), booked.positions(), booked.version()),
        (&[Change::Booked { day: 1 }][..], 0..1, 1)
    );
    let stored = events.get(0).unwrap().unwrap();
    assert_eq!((stored.header("user"), stored.header("other")), (Some(&b"ada"[..]), None));
    assert!(stored.tags().eq(["day:1", "web"]));

    events.append("hotel", 0, [Event::new("closed", "").tag("closed")]).unwrap();
    let refused = command().execute(book(2)).unwrap_err();
    assert!(matches!(kind(&refused), ErrorKind::ConditionFailed { position: 1, .. }), "{refused}");
    let unnamed = rooms.command("room").once("").execute(book(2)).unwrap_err();
    assert!(matches!(kind(&unnamed), ErrorKind::InvalidRecord { .. }), "{unnamed}");
    assert_eq!(events.version("room").unwrap(), 1);
}

#[test]
fn a_repeated_request_returns_the_first_outcome_after_later_events_and_a_power_cut() {
    for over_query in [false, true] {
        let disk = SimDisk::new(1);
        let (_store, events) = open_manual(&disk);
        let rooms = events.aggregates::<Room>();
        let both = |_: &Room| Ok::<_, Failure>([2, 3].map(|day| Change::Booked { day }));
        command(&rooms, over_query).execute(book(1)).unwrap();
        // A refusal is not stored, so the id is still free.
        assert!(command(&rooms, over_query).once("r").execute(book(1)).is_err());
        let first = command(&rooms, over_query).once("r").execute(both).unwrap();
        command(&rooms, over_query).once("later").execute(book(4)).unwrap();

        let (_store, restarted) = open_manual(&disk.crash(1));
        for rooms in [rooms.clone(), restarted.aggregates()] {
            let again = command(&rooms, over_query).once("r").execute(book(2)).unwrap();
            assert_eq!((again.is_repeated(), first.is_repeated()), (true, false));
            assert_eq!((&again.days, again.version(), again.positions()), (&vec![1, 2, 3], 3, 1..3));
            assert_eq!((again.events(), &*again), (first.events(), &*first));
            assert!(!rooms.command("other room").once("r").execute(book(2)).unwrap().is_repeated());
        }
    }
}

#[test]
fn the_id_of_a_request_counts_for_one_query_in_any_order_of_its_parts() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let rooms = events.aggregates::<Room>();
    let is_repeated =
        |query, day| rooms.command_over(query).once("1").execute(book(day)).unwrap().is_repeated();
    let (a, b) = (|| Query::tags(["a"]), || Query::tags(["b"]));
    let others =
        [a(), b(), a().or(b()), Query::tags(["a", "b"]), Query::kinds(["a"]), Query::stream_prefix("a")];
    assert!(others.into_iter().zip(0..).all(|(query, day)| !is_repeated(query, day)));
    assert!(is_repeated(b().or(a()), 9) && is_repeated(Query::tags(["b", "a"]), 9));
    // Later versions must find the ids that are stored.
    assert_eq!(events.get(0).unwrap().unwrap().tags().last(), Some("once-over:d1911b4a1282d873:1"));
}

#[test]
fn a_command_whose_events_are_committed_succeeds_although_the_store_was_closed() {
    for over_query in [false, true] {
        let (store, events) = open_manual(&SimDisk::new(1));
        let rooms = events.aggregates::<Room>();
        let mut running = Task::pending(command(&rooms, over_query).run(book(1)));
        store.close().unwrap();
        let outcome = running.run().unwrap().unwrap();
        assert_eq!((&outcome.days[..], outcome.version()), (&[1][..], 1));
    }
}

#[test]
fn a_duplicate_that_overtakes_a_request_on_another_handle_gives_it_its_outcome() {
    for (over_query, has_condition) in [(false, false), (false, true), (true, false), (true, true)] {
        let (store, events) = open_manual(&SimDisk::new(1));
        let (rooms, others) = (events.aggregates(), Events::open(&store, "hotel").unwrap().aggregates());
        let request = |rooms| {
            let request = command(rooms, over_query).once("r");
            if has_condition { request.unless(Query::tags(["day:1"]), None) } else { request }
        };
        let overtaken = request(&rooms).execute(|room| {
            assert!(!request(&others).execute(book(1))?.is_repeated());
            book(1)(room)
        });
        assert!(overtaken.unwrap().is_repeated());
        assert_eq!(events.last_position().unwrap(), Some(0));
    }
}

#[test]
fn of_racing_duplicates_one_is_decided_and_all_have_its_outcome() {
    let (store, events) = open_threaded();
    let handles = [events.aggregates::<Room>(), Events::open(&store, "hotel").unwrap().aggregates()];
    let start = Barrier::new(4);
    let outcomes: Vec<Vec<_>> = std::thread::scope(|scope| {
        let race = |thread: usize| {
            let request = |day: u32| {
                start.wait();
                let command = command(&handles[thread % 2], day.is_multiple_of(2)).once(day.to_string());
                if thread < 2 { command.execute(book(day)) } else { block_on(command.run(book(day))) }
            };
            (0..40).map(request).collect()
        };
        let threads: Vec<_> = (0..4).map(|thread| scope.spawn(move || race(thread))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    for day in 0..40 {
        let all = || outcomes.iter().map(|of_thread| of_thread[day].as_ref().unwrap());
        assert_eq!(all().filter(|outcome| !outcome.is_repeated()).count(), 1);
        assert!(all().all(|outcome| outcome.positions() == (day as i64..day as i64 + 1)));
    }
}

#[test]
fn commands_of_threads_and_tasks_take_turns_and_are_decided_about_once() {
    for over_query in [false, true] {
        let (_store, events) = open_threaded();
        let (rooms, decisions) = (events.aggregates::<Room>(), AtomicU32::new(0));
        let next_day = |room: &Room| {
            decisions.fetch_add(1, Ordering::Relaxed);
            book(room.applied)(room)
        };
        std::thread::scope(|scope| {
            for _ in 0..20 {
                scope.spawn(|| {
                    (0..2).for_each(|_| drop(command(&rooms, over_query).execute(next_day).unwrap()))
                });
            }
            let outcomes = run_all((0..40).map(|_| command(&rooms, over_query).run(next_day)));
            assert!(outcomes.iter().map(|outcome| outcome.as_ref().unwrap().version()).is_sorted());
        });
        let last = command(&rooms, over_query).execute(|_| Ok::<_, Error>([])).unwrap();
        assert_eq!(last.days, Vec::from_iter(0..80));
        // Only a turn that lasts a second on a slow machine causes another decision.
        assert!(decisions.into_inner() <= 100);
    }
}

#[test]
fn a_dropped_or_panicking_command_passes_its_turn_on_and_a_thread_never_waits_for_its_own_task() {
    let (store, events) = open_manual(&SimDisk::new(1));
    let rooms = events.aggregates::<Room>();
    // A command keeps its turn until its commit after it has read an event to which a plain append has lost.
    poll_and_drop(rooms.command("room").run(book(0)));
    poll_and_drop(events.append_async("room", 0, [Event::encode(&Change::Cleared)]));
    let [first, second, mut third] = [1, 2, 3].map(|day| Task::pending(rooms.command("room").run(book(day))));
    // The first has written, and the second is dropped just when it has got the turn.
    drop((first, second));
    store.maintain().unwrap();
    assert!(third.run().is_none());
    assert_eq!(rooms.execute("room", book(4)).unwrap().days, [0, 1, 3, 4]);
    assert_eq!(third.run().unwrap().unwrap().days, [0, 1, 3]);

    let panics = || rooms.execute("room", |_| -> Result<[Change; 0], Error> { panic!("a part of the test") });
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(panics)).is_err());
    assert!(poll_and_drop(rooms.command("room").run(book(4))).unwrap().is_err());
}

#[test]
fn a_command_over_a_query_is_decided_again_only_after_an_event_that_the_query_means() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let rooms = events.aggregates::<Room>();
    let mut meanwhile = vec![Change::Booked { day: 9 }, Change::Booked { day: 1 }];
    let mut seen = Vec::new();
    let outcome = rooms.command_over(Query::tags(["day:1"])).execute(|days| {
        seen.push(days.days.clone());
        events.append("room", Expected::Any, [Event::encode(&meanwhile.pop().unwrap())])?;
        Ok::<_, Error>([Change::Booked { day: 1 }, Change::Cleared])
    });
    assert_eq!((seen, &outcome.as_ref().unwrap().days), (vec![vec![], vec![1]], &vec![1, 1]));
    let stored = events.get(outcome.unwrap().positions().start).unwrap().unwrap();
    assert_eq!((stored.position(), stored.stream(), stored.version()), (2, "", 0));
    assert!(events.streams("").unwrap().map(Result::unwrap).eq([("room".to_owned(), 2)]));
    // The state of the empty name includes each event without a stream once, also when it is remembered.
    assert_eq!([(); 2].map(|()| rooms.load("").unwrap().applied), [2, 2]);
}

#[test]
fn an_append_can_name_a_stream_twice_or_only_check() {
    let (store, events) = open_manual(&SimDisk::new(1));
    let some = |count| vec![Event::new("happened", ""); count];
    let twice = |first: u64, second: Expected| {
        let append =
            Append::new().to("a", first, some(2)).to("b", Expected::Any, some(1)).without_stream(some(2));
        events.commit(append.to("a", second, some(1)))
    };
    assert!(twice(0, 3.into()).unwrap_err().is_conflict());
    assert_eq!(twice(0, Expected::Exists).unwrap(), 0..6);
    assert_eq!(twice(3, 5.into()).unwrap(), 6..12);
    assert!(events.read_stream("a", ..).unwrap().map(|event| event.unwrap().version()).eq(1..=6));

    assert!(events.commit(Append::new().to("a", 6, []).to("c", 0, [])).unwrap().is_empty());
    assert!(events.append("a", 5, []).unwrap_err().is_conflict());
    assert!(events.commit(Append::new().unless(Query::stream("b"), 8)).unwrap().is_empty());
    assert!(events.commit(Append::new().unless(Query::stream("b"), 7)).unwrap_err().is_conflict());
    // A check succeeds only when the version that it has found is committed.
    assert!(poll_and_drop(events.append_async("a", 6, some(1))).is_none());
    let mut check = Task::pending(events.append_async("a", 7, []));
    store.maintain().unwrap();
    assert_eq!(check.run().unwrap().unwrap(), 13..13);
}

#[test]
fn a_slow_command_is_decided_twice_at_most_while_other_commands_keep_coming() {
    // The others use the same handle, another handle, or come from another stream.
    let run = |route| {
        let (store, events) = open_manual(&SimDisk::new(1));
        let rooms = events.aggregates::<Room>();
        let rivals =
            if route == 1 { Events::open(&store, "hotel").unwrap().aggregates() } else { rooms.clone() };
        let rival = |day| match route {
            2 => drop(
                rivals
                    .command("guest")
                    .execute_across(|_, others| {
                        others.append(&rivals, "room", [Change::Booked { day }]).map(|()| [])
                    })
                    .unwrap(),
            ),
            _ => drop(rivals.execute("room", book(day)).unwrap()),
        };
        let mut decisions = 0;
        std::thread::scope(|scope| {
            let slow = rooms.execute("room", |room| {
                decisions += 1;
                assert!(decisions <= 2, "route {route}");
                let ((sender, ended), day) = (mpsc::channel::<()>(), decisions);
                scope.spawn(move || {
                    rival(day);
                    drop(sender);
                });
                // A decision lasts longer than a first turn, unless it is outdated before that. No event marks the end
                // of a turn, so this waits for real time.
                let _ = ended.recv_timeout(Duration::from_millis(if route == 2 { 100 } else { 1_300 }));
                book(0)(room)
            });
            slow.unwrap();
        });
        assert_eq!(events.version("room").unwrap(), u64::from(decisions) + 1);
    };
    std::thread::scope(|scope| (0..3).for_each(|route| drop(scope.spawn(move || run(route)))));
}
