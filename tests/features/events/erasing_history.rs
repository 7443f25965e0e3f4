//! An erasure brings nothing back: no older value, no version, no second holder of a claim, and no row in a reader.

use std::sync::Mutex;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::Plain;
use logstead::events::{Event, Events, Expected, Query};
use logstead::testing::SimDisk;
use logstead::typed::TypedTopic;
use logstead::{CleanupPolicy, Record, Result, Store, TopicConfig};

use super::erasing::{Addresses, has_traces, moved};
use super::room::open_manual;
use crate::common::manual;

#[test]
fn erasing_the_last_record_of_a_key_lets_no_earlier_one_count_again() -> Result<()> {
    for partitions_later in [1, 5] {
        let store = Store::in_memory()?;
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
        let flats = store.create_topic("flats", config)?;
        let keys = ["1", "2", "3", "4"];
        let sell =
            |owner| store.producer()?.send_all(keys.map(|key| Record::to("flats").key(key).value(owner)));
        sell("Bob")?;
        store.update_topic("flats", TopicConfig::default().partitions(partitions_later))?;
        sell("Ada")?;
        store.producer()?.send_all([Record::to("flats").key("4").value("Eve")])?;
        store.producer()?.send_all([Record::to("flats").key("5").value("Bob")])?;
        let aborted = store.producer()?.begin()?;
        aborted.send(Record::to("flats").key("5").value("Ada"))?.wait()?;
        aborted.abort()?;

        assert_eq!(store.erase_records("flats", |flat| flat.value() == Some(b"Ada"))?, 5);
        let owner = |key| flats.last_of(key).unwrap().map(|flat| flat.value().unwrap().to_vec());
        assert_eq!(["1", "2", "3"].map(owner), [None, None, None]);
        assert_eq!(["4", "5"].map(|key| owner(key).unwrap()), [b"Eve", b"Bob"]);
    }
    Ok(())
}

#[test]
fn a_stream_skips_the_versions_of_its_erased_last_events() -> Result<()> {
    for restarts in [false, true] {
        let disk = SimDisk::new(1);
        let (mut store, mut events) = open_manual(&disk);
        for stream in ["plain", "command"] {
            let rooms = events.aggregates::<Addresses>();
            rooms.execute(stream, moved("kept"))?;
            for _ in 0..2 {
                rooms.command(stream).tag("note").execute(moved("erased"))?;
            }
        }
        events.erase_tagged(["note"])?;
        if restarts {
            (store, events) = open_manual(&disk.crash(1));
        }
        assert_eq!(events.version("plain")?, 1);
        events.append("plain", 1, [Event::new("cancelled", ""), Event::new("refunded", "")])?;
        assert_eq!(events.version("plain")?, 5);
        assert!(events.append("plain", 3, [Event::new("paid", "")]).unwrap_err().is_conflict());

        let rooms = events.aggregates::<Addresses>();
        for version in [4, 5] {
            assert_eq!(rooms.execute("command", moved("later"))?.version(), version);
        }
        assert_eq!(rooms.load("command")?.0, ["kept", "later", "later"]);
        let typed = TypedTopic::<String, Vec<u8>>::new("hotel", Plain, Plain);
        let records = store.topic("hotel")?.partition(0)?.read(0, 1 << 20)?;
        assert_eq!(typed.read(&records).map(Result::unwrap).count(), 6);
    }
    Ok(())
}

#[test]
fn the_name_of_a_stream_goes_with_its_last_event_also_after_an_earlier_erasure() -> Result<()> {
    for is_tagged in [false, true] {
        let disk = SimDisk::new(1);
        let (_store, events) = open_manual(&disk);
        events.append("SECRET", 0, ["first", "second"].map(|tag| Event::new("noted", "").tag(tag)))?;
        events.erase_tagged(["second"])?;
        if is_tagged {
            events.erase_tagged(["first"])?
        } else {
            events.erase(["SECRET"])?
        }
        assert!(!has_traces(&disk));
        events.append("SECRET", 0, [Event::new("noted", "")])?;
        assert_eq!(events.version("SECRET")?, 1);
    }
    Ok(())
}

#[test]
fn a_value_is_claimed_again_only_after_its_erased_holder_has_left_the_views() -> Result<()> {
    let disk = SimDisk::new(1);
    let events = Events::open(&Store::options().disk(&disk).open("/data")?, "club")?;
    let view = events.view("members", Query::all(), |event, rows| {
        rows.put(event.stream(), "");
        Ok(())
    })?;
    let members = events.aggregates::<Addresses>();
    let join =
        move |member: &str| members.command(member).claim("email", "a@b".to_owned()).execute(moved("here"));
    join("first")?;
    view.update()?;
    // Once the events are gone, the eraser stops at a disk operation until the rival has joined or waits.
    let eraser = std::thread::current().id();
    let (tell, told) = std::sync::mpsc::channel();
    let rival = Mutex::new(Some(move || tell.send(join("second").and_then(|_| view.all())).unwrap()));
    let files = disk.clone();
    disk.observe(move |_| {
        let is_cutting = |file: &std::path::PathBuf| {
            file.starts_with("/data/club.view.members-0")
                && file.extension().is_some_and(|end| end == "cleaned")
        };
        if std::thread::current().id() == eraser && files.files().iter().any(is_cutting) {
            let rival = rival.lock().unwrap().take();
            rival.map(crate::common::Caller::start);
        }
    });
    events.erase(["first"])?;
    assert_eq!(Vec::from_iter(told.recv().unwrap()?.into_keys()), ["second"]);
    Ok(())
}

#[test]
fn a_read_only_store_that_reads_a_view_all_the_time_loses_an_erased_row() -> Result<()> {
    let disk = SimDisk::new(1);
    let (_store, events) = open_manual(&disk);
    let guests = |events: &Events| {
        events.view("guests", Query::all(), |event, rows| {
            rows.put(event.stream(), "");
            Ok(())
        })
    };
    for guest in ["ada", "bob", "eve"] {
        events.append(guest, Expected::Any, [Event::new("came", "")])?;
    }
    let view = guests(&events)?;
    view.update()?;
    // This closes the segment with the rows.
    events.erase(["eve"])?;
    let clock = ManualClock::new(1_700_000_000_000);
    let read = guests(&Events::open(&manual(&clock).disk(&disk).open_read_only("/data")?, "hotel")?)?;
    assert_eq!(read.all()?.len(), 2);
    events.erase(["ada"])?;
    for _ in 0..10 {
        read.all()?;
        clock.advance(Duration::from_millis(100));
    }
    assert_eq!(Vec::from_iter(read.all()?.into_keys()), ["bob"]);
    Ok(())
}
