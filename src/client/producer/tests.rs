//! Tests of batches that have to wait for a sync or for free space before they can be appended.

use std::time::Duration;

use crate::base::config::{ProducerConfig, TopicConfig};
use crate::base::error::ErrorKind;
use crate::base::sync::{Arc, Mutex};
use crate::base::time::ManualClock;
use crate::base::types::{Acks, Durability};
use crate::disk::SimDisk;
use crate::store::{Maintenance, Store};
use crate::topic::{Record, Topic};

/// The maximum number of unsynced bytes in the topic of [`narrow`].
pub(super) const WINDOW: u64 = 2 * 300 + 2 * 400;

/// Creates a topic in which a few records reach the maximum of unsynced bytes. The store runs no threads of
/// its own.
pub(super) fn narrow() -> (Store, Topic, SimDisk) {
    let disk = SimDisk::new(1);
    let options = Store::options().maintenance(Maintenance::Manual).clock(ManualClock::new(1));
    let store = options.disk(&disk).open("/s").unwrap();
    let config = TopicConfig { flush_bytes: 300, ..TopicConfig::default().max_message_bytes(400) };
    assert_eq!(config.unsynced_window(), Some(WINDOW));
    let topic = store.create_topic("t", config).unwrap();
    (store, topic, disk)
}

/// Returns the number of bytes that are written but not recorded as committed.
pub(super) fn unsynced(disk: &SimDisk, topic: &Topic) -> u64 {
    let written = topic.partition(0).unwrap().try_size_bytes().unwrap();
    let committed = disk.read_file("/s/t-0/logstead-committed").unwrap();
    written.saturating_sub(u32::from_be_bytes(committed[8..12].try_into().unwrap()).into())
}

#[test]
fn records_sent_from_a_hook_do_not_wait_for_a_sync_and_are_stored() {
    let (store, topic, disk) = narrow();
    let producer =
        store.producer_with(ProducerConfig::default().batch_size(0).linger(Duration::ZERO)).unwrap();
    let inside = producer.clone();
    let once = Mutex::new(Some(topic.clone()));
    producer
        .on_delivery(move |_| {
            let Some(topic) = once.lock().take() else { return };
            for _ in 0..20 {
                drop(inside.send(Record::to(&topic).value(&[7; 200])).unwrap());
            }
        })
        .unwrap();
    producer.send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
    let partition = topic.partition(0).unwrap();
    assert!(partition.try_log_end_offset().unwrap() < 21, "all of it went behind one sync");
    assert!(unsynced(&disk, &topic) <= WINDOW);
    assert_eq!(
        store.maintain().unwrap().next_due.unwrap().min(Duration::from_secs(2)),
        Duration::from_secs(1)
    );
    assert_eq!(partition.try_log_end_offset().unwrap(), 21);
    assert!(unsynced(&disk, &topic) <= WINDOW);
    producer.flush().unwrap();
    assert_eq!(partition.try_high_watermark().unwrap(), 21);
}

#[test]
fn records_that_exceed_the_unsynced_window_are_committed_in_rounds() {
    let (store, topic, disk) = narrow();
    for acks in [Acks::Leader, Acks::All] {
        let config = ProducerConfig::default().batch_size(300).linger(Duration::from_secs(1)).acks(acks);
        let producer = store.producer_with(config).unwrap();
        let before = topic.partition(0).unwrap().try_log_end_offset().unwrap();
        let sent: Vec<_> =
            (0..50).map(|_| producer.send(Record::to(&topic).value(&[7; 100])).unwrap()).collect();
        for (offset, delivery) in (before..).zip(sent) {
            assert_eq!(delivery.wait().unwrap().offset, offset);
            assert!(unsynced(&disk, &topic) <= WINDOW);
        }
    }
}

#[test]
fn old_segments_are_deleted_on_a_full_disk_before_records_fail() {
    for (acks, durability) in [
        (Acks::Leader, Durability::PageCache),
        (Acks::All, Durability::Disk),
        // Here nothing is committed until space is needed.
        (Acks::Leader, Durability::Disk),
    ] {
        let disk = SimDisk::new(1);
        let clock = ManualClock::new(1_700_000_000_000);
        let options = Store::options().maintenance(Maintenance::Manual).clock(clock.clone());
        let store = options.keep_free_bytes(0).disk(&disk).open("/s").unwrap();
        let config = TopicConfig::default().segment_bytes(10_000).retention_bytes(20_000);
        let topic = store.create_topic("t", config.durability(durability)).unwrap();
        let producer = store.producer_with(ProducerConfig::default().acks(acks)).unwrap();
        let heard = Arc::new(Mutex::new(0));
        let errors = Arc::clone(&heard);
        producer.on_delivery(move |outcome| *errors.lock() += i32::from(outcome.is_err())).unwrap();
        let used: usize = disk.files().iter().map(|file| disk.read_file(file).unwrap().len()).sum();
        // The capacity is a few segments more than retention keeps. Retention runs only when space is needed.
        disk.set_capacity(Some(used as u64 + 60_000));
        for _ in 0..100 {
            producer.send(Record::to(&topic).value(&[7; 2_000])).unwrap().wait().unwrap();
            clock.advance(Duration::from_secs(2));
        }
        // These records need more space than one deletion frees.
        for _ in 0..100 {
            drop(producer.send(Record::to(&topic).value(&[7; 2_000])).unwrap());
        }
        producer.flush().unwrap();
        assert_eq!(*heard.lock(), 0);
        // If nothing can be deleted, sending fails with the reason.
        disk.set_capacity(Some(0));
        let refused = producer.send(Record::to(&topic).value(&[7; 2_000])).unwrap().wait().unwrap_err();
        assert!(matches!(refused.kind(), ErrorKind::Full { .. }), "{refused}");
        disk.set_capacity(None);
        let error = producer.flush().unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
        producer.send(Record::to(&topic).value("it goes on")).unwrap().wait().unwrap();
    }
}

#[cfg(debug_assertions)]
#[test]
fn a_durable_send_takes_at_most_12_locks() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().durability(Durability::Disk)).unwrap();
    let producer = store.producer().unwrap();
    let send = || {
        let receipt = producer.send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
        assert_eq!(receipt.durability, Some(Durability::Disk));
    };
    // The first one opens the partition.
    send();
    let taken = crate::base::sync::locks_taken_by(send);
    assert!(taken.len() <= 12, "{} locks: {taken:#?}", taken.len());
}

#[test]
fn a_drain_with_nothing_due_adds_no_partition_to_the_next_transaction() {
    let (store, topic, _) = narrow();
    let producer = store.producer().unwrap();
    let first = producer.begin().unwrap();
    drop(first.send(Record::to(&topic).value("v")).unwrap());
    first.commit().unwrap();
    // A session is reused only after two syncs: that of its markers, and that of `CompleteCommit`.
    let session = (0..3).find_map(|_| {
        store.sync().unwrap();
        producer.take_session().unwrap()
    });
    let session = session.expect("the session is ready");
    let queues = session.producer().0.shared.all_queues();
    assert_eq!(queues.len(), 1);
    producer.keep_session(session);
    let _second = producer.begin().unwrap();
    // The linger timer may have picked the queue before the commit emptied it.
    queues[0].drain_due(Duration::ZERO);
    // A transaction is listed as soon as it has a partition.
    assert_eq!(store.transactions().unwrap(), []);
}
