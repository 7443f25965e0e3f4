//! Erased data does not come back through states and snapshots: beside commands, after a kill, and from old snapshots.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::thread::{self, ThreadId};
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::codec::Json;
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Aggregates, Event, Events, Expected, Query};
use logstead::testing::SimDisk;
use logstead::{Acks, Error, Record, Store, TopicConfig, header};

use super::erasing::{Addresses, Moved, has_traces, moved};
use super::room::open_manual;
use crate::common::{manual, sample, telling};

const ROOM: &str = "room-1";
const TAG: &str = "customer:7";
const NOW_MS: u64 = 1_700_000_000_000;

type Erase = fn(&Events) -> logstead::Result<()>;

const ERASURES: [Erase; 2] = [|events| events.erase_tagged([TAG]), |events| events.erase([ROOM])];

fn rooms(events: &Events) -> Aggregates<Addresses> {
    events.aggregates::<Addresses>().snapshots_with("rooms", 1, Json).unwrap()
}

/// The stream gets an event with the secret, and one without it.
fn plant(rooms: &Aggregates<Addresses>) {
    rooms.command(ROOM).tag(TAG).execute(moved("SECRET")).unwrap();
    rooms.execute(ROOM, moved("public")).unwrap();
}

/// Returns the state of the stream and that of all events, as one text.
fn loaded(rooms: &Aggregates<Addresses>) -> String {
    let of_all = rooms.command_over(Query::all()).execute(|_| Ok::<_, Error>([])).unwrap();
    rooms.load(ROOM).unwrap().0.concat() + &of_all.0.concat()
}

type Work = Arc<dyn Fn() + Send + Sync>;

/// Lets another thread work each time that one thread reads the clock. An erasure does that between all its steps.
#[derive(Clone, Default)]
struct Interrupting(Arc<Mutex<Option<(ThreadId, Work)>>>);

impl Interrupting {
    fn during(&self, call: impl FnOnce(), work: impl Fn() + Send + Sync + 'static) {
        *self.0.lock().unwrap() = Some((thread::current().id(), Arc::new(work)));
        call();
        *self.0.lock().unwrap() = None;
    }
}

impl fmt::Debug for Interrupting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Interrupting")
    }
}

impl Clock for Interrupting {
    fn now_ms(&self) -> i64 {
        let interruption = self.0.lock().unwrap().clone();
        if let Some((interrupted, work)) = interruption
            && interrupted == thread::current().id()
        {
            thread::spawn(move || work()).join().unwrap();
        }
        NOW_MS as i64
    }

    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }
}

/// Erases the secret while commands and loads run between the steps. Returns the handle that they have used.
fn erase_beside_commands(disk: &SimDisk, erase: Erase) -> Aggregates<Addresses> {
    let clock = Interrupting::default();
    let store = manual(&ManualClock::new(NOW_MS)).clock(clock.clone()).disk(disk).open("/data").unwrap();
    let events = Events::open(&store, "hotel").unwrap();
    let rooms = rooms(&events);
    plant(&rooms);
    let beside = rooms.clone();
    let work = move || {
        // A command on an erased stream would wait for the erasure, which waits for this thread.
        beside.execute("room-2", moved("later")).unwrap();
        loaded(&beside);
    };
    disk.record_states(true);
    clock.during(|| erase(&events).unwrap(), work);
    rooms
}

#[test]
fn commands_and_loads_beside_an_erasure_keep_its_data_in_no_state_and_no_snapshot() {
    for erase in ERASURES {
        let disk = SimDisk::new(1);
        let rooms = erase_beside_commands(&disk, erase);
        assert!(!has_traces(&disk));
        rooms.execute(ROOM, moved("last")).unwrap();
        let state = loaded(&rooms);
        assert!(state.contains("later") && !state.contains("SECRET"), "{state}");
        assert!(!has_traces(&disk));
    }
}

#[test]
fn an_erasure_that_was_killed_beside_commands_is_finished_by_the_same_call() {
    for erase in ERASURES {
        let disk = SimDisk::new(1);
        let _rooms = erase_beside_commands(&disk, erase);
        for point in sample(disk.crash_points(), 3) {
            let repeat = || {
                let disk = point.killed(1);
                let (_store, events) = open_manual(&disk);
                let rooms = rooms(&events);
                rooms.execute(ROOM, moved("restarted")).unwrap();
                erase(&events).unwrap();
                assert!(!loaded(&rooms).contains("SECRET"));
                assert!(!has_traces(&disk));
            };
            telling(|| format!("operation {}", point.op()), repeat);
        }
    }
}

#[test]
fn a_state_from_before_an_erasure_is_not_saved_after_it() {
    let disk = SimDisk::new(1);
    let (_store, events) = open_manual(&disk);
    plant(&events.aggregates());
    let refused = rooms(&events).command(ROOM).execute(|_| events.erase_tagged([TAG]).map(|()| []));
    assert_eq!(refused.unwrap().0, ["SECRET", "public"]);
    assert!(!has_traces(&disk));
}

/// Appends a snapshot of the whole stream without the header `format`, as earlier versions have written it.
fn save_as_earlier_version(store: &Store, state: &str) {
    let snapshots = store.topic("hotel.snapshots").unwrap().partition(0).unwrap();
    let last = snapshots.last_of(&format!("{ROOM}\0rooms")).unwrap().unwrap();
    let last = last.record();
    let names = ["version", "next", "sum", "aggregate", "code"];
    let headers = names.map(|name| header(name, last.headers().get(name).unwrap()));
    let record = Record::to("hotel.snapshots").key(last.key().unwrap()).value(state).headers(&headers);
    snapshots.append([record], None, Acks::All).unwrap();
}

#[test]
fn what_an_earlier_version_has_left_in_a_snapshot_is_not_loaded_and_goes_with_the_next_erasure() {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    plant(&rooms(&events));
    save_as_earlier_version(&store, r#"["from the snapshot"]"#);
    assert_eq!(rooms(&events).load(ROOM).unwrap().0, ["from the snapshot"], "nothing was erased yet");

    events.erase_tagged([TAG]).unwrap();
    rooms(&events).load(ROOM).unwrap();
    save_as_earlier_version(&store, r#"["SECRET","public"]"#);
    assert_eq!(rooms(&events).load(ROOM).unwrap().0, ["public"]);
    assert!(has_traces(&disk));
    events.erase_tagged([TAG]).unwrap();
    assert!(!has_traces(&disk));
}

#[test]
fn a_read_only_store_drops_a_state_from_a_snapshot_whose_erasure_it_notices_late() {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    plant(&rooms(&events));
    // The erasure then replaces a closed segment of the snapshots, which a reader looks for once a second.
    store.compact_now("hotel.snapshots").unwrap();
    let clock = ManualClock::new(NOW_MS);
    let reader = manual(&clock).disk(&disk).open_read_only("/data").unwrap();
    let read = rooms(&Events::open(&reader, "hotel").unwrap());
    assert_eq!(read.load(ROOM).unwrap().0, ["SECRET", "public"]);
    events.erase_tagged([TAG]).unwrap();
    read.load(ROOM).unwrap();
    clock.advance(Duration::from_secs(1));
    assert_eq!(read.load(ROOM).unwrap().0, ["public"]);
}

#[test]
fn a_command_decides_again_if_its_stream_is_forgotten_meanwhile_although_the_version_is_the_same() {
    let disk = SimDisk::new(1);
    let vault = Store::options().disk(&disk).keyring(Key::from_bytes([7; 32])).open("/vault").unwrap();
    let keys = SubjectKeys::open(&vault).unwrap();
    let store = Store::options().disk(&disk).keyring(keys.clone()).open("/data").unwrap();
    let events = Events::open_with(&store, "hotel", TopicConfig::default().encrypted()).unwrap();
    let cached = rooms(&events);
    cached.execute(ROOM, moved("SECRET")).unwrap();
    let outcome = cached.execute(ROOM, |state| {
        if state.0 == ["SECRET"] {
            keys.forget(ROOM)?;
            events.append(ROOM, 0, [Event::encode(&Moved("new".to_owned()))])?;
        }
        moved("last")(state)
    });
    assert_eq!(outcome.unwrap().0, ["new", "last"]);
    for rooms in [cached, rooms(&events)] {
        assert_eq!(rooms.load(ROOM).unwrap().0, ["new", "last"]);
    }
}

#[test]
fn readers_that_have_read_ahead_return_no_erased_event_and_none_of_a_deleted_store() {
    for (is_read_only, deletes) in [(false, false), (false, true), (true, false), (true, true)] {
        let disk = SimDisk::new(1);
        let (store, events) = open_manual(&disk);
        for stream in ["first", ROOM, "second", ROOM, "third", "fourth"] {
            events.append(stream, Expected::Any, [Event::new("happened", "")]).unwrap();
        }
        let clock = ManualClock::new(NOW_MS);
        let reader = manual(&clock).disk(&disk).open_read_only("/data").unwrap();
        let read = Events::open(if is_read_only { &reader } else { &store }, "hotel").unwrap();
        let mut all = read.read(&Query::all(), ..).unwrap();
        let mut followed = read.follow(Query::all(), None).unwrap();
        let mut next = || {
            let both = [all.next().transpose(), followed.next_within(Duration::ZERO)];
            both.map(|event| event.ok().map(|event| event.unwrap().position()))
        };
        assert_eq!(next(), [Some(0); 2]);
        if deletes {
            store.delete_topic("hotel").unwrap();
            clock.advance(Duration::from_secs(1));
            assert_eq!(next(), [None; 2]);
        } else {
            events.erase([ROOM]).unwrap();
            clock.advance(Duration::from_secs(1));
            assert_eq!([next(), next()], [[Some(2); 2], [Some(4); 2]]);
        }
    }
}
