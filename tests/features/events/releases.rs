//! A view or a snapshot holds what today's program makes of the events.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::Json;
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Event, Events, Expected, Query, RecordedEvent, TypedRows, TypedView, ViewConfig};
use logstead::testing::SimDisk;
use logstead::{Acks, ErrorKind, Record, Result, Store, TopicConfig, header};

use super::room::{Change, Room, open_manual};
use crate::common::{manual, manual_on, sample, telling};

const VIEW: &str = "hotel.view.sums";
const POSITION: &[u8] = b"\xffposition";

/// A view that adds `step` to the row of its stream for each event.
struct Sums {
    view: TypedView<String, u64>,
    calls: Arc<AtomicU64>,
}

impl Sums {
    fn open_with(events: &Events, query: Query, version: Option<u32>, step: u64) -> Result<Sums> {
        let config = ViewConfig::<String, u64>::new(Json);
        let config = match version {
            Some(version) => config.version(version),
            None => config,
        };
        let calls = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&calls);
        let view = events.view_with("sums", query, config, move |event, rows| {
            counted.fetch_add(1, Ordering::SeqCst);
            let before = rows.get(event.stream())?.unwrap_or(0);
            Ok(rows.put(event.stream(), &(before + step))?)
        })?;
        Ok(Sums { view, calls })
    }

    fn open(events: &Events, version: Option<u32>, step: u64) -> Result<Sums> {
        Sums::open_with(events, Query::all(), version, step)
    }

    /// Returns the sum of `room-1`, and the number of events that were applied so far.
    fn read(&self) -> Result<(u64, u64)> {
        let sum = self.view.get("room-1")?.unwrap_or(0);
        assert_eq!(self.view.prefix("room-1").take(9)?, [("room-1".to_owned(), sum)]);
        Ok((sum, self.calls.load(Ordering::SeqCst)))
    }
}

fn with_three_events(disk: &SimDisk) -> Result<(Store, Events)> {
    let (store, events) = open_manual(disk);
    for kind in ["booked", "booked", "cleared"] {
        events.append("room-1", Expected::Any, [Event::new(kind, "")])?;
    }
    Ok((store, events))
}

/// Appends the last record of a key again, with the headers that `change` keeps or replaces.
fn rewrite_last(
    store: &Store,
    topic: &str,
    key: &[u8],
    change: impl Fn(&str, &str) -> Option<String>,
) -> Result<()> {
    let partition = store.topic(topic)?.partition(0)?;
    let last = partition.last_of(key)?.unwrap();
    let last = last.record();
    let texts = last
        .headers()
        .into_iter()
        .filter_map(|old| Some((old.key, change(old.key, str::from_utf8(old.value?).unwrap())?)));
    let texts = Vec::from_iter(texts);
    let headers = Vec::from_iter(texts.iter().map(|(name, text)| header(name, text)));
    let record = Record::to(topic).key(key).value(last.value().unwrap()).headers(&headers);
    partition.append([record], None, Acks::All).map(drop)
}

/// Makes the last record of a key that of another build, unless its program has named a version.
fn as_of_other_build(store: &Store, topic: &str, key: &[u8]) -> Result<()> {
    rewrite_last(store, topic, key, |name, text| {
        let code = text.split(' ').next()?.parse::<u64>().ok();
        let of_build = code.filter(|code| ["stamp", "code"].contains(&name) && *code > u64::from(u32::MAX));
        Some(
            of_build
                .map_or(text.to_owned(), |code| text.replacen(&code.to_string(), &(code ^ 1).to_string(), 1)),
        )
    })
}

#[test]
fn a_new_build_computes_a_view_again_unless_it_names_the_version() -> Result<()> {
    for (version, after_release) in [(None, (30, 3)), (Some(0), (3, 0)), (Some(7), (3, 0))] {
        let (store, events) = with_three_events(&SimDisk::new(1))?;
        assert_eq!(Sums::open(&events, version, 1)?.read()?, (3, 3));
        assert_eq!(Sums::open(&events, version, 1)?.read()?, (3, 0));
        as_of_other_build(&store, VIEW, POSITION)?;
        assert_eq!(Sums::open(&events, version, 10)?.read()?, after_release);
    }
    Ok(())
}

#[test]
fn a_changed_query_computes_a_view_again_and_two_queries_cannot_share_a_name() -> Result<()> {
    let (_store, events) = with_three_events(&SimDisk::new(1))?;
    let open = |kinds: &[&str]| Sums::open_with(&events, Query::kinds(kinds), Some(1), 1);
    assert_eq!(open(&["booked"])?.read()?, (2, 2));
    let both = open(&["booked", "cleared"])?;
    assert_eq!(both.read()?, (3, 3));
    assert_eq!(open(&["cleared", "booked"])?.read()?, (3, 0));
    let error = open(&["booked"]).err().unwrap();
    assert!(matches!(error.kind(), ErrorKind::InvalidConfig { name: "view", .. }), "{error}");
    assert_eq!(both.read()?, (3, 3));
    Ok(())
}

#[test]
fn rows_of_0_1_stay_only_under_a_named_version_and_then_get_a_stamp() -> Result<()> {
    for (version, after_upgrade) in [(None, (30, 3)), (Some(0), (30, 3)), (Some(1), (3, 0))] {
        let (store, events) = with_three_events(&SimDisk::new(1))?;
        Sums::open(&events, version, 1)?.read()?;
        rewrite_last(&store, VIEW, POSITION, |name, text| (name == "version").then(|| text.to_owned()))?;
        assert_eq!(Sums::open(&events, version, 10)?.read()?, after_upgrade);
        assert_eq!(Sums::open_with(&events, Query::kinds(["booked"]), version, 1)?.read()?, (2, 2));
    }
    Ok(())
}

#[test]
fn a_new_build_replays_a_stream_unless_it_names_the_version_of_the_snapshots() -> Result<()> {
    for (stored, wanted, applied) in
        [(None, None, 2), (Some(1), Some(1), 0), (Some(1), Some(2), 2), (Some(0), None, 2)]
    {
        let (store, events) = open_manual(&SimDisk::new(1));
        let rooms = |version: Option<u32>| {
            let rooms = events.aggregates::<Room>().snapshots_with("rooms", 2, Json).unwrap();
            version.into_iter().fold(rooms, |rooms, version| rooms.snapshot_version(version))
        };
        rooms(stored)
            .execute("room-1", |_| Ok::<_, logstead::Error>([1, 2].map(|day| Change::Booked { day })))?;
        assert_eq!(rooms(stored).load("room-1")?.applied, 0);
        as_of_other_build(&store, "hotel.snapshots", b"room-1\0rooms")?;
        assert_eq!(rooms(wanted).load("room-1")?.applied, applied);
        assert_eq!(rooms(wanted).load("room-1")?.applied, 0);
    }
    Ok(())
}

#[test]
fn a_release_that_is_interrupted_anywhere_leaves_no_old_row() -> Result<()> {
    let disk = SimDisk::new(1);
    let (store, events) = with_three_events(&disk)?;
    Sums::open(&events, Some(1), 1)?.read()?;
    store.sync()?;
    disk.record_states(true);
    Sums::open(&events, Some(2), 10)?.read()?;
    for point in sample(disk.crash_points(), 1) {
        for (version, step) in [(1, 1), (2, 10)] {
            for disk in point.states(2, 1).chain([point.killed(1)]) {
                let start_again = || {
                    let (_store, events) = open_manual(&disk);
                    assert_eq!(Sums::open(&events, Some(version), step).unwrap().read().unwrap().0, 3 * step);
                };
                telling(|| format!("operation {}", point.op()), start_again);
            }
        }
    }
    Ok(())
}

#[test]
fn a_release_answers_on_a_full_disk_and_deletes_the_old_rows_later() -> Result<()> {
    let disk = SimDisk::new(1);
    let (store, events) = with_three_events(&disk)?;
    Sums::open(&events, Some(1), 1)?.read()?;
    disk.set_capacity(Some(1));
    let sums = Sums::open(&events, Some(2), 10)?;
    assert_eq!(sums.read()?.0, 30);
    disk.set_capacity(None);
    sums.view.update()?;
    store.close()?;

    let (store, events) = open_manual(&disk);
    assert_eq!(Sums::open(&events, Some(2), 10)?.read()?, (30, 0));
    assert_eq!(store.topic(VIEW)?.partition(0)?.of_key("room-1", ..)?.count(), 1);
    Ok(())
}

#[test]
fn a_new_build_keeps_rows_whose_events_are_corrupt_and_says_so() -> Result<()> {
    let disk = SimDisk::new(1);
    let open = || -> Result<(Store, Events)> {
        let store = manual_on(&disk).open("/data")?;
        let events = Events::open_with(&store, "hotel", TopicConfig::default().segment_bytes(1_000))?;
        Ok((store, events))
    };
    let (store, events) = open()?;
    for _ in 0..4 {
        events.append("room-1", Expected::Any, [Event::new("booked", [b'x'; 600])])?;
    }
    Sums::open(&events, None, 1)?.read()?;
    as_of_other_build(&store, VIEW, POSITION)?;
    store.close()?;
    disk.rot(PathBuf::from("/data/hotel-0/00000000000000000000.log"), 300, 1)?;

    let (store, events) = open()?;
    assert_eq!(Sums::open(&events, None, 10)?.read()?, (4, 0));
    assert!(format!("{:?}", store.stats().failures).contains("keeps rows that it cannot compute again"));
    Ok(())
}

#[test]
fn a_read_only_store_returns_an_error_until_the_writer_has_built_the_view_again() -> Result<()> {
    let disk = SimDisk::new(1);
    let (store, events) = with_three_events(&disk)?;
    Sums::open(&events, None, 1)?.read()?;
    let clock = ManualClock::new(1_700_000_000_000);
    let reader = Events::open(&manual(&clock).disk(&disk).open_read_only("/data")?, "hotel")?;
    let read = Sums::open(&reader, None, 0)?;
    assert_eq!(read.read()?, (3, 0));

    as_of_other_build(&store, VIEW, POSITION)?;
    let written = Sums::open(&events, None, 10)?;
    clock.advance(Duration::from_secs(1));
    assert!(read.read().unwrap_err().to_string().contains("has not built it again"));
    written.read()?;
    clock.advance(Duration::from_secs(1));
    assert_eq!(read.read()?, (30, 0));
    Ok(())
}

#[test]
fn a_view_that_is_built_again_gives_a_forgotten_subject_no_row_and_no_key() -> Result<()> {
    let options = || Store::options().disk(&SimDisk::new(1));
    let keys = SubjectKeys::open(&options().keyring(Key::random()?).open("/vault")?)?;
    let store = options().keyring(keys.clone()).open("/data")?;
    let events = Events::open_with(&store, "mail", TopicConfig::default().encrypted())?;
    events.append("ada", 0, [Event::new("sent", "bob"), Event::new("sent", "cyd")])?;
    let recipients = |version| {
        let config = ViewConfig::<String, bool>::new(Json).version(version);
        let apply = |event: &RecordedEvent, rows: &mut TypedRows<'_, String, bool>| {
            Ok(rows.put(str::from_utf8(event.data())?, &true)?)
        };
        events.view_with("inboxes", Query::all(), config, apply)?.rows().take(9)
    };
    assert_eq!(recipients(1)?.len(), 2);
    keys.forget("bob")?;
    assert_eq!(recipients(2)?, [("cyd".to_owned(), true)]);
    assert!(!keys.contains("bob")?);
    Ok(())
}

#[test]
fn a_read_only_view_applies_the_events_that_its_writer_has_not_and_compares_the_query() -> Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let events = Events::open(&Store::open(dir.path())?, "hotel")?;
    let book = || events.append("room-1", Expected::Any, [Event::new("booked", "")]);
    let of_writer = Sums::open(&events, None, 1)?;
    book()?;
    of_writer.view.update()?;
    book()?;
    let reader = Events::open(&Store::open_read_only(dir.path())?, "hotel")?;
    let of_reader = Sums::open(&reader, None, 1)?;
    assert_eq!(of_reader.read()?, (2, 1));
    book()?;
    of_writer.view.update()?;
    book()?;
    assert_eq!(of_reader.read()?, (4, 2));
    let error = Sums::open_with(&reader, Query::kinds(["booked"]), None, 1).err().unwrap();
    assert!(error.to_string().contains("another version or query"), "{error}");
    Ok(())
}

#[test]
fn a_state_that_its_codec_would_change_gets_no_snapshot() -> Result<()> {
    #[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Bookings {
        #[serde(skip)]
        count: u32,
    }
    impl logstead::events::TypedAggregate for Bookings {
        type Event = Change;
        fn apply(&mut self, _: &Change) {
            self.count += 1;
        }
    }
    let (store, events) = open_manual(&SimDisk::new(1));
    events.append("room-1", 0, [Event::encode(&Change::Cleared)])?;
    for _ in 0..2 {
        assert_eq!(
            events.aggregates::<Bookings>().snapshots_with("bookings", 1, Json)?.load("room-1")?.count,
            1
        );
    }
    assert!(store.stats().failures[0].error.to_string().contains("another state"));
    Ok(())
}

#[test]
fn an_iteration_shows_the_rows_of_one_moment_by_keys_and_by_an_index() -> Result<()> {
    const ACCOUNTS: u32 = 700;
    for config in [TopicConfig::default(), TopicConfig::default().encrypted()] {
        let options = manual_on(&SimDisk::new(1));
        let store = if config.get_encrypted() { options.keyring(Key::from_bytes([7; 32])) } else { options };
        let events = Events::open_with(&store.open("/s")?, "bank", config)?;
        let balances = events.view_with(
            "balances",
            Query::all(),
            ViewConfig::<u32, u32>::new(Json),
            |event, rows| match serde_json::from_slice::<(u32, u32)>(event.data())? {
                (account, 0) => Ok(rows.delete(account)?),
                (account, balance) => Ok(rows.put(account, &balance)?),
            },
        )?;
        let set = |rows: &[(u32, u32)]| {
            let changes = rows.iter().map(|row| Event::new("set", serde_json::to_vec(row).unwrap()));
            events.append("ledger", Expected::Any, changes).and(balances.update())
        };
        let before = Vec::from_iter((0..ACCOUNTS).map(|account| (account, account + 1)));
        set(&before)?;
        let by_balance = balances.index_by(|_, balance| [*balance]);
        let mut by_keys = balances.rows().into_iter();
        let mut by_index = by_balance.rows().into_iter();
        for (account, balance) in before {
            assert_eq!(by_keys.next().transpose()?, Some((account, balance)));
            assert_eq!(by_index.next().transpose()?.map(|(_, balance)| balance), Some(balance));
            if account % 100 == 0 {
                set(&[
                    (account, 9_000),
                    (account + 50, 1),
                    (ACCOUNTS - 1 - account, 0),
                    (ACCOUNTS + account, 5),
                ])?;
            }
        }
        assert!(by_keys.next().is_none() && by_index.next().is_none());
    }
    Ok(())
}
