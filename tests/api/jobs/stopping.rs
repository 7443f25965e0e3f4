//! Jobs that are given back or cancelled, receivers that do not wait, and jobs that must not delay others.

use std::pin::pin;

use logstead::pool::{Jobs, OnError, OrderBy, PoolConfig, Received};
use logstead::{Record, TopicConfig};

use super::{SECOND, World, next, number, until};
use crate::tasks::{block_on, poll};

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
    let mut neglected = pin!(jobs.recv_async());
    assert!(poll(neglected.as_mut()).is_none());
    // This one is polled again only if it is woken.
    let second = block_on(async {
        let mut waiting = pin!(jobs.recv_async());
        let mut first = Some(first);
        std::future::poll_fn(|cx| {
            let polled = waiting.as_mut().poll(cx);
            if let Some(first) = first.take() {
                first.ack();
            }
            polled
        })
        .await
    });
    assert_eq!(number(second.unwrap().unwrap().record()), 1);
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
