//! A program may drop the last handle of a store anywhere: in a delivery hook, or in a task that ends when it
//! is woken. The store must still be closed cleanly, no thread may wait for itself, and the program's objects
//! must be dropped.

use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use logstead::testing::SimDisk;
use logstead::{Acks, Consumer, Durability, Producer, ProducerConfig, Record, Store, TopicConfig};

use crate::common::Caller;

/// Long enough for the slowest machine. Only a hang takes this long.
const HANG: Duration = Duration::from_secs(60);

/// Opens the store again as soon as it is closed, whichever thread does that. Returns whether it was closed
/// cleanly.
fn is_closed_in_order(disk: &SimDisk) -> bool {
    Store::options().disk(disk).lock_timeout(HANG).open("/s").unwrap().recovery_report().clean
}

/// Drops a producer where it cannot wait for its deliveries. So its batches keep its hook.
fn drop_without_waiting(producer: Producer) {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let (other, producer) = (store.producer().unwrap(), Mutex::new(Some(producer)));
    other.on_delivery(move |_| drop(producer.lock().unwrap().take())).unwrap();
    other.send(Record::to("t").value("v")).unwrap();
    store.close().unwrap();
}

#[test]
fn a_store_whose_last_handle_is_in_a_delivery_hook_is_closed_cleanly() {
    for (durability, linger_ms, acks) in [
        (Durability::PageCache, 0, Acks::All),
        (Durability::PageCache, 5, Acks::Leader),
        (Durability::Disk, 0, Acks::All),
        (Durability::Disk, 5, Acks::All),
    ] {
        for drop_producer in [drop, drop_without_waiting] {
            let disk = SimDisk::new(1);
            let store = Store::options().disk(&disk).open("/s").unwrap();
            let topic = store.create_topic("t", TopicConfig::default().durability(durability)).unwrap();
            let audit = store.producer().unwrap();
            let config = ProducerConfig::default().linger(Duration::from_millis(linger_ms)).acks(acks);
            let producer = store.producer_with(config).unwrap();
            producer.on_delivery(move |_| drop(audit.send(Record::to("t").value("seen")))).unwrap();
            drop(producer.send(Record::to(&topic).value("v")).unwrap());
            drop((topic, store));
            drop_producer(producer);
            assert!(is_closed_in_order(&disk), "{durability:?}, linger.ms {linger_ms}, {acks:?}");
        }
    }
}

#[test]
fn a_wait_ends_although_it_drops_a_hook_that_owns_the_last_handle() {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/s").unwrap();
    // Only a thread that waits for a delivery syncs here.
    store.create_topic("t", TopicConfig::default().flush_interval(Duration::from_secs(3_600))).unwrap();
    let (audit, plain) = (store.producer().unwrap(), store.producer().unwrap());
    let main = store.producer_with(ProducerConfig::default().linger(Duration::ZERO)).unwrap();
    main.on_delivery(move |_| drop(audit.send(Record::to("t").value("seen")))).unwrap();
    drop(main.send(Record::to("t").value("v")).unwrap());
    drop_without_waiting(main);
    let began = std::time::Instant::now();
    while store.topic("t").unwrap().partition(0).unwrap().try_log_end_offset().unwrap() == 0 {
        assert!(began.elapsed() < HANG, "the first record is appended");
        std::thread::yield_now();
    }
    let delivery = plain.send(Record::to("t").value("w")).unwrap();
    drop((plain, store));
    let (done, waited) = mpsc::channel();
    std::thread::spawn(move || done.send(delivery.wait().map(|receipt| receipt.offset)));
    assert_eq!(waited.recv_timeout(HANG).expect("the wait ends").unwrap(), 1);
    assert!(is_closed_in_order(&disk));
}

/// A task that ends when it is woken. So the thread that wakes it drops everything that the task owns.
struct Task(Mutex<Option<(Consumer, Store)>>);

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        drop(self.0.lock().unwrap().take());
    }
}

#[test]
fn a_store_whose_last_handle_is_in_a_task_is_closed_by_the_thread_that_wakes_it() {
    let disk = (0..100).find_map(|_| leave_store_to_task()).expect("a task waits for its record");
    assert!(is_closed_in_order(&disk));
}

/// Gives the last handles of a new store to a task that waits for a sync. Returns `None` if the sync came first.
fn leave_store_to_task() -> Option<SimDisk> {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/s").unwrap();
    let topic =
        store.create_topic("t", TopicConfig::default().flush_interval(Duration::from_millis(200))).unwrap();
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let task = Arc::new(Task(Mutex::default()));
    let waker = Waker::from(Arc::clone(&task));
    topic.partition(0).unwrap().append([Record::to(&topic).value("v")], None, Acks::Leader).unwrap();
    drop(topic);
    // This lock keeps the waking thread waiting until the task has the handles.
    let mut owned = task.0.lock().unwrap();
    if consumer.poll_ready(&mut Context::from_waker(&waker)).is_ready() {
        return None;
    }
    *owned = Some((consumer, store));
    Some(disk)
}

#[test]
fn a_hook_is_dropped_with_its_producer_although_batches_failed_and_deliveries_are_kept() {
    let store = Store::in_memory().unwrap();
    let (mut kept, mut owned_by_hooks) = (Vec::new(), Vec::new());
    for delete in [true, false] {
        let limit = if delete { 10_000 } else { 1_000 };
        store.create_topic("t", TopicConfig::default().max_message_bytes(limit)).unwrap();
        let producer =
            store.producer_with(ProducerConfig::default().linger(Duration::from_secs(60))).unwrap();
        let (owned, (told, telling)) = (Arc::new(()), mpsc::channel());
        owned_by_hooks.push(Arc::downgrade(&owned));
        let hook = move |outcome: &logstead::Result<_>| {
            let _owned = &owned;
            told.send(outcome.is_ok()).unwrap();
        };
        producer.on_delivery(hook).unwrap();
        kept.push(producer.send(Record::to("t").value(&[7; 5_000])).unwrap());
        if delete {
            store.delete_topic("t").unwrap();
        }
        drop(producer);
        assert!(!telling.recv_timeout(HANG).unwrap(), "the batch fails, and the hook is told");
    }
    let _ = store.close();
    assert!(owned_by_hooks.iter().all(|owned| owned.strong_count() == 0));
    assert!(kept.iter().all(|delivery| delivery.try_receipt().unwrap().is_err()));
}

#[test]
fn a_hook_that_drops_its_own_producer_does_not_wait_for_the_batch_that_calls_it() {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/s").unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    // With these acks, the thread that appends a batch calls the hook before it takes the next one.
    let producer = store
        .producer_with(ProducerConfig::default().acks(Acks::Leader).linger(Duration::from_secs(60)))
        .unwrap();
    let last_handle = Mutex::new(Some(producer.clone()));
    let hook = move |_: &logstead::Result<_>| {
        let producer = last_handle.lock().unwrap().take();
        if let Some(producer) = producer {
            producer.send(Record::to("t").value("it lingers")).unwrap();
        }
    };
    producer.on_delivery(hook).unwrap();
    let first = producer.send(Record::to("t").value("first")).unwrap();
    drop(producer);
    Caller::start(move || first.wait()).finish().unwrap();
    store.close().unwrap();
    let store = Store::options().disk(&disk).open("/s").unwrap();
    assert_eq!(store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap(), 2);
}
