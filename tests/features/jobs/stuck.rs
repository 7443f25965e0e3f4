//! Seeing the records that hold a pool up, and getting past them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::groups::ResetTo;
use logstead::inbox::Inbox;
use logstead::pool::{OrderBy, PoolConfig, Received};
use logstead::{ErrorKind, Record, RecordRef, Store, TopicConfig};

use super::{PATIENCE, SECOND, World, next, number, until};
use crate::common::Caller;

fn failing_offsets(world: &World) -> Vec<i64> {
    world.store.failing_records().unwrap().iter().map(|failing| failing.offset).collect()
}

#[test]
fn a_record_is_listed_from_its_first_failure_until_it_is_done() {
    let world = World::new();
    world.send("t", [0, 1]);
    let jobs = world.jobs(PoolConfig::service());
    next(&jobs).ack();
    let since_ms = world.at(0);
    for cause in ["no connection", "no such invoice"] {
        next(&jobs).fail(cause);
        world.clock.advance(60 * SECOND);
    }
    let [failing] = &world.store.failing_records().unwrap()[..] else { panic!() };
    assert_eq!((&*failing.group, failing.partition.to_string(), failing.offset), ("g", "t-0".to_owned(), 1));
    assert_eq!(
        (failing.attempts, failing.since_ms, &*failing.cause),
        (Some(2), Some(since_ms), "no such invoice")
    );
    next(&jobs).ack();
    assert!(failing_offsets(&world).is_empty());
}

#[test]
fn each_kind_of_pool_makes_a_letter_of_the_skipped_record_and_does_the_others_once() {
    for kind in ["records", "batches", "transactions", "without a topic for letters"] {
        let world = World::new();
        world.send("t", 0..4);
        let done = Arc::new(Mutex::new(Vec::new()));
        let list = Arc::clone(&done);
        let handle = move |records: &[RecordRef<'_>]| {
            if records.iter().any(|record| number(*record) == 0) {
                return Err("no such invoice".into());
            }
            list.lock().unwrap().extend(records.iter().copied().map(number));
            Ok(())
        };
        let (group, consumer) = world.member("g", &["t"]);
        let config = PoolConfig::service().breaker_failures(1);
        let pool = match kind {
            "records" => group.run_with(consumer, config, move |record| handle(&[record])),
            "batches" => group.run_batches(consumer, config, handle),
            "transactions" => {
                group.run_transactional_with(consumer, config, move |record, _| handle(&[record]))
            }
            _ => group.run_with(consumer, PoolConfig::default(), move |record| handle(&[record])),
        };
        let pool = pool.unwrap();
        until(|| failing_offsets(&world) == [0]);
        let refusal = group.skip("t", 0, 1).unwrap_err();
        assert!(matches!(refusal.kind(), ErrorKind::RequestRefused { .. }), "{refusal}");
        // The clock stands still, so neither the pause of the record nor that of the breaker has ended.
        group.skip("t", 0, 0).unwrap();
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        assert_eq!(
            (done.lock().unwrap().clone(), world.numbers("g.dead")),
            (vec![1, 2, 3], vec![0]),
            "{kind}"
        );
        assert!(failing_offsets(&world).is_empty() && world.store.stats().failures.is_empty());

        // A record that was sent back has its old place.
        assert_eq!(world.store.dead_letters("g.dead").unwrap().send_back().unwrap().sent, 1);
        // Until the pool has joined the return topic, the letter is listed without attempts.
        until(|| world.store.failing_records().unwrap().iter().any(|failing| failing.attempts.is_some()));
        assert_eq!(failing_offsets(&world), [0]);
        group.skip("t", 0, 0).unwrap();
        pool.stop().unwrap();
        assert_eq!((group.lag().unwrap().total, world.numbers("g.dead")), (0, vec![0, 0]), "{kind}");
    }
}

#[test]
fn a_skip_waits_for_the_running_attempt_and_is_refused_if_that_succeeds() {
    for succeeds in [false, true] {
        let world = World::new();
        world.send("t", [0]);
        let jobs = world.jobs(PoolConfig::service());
        next(&jobs).retry_after(Duration::ZERO, "busy");
        let retry = next(&jobs);
        let group = world.store.group("g");
        let skip = Caller::start(move || group.skip("t", 0, 0));
        if succeeds {
            retry.ack()
        } else {
            retry.fail("no connection")
        }
        assert_eq!(skip.finish().is_err(), succeeds);
        assert_eq!(world.numbers("g.dead").is_empty(), succeeds);
    }
}

#[test]
fn a_record_whose_letter_cannot_be_stored_is_not_skipped() {
    let world = World::new();
    world.store.create_topic("g.dead", TopicConfig::queue_for("reviewer", 100_000)).unwrap();
    world.store.producer().unwrap().send_all([Record::to("t").value(&[7; 200_000])]).unwrap();
    let jobs = world.jobs(PoolConfig::service());
    next(&jobs).fail("no printer");
    assert!(matches!(
        world.store.group("g").skip("t", 0, 0).unwrap_err().kind(),
        ErrorKind::RecordTooLarge { .. }
    ));
    assert_eq!((failing_offsets(&world), next(&jobs).record().offset()), (vec![0], 0));
}

#[test]
fn only_a_reset_that_goes_back_repeats_finished_records() {
    for (to, is_forced, expected) in [(1, false, 0), (1, true, 0), (0, false, 3)] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::options().inbox(true).open(dir.path()).unwrap();
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        store.producer().unwrap().send_all([Record::to("t").value("v"); 3]).unwrap();
        let group = store.group("g");
        let start = || group.jobs(["t"], PoolConfig::service().order_by(OrderBy::Key)).unwrap();
        let mut jobs = start();
        let [stuck, second, third] = [(); 3].map(|()| next(&jobs));
        stuck.retry_after(PATIENCE, "no such mailbox");
        second.ack();
        let plan = group.plan_reset("t", ResetTo::Offset(to)).unwrap();
        if is_forced {
            // This record ends too late for any commit.
            Inbox::open(dir.path()).unwrap().force_reset(&plan).unwrap();
            third.ack();
            until(|| jobs.progress().lag() == 0);
            assert_eq!(jobs.progress().handled, 2);
        } else {
            third.ack();
            jobs.stop().unwrap();
            plan.apply().unwrap();
            jobs = start();
        }
        let mut repeated = 0;
        while let Received::Job(job) = jobs.try_recv().unwrap() {
            job.ack();
            repeated += 1;
        }
        assert_eq!(repeated, expected);
    }
}

#[test]
fn a_reset_that_moves_one_partition_forward_repeats_nothing_in_another() {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::default().partitions(2)).unwrap();
    let records = [0, 0, 1, 1].map(|partition| Record::to("t").partition(partition).value("v"));
    world.store.producer().unwrap().send_all(records).unwrap();
    let start = || world.jobs(PoolConfig::service().order_by(OrderBy::Key));
    let jobs = start();
    for job in [(); 4].map(|()| next(&jobs)) {
        if job.record().offset() == 0 { job.retry_after(PATIENCE, "busy") } else { job.ack() }
    }
    jobs.stop().unwrap();
    let mut plan = world.store.group("g").plan_reset("t", ResetTo::Offset(0)).unwrap();
    plan.moves[0].to = 1;
    plan.apply().unwrap();
    let jobs = start();
    let job = next(&jobs);
    assert_eq!((job.record().partition(), job.record().offset()), (1, 0));
    job.ack();
    assert!(!matches!(jobs.try_recv().unwrap(), Received::Job(_)));
}

#[test]
fn a_skip_in_a_failing_batch_splits_it_and_gives_no_good_record_up() {
    for skipped in [0, 5] {
        let world = World::new();
        world.send("t", 0..8);
        let (group, consumer) = world.member("g", &["t"]);
        let pool = group.run_batches(consumer, PoolConfig::service(), |records: &[RecordRef<'_>]| {
            if records.iter().any(|record| number(*record) == 5) { Err("bad row".into()) } else { Ok(()) }
        });
        let pool = pool.unwrap();
        until(|| failing_offsets(&world) == [0]);
        assert!(world.store.failing_records().unwrap()[0].cause.contains("batch"));
        assert!(group.skip("t", 0, skipped).unwrap_err().to_string().contains("again"));
        until(|| world.store.failing_records().unwrap().iter().any(|failing| failing.cause == "bad row"));
        group.skip("t", 0, 5).unwrap();
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        assert_eq!((pool.progress().handled, world.numbers("g.dead")), (7, vec![5]));
    }
}

#[test]
fn a_skip_is_refused_if_the_pool_would_read_its_letter() {
    let world = World::new();
    world.send("t", [0]);
    let group = world.store.group("g").from_beginning();
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe_matching(|topic| topic == "t" || topic.starts_with("g.")).unwrap();
    let _pool = group.run_with(consumer, PoolConfig::default(), |_| Err("no printer".into())).unwrap();
    until(|| failing_offsets(&world) == [0]);
    assert!(group.skip("t", 0, 0).unwrap_err().to_string().contains("its own dead-letter topic"));
    assert!(world.store.topic("g.dead").is_err());
}
