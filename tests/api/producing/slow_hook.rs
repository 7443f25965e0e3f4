//! The calls that wait for a delivery hook count towards `buffer.memory`.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Producer, ProducerConfig, Record, Store, TopicConfig};

use crate::common::{Caller, manual};
use crate::tasks::{Task, block_on};

/// How many batches fit into the buffer.
const BATCHES: usize = 10;

fn record() -> Record<'static> {
    Record::to("t").value(&[1; 900])
}

fn producer(store: &Store, max_block: Duration) -> Producer {
    store.open_topic("t", TopicConfig::default()).unwrap();
    let config = ProducerConfig::default().batch_size(1_000).buffer_memory(BATCHES * 1_000);
    store.producer_with(config.max_block(max_block)).unwrap()
}

/// Makes another thread hang in the hook until the result is dropped.
fn hang_in_hook(producer: &Producer) -> Sender<()> {
    let (release, released) = mpsc::channel();
    let (enter, entered) = mpsc::channel();
    let released = Mutex::new(released);
    let hook = move |_: &_| {
        let _ = enter.send(());
        let _ = released.lock().unwrap().recv();
    };
    producer.on_delivery(hook).unwrap();
    let producer = producer.clone();
    std::thread::spawn(move || producer.send(record())?.wait());
    entered.recv().unwrap();
    release
}

#[test]
fn a_hook_that_hangs_fills_the_buffer() {
    let store = Store::in_memory().unwrap();
    let producer = producer(&store, Duration::ZERO);
    let _release = hang_in_hook(&producer);
    let refusal = (0..2 * BATCHES).find_map(|_| producer.send(record()).err()).unwrap();
    assert!(matches!(refusal.kind(), ErrorKind::BufferFull { .. }) && refusal.to_string().contains("hook"));
    assert!(block_on(producer.send_async(record())).unwrap_err().is_retriable());
}

#[test]
fn threads_and_tasks_wait_for_the_hook_and_go_on_when_it_returns() {
    let store = Store::in_memory().unwrap();
    let producer = producer(&store, Duration::from_secs(60));
    let release = hang_in_hook(&producer);
    let send_or_park = |_| {
        let mut task = Task::new(producer.send_async(record()));
        task.step().is_none().then_some(task)
    };
    let mut attempts = (0..2 * BATCHES).map(send_or_park).inspect(|_| producer.flush().unwrap());
    let task = attempts.find_map(|parked| parked).unwrap();
    let clone = producer.clone();
    let thread = Caller::start(move || clone.send(record()).map(drop));
    drop(release);
    task.finish().unwrap();
    thread.finish().unwrap();
}

#[test]
fn a_sender_without_maintenance_threads_commits_for_its_hook_which_can_send_too() {
    let store = manual(&ManualClock::new(1)).disk(&SimDisk::new(1)).open("/s").unwrap();
    store.create_topic("receipts", TopicConfig::default()).unwrap();
    let producer = producer(&store, Duration::from_secs(60));
    let refusals = Arc::new(AtomicUsize::new(0));
    let (of_hook, refused) = (producer.clone(), Arc::clone(&refusals));
    let hook = move |batch: &logstead::Result<logstead::writing::BatchReceipt>| {
        if &*batch.as_ref().unwrap().topic == "t" && of_hook.send(Record::to("receipts").value("r")).is_err()
        {
            refused.fetch_add(1, Ordering::SeqCst);
        }
    };
    producer.on_delivery(hook).unwrap();
    for _ in 0..10 * BATCHES {
        producer.send(record()).unwrap();
    }
    producer.close().unwrap();
    assert_eq!(refusals.load(Ordering::SeqCst), 0);
}
