//! Pools with full queues, and what the store says about pools that fail.

use std::time::Duration;

use logstead::pool::{OnError, OrderBy, PoolConfig};
use logstead::{ProducerConfig, Record, TopicConfig};

use super::{World, next, number, until};

/// Creates a full queue of the group `g`, and returns the number of its records.
fn fill(world: &World, value: &[u8]) -> usize {
    world.store.create_topic("q", TopicConfig::queue_for("g", 100_000)).unwrap();
    let producer = world.store.producer_with(ProducerConfig::default().max_block(Duration::ZERO)).unwrap();
    (0..1_000)
        .take_while(|_| producer.send(Record::to("q").value(value)).and_then(|it| it.wait()).is_ok())
        .count()
}

fn failures(world: &World) -> Vec<String> {
    world.store.stats().failures.into_iter().map(|failure| failure.place).collect()
}

#[test]
fn a_batch_does_not_wait_for_records_that_its_queue_refuses() {
    let world = World::new();
    world.store.create_topic("q", TopicConfig::queue_for("g", 100_000)).unwrap();
    let (group, consumer) = world.member("g", &["q"]);
    let config = PoolConfig::default().batch_wait(Duration::MAX);
    let pool = group.run_batches(consumer, config, |_| Ok(())).unwrap();
    let producer = world.store.producer_with(ProducerConfig::default().max_block(Duration::ZERO)).unwrap();
    producer.send_all([Record::to("q").value(&[0; 30_000])]).unwrap();
    until(|| pool.progress().partitions.iter().any(|partition| partition.buffered == 1));
    assert_eq!(pool.progress().handled, 0);
    assert!(producer.send(Record::to("q").value(&[0; 80_000])).unwrap_err().is_full());
    until(|| pool.progress().handled == 1);
}

#[test]
fn a_stop_leaves_a_dead_letter_without_room_to_the_next_pool() {
    let (world, value) = (World::new(), [0; 60_000]);
    fill(&world, &value);
    world.store.producer().unwrap().send_all([Record::to("t").value(&value)]).unwrap();
    let config = PoolConfig::default().on_error(OnError::dead_letter("q"));
    for _ in 0..2 {
        let jobs = world.store.group("other").from_beginning().jobs(["t"], config.clone()).unwrap();
        next(&jobs).reject("bad");
        jobs.stopper().stop();
        until(|| jobs.progress().in_hand.is_empty());
        jobs.stop().unwrap();
    }
}

#[test]
fn a_large_job_can_send_one_job_of_its_size_to_its_full_queue_and_the_oldest_job_more() {
    let (world, value) = (World::new(), [0; 33_000]);
    assert_eq!(fill(&world, &value), 3);
    let producer = world.store.producer_with(ProducerConfig::default().max_block(Duration::ZERO)).unwrap();
    let jobs = world.store.group("g").jobs(["q"], PoolConfig::default().order_by(OrderBy::Key)).unwrap();
    let [oldest, later] = [(); 2].map(|()| next(&jobs));
    let large = Record::to("q").value(&value);
    later.send(&producer, large).unwrap().wait().unwrap();
    assert!(later.send(&producer, large).unwrap_err().is_full());

    // Three times the limit are nine such records.
    for _ in 4..9 {
        oldest.send(&producer, large).unwrap().wait().unwrap();
    }
    assert!(oldest.send(&producer, large).unwrap_err().is_full());
    assert!(producer.send(Record::to("q").value("small")).unwrap_err().is_full());
}

#[test]
fn a_kill_repeats_no_committed_job_behind_an_unfinished_one() {
    let (world, config) = (World::new(), PoolConfig::default().order_by(OrderBy::Key));
    world.send("t", 0..4);
    let jobs = world.jobs(config.clone());
    let _unfinished = next(&jobs);
    for done in 1..3 {
        next(&jobs).ack();
        world.run_until(|| {
            let jobs = world.killed().jobs(config.clone());
            [next(&jobs), next(&jobs)].map(|job| number(job.record())) == [0, done + 1]
        });
    }
}

#[test]
fn a_pool_is_a_failure_while_its_breaker_is_open_and_as_soon_as_an_error_ends_it() {
    let world = World::new();
    world.send("t", 0..3);
    let jobs = world.jobs(PoolConfig::default().order_by(OrderBy::Key).breaker_failures(1));
    let [first, second, third] = [(); 3].map(|()| next(&jobs));
    first.fail("down");
    assert_eq!(failures(&world), ["g: circuit breaker"]);
    second.ack();
    assert!(failures(&world).is_empty());
    third.reject("bad");
    let text = jobs.recv().unwrap_err().to_string();
    assert_eq!(failures(&world), ["g"]);
    assert!(
        text.contains("failed 1 time for") && text.contains("OnError") && !text.contains("retries"),
        "{text}"
    );
}
