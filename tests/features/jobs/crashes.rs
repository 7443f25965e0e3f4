//! Records whose handler ends the process. A handler does that here by keeping a copy of the disk.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logstead::pool::{HandlerError, OnError, OrderBy, PoolConfig, WorkerPool};
use logstead::testing::SimDisk;
use logstead::{Record, RecordRef, TopicConfig};

use super::{PATIENCE, World, committed, next, number, ready, until, until_buffered};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Records,
    Batches,
    Transactions,
}

/// What a process has done until it ended.
#[derive(Default)]
struct Life {
    calls: Vec<Vec<u32>>,
    left: Option<SimDisk>,
}

fn dead_letters() -> PoolConfig {
    PoolConfig::default().on_error(OnError::dead_letter("dead"))
}

/// Starts a pool whose process ends when the handler gets records for which `kills` returns `true`.
fn start(
    world: &World,
    (kind, config): (Kind, PoolConfig),
    kills: impl Fn(&[u32]) -> bool + Send + Sync + 'static,
) -> (WorkerPool, Arc<Mutex<Life>>) {
    let ((group, consumer), life) = (world.member("g", &["t"]), Arc::<Mutex<Life>>::default());
    let (disk, shared) = (world.disk.clone(), Arc::clone(&life));
    let handle = move |records: &[RecordRef<'_>]| {
        let (numbers, mut life) =
            (Vec::from_iter(records.iter().copied().map(number)), shared.lock().unwrap());
        if life.left.is_none() {
            life.left = kills(&numbers).then(|| disk.kill());
            life.calls.push(numbers);
        }
        Ok(())
    };
    let pool = match kind {
        Kind::Records => group.run_with(consumer, config, move |record| handle(&[record])),
        Kind::Batches => group.run_batches(consumer, config.batch_records(8), handle),
        Kind::Transactions => {
            group.run_transactional_with(consumer, config.batch_records(8), move |record, txn| {
                txn.send(Record::to("out").value(record.value().unwrap()))?;
                handle(&[record])
            })
        }
    };
    (pool.unwrap(), life)
}

/// Runs such a pool to its end. Returns its calls, and the next start if the process has ended.
fn live(
    world: &World,
    pool: (Kind, PoolConfig),
    kills: impl Fn(&[u32]) -> bool + Send + Sync + 'static,
) -> (Vec<Vec<u32>>, Option<World>) {
    let (pool, life) = start(world, pool, kills);
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    pool.stop().unwrap();
    let Life { calls, left } = std::mem::take(&mut *life.lock().unwrap());
    (calls, left.map(|disk| World::on(disk, world.clock.clone())))
}

fn with_records(partitions: u32) -> World {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::keep_all().partitions(partitions)).unwrap();
    world.store.create_topic("out", TopicConfig::keep_all()).unwrap();
    world.send("t", 0..30);
    world
}

#[test]
fn a_record_that_ends_the_process_becomes_the_only_dead_letter_after_four_crashes() {
    for kind in [Kind::Records, Kind::Batches, Kind::Transactions] {
        let order = if kind == Kind::Transactions { OrderBy::Partition } else { OrderBy::Key };
        let (mut world, mut crashes, mut handled) = (with_records(2), 0, Vec::new());
        loop {
            let (calls, next) =
                live(&world, (kind, dead_letters().threads(3).order_by(order)), |n| n.contains(&13));
            handled.extend(calls.into_iter().filter(|call| !call.contains(&13)).flatten());
            let Some(next) = next else { break };
            (world, crashes) = (next, crashes + 1);
            assert!(crashes <= 4, "{kind:?}");
        }
        assert_eq!((crashes, world.numbers("dead")), (4, vec![13]), "{kind:?}");
        let class = |letter: RecordRef<'_>| {
            letter.headers().get("__connect.errors.exception.class.name") == Some(b"crash")
        };
        assert_eq!(committed(&world.store, "dead", class), [true]);
        handled.sort_unstable();
        handled.dedup();
        if kind == Kind::Transactions {
            handled = world.numbers("out");
            handled.sort_unstable();
        }
        assert!(handled.into_iter().eq((0..30).filter(|n| *n != 13)), "{kind:?}");
        assert!(
            world.store.group("g").committed().unwrap().iter().all(|(_, offset)| offset.metadata.is_empty())
        );
    }
}

#[test]
fn one_kill_changes_no_batch_and_kills_at_different_records_blame_none() {
    let pool = || (Kind::Batches, dead_letters());
    let mut world = live(&with_records(1), pool(), |_| true).1.unwrap();
    let (calls, _) = live(&world.killed(), pool(), |_| false);
    assert_eq!(Vec::from_iter(calls.iter().map(Vec::len)), [8, 8, 8, 6]);
    for _ in 0..8 {
        // Each process gets one call further.
        let calls = Mutex::new(0..);
        world = live(&world, pool(), move |_| calls.lock().unwrap().next() == Some(1)).1.unwrap();
    }
    live(&world, pool(), |_| false);
    assert_eq!(world.numbers("dead"), [0; 0]);
}

#[test]
fn kills_while_a_record_waits_for_its_retry_do_not_count() {
    let mut world = with_records(1);
    for _ in 0..6 {
        let (group, consumer) = world.member("g", &["t"]);
        let pool = group
            .run_with(consumer, dead_letters(), |_| Err(HandlerError::retry_after(Duration::MAX, "down")));
        let pool = pool.unwrap();
        until(|| pool.progress().failures > 0);
        world = world.killed();
    }
    assert_eq!(live(&world, (Kind::Records, dead_letters()), |_| false).0.len(), 30);
}

#[test]
fn kills_just_before_or_after_the_call_of_a_transactional_handler_do_not_count() {
    for operations in [-3, 3] {
        let mut world = with_records(1);
        for _ in 0..6 {
            let (disk, (sender, calls)) = (world.disk.clone(), mpsc::channel());
            disk.record_states(true);
            let (pool, _) = start(&world, (Kind::Transactions, dead_letters()), move |numbers| {
                sender.send((numbers[0], disk.op_count())).unwrap();
                false
            });
            let (first, called_at) = calls.recv_timeout(PATIENCE).unwrap();
            pool.stop().unwrap();
            assert_eq!(first, 0, "{operations}");
            // The transaction is beginning then, or is being committed.
            let points = world.disk.crash_points();
            let point = points.iter().find(|point| point.op() >= called_at.saturating_add_signed(operations));
            world = World::on(point.unwrap().killed(1), world.clock.clone());
        }
        assert_eq!(world.numbers("dead"), [0; 0]);
    }
}

#[test]
fn without_a_dead_letter_topic_crashes_count_only_if_asked_and_stop_the_pool_once() {
    let (mut world, counting) = (with_records(1), || (Kind::Records, PoolConfig::default().crash_limit(2)));
    let plain = live(&world.killed(), (Kind::Records, PoolConfig::default()), |n| n == [5]).1.unwrap();
    assert_eq!(plain.store.group("g").committed().unwrap()[0].1, 0.into());
    for _ in 0..3 {
        world = live(&world, counting(), |n| n == [5]).1.unwrap();
    }
    let error = start(&world, counting(), |n| n == [5]).0.join().unwrap_err().to_string();
    assert!(error.contains("offset 5 of t-0: the process ended 2 times"), "{error}");
    assert_eq!(live(&world, counting(), |_| false).0[0], [5]);
}

#[test]
fn without_a_crash_a_pool_writes_one_note_for_many_records() {
    let world = with_records(1);
    world.send("t", 30..1_000);
    live(&world, (Kind::Records, dead_letters()), |_| false);
    let written =
        world.store.topic("__consumer_offsets").unwrap().partition(0).unwrap().try_log_end_offset().unwrap();
    assert!(written < 10, "{written}");
}

#[test]
fn a_suspect_does_not_begin_while_another_record_is_being_handled() {
    let config = || dead_letters().order_by(OrderBy::Key);
    let mut world = World::new();
    world.send("t", 0..2);
    // The first record is not finished, and is not in the handler when the second one ends the process.
    for _ in 0..2 {
        let (group, consumer) = world.member("g", &["t"]);
        let (sender, disks) = mpsc::channel();
        let disk = world.disk.clone();
        let pool = group.run_with(consumer, config().threads(1), move |record| match number(record) {
            0 => Err(HandlerError::retry_after(Duration::ZERO, "busy")),
            _ => Ok(sender.send(disk.kill())?),
        });
        let _pool = pool.unwrap();
        world = World::on(disks.recv_timeout(PATIENCE).unwrap(), world.clock.clone());
    }
    let jobs = world.jobs(config());
    let innocent = next(&jobs);
    until_buffered(&jobs, 2);
    assert_eq!(number(innocent.record()), 0);
    assert!(ready(&jobs).is_none());
    innocent.ack();
    assert_eq!(number(next(&jobs).record()), 1);
}
