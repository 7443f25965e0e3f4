//! The order of keys in a topic that gets more partitions.

use std::cell::RefCell;
use std::time::Duration;

use logstead::pool::{Job, OrderBy, PoolConfig};
use logstead::{Record, TopicConfig};

use super::{World, next, number, ready, until, until_buffered};
use crate::common::{Random, cases, seed};

const KEYS: u32 = 12;

fn by_key() -> PoolConfig {
    PoolConfig::default().order_by(OrderBy::Key).commit_interval(Duration::ZERO)
}

/// Gives the topic so many partitions, and sends the next record of each key.
fn send_round(world: &World, round: u32, partitions: u32) {
    world.store.update_topic("t", TopicConfig::keep_all().partitions(partitions)).unwrap();
    let producer = world.store.producer().unwrap();
    for key in 0..KEYS {
        producer.send(Record::to("t").key(&[key as u8]).value(&(round * KEYS + key).to_string())).unwrap();
    }
    producer.flush().unwrap();
}

#[test]
fn a_moved_key_waits_only_for_its_own_earlier_records() {
    let world = World::new();
    send_round(&world, 0, 1);
    let jobs = world.jobs(by_key());
    let mut old = Vec::from_iter((0..KEYS).map(|_| next(&jobs)));
    send_round(&world, 1, 4);
    until_buffered(&jobs, 2 * KEYS as usize);
    assert!(ready(&jobs).is_none());
    let topic = world.store.topic("t").unwrap();
    let moved = old.iter().position(|job| topic.partition_for_key(job.record().key().unwrap()) != 0).unwrap();
    let slow = old.remove(moved);
    old.into_iter().for_each(Job::ack);
    (1..KEYS).for_each(|_| next(&jobs).ack());
    assert!(ready(&jobs).is_none());
    slow.ack();
    assert_eq!(number(next(&jobs).record()), KEYS + moved as u32);
}

#[test]
fn keys_keep_their_order_through_several_growths_with_any_order_members_and_buffers() {
    let mut random = Random(seed());
    for case in 0..cases(4, 24) {
        let world = World::new();
        let counts = [1, 2, 2, 3, 4];
        (0..).zip(counts).for_each(|(round, partitions)| send_round(&world, round, partitions));
        let order = [OrderBy::Key, OrderBy::Partition][(case % 2) as usize];
        let config = by_key().order_by(order).buffered_records([4, 1_000][random.below(2) as usize]);
        let members = Vec::from_iter((0..=case % 3).map(|_| world.jobs(config.clone())));
        until(|| members.iter().all(|jobs| !jobs.progress().partitions.is_empty()));
        let (held, mut done) = (RefCell::new(Vec::new()), Vec::new());
        while done.len() < counts.len() * KEYS as usize {
            until(|| {
                held.borrow_mut().extend(members.iter().flat_map(|jobs| std::iter::from_fn(|| ready(jobs))));
                !held.borrow().is_empty()
            });
            let mut held = held.borrow_mut();
            for n in held.iter().map(|job| number(job.record())) {
                assert!(!done.contains(&n) && (n < KEYS || done.contains(&(n - KEYS))), "{n} after {done:?}");
            }
            let at = random.below(held.len() as u64) as usize;
            done.push(number(held[at].record()));
            held.swap_remove(at).ack();
        }
    }
}

#[test]
fn a_moved_key_does_not_wait_for_another_key_at_the_end_of_its_old_partition() {
    let world = World::new();
    let two = world.store.create_topic("two", TopicConfig::keep_all().partitions(2)).unwrap();
    world.send("two", 1..10);
    let moving = number(two.partition(1).unwrap().get(0).unwrap().unwrap().record());
    world.send("t", [0]);
    world.store.update_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    let jobs = world.jobs(by_key());
    let _unfinished = next(&jobs);
    world.send("t", [moving]);
    assert_eq!(number(next(&jobs).record()), moving);
}
