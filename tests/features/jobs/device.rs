//! A pool on a device without an operator: it passes damage, and spares the flash.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logstead::pool::{OrderBy, PoolConfig};
use logstead::stats::Work;
use logstead::{Acks, Record, TopicConfig};

use super::{PATIENCE, SECOND, World, next, number, until};
use crate::common::sample;

const LOG: &str = "/data/t-0/00000000000000000000.log";

/// Writes a record, and does not commit it.
fn write(world: &World, n: u32) {
    let partition = world.store.topic("t").unwrap().partition(0).unwrap();
    partition.append([Record::to("t").key("k").value(&n.to_string())], None, Acks::Leader).unwrap();
}

fn committed_end(world: &World) -> i64 {
    world.store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap()
}

#[test]
fn after_a_flipped_bit_each_record_is_handled_or_counted() {
    let world = World::new();
    (0..3).for_each(|batch| world.send("t", 2 * batch..2 * batch + 2));
    let killed = world.disk.kill();
    world.store.close().unwrap();
    let (bytes, mut skips) = (world.disk.read_file(LOG).unwrap().len() as u64, 0);
    for (position, disk) in sample((0..bytes).flat_map(|at| [(at, &killed), (at, &world.disk)]), 4) {
        let disk = disk.kill();
        disk.rot(LOG, position, 1 << (position % 8)).unwrap();
        let world = World::on(disk, world.clock.clone());
        world.send("t", [6]);
        let run = |name: &str, skips: bool| {
            let ((group, consumer), got) = (world.member(name, &["t"]), Arc::new(Mutex::new(Vec::new())));
            let handled = Arc::clone(&got);
            let pool =
                group.run_with(consumer, PoolConfig::default().skip_damaged(skips), move |record| {
                    handled.lock().unwrap().push(number(record));
                    Ok(())
                })?;
            assert!(pool.wait_caught_up(PATIENCE)?);
            let progress = pool.progress();
            pool.stop().map(|()| (got.lock().unwrap().clone(), progress))
        };
        let (got, progress) = run("g", true).unwrap_or_else(|error| panic!("byte {position}: {error}"));
        assert!(got.is_sorted() && got.len() >= 5 && got.ends_with(&[6]), "byte {position}: {got:?}");
        let missed = committed_end(&world) as u64 - got.len() as u64;
        assert_eq!((progress.missed, progress.damaged), (missed, missed), "byte {position}");
        if progress.damaged > 0 {
            skips += 1;
            assert!(progress.to_string().contains(" damaged offsets\nlast error"), "{progress}");
            assert!(world.store.stats().failures.iter().any(|failure| failure.work == Work::Pool));
            assert_eq!(run("g", false).unwrap().0, [0_u32; 0]);
            assert!(run("strict", false).unwrap_err().is_corrupt());
            world.store.delete_records("t", 0, committed_end(&world)).unwrap();
            let failures = world.store.stats().failures;
            assert_eq!(Vec::from_iter(failures.iter().map(|failure| &failure.place)), ["strict"]);
        }
    }
    assert!(skips > 0);
}

#[test]
fn a_pool_syncs_for_new_records_only_when_they_could_begin() {
    for order in [OrderBy::Partition, OrderBy::Key] {
        let world = World::new();
        let jobs = world.jobs(PoolConfig::default().order_by(order).breaker_failures(1));
        write(&world, 0);
        next(&jobs).fail("the server is down");
        for n in 1..10 {
            write(&world, n);
            assert!(jobs.recv_timeout(Duration::from_millis(2)).unwrap().is_none());
        }
        assert_eq!(committed_end(&world), 1);
        world.clock.advance(SECOND);
        (0..10).for_each(|_| next(&jobs).ack());
    }
}

#[test]
fn a_batch_that_waits_syncs_when_it_can_be_filled_or_is_nearly_due() {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::default().flush_interval(Duration::from_secs(60))).unwrap();
    let ((group, consumer), (sender, sizes)) = (world.member("g", &["t"]), mpsc::channel());
    let config = PoolConfig::default().batch_records(5).batch_wait(10 * SECOND);
    let pool = group.run_batches(consumer, config, move |batch| Ok(sender.send(batch.len())?)).unwrap();
    let holds = |count| until(|| pool.progress().partitions.first().is_some_and(|one| one.buffered == count));
    write(&world, 0);
    holds(1);
    (1..4).for_each(|n| write(&world, n));
    assert!(!pool.wait_caught_up(Duration::from_millis(20)).unwrap());
    assert_eq!(committed_end(&world), 1);
    write(&world, 4);
    assert_eq!(sizes.recv_timeout(PATIENCE), Ok(5));

    write(&world, 5);
    holds(1);
    write(&world, 6);
    world.clock.advance(10 * SECOND - Duration::from_millis(50));
    holds(2);
    world.clock.advance(SECOND);
    assert_eq!(sizes.recv_timeout(PATIENCE), Ok(2));
}
