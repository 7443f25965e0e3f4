//! A call waits only for what it needs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use logstead::testing::{FaultOp, SimDisk};
use logstead::{Acks, Partition, ProducerConfig, Record, Store, TopicConfig};

use crate::common::{Caller, manual_on};
use crate::waiting::until;

fn open(disk: &SimDisk, config: TopicConfig) -> (Store, Partition) {
    let store = manual_on(disk).open("/s").unwrap();
    let partition = store.create_topic("t", config).unwrap().partition(0).unwrap();
    (store, partition)
}

fn record() -> Record<'static> {
    Record::to("t").value(&[b'v'; 1_000])
}

#[test]
fn a_consumer_that_seeks_past_uncommitted_records_waits_there() {
    let (store, partition) = open(&SimDisk::new(1), TopicConfig::keep_all());
    partition.append([record()], None, Acks::All).unwrap();
    partition.append([record()], None, Acks::Leader).unwrap();
    assert_eq!(partition.try_high_watermark().unwrap(), 1);
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer.seek("t", 0, 2).unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
    assert_eq!(consumer.position("t", 0).unwrap(), 2);
    partition.append([record()], None, Acks::All).unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap().iter().map(|record| record.offset()).eq([2]));
}

#[test]
fn a_wait_that_has_run_out_behind_another_append_begins_no_sync() {
    let disk = SimDisk::new(1);
    let (store, partition) = open(&disk, TopicConfig::keep_all());
    partition.append([record()], None, Acks::Leader).unwrap();
    let producer = store.producer().unwrap();
    let delivery = producer.send(record()).unwrap();
    let (resume, resumed) = crossbeam_channel::bounded::<()>(0);
    let is_stalled = Arc::new(AtomicBool::new(false));
    let stalls = Arc::clone(&is_stalled);
    disk.observe(move |op| {
        if op == FaultOp::Write && !stalls.swap(true, Ordering::SeqCst) {
            resumed.recv().unwrap_err();
        }
    });
    let flush = Caller::start(move || producer.flush());
    until(|| is_stalled.load(Ordering::SeqCst));
    let syncs = disk.counts().syncs;
    assert!(
        Caller::start(move || delivery.wait_timeout(Duration::from_millis(20)).unwrap().is_none()).finish()
    );
    assert_eq!(disk.counts().syncs, syncs);
    drop(resume);
    flush.finish().unwrap();
}

#[test]
fn the_close_of_a_producer_without_a_hook_waits_for_no_hook_of_others() {
    const BATCHES: usize = 20;
    // A close gives up on hooks that take a second, so these are faster.
    const HOOK_TIME: Duration = Duration::from_millis(500);
    let (store, partition) = open(&SimDisk::new(1), TopicConfig::keep_all());
    let plain = store.producer().unwrap();
    plain.send_all([record()]).unwrap();
    let (resume, resumed) = crossbeam_channel::bounded::<()>(0);
    let calls = Arc::new(AtomicUsize::new(0));
    let slow = store.producer_with(ProducerConfig::default().batch_size(1)).unwrap();
    let counter = Arc::clone(&calls);
    slow.on_delivery(move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
        resumed.recv_timeout(HOOK_TIME).unwrap_err();
    })
    .unwrap();
    let sending = Caller::start(move || slow.send_all([record(); BATCHES]).map(drop));
    until(|| calls.load(Ordering::SeqCst) > 0);
    assert!(partition.try_high_watermark().unwrap() > BATCHES as i64);
    plain.close().unwrap();
    assert!(calls.load(Ordering::SeqCst) < BATCHES);
    drop(resume);
    sending.finish().unwrap();
}
