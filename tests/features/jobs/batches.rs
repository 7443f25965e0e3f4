//! Handlers for batches, and transactions with several records.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logstead::pool::{HandlerError, OnError, OrderBy, PoolConfig, WorkerPool, current_attempt};
use logstead::{Record, TopicConfig};

use super::{PATIENCE, SECOND, World, number, until};

/// Starts a pool that reports its batches, and fails for those for which `answer` says so.
fn start(
    world: &World,
    config: PoolConfig,
    answer: impl Fn(&[u32]) -> Result<(), HandlerError> + Send + Sync + 'static,
) -> (WorkerPool, mpsc::Receiver<Vec<u32>>) {
    let ((group, consumer), (sender, batches)) = (world.member("g", &["t"]), mpsc::channel());
    let pool = group.run_batches(consumer, config, move |batch| {
        let numbers = Vec::from_iter(batch.iter().copied().map(number));
        sender.send(numbers.clone()).unwrap();
        answer(&numbers)
    });
    (pool.unwrap(), batches)
}

#[test]
fn a_batch_begins_when_it_has_its_records_or_its_bytes_or_has_waited_long_enough() {
    for order in [OrderBy::Partition, OrderBy::Key] {
        let world = World::new();
        // Keys and values have 2 bytes up to 9, 6 bytes from 100 on, and 18 bytes in the end.
        world.send("t", [0, 1, 2, 3, 100, 101, 102, 100_000_000, 4]);
        let config =
            PoolConfig::default().order_by(order).batch_records(4).batch_bytes(13).batch_wait(SECOND);
        let (pool, batches) = start(&world, config.buffered_records(1), |_| Ok(()));
        let next = || batches.recv_timeout(PATIENCE).unwrap();
        assert_eq!(
            [(); 4].map(|()| next()),
            [vec![0, 1, 2, 3], vec![100, 101], vec![102], vec![100_000_000]]
        );
        world.clock.advance(SECOND - Duration::from_millis(1));
        world.send("t", [5]);
        until(|| pool.progress().handled == 8 && pool.progress().partitions[0].buffered == 2);
        assert!(batches.try_recv().is_err());
        world.clock.advance(Duration::from_millis(1));
        assert_eq!(next(), [4, 5]);
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        assert_eq!(pool.progress().handled, 10);
    }
}

#[test]
fn a_batch_can_be_larger_than_the_buffer_and_have_records_of_several_partitions() {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::keep_all().partitions(4)).unwrap();
    world.send("t", 0..700);
    let config = PoolConfig::default().buffered_records(10).batch_records(700).batch_wait(Duration::MAX);
    let (_pool, batches) = start(&world, config, |_| Ok(()));
    assert_eq!(batches.recv_timeout(PATIENCE).unwrap().len(), 700);
}

#[test]
fn a_batch_that_keeps_failing_is_split_and_only_its_bad_records_become_dead_letters() {
    const BAD: [u32; 3] = [0, 40, 41];
    for (order, is_permanent) in [(OrderBy::Partition, false), (OrderBy::Key, false), (OrderBy::Key, true)] {
        let world = World::new();
        world.send("t", 0..64);
        let config = PoolConfig::default().order_by(order).retries(1).on_error(OnError::dead_letter("dead"));
        let (pool, batches) =
            start(&world, config.threads(2), move |batch| match batch.iter().any(|n| BAD.contains(n)) {
                true if is_permanent => Err(HandlerError::permanent("bad")),
                true => Err("bad".into()),
                false => Ok(()),
            });
        world.run_until(|| pool.wait_caught_up(Duration::ZERO).unwrap());
        let (calls, mut dead) = (Vec::from_iter(batches.try_iter()), world.numbers("dead"));
        let mut good =
            Vec::from_iter(calls.iter().filter(|b| !b.iter().any(|n| BAD.contains(n))).flatten().copied());
        if order == OrderBy::Key {
            good.sort_unstable();
            dead.sort_unstable();
        }
        assert_eq!((good, dead), (Vec::from_iter((0..64).filter(|n| !BAD.contains(n))), BAD.to_vec()));
        let tries = |batch: &[u32]| calls.iter().filter(|call| *call == batch).count();
        let expected = if is_permanent { 1 } else { 2 };
        assert_eq!((tries(&Vec::from_iter(0..64)), tries(&[40, 41]), tries(&[40])), (expected, 1, expected));
    }
}

#[test]
fn the_search_for_a_bad_record_does_not_open_the_breaker_and_the_pool_stops_at_that_record() {
    let world = World::new();
    world.send("t", 0..64);
    let config = PoolConfig::default().retries(0).breaker_failures(2);
    let (pool, _batches) =
        start(&world, config, |batch| if batch.contains(&1) { Err("bad".into()) } else { Ok(()) });
    // The clock stands still, so a pause of the breaker would not end.
    let error = pool.wait_caught_up(PATIENCE).unwrap_err().to_string();
    assert!(error.contains("failed 7 times for offset 1 of t-0"), "{error}");
    drop(pool);
    assert_eq!(world.store.group("g").committed().unwrap()[0].1.offset, 1);
}

#[test]
fn records_that_share_a_transaction_have_their_results_once_whichever_of_them_fail() {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    world.store.create_topic("out", TopicConfig::keep_all()).unwrap();
    world.send("t", 0..200);
    let ((group, consumer), attempts) = (world.member("g", &["t"]), Arc::new(Mutex::new(Vec::new())));
    let config = PoolConfig::default().batch_records(50).retries(2).on_error(OnError::dead_letter("dead"));
    let seen = Arc::clone(&attempts);
    let pool = group.run_transactional_with(consumer, config, move |record, txn| {
        txn.send(Record::to("out").value(record.value().unwrap()))?;
        match (number(record), current_attempt().unwrap()) {
            (77, attempt) => {
                seen.lock().unwrap().push(attempt);
                Err("never".into())
            }
            (20, 1) => Err("not yet".into()),
            (150, 1) => panic!("as the test wants it"),
            _ => Ok(()),
        }
    });
    let pool = pool.unwrap();
    world.run_until(|| pool.wait_caught_up(Duration::ZERO).unwrap());
    let next = world.killed();
    let mut results = next.numbers("out");
    results.sort_unstable();
    assert!(results.into_iter().eq((0..200).filter(|n| *n != 77)));
    assert_eq!((next.numbers("dead"), &*attempts.lock().unwrap()), (vec![77], &vec![1, 2, 3]));
    assert_eq!(next.store.group("g").lag().unwrap().total, 0);
    let markers = next.store.topic("out").unwrap().partition(0).unwrap().try_high_watermark().unwrap() - 199;
    assert!(markers < 20, "{markers} transactions");
}

#[test]
fn a_handler_for_single_records_refuses_a_batch_size() {
    let (group, consumer) = World::new().member("g", &["t"]);
    let refused = group.run_with(consumer, PoolConfig::default().batch_records(2), |_| Ok(())).unwrap_err();
    assert!(refused.to_string().contains("Group::run_batches"), "{refused}");
}

#[test]
fn a_partition_that_moves_to_another_member_leaves_its_batch_and_its_pause() {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    let records = [Record::to("t").partition(0).value("0"), Record::to("t").partition(1).value("1")];
    world.store.producer().unwrap().send_all(records).unwrap();
    let config = PoolConfig::default().batch_records(2).batch_wait(SECOND);
    let (_first, of_first) = start(&world, config, |numbers| match numbers {
        [_] => Ok(()),
        _ => Err(HandlerError::retry_after(SECOND, "busy")),
    });
    assert_eq!(of_first.recv_timeout(PATIENCE).unwrap().len(), 2);
    // The clock stands still until the second member has its record.
    let (_second, of_second) = start(&world, PoolConfig::default().batch_records(1), |_| Ok(()));
    let moved = of_second.recv_timeout(PATIENCE).unwrap()[0];
    assert!(of_first.try_recv().is_err());
    world.clock.advance(SECOND);
    assert_eq!(of_first.recv_timeout(PATIENCE).unwrap(), [1 - moved]);
}

#[test]
fn a_batch_with_exactly_its_bytes_is_full() {
    let world = World::new();
    world.send("t", [0, 1]);
    let config = PoolConfig::default().batch_bytes(4).batch_wait(Duration::MAX);
    let (_pool, batches) = start(&world, config, |_| Ok(()));
    assert_eq!(batches.recv_timeout(PATIENCE).unwrap(), [0, 1]);
}
