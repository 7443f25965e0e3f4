//! Whatever makes work due wakes the timer that starts it.
//!
//! With real threads, the next export of metrics would make up for a lost wake-up. So the tests take the timer's place.

use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use crate::base::config::{ConsumerConfig, ProducerConfig, TopicConfig};
use crate::base::time::ManualClock;
use crate::base::types::Acks;
use crate::disk::{FaultKind, FaultOp, SimDisk};
use crate::store::{Maintenance, Store};
use crate::topic::Record;

const NOW_MS: u64 = 1_000_000;
const SOON: Duration = Duration::from_millis(5);
const HOUR: Duration = Duration::from_secs(3_600);

/// Opens a store with the topics `soon` and `late`, which differ in their `flush.ms`.
fn open(disk: &SimDisk, clock: &ManualClock) -> Store {
    let options = Store::options().maintenance(Maintenance::Manual).clock(clock.clone());
    let store = options.disk(disk).open("/s").unwrap();
    store.create_topic("soon", TopicConfig::keep_all().flush_interval(Duration::from_millis(5))).unwrap();
    store.create_topic("late", TopicConfig::keep_all().flush_interval(Duration::from_secs(3_600))).unwrap();
    store
}

fn lingering(time: Duration) -> ProducerConfig {
    ProducerConfig::default().linger(time).delivery_timeout(2 * HOUR)
}

/// Lets the timer sleep until the next deadline, and checks that `action` wakes it if it makes work due earlier.
#[track_caller]
fn wakes_timer<T>(store: &Store, action: impl FnOnce() -> T) -> T {
    let shared = store.shared();
    let timer = &shared.env.flush.timer;
    let due_in = || match shared.scheduler.due(shared) {
        (jobs, next_in) if jobs.is_empty() => next_in.unwrap_or(HOUR),
        _ => Duration::ZERO,
    };
    while due_in().is_zero() {
        store.maintain().unwrap();
    }
    let sleep = due_in();
    // An earlier wake-up limits the first sleep.
    for _ in 0..2 {
        timer.prepare_sleep();
        timer.sleep_time(shared.env.clock.monotonic(), sleep);
    }
    let done = action();
    assert!(timer.is_awake() || due_in() >= sleep, "the timer sleeps on");
    done
}

#[track_caller]
fn poll_once(future: impl Future) {
    assert!(pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_pending());
}

#[test]
fn records_that_are_to_be_written_or_synced_wake_the_timer() {
    let store = open(&SimDisk::new(1), &ManualClock::new(NOW_MS));
    let append = |topic: &str| {
        let partition = store.topic(topic).unwrap().partition(0).unwrap();
        partition.append([Record::to(topic).value("v")], None, Acks::Leader).unwrap();
    };
    wakes_timer(&store, || append("soon"));
    store.sync().unwrap();

    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["late"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    append("late");
    wakes_timer(&store, || poll_once(consumer.recv_async()));
    store.sync().unwrap();

    let patient = store.producer_with(lingering(HOUR)).unwrap();
    let delivery = patient.send(Record::to("late").value("v")).unwrap();
    wakes_timer(&store, || poll_once(delivery));
    patient.flush().unwrap();

    let hasty = store.producer_with(lingering(SOON)).unwrap();
    wakes_timer(&store, || hasty.send(Record::to("late").value("v")).unwrap());
}

#[test]
fn a_member_that_can_expire_wakes_the_timer() {
    let store = open(&SimDisk::new(1), &ManualClock::new(NOW_MS));
    let join = |group: &str, config| {
        let mut consumer = store.group(group).consumer_with(config).unwrap();
        consumer.subscribe(["late"]).unwrap();
        consumer.poll(Duration::ZERO).unwrap();
        consumer
    };
    let config = ConsumerConfig::default().group_instance_id("a").session_timeout(2 * SOON);
    let static_member = join("static", config);
    wakes_timer(&store, || drop(static_member));
    wakes_timer(&store, || join("hasty", ConsumerConfig::default().max_poll_interval(SOON)));
}

#[test]
fn the_deadlines_of_a_transaction_wake_the_timer() {
    let store = open(&SimDisk::new(1), &ManualClock::new(NOW_MS));
    let begin = |config| store.producer_with(config).unwrap().begin().unwrap();
    let record = Record::to("late").value("v");
    begin(lingering(HOUR)).commit().unwrap();

    // Its state is to be synced.
    let committed = begin(lingering(HOUR));
    store.sync().unwrap();
    wakes_timer(&store, || committed.send(record).unwrap().wait().unwrap());

    // Its marker is to be synced.
    wakes_timer(&store, || committed.commit().unwrap());
    store.sync().unwrap();

    let hasty = begin(lingering(HOUR).transaction_timeout(SOON));
    let earlier = begin(lingering(HOUR));
    earlier.send(record).unwrap().wait().unwrap();
    wakes_timer(&store, || hasty.send(record).unwrap().wait().unwrap());
}

#[test]
fn a_marker_that_must_be_written_again_wakes_the_timer() {
    let disk = SimDisk::new(1);
    let clock = ManualClock::new(NOW_MS);
    let store = open(&disk, &clock);
    let txn = store.producer().unwrap().begin().unwrap();
    txn.send(Record::to("late").value("v")).unwrap().wait().unwrap();
    store.sync().unwrap();
    // All other work is done by then, so the timer sleeps for longer than the pause before the retry.
    clock.advance(Duration::from_secs(20));
    wakes_timer(&store, || {
        disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
        txn.abort().unwrap_err();
        disk.clear_faults();
    });
}

#[test]
fn a_commit_makes_the_tasks_that_wait_for_room_due_at_once() {
    let store = open(&SimDisk::new(1), &ManualClock::new(NOW_MS));
    store.create_topic("queue", TopicConfig::queue_for("g", 1_500)).unwrap();
    let producer = store.producer().unwrap();
    let job = Record::to("queue").value(&[0; 1_000]);
    producer.send_all([job]).unwrap();
    let mut send = pin!(producer.send_async(job));
    poll_once(send.as_mut());
    // This serves the task. Until its next poll, no retry is due.
    store.maintain().unwrap();
    let senders = &store.shared().env.space.senders;
    assert_eq!(senders.due_in(), None);
    store.group("g").commit_offsets([("queue", 0, 1)]).unwrap();
    assert_eq!(senders.due_in(), Some(Duration::ZERO));
}

#[test]
#[cfg(feature = "testing")]
fn the_end_of_work_on_the_journal_wakes_the_timer() {
    let options = Store::options().maintenance(Maintenance::Manual).clock(ManualClock::new(NOW_MS));
    let store = options.disk(&SimDisk::new(1)).eager_journal(1 << 16, true).open("/s").unwrap();
    // A timer that goes to sleep during this work gets no deadline for the journal.
    wakes_timer(&store, || {
        let timer = &store.shared().env.flush.timer;
        assert!(!timer.is_awake());
        store.shared().maintain_journal().unwrap();
        assert!(timer.is_awake());
    });
}
