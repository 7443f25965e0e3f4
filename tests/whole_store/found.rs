//! Short cases that the random runs meet too rarely.

use std::sync::atomic::{AtomicU64, Ordering};

use logstead::clock::ManualClock;
use logstead::events::{Event, Events, Expected, Query, View};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, ErrorKind, Record, Store, StoreOptions, TopicConfig};

use crate::common::{after_power_cut, manual};
use crate::world::{COPY_DIR, DIR};

const TOPIC: &str = "orders";

fn options(disk: &SimDisk) -> StoreOptions {
    manual(&ManualClock::new(1_800_000_000_000)).disk(disk).journal(false)
}

fn fail_once(disk: &SimDisk, op: FaultOp, nth: u64) {
    let is_sticky = false;
    disk.fail_nth(op, nth, FaultKind::Io, is_sticky);
}

fn append(store: &Store) {
    let partition = store.topic(TOPIC).unwrap().partition(0).unwrap();
    partition.append([Record::without_topic().value("2 apples")], None, Acks::All).unwrap();
}

fn store_with_record(durability: Durability) -> (Store, SimDisk) {
    let disk = SimDisk::new(1);
    let store = options(&disk).open(DIR).unwrap();
    store.create_topic(TOPIC, TopicConfig::keep_all().durability(durability)).unwrap();
    append(&store);
    (store, disk)
}

fn count_records(store: &Store) -> usize {
    let records = store.topic(TOPIC).unwrap().partition(0).unwrap().range(..).unwrap();
    records.collect::<logstead::Result<Vec<_>>>().unwrap().len()
}

#[test]
fn a_flush_reports_the_failed_sync_of_a_deleted_topic_once() {
    for is_recovered in [false, true] {
        let (store, disk) = store_with_record(Durability::Disk);
        let producer = store.producer().unwrap();
        fail_once(&disk, FaultOp::SyncData, 1);
        producer.send(Record::to(TOPIC).value("1 pear")).unwrap().wait().unwrap_err();
        if is_recovered {
            store.recover(TOPIC, 0).unwrap();
        }
        store.delete_topic(TOPIC).unwrap();
        assert!(matches!(producer.flush().unwrap_err().kind(), ErrorKind::Poisoned { .. }));
        producer.flush().unwrap();
    }
}

#[test]
fn a_refresh_is_durable_after_one_that_could_neither_sync_nor_truncate() {
    for nth in 1.. {
        let (store, disk) = store_with_record(Durability::Disk);
        store.checkpoint(COPY_DIR).unwrap();
        append(&store);
        fail_once(&disk, FaultOp::SyncData, nth);
        fail_once(&disk, FaultOp::SetLen, 1);
        let syncs_before = disk.counts().syncs;
        let _ = store.checkpoint(COPY_DIR);
        if disk.counts().syncs < syncs_before + nth {
            break;
        }
        disk.clear_faults();
        store.recover(TOPIC, 0).unwrap();
        store.checkpoint(COPY_DIR).unwrap();
        let copy = options(&after_power_cut(&disk)).open(COPY_DIR).unwrap();
        assert_eq!(count_records(&copy), 2, "sync {nth}");
    }
}

#[test]
fn a_writer_learns_of_a_sync_that_has_failed_in_a_read_only_store() {
    let (store, disk) = store_with_record(Durability::PageCache);
    let reader = options(&disk).open_read_only(DIR).unwrap();
    fail_once(&disk, FaultOp::SyncData, 1);
    reader.checkpoint(COPY_DIR).unwrap_err();
    assert!(matches!(store.sync().unwrap_err().kind(), ErrorKind::Poisoned { .. }));
}

#[test]
fn an_orphan_without_a_state_record_ends_when_the_state_log_is_recovered() {
    const SYNCS_OF_THE_OPEN_MAX: u64 = 12;
    let (store, disk) = store_with_record(Durability::Disk);
    let producer = store.producer().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(Record::to(TOPIC).value("1 pear")).unwrap().wait().unwrap();
    store.topic(TOPIC).unwrap().sync().unwrap();
    for nth in 1..=SYNCS_OF_THE_OPEN_MAX {
        let disk = after_power_cut(&disk);
        fail_once(&disk, FaultOp::SyncData, nth);
        let Ok(store) = options(&disk).flush_threads(1).open(DIR) else { continue };
        disk.clear_faults();
        for topic in store.stats().topics.iter().filter(|topic| topic.partitions[0].failure.is_some()) {
            store.recover(&topic.name, 0).unwrap();
        }
        let partition = store.topic(TOPIC).unwrap().partition(0).unwrap();
        assert_eq!(partition.last_stable_offset().unwrap(), partition.try_high_watermark().unwrap(), "{nth}");
    }
}

#[test]
fn a_roll_succeeds_if_a_concurrent_sync_creates_the_index_of_aborted_transactions() {
    const CREATIONS_OF_A_ROLL_MAX: u64 = 4;
    const SEGMENT_BYTES: u64 = 1_000;
    for nth in 1..=CREATIONS_OF_A_ROLL_MAX {
        let (store, disk) = store_with_record(Durability::PageCache);
        store.update_topic(TOPIC, TopicConfig::default().segment_bytes(SEGMENT_BYTES)).unwrap();
        let producer = store.producer().unwrap();
        let transaction = producer.begin().unwrap();
        transaction.send(Record::to(TOPIC).value("1 pear")).unwrap().wait().unwrap();
        transaction.abort().unwrap();
        let index = format!("{DIR}/{TOPIC}-0/{:020}.txnindex", 0);
        let (device, creations) = (disk.clone(), AtomicU64::new(0));
        disk.observe(move |op| {
            let is_due = op == FaultOp::Create && creations.fetch_add(1, Ordering::SeqCst) + 1 == nth;
            if is_due && device.read_file(&index).is_err() {
                device.write_file(&index, []).unwrap();
            }
        });
        let large = Record::without_topic().value(&[0; 900]);
        let appended = store.topic(TOPIC).unwrap().partition(0).unwrap().append([large], None, Acks::Leader);
        disk.observe(|_| ());
        appended.unwrap();
    }
}

fn events_of(store: &Store) -> Events {
    Events::open_with(store, "shop", TopicConfig::default().durability(Durability::PageCache)).unwrap()
}

fn view_of_streams(events: &Events) -> View {
    let view = events.view("streams", Query::all(), |event, rows| {
        rows.put(event.stream(), event.kind());
        Ok(())
    });
    view.unwrap()
}

#[test]
fn a_view_drops_a_lost_event_although_the_next_one_at_its_position_is_erased() {
    let disk = SimDisk::new(1);
    let store = options(&disk).open(DIR).unwrap();
    let events = events_of(&store);
    events.append("lost", Expected::Any, [Event::new("placed", "")]).unwrap();
    view_of_streams(&events).update().unwrap();
    store.topic("shop.view.streams").unwrap().sync().unwrap();

    let store = options(&after_power_cut(&disk)).open(DIR).unwrap();
    let events = events_of(&store);
    assert_eq!(events.last_position().unwrap(), None);
    events.append("erased", Expected::Any, [Event::new("placed", "")]).unwrap();
    events.erase(["erased"]).unwrap();
    assert_eq!(view_of_streams(&events).get("lost").unwrap(), None);
}

#[test]
fn an_erasure_leaves_the_view_of_an_event_store_with_a_longer_name() {
    let store = options(&SimDisk::new(1)).open(DIR).unwrap();
    let [pages, page_views] = ["page", "page.view"].map(|name| Events::open(&store, name).unwrap());
    pages.append("erased", Expected::Any, [Event::new("placed", "")]).unwrap();
    page_views.append("kept", Expected::Any, [Event::new("placed", "")]).unwrap();
    let view = view_of_streams(&page_views);
    view.update().unwrap();

    pages.erase(["erased"]).unwrap();
    assert_eq!(page_views.view_names(), ["streams"]);
}
