//! A thread that works for others may panic, for example in the program's clock. The others must not wait for ever,
//! and what they are told must be true.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc;
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::testing::SimDisk;
use logstead::{ConsumerConfig, IsolationLevel, Producer, Record, Result, Store, TopicConfig};

use crate::common;

/// Long enough for the slowest machine. Only a hang takes this long.
const HANG: Duration = Duration::from_secs(120);

thread_local! {
    /// After how many more calls the clock panics on this thread. It does so once.
    static CALLS_LEFT: Cell<Option<u32>> = const { Cell::new(None) };
}

#[derive(Clone, Debug)]
struct PanickingClock(ManualClock);

impl PanickingClock {
    fn count(&self) -> &ManualClock {
        let left = CALLS_LEFT.get();
        CALLS_LEFT.set(left.and_then(|left| left.checked_sub(1)));
        if left == Some(0) {
            // This prints no message.
            resume_unwind(Box::new("the clock"));
        }
        &self.0
    }
}

impl Clock for PanickingClock {
    fn now_ms(&self) -> i64 {
        self.count().now_ms()
    }

    fn monotonic(&self) -> Duration {
        self.count().monotonic()
    }
}

fn commit(producer: &Producer, value: &str) -> Result<()> {
    let transaction = producer.begin()?;
    for topic in ["a", "b"] {
        transaction.send(Record::to(topic).value(value))?;
    }
    transaction.commit()
}

fn send(producer: &Producer, value: &str) -> Result<()> {
    producer.send_all(["a", "b"].map(|topic| Record::to(topic).value(value))).map(drop)
}

fn committed(store: &Store, topic: &str) -> BTreeSet<String> {
    let config = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
    let mut consumer = store.consumer_with(config).unwrap();
    consumer.assign_all([topic]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let records = consumer.poll(Duration::ZERO).unwrap();
    records.iter().map(|record| String::from_utf8_lossy(record.value().unwrap()).into_owned()).collect()
}

/// Three threads write with one producer, and the clock panics on one of them at this call. Returns false if that
/// thread did not call the clock so often.
fn run(write: fn(&Producer, &str) -> Result<()>, call: u32, is_atomic: bool) -> bool {
    let (disk, clock) = (SimDisk::new(1), PanickingClock(ManualClock::new(1_800_000_000_000)));
    let open = || Store::options().disk(&disk).clock(clock.clone()).open("/s").unwrap();
    let store = open();
    ["a", "b"].iter().for_each(|topic| drop(store.create_topic(topic, TopicConfig::default()).unwrap()));
    let producer = store.producer().unwrap();
    write(&producer, "first").unwrap();
    let write_all = |name: &str| -> Vec<String> {
        let values = (0..3).map(|number| format!("{name} {number}"));
        values.filter(|value| write(&producer, value).is_ok()).collect()
    };
    let (mut acknowledged, has_panicked) = std::thread::scope(|scope| {
        let others = ["second", "third"].map(|name| scope.spawn(move || write_all(name)));
        CALLS_LEFT.set(Some(call));
        let _ = catch_unwind(AssertUnwindSafe(|| write(&producer, "panics")));
        let has_panicked = CALLS_LEFT.take().is_none();
        (others.map(|other| other.join().unwrap()).concat(), has_panicked)
    });
    acknowledged.extend(write_all("later"));
    drop(producer);
    // After a panic this can be an error.
    let _ = store.close();
    let store = open();
    let (a, b) = (committed(&store, "a"), committed(&store, "b"));
    assert!(
        acknowledged.iter().all(|value| a.contains(value) && b.contains(value)),
        "call {call}: {a:?} {b:?}"
    );
    assert!(!is_atomic || a == b, "call {call}: {a:?} {b:?}");
    has_panicked
}

fn panic_at_each_call(write: fn(&Producer, &str) -> Result<()>, is_atomic: bool) {
    let (done, is_done) = mpsc::channel();
    std::thread::spawn(move || {
        // A thread that does not lead calls the clock less often, so one run without a panic proves little.
        let runs = (0..crate::common::fewer(common::cases(2, 50)))
            .flat_map(|_| (0..60).step_by(common::plain_or(3, 1)));
        done.send(runs.filter(|call| run(write, *call, is_atomic)).count()).unwrap();
    });
    assert!(is_done.recv_timeout(common::cases(HANG, HANG * 10)).unwrap() > 0, "the clock never panicked");
}

#[test]
fn a_panic_while_transactions_are_committed_leaves_no_thread_waiting_and_no_half_transaction() {
    panic_at_each_call(commit, true);
}

#[test]
fn a_panic_while_batches_are_appended_or_synced_leaves_no_thread_waiting() {
    panic_at_each_call(send, false);
}
