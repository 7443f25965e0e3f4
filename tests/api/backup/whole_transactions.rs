//! A poll of a checkpoint returns a transaction from all partitions or from none, whatever a refresh is doing.

use std::sync::mpsc;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Consumer, ErrorKind, Record, Result, Store, TopicConfig};

use crate::common::manual;

const PARTITIONS: usize = 3;

fn commit_to_all(store: &Store) {
    let transaction = store.producer().unwrap().begin().unwrap();
    for partition in 0..PARTITIONS {
        transaction.send(Record::to("t").partition(partition as i32).value("v")).unwrap();
    }
    transaction.commit().unwrap();
}

/// Returns a store that has one transaction more than its checkpoint.
fn store_ahead_of_copy(disk: &SimDisk) -> Store {
    let store = manual(&ManualClock::new(1)).disk(disk).open("/data").unwrap();
    store.create_topic("t", TopicConfig::default().partitions(PARTITIONS as u32)).unwrap();
    commit_to_all(&store);
    store.checkpoint("/copy").unwrap();
    commit_to_all(&store);
    store
}

fn reader_of_copy(disk: &SimDisk) -> Result<Consumer> {
    let mut consumer = manual(&ManualClock::new(1)).disk(disk).open_read_only("/copy")?.consumer()?;
    consumer.assign_all(["t"])?;
    consumer.seek_to_beginning()?;
    Ok(consumer)
}

fn count_of_poll(consumer: &mut Consumer) -> Result<usize> {
    Ok(consumer.poll(Duration::ZERO)?.iter().count())
}

#[test]
fn a_poll_at_any_step_of_a_refresh_returns_whole_transactions() {
    let disk = SimDisk::new(1);
    let store = store_ahead_of_copy(&disk);
    let mut consumer = reader_of_copy(&disk).unwrap();
    // The refresh stops before each operation, until this thread has polled.
    let (step, steps) = mpsc::sync_channel(0);
    let refresh = std::thread::spawn({
        let disk = disk.clone();
        move || {
            let this_thread = std::thread::current().id();
            disk.observe(move |_| {
                if std::thread::current().id() == this_thread {
                    let (done, polled) = mpsc::channel::<()>();
                    step.send(done).unwrap();
                    let _ = polled.recv();
                }
            });
            store.checkpoint("/copy").unwrap();
            disk.observe(|_| ());
        }
    });
    let counts = steps.iter().map(|_done| count_of_poll(&mut consumer).unwrap());
    assert_eq!(Vec::from_iter(counts.filter(|count| *count > 0)), [PARTITIONS, PARTITIONS]);
    refresh.join().unwrap();
}

#[test]
fn a_poll_after_an_interrupted_refresh_returns_whole_transactions_or_an_error() {
    let disk = SimDisk::new(1);
    let store = store_ahead_of_copy(&disk);
    disk.record_states(true);
    store.checkpoint("/copy").unwrap();
    let mut refusals = 0;
    for point in disk.crash_points() {
        let mut consumer = reader_of_copy(&point.killed(1)).unwrap();
        let ends = consumer.end_offsets((0..PARTITIONS as i32).map(|partition| ("t", partition)));
        match count_of_poll(&mut consumer) {
            Ok(count) => assert!(count > 0 && count % PARTITIONS == 0, "{count}"),
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::NotAStore { .. }) && ends.is_err(), "{error}");
                refusals += 1;
            }
        }
    }
    assert!(refusals > 0);
}
