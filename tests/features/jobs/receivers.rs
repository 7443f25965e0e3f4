//! Jobs that the program's own threads and tasks receive.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::clock::Clock;
use logstead::pool::{Job, OnError, OrderBy, PoolConfig};
use logstead::{ErrorKind, ProducerConfig, Record, TopicConfig};

use super::{PATIENCE, SECOND, World, next, number, ready, until, until_buffered};
use crate::common::{Caller, Random, cases, seed, telling};
use crate::tasks::{Task, block_on};

fn by_key() -> PoolConfig {
    PoolConfig::default().order_by(OrderBy::Key).on_error(OnError::dead_letter("dead"))
}

/// Futures are made, polled only when they were woken, and dropped at random, and jobs end in every way.
fn walk(seed: u64) {
    const RECORDS: u32 = 40;
    let (world, mut random) = (World::new(), Random(seed));
    let (keys, most) = (1 + random.below(5) as u32, [2, 1_000][random.below(2) as usize]);
    let producer = world.store.producer().unwrap();
    for n in 0..RECORDS {
        producer.send(Record::to("t").key(&[(n % keys) as u8]).value(&n.to_string())).unwrap();
    }
    producer.flush().unwrap();
    let jobs = world
        .jobs(by_key().retries(2).retry_backoff(Duration::ZERO).breaker_failures(0).buffered_records(most));
    // The failed attempts of each record that is not done, and the end of its pause.
    let mut open = BTreeMap::from_iter((0..RECORDS).map(|n| (n, (0, Duration::ZERO))));
    let (mut futures, mut held, mut dead) = (Vec::new(), Vec::<Job>::new(), Vec::new());
    while !open.is_empty() {
        let (now, any) = (world.clock.monotonic(), random.below(1 << 16) as usize);
        let may_begin = |n: u32| {
            held.len() < most
                && open.get(&n).is_some_and(|(_, due)| *due <= now)
                && !open.contains_key(&n.wrapping_sub(keys))
                && held.iter().all(|job| number(job.record()) != n)
        };
        match random.below(10) {
            0..=1 if futures.len() < 4 => futures.push(Task::new(jobs.recv_async())),
            2 if !futures.is_empty() => drop(futures.swap_remove(any % futures.len())),
            3..=6 if !futures.is_empty() => {
                if open.keys().any(|n| may_begin(*n)) {
                    until(|| futures.iter_mut().any(Task::is_woken));
                }
                let at = any % futures.len();
                if let Some(job) = futures[at].step() {
                    let job = job.unwrap().unwrap();
                    let n = number(job.record());
                    assert!(may_begin(n) && job.attempt() == open[&n].0 + 1, "{job:?}");
                    held.push(job);
                    drop(futures.swap_remove(at));
                }
            }
            7..=8 if !held.is_empty() => {
                let (job, how) = (held.swap_remove(any % held.len()), random.below(7));
                let (n, attempt) = (number(job.record()), job.attempt());
                open.insert(n, (attempt, if how == 0 { now + SECOND } else { now }));
                match how {
                    0 => job.retry_after(SECOND, "busy"),
                    1 => job.fail("no answer"),
                    2 => drop(job),
                    3 => job.reject("bad"),
                    _ => job.ack(),
                }
                if how >= 3 || attempt == 3 {
                    open.remove(&n);
                    dead.extend((how <= 3).then_some(n));
                }
            }
            9 if random.one_in(4) => world.clock.advance(SECOND),
            _ => {}
        }
    }
    block_on(jobs.stop_async()).unwrap();
    assert!(futures.into_iter().all(|future| matches!(future.finish(), Ok(None))));
    assert_eq!(jobs.progress().handled, u64::from(RECORDS) - dead.len() as u64);
    assert_eq!(world.numbers("dead"), dead);
    assert_eq!(world.store.group("g").committed().unwrap()[0].1.offset, i64::from(RECORDS));
}

#[test]
fn dropped_futures_lose_no_job_and_no_wake_and_each_job_keeps_its_order_and_retries() {
    let first = seed();
    (first..first + cases(20, 500))
        .for_each(|seed| telling(|| format!("LOGSTEAD_SEED={seed}"), || walk(seed)));
}

#[test]
fn threads_and_tasks_share_the_jobs() {
    let world = World::new();
    let jobs = world.jobs(by_key().buffered_records(16));
    let mut all = std::thread::scope(|scope| {
        let receiver = |awaits| {
            let recv = || if awaits { block_on(jobs.recv_async()) } else { jobs.recv() }.unwrap();
            Vec::from_iter(std::iter::from_fn(recv).map(|job| (number(job.record()), job.ack()).0))
        };
        let threads = [true, false, true, false].map(|awaits| scope.spawn(move || receiver(awaits)));
        (0..50).for_each(|round| world.send("t", round * 20..round * 20 + 20));
        assert!(jobs.wait_caught_up(PATIENCE).unwrap());
        jobs.stop().unwrap();
        threads.map(|thread| thread.join().unwrap()).concat()
    });
    all.sort_unstable();
    assert_eq!(all, Vec::from_iter(0..1_000));
}

#[test]
fn a_stop_waits_for_received_jobs_but_not_for_ever() {
    let world = World::new();
    world.send("t", 0..3);
    let jobs = world.jobs(by_key());
    let [first, kept] = [(); 2].map(|()| next(&jobs));
    let stop = Task::pending(jobs.stop_async());
    assert!(jobs.recv().unwrap().is_none());
    first.ack();
    world.run_until(|| jobs.progress().partitions.is_empty());
    stop.finish().unwrap();
    kept.ack();
    assert_eq!(number(next(&world.jobs(by_key())).record()), 1);
}

#[test]
fn a_job_outlives_its_receiver() {
    let world = World::new();
    world.send("t", 0..2);
    let job = next(&world.jobs(by_key()));
    job.ack();
    assert_eq!(world.store.group("g").committed().unwrap()[0].1.offset, 1);
}

#[test]
fn every_receiver_gets_the_error_that_ends_the_pool() {
    let world = World::new();
    world.send("t", 0..2);
    let jobs = world.jobs(PoolConfig::default().retries(0));
    let job = next(&jobs);
    assert!(std::thread::spawn(move || assert_ne!(job.attempt(), 1, "this job panics")).join().is_err());
    for error in
        [jobs.recv().unwrap_err(), block_on(jobs.recv_async()).unwrap_err(), jobs.stop().unwrap_err()]
    {
        assert!(matches!(error.kind(), ErrorKind::HandlerFailed { offset: 0, attempts: 1, .. }), "{error}");
    }
    assert_eq!(jobs.progress().panics, 1);

    world.store.group("idle").commit_offsets([("t", 0, 2)]).unwrap();
    let idle = world.store.group("idle").jobs(["t"], by_key()).unwrap();
    assert!(world.store.group("idle").jobs(["t"], by_key().batch_records(2)).is_err());
    world.store.close().unwrap();
    assert!(matches!(idle.recv().unwrap_err().kind(), ErrorKind::Closed));
}

#[test]
fn jobs_come_at_the_rate() {
    let world = World::new();
    world.send("t", 0..3);
    let jobs = world.jobs(by_key().records_per_second(1));
    for _ in 0..3 {
        next(&jobs).ack();
        assert!(ready(&jobs).is_none());
        world.clock.advance(SECOND);
    }
}

#[test]
fn a_job_that_ends_the_process_becomes_a_dead_letter_and_suspects_of_two_pools_take_turns() {
    let mut world = World::new();
    world.send("t", 0..2);
    let config = by_key().order_by(OrderBy::Partition);
    for crashes in 0..4 {
        let other = world.store.group("other").from_beginning().jobs(["t"], config.clone()).unwrap();
        let jobs = world.jobs(config.clone());
        let job = next(&jobs);
        assert_eq!(number(job.record()), 0);
        until_buffered(&other, 2);
        let beside = ready(&other);
        assert_eq!(beside.is_some(), crashes < 2);
        let killed = world.killed();
        job.ack();
        world.clock.advance(SECOND);
        beside.unwrap_or_else(|| next(&other)).ack();
        world = killed;
    }
    assert_eq!(number(next(&world.jobs(config)).record()), 1);
    assert_eq!(world.numbers("dead"), [0]);
}

#[test]
fn a_job_can_send_to_its_own_full_queue() {
    let world = World::new();
    world.store.create_topic("q", TopicConfig::queue_for("g", 1_000_000)).unwrap();
    let producer = world.store.producer_with(ProducerConfig::default().max_block(Duration::ZERO)).unwrap();
    let record = Record::to("q").value(&[0; 20_000]);
    while producer.send(record).and_then(|delivery| delivery.wait()).is_ok() {}
    let job = next(&world.store.group("g").from_beginning().jobs(["q"], by_key()).unwrap());
    job.send(&producer, record).unwrap().wait().unwrap();
    assert!(producer.send(record).unwrap_err().is_full());
    block_on(job.send_async(&producer, record)).unwrap().wait().unwrap();
    assert!(producer.send(record).unwrap_err().is_full());
}

#[test]
fn a_job_that_awaits_room_for_its_result_is_woken_by_the_reader_of_that_queue() {
    let world = World::new();
    let results = world.store.create_topic("results", TopicConfig::queue_for("reader", 2_000)).unwrap();
    let producer = world.store.producer().unwrap();
    let result = Record::to(&results).value(&[0; 1_500]);
    producer.send_all([result]).unwrap();
    world.send("t", 0..1);
    let job = next(&world.jobs(by_key()));
    let mut send = Task::pending(job.send_async(&producer, result));
    world.store.maintain().unwrap();
    assert!(send.run().is_none());
    world.store.group("reader").commit_offsets([("results", 0, 1)]).unwrap();
    world.store.maintain().unwrap();
    assert_eq!(send.run().unwrap().unwrap().wait().unwrap().offset, 1);
}

#[test]
fn a_wait_to_catch_up_ends_when_its_topic_is_replaced_by_a_shorter_one() {
    let world = World::new();
    world.send("t", 0..3);
    let jobs = world.jobs(by_key());
    until_buffered(&jobs, 3);
    let waiting_jobs = jobs.clone();
    let waiter = Caller::start(move || waiting_jobs.wait_caught_up(PATIENCE));

    world.store.delete_topic("t").unwrap();
    world.store.create_topic("t", TopicConfig::keep_all()).unwrap();
    match waiter.finish() {
        Ok(has_caught_up) => assert!(has_caught_up),
        // Not every system shows that the call waits, so it may have begun between the two topics.
        Err(error) => {
            let is_gone =
                matches!(error.kind(), ErrorKind::UnknownTopic { .. } | ErrorKind::TopicDeleted { .. });
            assert!(is_gone, "{error}");
        }
    }
}
