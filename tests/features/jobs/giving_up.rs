//! A pool gives a record up only for the record's own fault, and waits if there is no space for that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};

use logstead::pool::{HandlerError, Job, OnError, PoolConfig, WorkerPool};
use logstead::stats::Work;
use logstead::{ErrorKind, RecordRef};

use super::{PATIENCE, World, next, number, ready, until};

fn with_dead_letters() -> PoolConfig {
    PoolConfig::default().on_error(OnError::dead_letter("dead"))
}

fn lacks_space(world: &World) -> bool {
    let failures = world.store.stats().failures;
    failures.iter().any(|failure| failure.work == Work::Pool && failure.error.is_full())
}

fn is_giving_up(world: &World) -> bool {
    world.store.stats().failures.iter().any(|failure| failure.to_string().contains("giving up"))
}

/// Returns a store with the records 0 to 2, whose disk another program has filled.
fn full_world() -> World {
    let world = World::new();
    world.send("t", 0..3);
    world.store.group("g").commit_offsets([("t", 0, 0)]).unwrap();
    world.disk.set_capacity(Some(world.disk.used_bytes()));
    world
}

/// Starts a pool that refuses the record 0, and counts how often it does.
fn refuse_first(world: &World, is_transactional: bool) -> (WorkerPool, Arc<AtomicU32>) {
    let refusals = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&refusals);
    let handle = move |record: RecordRef<'_>| {
        if number(record) > 0 {
            return Ok(());
        }
        counter.fetch_add(1, SeqCst);
        Err(HandlerError::permanent("invalid"))
    };
    let (group, consumer) = world.member("g", &["t"]);
    let pool = if is_transactional {
        group.run_transactional_with(consumer, with_dead_letters(), move |record, _| handle(record))
    } else {
        group.run_with(consumer, with_dead_letters(), handle)
    };
    (pool.unwrap(), refusals)
}

#[test]
fn a_dead_letter_waits_for_space_without_another_call_of_the_handler() {
    for is_transactional in [false, true] {
        let world = full_world();
        let (pool, refusals) = refuse_first(&world, is_transactional);
        until(|| lacks_space(&world));
        for _ in 0..10 {
            let operations = world.disk.op_count();
            world.run_until(|| world.disk.op_count() > operations);
        }
        assert_eq!(pool.progress().ended, None);

        world.disk.set_capacity(None);
        world.run_until(|| pool.progress().handled == 2);
        assert_eq!((world.numbers("dead"), refusals.load(SeqCst)), (vec![0], 1));
        world.run_until(|| !lacks_space(&world));
        pool.stop().unwrap();
        world.store.close().unwrap();
    }
}

#[test]
fn a_stop_while_a_dead_letter_waits_returns_the_error_and_leaves_the_record() {
    let world = full_world();
    let (pool, _) = refuse_first(&world, false);
    until(|| lacks_space(&world));
    assert!(pool.stop().unwrap_err().is_full());

    world.disk.set_capacity(None);
    let (pool, _) = refuse_first(&world, false);
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    assert_eq!(world.numbers("dead"), [0]);
}

#[test]
fn a_transaction_without_space_uses_no_retry_and_a_stop_returns_its_error() {
    let world = full_world();
    let start = || {
        let (group, consumer) = world.member("g", &["t"]);
        group.run_transactional_with(consumer, PoolConfig::default().retries(0), |_, _| Ok(())).unwrap()
    };
    let pool = start();
    until(|| lacks_space(&world));
    assert!(pool.stop().unwrap_err().is_full());

    let pool = start();
    until(|| lacks_space(&world));
    world.disk.set_capacity(None);
    world.run_until(|| pool.progress().handled == 3);
    assert_eq!(pool.progress().failures, 0);
}

#[test]
fn the_dead_letter_of_a_job_waits_for_space() {
    let world = full_world();
    let jobs = world.jobs(with_dead_letters());
    next(&jobs).reject("invalid");
    until(|| lacks_space(&world));
    world.disk.set_capacity(None);
    world.run_until(|| jobs.progress().dead_lettered == 1);
    assert_eq!((number(next(&jobs).record()), world.numbers("dead")), (1, vec![0]));
}

#[test]
fn a_service_tries_a_record_again_whose_dead_letter_has_no_space() {
    let world = full_world();
    let refuses = Arc::new(AtomicBool::new(true));
    let is_refusing = Arc::clone(&refuses);
    let (group, consumer) = world.member("g", &["t"]);
    let config = PoolConfig::service().on_error(OnError::dead_letter("dead"));
    let pool = group.run_with(consumer, config, move |_| {
        if is_refusing.load(SeqCst) { Err(HandlerError::permanent("invalid")) } else { Ok(()) }
    });
    let pool = pool.unwrap();
    until(|| is_giving_up(&world));
    refuses.store(false, SeqCst);
    world.run_until(|| pool.progress().handled == 3);
    assert_eq!((pool.progress().dead_lettered, is_giving_up(&world)), (0, false));
}

#[test]
fn a_service_hands_a_job_out_again_whose_dead_letter_has_no_space() {
    let world = full_world();
    let jobs = world.jobs(PoolConfig::service().on_error(OnError::dead_letter("dead")));
    next(&jobs).reject("invalid");
    until(|| is_giving_up(&world));
    world.run_until(|| ready(&jobs).map(Job::ack).is_some());
    assert_eq!((number(next(&jobs).record()), is_giving_up(&world)), (1, false));
}

#[test]
fn no_record_is_skipped_once_the_store_closes() {
    let world = World::new();
    world.send("t", 0..1);
    let jobs = world.jobs(PoolConfig::default().on_error(OnError::Skip));
    let job = next(&jobs);
    world.store.clone().close().unwrap();
    job.reject("the store has refused the result");
    assert_eq!(jobs.progress().skipped, 0);
    assert!(matches!(jobs.stop().unwrap_err().kind(), ErrorKind::Closed));
}
