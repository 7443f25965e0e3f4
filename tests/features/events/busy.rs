//! Commands that decide on events which still wait for their sync.
//!
//! Most tests use a store that syncs only for a blocking call or in `Store::maintain`. There, a task that was polled
//! once has written its events, and waits.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Barrier, Mutex};
use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::codec::CodecError;
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Aggregate, Aggregates, Append, Event, Events, Expected, Query, RecordedEvent, View};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::writing::TimestampType;
use logstead::{Error, ErrorKind, Store, TopicConfig};

use super::room::{Change, Failure, Room, book, open_manual};
use crate::tasks::{Task, poll_and_drop};
use crate::waiting::until;

/// Opens an event store, and commits one event to the stream `room`: a booking for day 0.
fn hotel() -> (SimDisk, Store, Events, Aggregates<Room>) {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    let rooms = events.aggregates::<Room>();
    rooms.execute("room", book(0)).unwrap();
    store.maintain().unwrap();
    (disk, store, events, rooms)
}

/// Runs a call until its events are written, and leaves them without a sync.
#[track_caller]
fn write_only(call: impl Future) {
    assert!(poll_and_drop(call).is_none(), "the call has not waited for a sync");
}

/// Syncs once, and returns the results of the tasks, which must all be done then.
#[track_caller]
fn after_one_sync<F: Future>(store: &Store, tasks: Vec<Task<F>>) -> Vec<F::Output> {
    store.maintain().unwrap();
    tasks.into_iter().map(|mut task| task.run().expect("the task needs a further sync")).collect()
}

fn nothing<A: Aggregate>(_: &A) -> Result<Option<A::Event>, Error> {
    Ok(None)
}

/// Opens a view whose row `last` has the version of the last event.
fn last_version(events: &Events) -> View {
    let view = events.view("last", Query::all(), |event, rows| {
        rows.put("last", event.version().to_string());
        Ok(())
    });
    view.unwrap()
}

fn booked(day: u32) -> [Event; 1] {
    [Event::encode(&Change::Booked { day })]
}

#[test]
fn commands_on_one_stream_share_a_sync_and_each_gets_the_state_after_its_own_events() {
    let (disk, store, _, rooms) = hotel();
    let command = |day: u32| Task::pending(rooms.command("room").once(day.to_string()).run(book(day)));
    for (outcome, day) in after_one_sync(&store, (1..40).map(command).collect()).into_iter().zip(1..) {
        assert_eq!(outcome.unwrap().days, Vec::from_iter(0..=day));
    }
    assert_eq!(open_manual(&disk.crash(1)).1.version("room").unwrap(), 40);
}

#[test]
fn commands_over_one_query_share_a_sync() {
    let (_, store, _, rooms) = hotel();
    let command = |day| Task::pending(rooms.command_over(Query::kinds(["Booked"])).run(book(day)));
    for (outcome, day) in after_one_sync(&store, (1..10).map(command).collect()).into_iter().zip(1..) {
        assert_eq!(outcome.unwrap().days, Vec::from_iter(0..=day));
    }
}

#[test]
fn commands_across_streams_share_a_sync_also_if_the_common_stream_is_loaded_from_a_snapshot() {
    let (_, store, events, _) = hotel();
    let with_snapshots =
        || events.aggregates::<Room>().snapshots_with("rooms", 1, logstead::codec::Json).unwrap();
    with_snapshots().load("room").unwrap();
    store.sync().unwrap();
    // With a second type of events, a command has to find out which one has begun the stream.
    events.aggregates::<Diary>();
    let rooms = &with_snapshots();
    let committed = events.last_position().unwrap();
    let command = |day: u32| {
        Task::pending(rooms.command(format!("guest-{day}")).run_across(move |_, others| {
            assert_eq!(others.load(rooms, "room")?.days, Vec::from_iter(0..day));
            others.append(rooms, "room", [Change::Booked { day }]).map(|()| [Change::Cleared])
        }))
    };
    let tasks = (1..10).map(command).collect();
    assert_eq!(events.last_position().unwrap(), committed);
    assert!(after_one_sync(&store, tasks).iter().all(Result::is_ok));
}

#[test]
fn a_command_applies_only_the_unsynced_events_that_the_one_before_it_has_not_seen() {
    static APPLIED: AtomicU64 = AtomicU64::new(0);
    const COMMANDS: u64 = 100;
    #[derive(Clone, Default)]
    struct Counted;
    impl logstead::events::TypedAggregate for Counted {
        type Event = Change;
        fn apply(&mut self, _: &Change) {
            APPLIED.fetch_add(1, SeqCst);
        }
    }
    let (_, store, events, _) = hotel();
    let counters = events.aggregates::<Counted>();
    let command = |_| Task::pending(counters.command("new").run(|_| Ok::<_, Error>([Change::Cleared])));
    after_one_sync(&store, (0..COMMANDS).map(command).collect());
    assert!(APPLIED.load(SeqCst) <= 3 * COMMANDS, "{APPLIED:?}");
}

#[test]
fn a_decision_whose_other_stream_has_changed_does_not_replay_that_stream() {
    static APPLIED: AtomicU64 = AtomicU64::new(0);
    #[derive(Clone, Default)]
    struct Counted;
    impl logstead::events::TypedAggregate for Counted {
        type Event = Change;
        fn apply(&mut self, _: &Change) {
            APPLIED.fetch_add(1, SeqCst);
        }
    }
    let (_, _store, events, _) = hotel();
    let counters = events.aggregates::<Counted>();
    counters.execute("fees", |_| Ok::<_, Error>(vec![Change::Cleared; 100])).unwrap();
    APPLIED.store(0, SeqCst);
    let mut rival = Some(Change::Cleared);
    let payment = counters.command("payer").execute_across(|_, others| {
        others.load(&counters, "fees")?;
        counters.execute("fees", |_| Ok::<_, Error>(rival.take()))?;
        others.append(&counters, "fees", [Change::Cleared]).map(|()| None)
    });
    assert_eq!((payment.unwrap().positions().count(), events.version("fees").unwrap()), (1, 102));
    assert!(APPLIED.load(SeqCst) < 10, "{APPLIED:?}");
}

#[test]
fn only_commands_see_an_unsynced_event() {
    let (_, _store, events, rooms) = hotel();
    let view = last_version(&events);
    view.update().unwrap();
    write_only(rooms.command("room").claim("key", "gold".to_owned()).run(book(1)));
    write_only(rooms.command("room").run(book(2)));

    assert_eq!(rooms.load("room").unwrap().days, [0]);
    assert_eq!(rooms.load_at_version("room", 2).unwrap().days, [0]);
    assert_eq!(events.read_stream("room", ..).unwrap().count(), 1);
    assert_eq!(events.claimed_by("key", "gold").unwrap(), None);
    assert_eq!(view.get("last").unwrap().as_deref(), Some(b"1".as_slice()));
    assert_eq!(rooms.execute("room", nothing).unwrap().days, [0, 1, 2]);
}

/// Starts a task for each kind of answer that appends nothing. All rest on an unsynced booking of day 1. Each returns
/// its answer as text, or the error of the store.
fn answers_without_events(
    rooms: &Aggregates<Room>,
) -> Vec<Task<impl Future<Output = Result<String, Error>>>> {
    let claim = || "gold".to_owned();
    rooms.command("first").claim("key", "iron".to_owned()).execute(book(9)).unwrap();
    write_only(rooms.command("room").once("request").claim("key", claim()).run(book(1)));
    let answer = async move |kind| {
        let result = match kind {
            0 => rooms.command("room").run(book(1)).await,
            1 => rooms.command("room").run(|_| Ok::<_, Failure>(None)).await,
            2 => rooms.command("room").once("request").run(book(2)).await,
            3 => rooms.command("rival").claim("key", claim()).run(book(2)).await,
            4 => rooms.command("late").unless(Query::tags(["day:1"]), None).run(book(2)).await,
            _ => rooms.command("guest").run_across(|_, others| book(1)(&*others.load(rooms, "room")?)).await,
        };
        match result.map_err(|failure| failure.downcast::<Error>()) {
            Ok(room) => Ok(format!("{:?} {}", room.days, room.is_repeated())),
            Err(Err(refusal)) => Ok(refusal.to_string()),
            Err(Ok(error)) if error.is_conflict() => Ok("conflict".to_owned()),
            Err(Ok(error)) if matches!(error.kind(), ErrorKind::Claimed { .. }) => Ok("claimed".to_owned()),
            Err(Ok(error)) => Err(*error),
        }
    };
    (0..6).map(move |kind| Task::pending(async move { answer(kind).await })).collect()
}

#[test]
fn an_answer_that_appends_nothing_waits_for_the_events_on_which_it_rests() {
    let (_, store, _, rooms) = hotel();
    let tasks = answers_without_events(&rooms);
    let unrelated = poll_and_drop(rooms.command("first").run(book(9)));
    assert_eq!(unrelated.expect("it rests on no unsynced event").unwrap_err().to_string(), "taken");
    let answers = Vec::from_iter(after_one_sync(&store, tasks).into_iter().map(Result::unwrap));
    assert_eq!(answers, ["taken", "[0, 1] false", "[0, 1] true", "claimed", "conflict", "taken"]);
}

#[test]
fn no_answer_rests_on_an_event_whose_sync_has_failed() {
    let (disk, store, _, rooms) = hotel();
    let tasks = answers_without_events(&rooms);
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    store.maintain().unwrap_err();
    for mut task in tasks {
        let error = task.run().unwrap().unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Poisoned { .. }), "{error}");
    }
}

#[test]
fn a_blocking_refusal_is_decided_once_and_outlasts_a_power_cut() {
    let (disk, _store, _, rooms) = hotel();
    write_only(rooms.command("room").run(book(1)));
    let mut decisions = 0;
    let refusal = rooms.execute("room", |room| {
        decisions += 1;
        book(1)(room)
    });
    assert_eq!((refusal.unwrap_err().to_string(), decisions), ("taken".to_owned(), 1));
    for seed in 0..8 {
        assert_eq!(open_manual(&disk.crash(seed)).1.version("room").unwrap(), 2);
    }
}

#[test]
fn no_answer_rests_on_a_lost_event_whose_position_another_one_has_got() {
    for answer in ["refusal", "no events", "events"] {
        let (disk, store, events, rooms) = hotel();
        write_only(rooms.command("room").run(book(1)));
        let result = rooms.execute("room", |room| -> Result<_, Failure> {
            if room.days.contains(&1) {
                std::thread::scope(|scope| {
                    scope.spawn(|| {
                        disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
                        store.maintain().unwrap_err();
                        store.recover("hotel", 0).unwrap();
                        assert_eq!(events.append("room", 1, booked(7)).unwrap(), 1..2);
                    });
                });
            }
            match answer {
                "refusal" => Err("taken".into()),
                _ => Ok((answer == "events").then_some(Change::Booked { day: 2 })),
            }
        });
        if answer == "events" {
            assert_eq!(result.unwrap().days, [0, 7, 2]);
        } else {
            let error = result.unwrap_err().downcast::<Error>().unwrap();
            assert!(matches!(error.kind(), ErrorKind::Poisoned { .. }), "{answer}: {error}");
        }
    }
}

#[test]
fn a_state_with_lost_events_is_not_used_for_other_events_at_their_positions() {
    let (disk, store, events, rooms) = hotel();
    (1..4).for_each(|day| write_only(rooms.command("room").run(book(day))));
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    store.maintain().unwrap_err();
    store.recover("hotel", 0).unwrap();
    (7..10).for_each(|day| write_only(events.append_async("room", Expected::Any, booked(day))));
    assert_eq!(rooms.execute("room", nothing).unwrap().days, [0, 7, 8, 9]);
}

#[test]
fn no_read_inside_a_decision_is_older_than_its_state() {
    let (_, store, events, rooms) = hotel();
    let view = last_version(&events);
    let audit = Events::open(&Store::in_memory().unwrap(), "audit").unwrap();
    let partition = store.topic("hotel").unwrap().partition(0).unwrap();
    // All events are of one stream, so the position of each is its version less one.
    let readers: [&dyn Fn(u64) -> u64; 8] = [
        &|_| rooms.load("room").unwrap().version(),
        &|version| rooms.load_at_version("room", version).unwrap().version(),
        &|_| events.version("room").unwrap(),
        &|_| events.read_stream("room", ..).unwrap().count() as u64,
        &|version| events.get(version as i64 - 1).unwrap().map_or(0, |event| event.version()),
        &|_| events.last_position().unwrap().unwrap() as u64 + 1,
        &|_| str::from_utf8(&view.get("last").unwrap().unwrap()).unwrap().parse().unwrap(),
        &|_| {
            audit.append("seen", Expected::Any, booked(0)).unwrap();
            partition.try_high_watermark().unwrap() as u64
        },
    ];
    for (read, day) in readers.iter().zip(1..) {
        write_only(rooms.command("room").run(book(day)));
        let decide = |room: &Room| {
            let version = u64::from(day) + 1;
            assert_eq!((room.days.len() as u64, read(version)), (version, version), "reader {day}");
            nothing(room)
        };
        rooms.execute("room", decide).unwrap();
    }
}

#[test]
fn a_plain_append_that_has_lost_to_a_command_gets_a_moment_without_unsynced_events() {
    for has_condition in [false, true] {
        let (_, store, events, rooms) = hotel();
        let append = || {
            let append = Append::new().to("room", Expected::Any, booked(50));
            events.commit_async(match has_condition {
                true => append.unless(Query::stream("room"), events.last_position().unwrap()),
                false => Append::new().to("room", events.version("room").unwrap(), booked(50)),
            })
        };
        write_only(rooms.command("room").run(book(1)));
        let lost = Task::pending(append());
        let commands = Vec::from_iter((2..5).map(|day| Task::pending(rooms.command("room").run(book(day)))));
        assert!(after_one_sync(&store, vec![lost])[0].as_ref().unwrap_err().is_conflict());
        assert_eq!(events.version("room").unwrap(), 3, "the later commands wait for the turn");

        let second_attempt = Task::pending(append());
        assert!(after_one_sync(&store, vec![second_attempt])[0].is_ok());
        drop(commands);
    }
}

#[test]
fn a_task_that_refuses_neither_blocks_nor_needs_an_error_that_is_send() {
    fn sent<T: Send>(future: T) -> T {
        future
    }
    let (disk, store, _, rooms) = hotel();
    write_only(rooms.command("room").run(book(1)));
    let syncs = disk.counts().syncs;
    let decide = |room: &Room| book(1)(room).map_err(|why| why as Box<dyn std::error::Error>);
    let refused = Task::pending(sent(rooms.command("room").run(decide)));
    let later = Task::pending(rooms.command("room").run(book(2)));
    assert_eq!(disk.counts().syncs, syncs);
    assert_eq!(after_one_sync(&store, vec![refused])[0].as_ref().unwrap_err().to_string(), "taken");
    assert!(later.finish().is_ok(), "the refusal has not kept the turn");
}

#[test]
fn a_task_whose_refusal_is_overturned_again_and_again_gets_an_answer() {
    let (_, store, _, rooms) = hotel();
    let clear = |_: &Room| Ok::<_, Failure>([Change::Cleared]);
    let decisions = Cell::new(0);
    let mut guest = Task::new(rooms.command("room").run(|room| {
        decisions.set(decisions.get() + 1);
        book(0)(room)
    }));
    // Before each poll of `guest`, a committed event frees the room, and an uncommitted event books it again.
    let answer = (0..10).find_map(|_| {
        poll_and_drop(rooms.command("room").run(clear));
        store.maintain().unwrap();
        poll_and_drop(rooms.command("room").run(book(0)));
        guest.run()
    });
    assert_eq!(answer.expect("it has no answer").unwrap_err().to_string(), "taken");
    assert_eq!(decisions.get(), 3);
}

/// Has all that a decoder can see of each event.
#[derive(Clone, Debug, Default, PartialEq)]
struct Diary(Vec<String>);

impl Aggregate for Diary {
    type Event = String;

    fn apply(&mut self, entry: &String) {
        self.0.push(entry.clone());
    }

    fn encode(entry: &String) -> Event {
        Event::new("wrote", entry.as_str()).tag("diary")
    }

    fn decode(event: &RecordedEvent) -> Result<String, CodecError> {
        let text = str::from_utf8(event.data())?;
        if event.kind() != "wrote" {
            return Err(format!("{text} is no entry").into());
        }
        let metadata = (event.subject(), Vec::from_iter(event.tags()), Vec::from_iter(event.headers()));
        Ok(format!("{text} {} {} {} {metadata:?}", event.bookmark(), event.version(), event.timestamp_ms()))
    }
}

fn entry(text: &str) -> Event {
    Diary::encode(&text.to_owned())
}

/// Opens an event store with the system's clock, and with a key for each stream.
fn diaries(config: TopicConfig) -> (SubjectKeys, Store, Events) {
    let vault = Store::options().disk(&SimDisk::new(2)).keyring(Key::from_bytes([1; 32])).open("/keys");
    let keys = SubjectKeys::open(&vault.unwrap()).unwrap();
    let options = Store::options().disk(&SimDisk::new(1)).maintenance(Maintenance::Manual);
    let store = options.keyring(keys.clone()).open("/data").unwrap();
    let events = Events::open_with(&store, "diaries", crate::common::plain_by_default(config)).unwrap();
    events.append("ada", 0, [entry("first")]).unwrap();
    (keys, store, events)
}

#[test]
fn a_decision_gets_an_unsynced_event_as_it_is_read_later() {
    let config = TopicConfig::default;
    for config in [config(), config().timestamp_type(TimestampType::LogAppendTime), config().encrypted()] {
        let (_, _store, events) = diaries(config);
        let entries = [entry("dated").timestamp_ms(1_700_000_000_000), entry("signed").header("by", "ada")];
        let append = Append::new().to("ada", 1, entries).without_stream([entry("loose").subject("ada")]);
        write_only(events.commit_async(append));
        // The time of the decision must differ from that of the append.
        let written = Instant::now();
        until(|| written.elapsed() > Duration::from_millis(2));
        let state = || {
            let diaries = events.aggregates::<Diary>();
            Diary::clone(&diaries.command_over(Query::tags(["diary"])).execute(nothing).unwrap())
        };
        let before_sync = state();
        assert_eq!((before_sync.0.len(), before_sync), (4, state()));
    }
}

#[test]
fn an_unsynced_event_that_is_erased_or_forgotten_reaches_no_decision() {
    for is_encrypted in [false, true] {
        for query in [None, Some(Query::tags(["diary"]))] {
            let config = TopicConfig::default();
            let (keys, _store, events) = diaries(if is_encrypted { config.encrypted() } else { config });
            let diaries = events.aggregates::<Diary>();
            let command =
                || query.clone().map_or(diaries.command("ada"), |query| diaries.command_over(query));
            write_only(events.append_async("ada", 1, [entry("my illness")]));
            write_only(command().run(nothing));
            if is_encrypted { keys.forget("ada").map(drop) } else { events.erase(["ada"]) }.unwrap();
            assert_eq!(*command().execute(nothing).unwrap(), Diary::default());
        }
    }
}

#[test]
fn the_error_of_an_unsynced_event_that_cannot_be_decoded_quotes_nothing_encrypted() {
    let (_, _store, events) = diaries(TopicConfig::default().encrypted());
    write_only(events.append_async("ada", 1, [Event::new("unknown", "my illness")]));
    let error = events.aggregates::<Diary>().execute("ada", nothing).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::UnknownEvent { .. }), "{error}");
    assert!(!format!("{error} {error:?} {events:?}").contains("my illness"));
}

#[test]
fn a_value_is_free_for_a_decision_that_has_seen_its_holder_leave() {
    let (_, store, events, rooms) = hotel();
    rooms.command("holder").claim("key", "gold".to_owned()).execute(book(1)).unwrap();
    write_only(rooms.command("holder").claim("key", None).run(book(2)));
    let heir = rooms.command("heir").claim("key", "gold".to_owned()).run_across(|room, others| {
        assert_eq!(others.load(&rooms, "holder")?.days, [1, 2]);
        book(1)(room)
    });
    assert!(after_one_sync(&store, vec![Task::pending(heir)])[0].is_ok());
    assert_eq!(events.claimed_by("key", "gold").unwrap().as_deref(), Some("heir"));
}

#[test]
fn commands_that_have_shared_a_sync_store_one_snapshot() {
    const EVERY: u64 = 10;
    static SAVED: Mutex<Vec<u64>> = Mutex::new(Vec::new());
    /// The first save waits here twice: until it has begun, and until all other commands have ended.
    static SAVING: Barrier = Barrier::new(2);
    #[derive(Clone, Default)]
    struct Count(u64);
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
        fn save(&self) -> Option<Vec<u8>> {
            SAVED.lock().unwrap().push(self.0);
            if self.0 == EVERY {
                SAVING.wait();
                SAVING.wait();
            }
            Some(Vec::new())
        }
    }
    let (_, store, events, _) = hotel();
    let counts = events.aggregates::<Count>().snapshots("counts", EVERY).unwrap();
    let command = |_| Task::pending(counts.command("count").run(|_| Ok::<_, Error>([()])));
    let mut tasks = Vec::from_iter((1..2 * EVERY).map(command));
    store.maintain().unwrap();
    let saver = tasks.remove(EVERY as usize - 1);
    let last = tasks.pop().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| saver.finish().unwrap().version());
        SAVING.wait();
        tasks.into_iter().for_each(|task| drop(task.finish().unwrap()));
        SAVING.wait();
    });
    last.finish().unwrap();
    assert_eq!(*SAVED.lock().unwrap(), [EVERY]);
}

#[test]
fn a_state_that_takes_longer_to_clone_than_a_sync_is_not_cloned_for_each_command() {
    const COMMANDS: u64 = 30;
    static CLONES: AtomicU64 = AtomicU64::new(0);
    #[derive(Default)]
    struct Large(Vec<u32>);
    impl Clone for Large {
        fn clone(&self) -> Large {
            CLONES.fetch_add(1, SeqCst);
            let began = Instant::now();
            until(|| began.elapsed() > Duration::from_millis(30));
            Large(self.0.clone())
        }
    }
    impl logstead::events::TypedAggregate for Large {
        type Event = Change;
        fn apply(&mut self, _: &Change) {
            self.0.push(0);
        }
    }
    let (_, store, events, _) = hotel();
    let states = events.aggregates::<Large>();
    states.execute("large", |_| Ok::<_, Error>(vec![Change::Cleared; 1_000])).unwrap();
    CLONES.store(0, SeqCst);
    let command = |_| Task::pending(states.command("large").run(|_| Ok::<_, Error>([Change::Cleared])));
    let mut tasks = Vec::from_iter((0..COMMANDS).map(command));
    while !tasks.is_empty() {
        store.maintain().unwrap();
        tasks.retain_mut(|task| task.run().map(Result::unwrap).is_none());
    }
    assert_eq!(events.version("large").unwrap(), 1_000 + COMMANDS);
    assert!(CLONES.load(SeqCst) <= COMMANDS / 3, "{CLONES:?}");
}

#[test]
fn a_task_that_decides_again_after_a_refusal_waits_for_its_turn() {
    let (_, store, _, rooms) = hotel();
    write_only(rooms.command("room").run(book(1)));
    let decisions = Cell::new(0);
    let mut refused = Task::pending(rooms.command("room").run(|room| {
        decisions.set(decisions.get() + 1);
        book(1)(room)
    }));
    store.maintain().unwrap();
    let (has_turn, may_end) = (Barrier::new(2), Barrier::new(2));
    std::thread::scope(|scope| {
        let decide = |room: &Room| {
            has_turn.wait();
            may_end.wait();
            nothing(room)
        };
        let rooms = &rooms;
        scope.spawn(move || rooms.execute("room", decide).unwrap());
        has_turn.wait();
        let answer = refused.run();
        may_end.wait();
        assert!(answer.is_none() && decisions.get() == 1);
    });
    assert_eq!(refused.finish().unwrap_err().to_string(), "taken");
}

#[test]
fn a_burst_of_tasks_holds_a_limited_number_of_states() {
    let (_, store, events, rooms) = hotel();
    let command = |day| Task::pending(rooms.command("room").run(book(day)));
    let mut tasks = Vec::from_iter((1..200).map(command));
    store.maintain().unwrap();
    assert_eq!(events.version("room").unwrap(), 130);
    until(|| {
        store.maintain().unwrap();
        tasks.retain_mut(|task| task.run().is_none());
        tasks.is_empty()
    });
    assert_eq!(events.version("room").unwrap(), 200);
}

#[test]
fn a_stream_that_begins_again_after_its_key_is_deleted_gets_snapshots_again() {
    static SAVED: AtomicU64 = AtomicU64::new(0);
    #[derive(Clone, Default)]
    struct Counted;
    impl Aggregate for Counted {
        type Event = ();
        fn apply(&mut self, (): &()) {}
        fn encode((): &()) -> Event {
            entry("counted")
        }
        fn decode(_: &RecordedEvent) -> Result<(), CodecError> {
            Ok(())
        }
        fn save(&self) -> Option<Vec<u8>> {
            SAVED.fetch_add(1, SeqCst);
            Some(Vec::new())
        }
    }
    let (keys, _store, events) = diaries(TopicConfig::default().encrypted());
    let counters = events.aggregates::<Counted>().snapshots("counters", 3).unwrap();
    for _life in 0..2 {
        for _ in 0..6 {
            counters.execute("bob", |_| Ok::<_, Error>([()])).unwrap();
        }
        assert_eq!(SAVED.swap(0, SeqCst), 2);
        keys.forget("bob").unwrap();
    }
}

#[test]
fn commands_without_events_hold_no_state_each_behind_many_unsynced_events() {
    let (_, store, _, rooms) = hotel();
    write_only(rooms.command("room").run(|_| Ok::<_, Error>(vec![Change::Cleared; 200])));
    let decisions = Cell::new(0);
    let decide = |room: &Room| {
        decisions.set(decisions.get() + 1);
        nothing(room)
    };
    let tasks = (0..10).map(|_| Task::pending(rooms.command("room").run(decide))).collect();
    assert_eq!(decisions.get(), 1);
    assert!(after_one_sync(&store, tasks).into_iter().all(|outcome| outcome.unwrap().version() == 201));
}
