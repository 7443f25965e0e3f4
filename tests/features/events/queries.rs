//! A query costs what it finds, and finds the same events by any plan.

use std::collections::VecDeque;

use logstead::encryption::Key;
use logstead::events::{Append, Event, Events, Expected, Query, RecordedEvent};
use logstead::testing::SimDisk;
use logstead::{Result, Store, TopicConfig};

use super::costs::records_read;
use crate::common::search::position_of;
use crate::common::{Random, seed};

const COUNT: i64 = 12_000;

/// The stream and the kind of the event at a position.
fn names_at(position: i64) -> (String, &'static str) {
    let kind = match position {
        _ if position % 1_000 == 7 => "rare",
        // An import at the start is all of one kind.
        ..3_000 => "early",
        _ if position % 7 == 0 => "some",
        _ => "common",
    };
    (format!("s{:03}", position * 31 % 400), kind)
}

fn fill(events: &Events, per_append: usize) -> Result<()> {
    for positions in Vec::from_iter(0..COUNT).chunks(per_append) {
        let mut append = Append::new();
        for position in positions {
            let (stream, kind) = names_at(*position);
            append = append.to(stream, Expected::Any, [Event::new(kind, position.to_string())]);
        }
        events.commit(append)?;
    }
    Ok(())
}

fn open(disk: &SimDisk) -> Result<Store> {
    Store::options().disk(disk).keyring(Key::from_bytes([7; 32])).open("/s")
}

fn filled(disk: &SimDisk, config: TopicConfig, per_append: usize) -> Result<(Store, Events)> {
    let store = open(disk)?;
    let events = Events::open_with(&store, "e", crate::common::plain_by_default(config))?;
    fill(&events, per_append)?;
    Ok((store, events))
}

fn positions(events: impl Iterator<Item = Result<RecordedEvent>>) -> Result<Vec<i64>> {
    events.map(|event| Ok(event?.position())).collect()
}

#[test]
fn a_query_for_a_rare_kind_or_a_prefix_reads_only_its_events() -> Result<()> {
    let (store, events) = filled(&SimDisk::new(1), TopicConfig::default().encrypted(), 500)?;
    for (query, count) in [(Query::kinds(["rare"]), 12), (Query::stream_prefix("s01"), 300)] {
        let read = || positions(events.read(&query, ..)?);
        // These reads build the index, and collect the names.
        assert_eq!((read()?.len(), read()?.len()), (count, count));
        assert_eq!(records_read(&store, "e", read)?, count as u64);
    }
    // The newest event of a frequent kind can be far from the end.
    let newest = || events.read(&Query::kinds(["early"]), ..)?.next_back().unwrap();
    assert_eq!(newest()?.position(), 2_999);
    assert_eq!(records_read(&store, "e", newest)?, 1);
    Ok(())
}

#[test]
fn a_short_read_decrypts_few_events_of_a_large_append() -> Result<()> {
    let (store, events) = filled(&SimDisk::new(1), TopicConfig::default().encrypted(), 500)?;
    let all = Query::all();
    events.version("s000")?;
    assert_eq!(records_read(&store, "e", || events.last_position())?, 1);
    assert_eq!(records_read(&store, "e", || events.get(1_200))?, 1);
    assert_eq!(records_read(&store, "e", || positions(events.read_stream("s007", ..)?))?, 30);
    assert_eq!(records_read(&store, "e", || positions(events.read(&all, 1_200..1_210)?))?, 10);
    assert!(records_read(&store, "e", || positions(events.read(&all, 1_200..)?.take(10)))? < 20);
    assert!(records_read(&store, "e", || positions(events.read(&all, ..)?.rev().take(10)))? < 20);
    Ok(())
}

#[test]
fn an_event_store_without_the_index_of_kinds_gets_it_at_its_next_writable_open() -> Result<()> {
    let disk = SimDisk::new(1);
    let (store, events) = filled(&disk, TopicConfig::default(), 10)?;
    store.update_topic("e", TopicConfig::default().index_headers(["tag"]))?;
    let rare = |events: &Events| positions(events.read(&Query::kinds(["rare"]), ..)?);
    let expected = Vec::from_iter((7..COUNT).step_by(1_000));
    assert_eq!(rare(&events)?, expected);
    store.close()?;

    let reader = Store::options().disk(&disk).open_read_only("/s")?;
    assert_eq!(rare(&Events::open(&reader, "e")?)?, expected);

    let store = open(&disk)?;
    disk.set_capacity(Some(0));
    assert_eq!(rare(&Events::open(&store, "e")?)?, expected, "a full disk prevents no open");
    disk.set_capacity(None);
    let events = Events::open(&store, "e")?;
    assert_eq!(rare(&events)?, expected);
    // A read in a plain append goes on to its end.
    assert!(records_read(&store, "e", || rare(&events))? <= 10 * expected.len() as u64);
    Ok(())
}

/// The queries reach merges of many searches, the change to a scan, and the reads of a second thread.
#[test]
fn any_query_returns_its_events_once_from_both_ends() -> Result<()> {
    let mut random = Random(seed());
    for (config, per_append) in [(TopicConfig::default(), 3), (TopicConfig::default().encrypted(), 700)] {
        let (_store, events) = filled(&SimDisk::new(1), config, per_append)?;
        for _ in 0..25 {
            let prefix = ["s", "s1", "s02", "s399", "t"][random.below(5) as usize];
            let kinds = ["rare", "early", "some", "common", "none"];
            let kinds = [(); 2].map(|()| kinds[random.below(5) as usize]);
            let query = Query::stream_prefix(prefix).or(Query::kinds(kinds));
            let start = random.below(COUNT as u64 / 2) as i64;
            let end = start + random.below(COUNT as u64) as i64;
            let matches = |position: &i64| {
                let (stream, kind) = names_at(*position);
                stream.starts_with(prefix) || kinds.contains(&kind)
            };
            let mut expected = VecDeque::from_iter((start..end.min(COUNT)).filter(matches));
            let mut found = events.read(&query, start..end)?;
            let back_percent = [0, 2, 50, 100][random.below(4) as usize];
            loop {
                let (event, position) = if random.below(100) < back_percent {
                    (found.next_back(), expected.pop_back())
                } else {
                    (found.next(), expected.pop_front())
                };
                let data = event.transpose()?.map(|event| event.data().to_vec());
                assert_eq!(
                    data,
                    position.map(|position| position.to_string().into()),
                    "{query:?} {start}..{end}"
                );
                if position.is_none() {
                    break;
                }
            }
        }
    }
    Ok(())
}

#[test]
fn a_long_scan_returns_no_event_that_is_erased_meanwhile() -> Result<()> {
    let (_store, events) = filled(&SimDisk::new(1), TopicConfig::default(), 3)?;
    let mut scan = events.read(&Query::all(), ..)?;
    assert_eq!(positions(scan.by_ref().take(5_000))?, Vec::from_iter(0..5_000));
    events.erase(["s007"])?;
    let expected = Vec::from_iter((5_000..COUNT).filter(|position| names_at(*position).0 != "s007"));
    assert_eq!(positions(scan)?, expected);
    Ok(())
}

#[test]
fn a_long_scan_returns_all_events_before_a_corrupt_one() -> Result<()> {
    let disk = SimDisk::new(1);
    let (_store, events) = filled(&disk, TopicConfig::default(), 1)?;
    let segment = "/s/e-0/00000000000000000000.log";
    let data = position_of(&disk.read_file(segment)?, "11500").unwrap();
    disk.rot(segment, data as u64, 1)?;
    let mut scan = events.read(&Query::all(), ..)?;
    assert_eq!(positions(scan.by_ref().take(11_500))?, Vec::from_iter(0..11_500));
    assert!(scan.next().unwrap().unwrap_err().is_corrupt());
    Ok(())
}

#[test]
fn a_query_for_several_kinds_returns_all_events_before_a_corrupt_one() -> Result<()> {
    let disk = SimDisk::new(1);
    let (_store, events) = filled(&disk, TopicConfig::default(), 1)?;
    let query = Query::kinds(["rare", "some"]);
    events.read(&query, ..)?.next().unwrap()?;
    // This is the first event of the second kind.
    let segment = "/s/e-0/00000000000000000000.log";
    let kind = position_of(&disk.read_file(segment)?, "some").unwrap();
    disk.rot(segment, kind as u64, 1)?;
    let mut found = events.read(&query, ..)?;
    assert_eq!(positions(found.by_ref().take(3))?, [7, 1_007, 2_007]);
    assert!(found.next().unwrap().unwrap_err().is_corrupt());
    Ok(())
}

#[test]
fn a_query_for_many_streams_holds_no_copy_of_a_batch_for_each() -> Result<()> {
    let store = Store::options().disk(&SimDisk::new(1)).memory_maps(false).open("/s")?;
    let events = Events::open(&store, "e")?;
    fill(&events, 2_000)?;
    for _ in 0..3 {
        let mut found = events.read(&Query::stream_prefix("s"), ..)?;
        assert_eq!(positions(found.by_ref().take(2))?, [0, 1]);
        assert!(store.stats().topic("e").unwrap().total().pinned_bytes < 1 << 20);
    }
    Ok(())
}

#[test]
fn a_dropped_scan_does_not_keep_its_store_open() -> Result<()> {
    let disk = SimDisk::new(1);
    filled(&disk, TopicConfig::default(), 3)?;
    for taken in (2_000..COUNT as usize).step_by(499) {
        let events = Events::open(&open(&disk)?, "e")?;
        assert_eq!(events.read(&Query::all(), ..)?.take(taken).count(), taken);
    }
    Ok(())
}
