//! Many stores in one process, such as one for each customer, share their background threads.
#![cfg(target_os = "linux")]

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock, mpsc};
use std::time::{Duration, Instant};

use logstead::testing::SimDisk;
use logstead::{Acks, ProducerConfig, Record, Store, TopicConfig};

use crate::common::ran_alone;

const HANG: Duration = Duration::from_secs(60);

fn threads_of_stores() -> usize {
    let threads = std::fs::read_dir("/proc/self/task").unwrap();
    let names = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    names.filter(|name| name.starts_with("logstead-")).count()
}

fn open() -> Store {
    let store = Store::options().disk(&SimDisk::new(1)).open("/s").unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    store
}

fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < HANG, "{what}");
        std::thread::yield_now();
    }
}

/// Nobody waits for the record, so only a background thread can write it.
fn send_by_linger(store: &Store, hook: impl Fn() + Send + Sync + 'static) -> logstead::Producer {
    let producer = store
        .producer_with(ProducerConfig::default().linger(Duration::from_millis(1)).acks(Acks::Leader))
        .unwrap();
    producer.on_delivery(move |_| hook()).unwrap();
    producer.send(Record::to("t").value("v")).unwrap();
    producer
}

#[test]
fn three_hundred_stores_share_a_few_threads_which_end_with_the_last_store() {
    if ran_alone(three_hundred_stores_share_a_few_threads_which_end_with_the_last_store) {
        return;
    }
    let stores: Vec<Store> = (0..300).map(|_| open()).collect();
    println!("{} threads", threads_of_stores());
    // A machine that is busy with other programs makes tasks wait, which starts workers. They end when they are idle.
    wait_until("the stores have too many threads", || (2..100).contains(&threads_of_stores()));

    // A store whose hook blocks does not stop the maintenance of the others.
    let ((entered, has_entered), (release, released)) = (mpsc::channel(), mpsc::channel::<()>());
    let released = Mutex::new(released);
    let blocked = send_by_linger(&stores[0], move || {
        entered.send(()).unwrap();
        let _ = released.lock().unwrap().recv();
    });
    has_entered.recv_timeout(HANG).unwrap();
    for store in stores.iter().skip(1).step_by(10) {
        let is_written = Arc::new(AtomicBool::new(false));
        let tell = Arc::clone(&is_written);
        let _producer = send_by_linger(store, move || tell.store(true, Ordering::SeqCst));
        wait_until("nobody writes the record", || is_written.load(Ordering::SeqCst));
    }
    drop((release, blocked));

    // Nor do the hooks of all other stores together.
    let (gate, entered) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
    let closed = gate.write().unwrap();
    let block = |store| {
        let (gate, entered) = (Arc::clone(&gate), Arc::clone(&entered));
        send_by_linger(store, move || {
            entered.fetch_add(1, Ordering::SeqCst);
            drop(gate.read());
        })
    };
    let blocked: Vec<_> = stores.iter().map(block).collect();
    wait_until("a store waits for the others", || entered.load(Ordering::SeqCst) == stores.len());
    drop((closed, blocked));
    stores.into_iter().for_each(|store| store.close().unwrap());
    wait_until("threads are left", || threads_of_stores() == 0);
}
