//! The caches of states, rows and index entries save reads, and never change a result.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::Plain;
use logstead::events::{
    Aggregates, Append, Event, EventType, Events, Expected, Query, TypedAggregate, TypedView, ViewConfig,
};
use logstead::state::StateStorage;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, Error, Record, Result, Store, TopicConfig, header};
use serde::{Deserialize, Serialize};

use super::costs::records_read;
use crate::common::{Random, cases, manual, seed, telling};

#[derive(Serialize, Deserialize)]
struct Noted(u64);

impl EventType for Noted {}

#[derive(Clone, Default)]
struct Notes(Vec<u64>);

impl TypedAggregate for Notes {
    type Event = Noted;

    fn apply(&mut self, noted: &Noted) {
        self.0.push(noted.0);
    }
}

fn open(disk: &SimDisk, clock: &ManualClock) -> Result<(Store, Events)> {
    let store = manual(clock).disk(disk).index_run_entries(16).open("/s")?;
    let events = Events::open_with(&store, "e", TopicConfig::default().durability(Durability::PageCache))?;
    Ok((store, events))
}

fn fresh() -> Result<(Store, Events)> {
    open(&SimDisk::new(1), &ManualClock::new(1_700_000_000_000))
}

fn note(notes: &Aggregates<Notes>, stream: &str, number: u64) -> Result<()> {
    notes.execute(stream, |_| Ok::<_, Error>([Noted(number)])).map(drop)
}

fn stored(events: &Events, stream: &str) -> Result<Vec<u64>> {
    events.read_stream(stream, ..)?.map(|event| Ok(event?.decode::<Noted>()?.0)).collect()
}

#[test]
fn a_load_returns_the_stored_events_whoever_has_written_erased_or_lost_some() {
    const STREAMS: [&str; 4] = ["a", "b", "c", "d"];
    let run = |random: &mut Random| -> Result<()> {
        let disk = SimDisk::new(random.next());
        let (store, events) = open(&disk, &ManualClock::new(1_700_000_000_000))?;
        let other = Events::open(&store, "e")?;
        let capacity = [0, 2, 100][random.below(3) as usize];
        let notes = events.aggregates::<Notes>().cache_capacity(capacity);
        let handles = [notes.clone(), events.aggregates(), other.aggregates()];
        for number in 0..60 {
            let mut pick = || STREAMS[random.below(STREAMS.len() as u64) as usize];
            let stream = pick();
            let second = pick();
            let loaded = pick();
            let event = || [Event::encode(&Noted(number)).tag(format!("t{}", number % 7))];
            match random.below(14) {
                0 => events.append(stream, Expected::Any, event()).map(drop)?,
                1 => other.append(stream, Expected::Any, event()).map(drop)?,
                2 if stream != second => {
                    let both =
                        Append::new().to(stream, Expected::Any, event()).to(second, Expected::Any, event());
                    events.commit(both)?;
                }
                3 => {
                    let version = (events.version(stream)? + 1).to_string();
                    let headers = [header("type", "Noted"), header("version", &version)];
                    let value = number.to_string();
                    let record = Record::to("e").key(stream).value(&value).headers(&headers);
                    store.topic("e")?.partition(0)?.append([record], None, Acks::All)?;
                }
                4 => other.erase([stream])?,
                5 => events.erase_tagged([format!("t{}", random.below(7)).as_str()])?,
                6 => {
                    note(&notes, stream, number)?;
                    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
                    let has_failed = store.sync().is_err();
                    disk.clear_faults();
                    if has_failed {
                        store.recover("e", 0)?;
                    }
                }
                7 => drop(notes.load_at_version(stream, random.below(4))?),
                8 | 9 => note(&handles[random.below(3) as usize], stream, number)?,
                _ => note(&notes, stream, number)?,
            }
            assert_eq!(notes.load(loaded)?.0, stored(&events, loaded)?, "step {number}");
        }
        Ok(())
    };
    for case in 0..cases(6, 60) as u64 {
        telling(|| format!("case {case}"), || run(&mut Random(seed() + case)).unwrap());
    }
}

#[test]
fn loads_and_commands_read_nothing_while_their_states_fit_into_the_cache() -> Result<()> {
    const STREAMS: u64 = 40;
    for (capacity, expects_reads) in [(STREAMS, false), (STREAMS - 1, true)] {
        let (store, events) = fresh()?;
        let notes = events.aggregates::<Notes>().cache_capacity(capacity as usize);
        let round = || {
            for number in 0..STREAMS {
                notes.load(&format!("s{number}"))?;
                note(&notes, &format!("s{number}"), number)?;
            }
            Ok(())
        };
        round()?;
        assert_eq!(records_read(&store, "e", round)? > 0, expects_reads, "capacity {capacity}");
    }
    Ok(())
}

const FIRST_BYTES: usize = 100_000;

/// Each event adds a byte to the row of its stream, or deletes the row if it has no data.
fn growing_rows(events: &Events, storage: StateStorage) -> Result<TypedView<String, Vec<u8>>> {
    events.view_with("v", Query::all(), ViewConfig::new(Plain).storage(storage), |event, rows| {
        let mut row = rows.get(event.stream())?.unwrap_or_else(|| vec![0; FIRST_BYTES]);
        row.extend(event.data());
        Ok(if event.data().is_empty() {
            rows.delete(event.stream())
        } else {
            rows.put(event.stream(), &row)
        }?)
    })
}

#[test]
fn a_view_that_is_larger_than_its_cache_has_the_rows_of_its_events() -> Result<()> {
    const ROWS: u64 = 60;
    let memory = StateStorage::memory;
    let with_large_database = StateStorage::database(16 << 20);
    let with_small_database = StateStorage::database(1 << 20);
    // Only an update may cache more than 4 MiB, and only as much as the storage may take.
    let builds = [
        (memory(), true, false),
        (memory(), false, true),
        (with_large_database, true, false),
        (with_small_database, true, true),
    ];
    for (storage, is_updated, searches_rows) in builds {
        let (store, events) = fresh()?;
        let mut random = Random(seed());
        let mut tails = BTreeMap::<String, Vec<u8>>::new();
        for number in 0..2 * ROWS {
            let stream = format!("s{}", number % ROWS);
            let data = if number >= ROWS && random.one_in(8) { Vec::new() } else { vec![number as u8] };
            tails.entry(stream.clone()).or_default().extend(&data);
            if data.is_empty() {
                tails.remove(&stream);
            }
            events.append(stream, Expected::Any, [Event::new("k", data)])?;
        }
        let view = growing_rows(&events, storage)?;
        let build = || if is_updated { view.update() } else { view.get("none").map(drop) };
        let read = records_read(&store, "e.view.v", build)?;
        let written = store.topic("e.view.v")?.partition(0)?.try_high_watermark()? as u64;
        // Loading the rows in order, or indexing them for the search of a key, reads each record once.
        assert_eq!(read > written + ROWS / 2, searches_rows, "{read} records read, {written} written");
        for number in 0..ROWS {
            let stream = format!("s{number}");
            let tail = view.get(&stream)?.map(|row| row[FIRST_BYTES..].to_vec());
            assert_eq!(tail.as_ref(), tails.get(&stream), "{stream}");
        }
    }
    Ok(())
}

#[test]
fn a_row_that_changes_again_and_again_is_stored_once() -> Result<()> {
    let (store, events) = fresh()?;
    events.append("s", 0, (0..20).map(|number| Event::new("k", [number])))?;
    let view = growing_rows(&events, StateStorage::memory())?;
    assert_eq!(view.get("s")?.map(|row| row[FIRST_BYTES..].to_vec()), Some(Vec::from_iter(0..20)));
    let row_and_position = 2;
    assert_eq!(store.topic("e.view.v")?.partition(0)?.try_high_watermark()?, row_and_position);
    Ok(())
}

#[test]
fn after_a_kill_only_the_events_that_were_not_synced_are_indexed_again() -> Result<()> {
    const SYNCED: u64 = 120;
    const ALL: u64 = 150;
    let disk = SimDisk::new(seed());
    let clock = ManualClock::new(1_700_000_000_000);
    let append =
        |events: &Events, number| events.append(format!("s{number}"), 0, [Event::encode(&Noted(number))]);
    let (store, events) = open(&disk, &clock)?;
    (0..SYNCED).try_for_each(|number| append(&events, number).map(drop))?;
    store.close()?;
    let (store, events) = open(&disk, &clock)?;
    (SYNCED..ALL).try_for_each(|number| append(&events, number).map(drop))?;
    // This merges files with synced events and others.
    for _ in 0..3 {
        clock.advance(Duration::from_millis(200));
        store.maintain()?;
    }
    let straddles = |name: &str| name.contains(&format!("keys-{:020}-{:020}", 64, 128));
    assert!(disk.files().iter().any(|file| straddles(&file.to_string_lossy())), "{:?}", disk.files());

    let killed = disk.kill();
    killed.record_states(true);
    let (store, events) = open(&killed, &clock)?;
    let read = records_read(&store, "e", || events.version("s0"))?;
    assert!(read < ALL - SYNCED + 10, "{read} records were read");

    let points = killed.crash_points();
    let interrupted = points.iter().map(|point| point.killed(seed()));
    for disk in
        interrupted.chain([killed.kill(), killed.crash(seed())]).rev().take(cases(8, points.len() + 2))
    {
        let (_store, events) = open(&disk, &clock)?;
        for number in (0..ALL).step_by(7) {
            assert_eq!(stored(&events, &format!("s{number}"))?, [number]);
        }
    }
    Ok(())
}
