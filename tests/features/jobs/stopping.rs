//! Jobs that are given back or cancelled, receivers that do not wait, and jobs that must not delay others.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::pool::{Jobs, OnError, OrderBy, PoolConfig, Received};
use logstead::testing::SimDisk;
use logstead::{Record, TopicConfig};

use super::{DIR, SECOND, World, next, number, ready, until, until_buffered};
use crate::common::manual;
use crate::tasks::{Task, block_on};

fn without_retries() -> PoolConfig {
    PoolConfig::default().order_by(OrderBy::Key).retries(0).on_error(OnError::Skip)
}

fn number_now(jobs: &Jobs) -> Option<u32> {
    match jobs.try_recv().unwrap() {
        Received::Job(job) => {
            let number = number(job.record());
            job.ack();
            Some(number)
        }
        Received::NoneNow => None,
        Received::Stopped => panic!("the pool has stopped"),
    }
}

#[test]
fn jobs_that_are_cancelled_after_the_stop_come_again_at_the_next_start() {
    let world = World::new();
    world.send("t", 0..4);
    let jobs = world.jobs(without_retries());
    let [dropped, failed, rejected, done] = [(); 4].map(|()| next(&jobs));
    jobs.stopper().stop();
    drop(dropped);
    failed.fail("cancelled");
    rejected.reject("bad");
    done.ack();
    jobs.stop().unwrap();
    assert_eq!((jobs.progress().failures, jobs.progress().skipped), (1, 1));

    let jobs = world.jobs(without_retries());
    assert_eq!([(); 3].map(|()| number_now(&jobs)), [Some(0), Some(1), None]);
}

/// Once it runs, a second passes whenever the thread that reads for a pool looks at it. So the time that this thread
/// waits does not depend on the speed of the machine.
#[derive(Clone, Debug, Default)]
struct ReaderClock {
    time: ManualClock,
    runs: Arc<AtomicBool>,
}

impl Clock for ReaderClock {
    fn now_ms(&self) -> i64 {
        self.time.now_ms()
    }

    fn monotonic(&self) -> Duration {
        if self.runs.load(Ordering::SeqCst) && std::thread::current().name() == Some("logstead-pool") {
            self.time.advance(SECOND);
        }
        self.time.monotonic()
    }

    fn wake_on_change(&self, wake: Weak<dyn Fn() + Send + Sync>) -> bool {
        self.time.wake_on_change(wake)
    }
}

#[test]
fn a_stop_waits_for_an_unfinished_job_for_one_revoke_timeout() {
    let clock = ReaderClock::default();
    let store = manual(&clock.time).clock(clock.clone()).disk(&SimDisk::new(1)).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    store.producer().unwrap().send_all([Record::to("t").value("slow")]).unwrap();
    let timeout = 100 * SECOND;
    let config = PoolConfig::default().revoke_timeout(timeout);
    let jobs = store.group("g").from_beginning().jobs(["t"], config).unwrap();
    let _unfinished = next(&jobs);
    jobs.stopper().stop();
    clock.runs.store(true, Ordering::SeqCst);
    clock.time.advance(SECOND);
    jobs.stop().unwrap();
    let waited = clock.time.monotonic();
    assert!((timeout..2 * timeout).contains(&waited), "{waited:?}");
}

#[test]
fn a_released_job_uses_no_attempt_and_does_not_close_the_breaker() {
    let world = World::new();
    world.send("t", 0..3);
    let jobs = world.jobs(without_retries().breaker_failures(1));
    for _ in 0..5 {
        let job = next(&jobs);
        assert_eq!((number(job.record()), job.attempt()), (0, 1));
        job.release();
    }
    assert_eq!(jobs.progress().failures, 0);

    let [failing, released] = [(); 2].map(|()| next(&jobs));
    failing.fail("down");
    released.release();
    assert_eq!(jobs.progress().breaker, logstead::pool::BreakerState::Open);
    assert_eq!(world.store.stats().failures.len(), 1);
}

#[test]
fn a_trial_of_the_breaker_that_is_released_is_followed_by_another_without_a_pause() {
    let world = World::new();
    world.send("t", 0..2);
    let jobs = world.jobs(without_retries().breaker_failures(1).breaker_pause(SECOND));
    next(&jobs).fail("down");
    assert_eq!(number_now(&jobs), None);
    world.clock.advance(SECOND);
    let trial = next(&jobs);
    assert_eq!(jobs.progress().breaker, logstead::pool::BreakerState::Trying);
    trial.release();
    assert!(number_now(&jobs).is_some());
    assert_eq!(jobs.progress().breaker, logstead::pool::BreakerState::Closed);
}

#[test]
fn a_receiver_does_not_wait_for_records_that_a_full_buffer_keeps_out() {
    let world = World::new();
    for first in [0, 500, 1_000] {
        world.send("t", first..first + 500);
    }
    let jobs = world.jobs(PoolConfig::default().buffered_records(2));
    let first = next(&jobs);
    assert_eq!(number_now(&jobs), None);
    let progress = jobs.progress();
    assert!(progress.partitions[0].is_paused && progress.partitions[0].buffered < 1_500, "{progress:?}");
    first.ack();
    assert_eq!(number_now(&jobs), Some(1));
}

#[test]
fn a_receiver_learns_whether_a_committed_job_is_there_now() {
    let world = World::new();
    world.send("t", 0..3);
    let jobs = world.jobs(PoolConfig::default().buffered_records(2));
    assert_eq!([(); 4].map(|()| number_now(&jobs)), [Some(0), Some(1), Some(2), None]);
    for number in 3..50 {
        world.send("t", number..number + 1);
        let Received::Job(job) = block_on(jobs.try_recv_async()).unwrap() else {
            panic!("job {number} is missing")
        };
        assert_eq!(number_now(&jobs), None);
        job.ack();
    }
    jobs.stopper().stop();
    assert!(matches!(jobs.try_recv().unwrap(), Received::Stopped));
}

#[test]
fn a_receiver_that_is_not_polled_delays_no_job() {
    let world = World::new();
    world.send("t", 0..2);
    let jobs = world.jobs(PoolConfig::default());
    let first = next(&jobs);
    assert_eq!(number_now(&jobs), None);
    let _neglected = Task::pending(jobs.recv_async());
    let waiting = Task::pending(jobs.recv_async());
    first.ack();
    assert_eq!(number(waiting.finish().unwrap().unwrap().record()), 1);
}

#[test]
fn a_dead_letter_that_waits_for_room_delays_no_retry() {
    let world = World::new();
    let letters = world.store.create_topic("letters", TopicConfig::queue_for("operator", 2_000)).unwrap();
    world.store.producer().unwrap().send_all([Record::to(&letters).value(&[0; 1_800])]).unwrap();
    world.send("t", 0..2);
    let jobs =
        world.jobs(PoolConfig::default().order_by(OrderBy::Key).on_error(OnError::dead_letter("letters")));
    let [bad, later] = [(); 2].map(|()| next(&jobs));
    bad.reject("bad");
    later.retry_after(SECOND, "busy");
    let retried = block_on(async {
        let mut waiting = pin!(jobs.recv_async());
        std::future::poll_fn(|cx| {
            let polled = waiting.as_mut().poll(cx);
            world.clock.advance(SECOND);
            polled
        })
        .await
    });
    retried.unwrap().unwrap().ack();
    assert_eq!(jobs.progress().dead_lettered, 0);
    world.store.group("operator").commit_offsets([("letters", 0, 1)]).unwrap();
    until(|| jobs.progress().dead_lettered == 1);
}

#[test]
fn a_receiver_that_asks_for_a_job_is_woken_when_the_pool_has_read() {
    let world = World::new();
    let (hold, held) = std::sync::mpsc::channel::<()>();
    let held = std::sync::Mutex::new(held);
    let test = std::thread::current().id();
    let group = world.store.group("g").from_beginning();
    let mut consumer = group.consumer().unwrap();
    // The thread of the pool waits in this function until the sender is dropped.
    let is_wanted = move |topic: &str| {
        if std::thread::current().id() != test {
            let _ = held.lock().unwrap().recv();
        }
        topic == "t"
    };
    consumer.subscribe_matching(is_wanted).unwrap();
    world.store.create_topic("new", TopicConfig::keep_all()).unwrap();
    let jobs = group.jobs_with(consumer, PoolConfig::default()).unwrap();
    let asking = Task::pending(jobs.try_recv_async());
    drop(hold);
    assert!(matches!(asking.finish().unwrap(), Received::NoneNow));
}

#[test]
fn new_records_wait_for_the_doubled_pause_after_a_new_record_has_failed_as_the_trial() {
    let world = World::new();
    world.send("t", 0..3);
    let jobs = world.jobs(PoolConfig::default().order_by(OrderBy::Key).breaker_failures(1));
    until_buffered(&jobs, 3);
    for _ in 0..2 {
        next(&jobs).fail("down");
        world.clock.advance(SECOND);
    }
    assert!(ready(&jobs).is_none());
    world.clock.advance(SECOND);
    next(&jobs).ack();
}
