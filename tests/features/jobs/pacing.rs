//! When a pool handles which record: rate limits, waits that the handler names, and preferred topics.

use std::sync::{Mutex, mpsc};
use std::time::Duration;

use logstead::clock::Clock;
use logstead::pool::{BreakerState, HandlerError, OrderBy, PoolConfig, current_attempt};
use logstead::{Record, TopicConfig};

use super::{PATIENCE, SECOND, World, number, until};

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn a_rate_limit_holds_for_all_threads_together_and_a_pause_is_not_made_up_for() {
    let config = PoolConfig::default().threads(3).order_by(OrderBy::Key);
    // Each record has four bytes.
    for config in [config.clone().records_per_second(10), config.bytes_per_second(40).records_per_second(99)]
    {
        let world = World::new();
        world.send("t", 10..30);
        let ((group, consumer), (sender, times)) = (world.member("g", &["t"]), mpsc::channel());
        let clock = world.clock.clone();
        let pool = group.run_with(consumer, config, move |_| Ok(sender.send(clock.now_ms())?)).unwrap();
        for pause in [Duration::ZERO, SECOND / 10, HOUR, SECOND / 10] {
            world.clock.advance(pause);
            assert_eq!(times.recv_timeout(PATIENCE).unwrap(), world.at(0), "{pause:?}");
        }
        pool.stop().unwrap();
        assert_eq!(times.try_iter().count(), 0);
    }
}

#[test]
fn a_batch_has_at_most_the_records_of_one_second() {
    let world = World::new();
    world.send("t", 0..20);
    let ((group, consumer), (sender, sizes)) = (world.member("g", &["t"]), mpsc::channel());
    let config = PoolConfig::default().records_per_second(8);
    let pool = group.run_batches(consumer, config, move |batch| Ok(sender.send(batch.len())?)).unwrap();
    world.run_until(|| pool.wait_caught_up(Duration::ZERO).unwrap());
    assert_eq!(Vec::from_iter(sizes.try_iter()), [8, 8, 4]);
}

#[test]
fn records_that_wait_as_long_as_their_handler_says_block_neither_other_keys_nor_the_buffer() {
    let world = World::new();
    // The last ones have the key of a record that waits.
    world.send("t", (0..1_500).chain([0; 600]));
    let ((group, consumer), (sender, handled)) = (world.member("g", &["t"]), mpsc::channel());
    let (config, clock, due) =
        (PoolConfig::default().order_by(OrderBy::Key), world.clock.clone(), world.at(3_600_000));
    let pool = group.run_with(consumer, config.buffered_records(100), move |record| {
        if record.offset() < 1_500 && current_attempt() == Some(1) {
            return Err(HandlerError::retry_after(HOUR, "busy"));
        }
        Ok(sender.send((number(record), record.offset(), clock.now_ms() >= due))?)
    });
    let pool = pool.unwrap();
    world.send("t", [9_999]);
    assert_eq!(handled.recv_timeout(PATIENCE).unwrap(), (9_999, 2_100, false));
    assert_eq!((pool.progress().failures, pool.progress().breaker), (1_500, BreakerState::Closed));
    world.clock.advance(HOUR - SECOND);
    world.send("t", [9_998]);
    assert_eq!(handled.recv_timeout(PATIENCE).unwrap(), (9_998, 2_101, false));
    world.clock.advance(SECOND);
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    let rest = Vec::from_iter(handled.try_iter());
    assert!(
        rest.len() == 2_100
            && rest
                .iter()
                .all(|(n, offset, is_due)| *is_due && i64::from(*n) == offset % 1_500 * i64::from(*n > 0))
    );
    assert!(rest.iter().filter(|(n, ..)| *n == 0).map(|(_, offset, _)| offset).is_sorted());
    assert_eq!(current_attempt(), None);
}

#[test]
fn the_memory_of_waiting_records_is_limited() {
    let world = World::new();
    world.send("t", 0..2_000);
    let (group, consumer) = world.member("g", &["t"]);
    let config = PoolConfig::default().order_by(OrderBy::Key).buffered_records(10).waiting_bytes(20_000);
    let pool =
        group.run_with(consumer, config, |_| Err(HandlerError::retry_after(Duration::MAX, "busy"))).unwrap();
    until(|| pool.progress().failures >= 500);
    let progress = pool.progress();
    assert_eq!((progress.failures, progress.partitions[0].buffered), (500, 500), "one poll");
}

#[test]
fn records_that_always_fail_do_not_keep_the_breaker_open_for_a_new_one() {
    let world = World::new();
    world.send("t", 0..12);
    let (group, consumer) = world.member("g", &["t"]);
    let config = PoolConfig::default().order_by(OrderBy::Key).retries(u32::MAX).breaker_failures(12);
    let pool = group.run_with(
        consumer,
        config,
        |record| if number(record) < 12 { Err("bad".into()) } else { Ok(()) },
    );
    let pool = pool.unwrap();
    until(|| pool.progress().failures == 12);
    world.clock.advance(SECOND);
    until(|| pool.progress().failures == 13);
    world.send("t", [12]);
    until(|| pool.progress().partitions[0].buffered == 13);
    world.clock.advance(2 * SECOND);
    until(|| pool.progress().handled == 1);
}

#[test]
fn a_good_record_waits_for_one_pause_of_the_breaker_however_many_bad_ones_are_before_it() {
    // Many bad records that were not tried yet, or one whose retries have made the pause long.
    for (bad, pauses) in [(30, vec![]), (1, vec![1, 2, 4, 8])] {
        let world = World::new();
        world.send("t", 0..bad);
        let (group, consumer) = world.member("g", &["t"]);
        let config = PoolConfig::default().threads(1).order_by(OrderBy::Key).retries(u32::MAX);
        let handler = move |record: logstead::RecordRef<'_>| match number(record) < bad {
            true => Err("bad".into()),
            false => Ok(()),
        };
        let pool = group.run_with(consumer, config.breaker_failures(1), handler).unwrap();
        until(|| pool.progress().failures == 1);
        for (failures, seconds) in (2..).zip(pauses) {
            world.clock.advance(seconds * SECOND);
            until(|| pool.progress().failures == failures);
        }
        world.send("t", [bad]);
        until(|| pool.progress().partitions[0].buffered == bad as usize + 1);
        assert_eq!(pool.progress().breaker, BreakerState::Open);
        world.clock.advance(SECOND);
        until(|| pool.progress().handled == 1);
    }
}

#[test]
fn records_of_preferred_topics_go_before_a_backlog() {
    let world = World::new();
    for topic in ["high", "middle"] {
        world.store.create_topic(topic, TopicConfig::keep_all()).unwrap();
    }
    world.send("t", 0..600);
    let ((sender, order), (open, gate)) = (mpsc::channel(), mpsc::channel::<()>());
    let ((group, consumer), gate) = (world.member("g", &["t", "middle", "high"]), Mutex::new(gate));
    let config = PoolConfig::default().order_by(OrderBy::Key).prefer_topics(["high", "middle"]);
    let pool = group.run_with(consumer, config, move |record| {
        sender.send(record.topic().to_owned())?;
        let _ = gate.lock().unwrap().recv_timeout(PATIENCE);
        Ok(())
    });
    let pool = pool.unwrap();
    assert_eq!(order.recv_timeout(PATIENCE).unwrap(), "t");
    let urgent = ["middle", "high", "middle", "high"].map(|topic| Record::to(topic).value("x"));
    world.store.producer().unwrap().send_all(urgent).unwrap();
    until(|| pool.progress().partitions.iter().all(|partition| partition.buffered >= 2));
    drop(open);
    assert_eq!(Vec::from_iter(order.iter().take(5)), ["high", "high", "middle", "middle", "t"]);
}

#[test]
fn retries_that_are_due_take_turns_with_new_records() {
    let world = World::new();
    world.send("t", 0..5);
    let ((group, consumer), (sender, was_retry)) = (world.member("g", &["t"]), mpsc::channel());
    let (config, clock) = (PoolConfig::default().threads(1).order_by(OrderBy::Key), world.clock.clone());
    let pool = group.run_with(consumer, config, move |record| {
        match number(record) {
            0 | 1 if current_attempt() == Some(1) => return Err(HandlerError::retry_after(SECOND, "busy")),
            2 => clock.advance(SECOND),
            _ => {}
        }
        Ok(sender.send(number(record) < 2)?)
    });
    assert!(pool.unwrap().wait_caught_up(PATIENCE).unwrap());
    assert_eq!(Vec::from_iter(was_retry.try_iter()), [false, true, false, true, false]);
}
