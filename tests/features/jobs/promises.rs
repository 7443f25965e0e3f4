//! What a pool promises beyond its scheduler: committed records, memory, stopping, and dead letters.

use std::sync::{Arc, Mutex, OnceLock, mpsc};

use logstead::pool::{HandlerError, OnError, OrderBy, PoolConfig, StopHandle};
use logstead::{
    CleanupPolicy, Compression, ConsumerConfig, Durability, IsolationLevel, ProducerConfig, Record,
    TopicConfig, header,
};

use super::{PATIENCE, World, committed, number, until};

#[test]
fn a_handler_gets_committed_records_only_unless_the_program_has_chosen_otherwise() {
    let world = World::new();
    let producer = world.store.producer().unwrap();
    world.send("t", [0]);
    for (value, commits) in [("1", false), ("2", true)] {
        let txn = producer.begin().unwrap();
        txn.send(Record::to("t").value(value)).unwrap().wait().unwrap();
        if commits { txn.commit() } else { txn.abort() }.unwrap();
    }
    let one_by_one = ConsumerConfig::default().max_poll_records(1);
    let uncommitted = one_by_one.clone().isolation_level(IsolationLevel::ReadUncommitted);
    for (name, config, expected) in [("a", one_by_one, vec![2]), ("b", uncommitted, vec![1, 2])] {
        let (group, (sender, handled)) = (world.store.group(name).from_beginning(), mpsc::channel());
        let mut consumer = group.consumer_with(config).unwrap();
        consumer.subscribe(["t"]).unwrap();
        // This also fetches the aborted record.
        assert_eq!(consumer.poll(PATIENCE).unwrap().len(), 1);
        let pool =
            group.run_with(consumer, PoolConfig::default(), move |record| Ok(sender.send(number(record))?));
        assert!(pool.unwrap().wait_caught_up(PATIENCE).unwrap());
        assert_eq!(Vec::from_iter(handled.try_iter()), expected);
    }
}

#[test]
fn large_records_are_read_ahead_by_their_size_after_decompression() {
    let world = World::new();
    let compression = if cfg!(feature = "lz4") { Compression::Lz4 } else { Compression::None };
    let producer = world.store.producer_with(ProducerConfig::default().compression(compression)).unwrap();
    for _ in 0..60 {
        producer.send(Record::to("t").value(&[b'x'; 100_000])).unwrap().wait().unwrap();
    }
    let ((group, consumer), (open, gate)) = (world.member("g", &["t"]), mpsc::channel::<()>());
    let gate = Mutex::new(gate);
    let pool = group.run_with(consumer, PoolConfig::default().buffered_bytes(500_000), move |_| {
        let _ = gate.lock().unwrap().recv_timeout(PATIENCE);
        Ok(())
    });
    let pool = pool.unwrap();
    until(|| pool.progress().partitions.first().is_some_and(|partition| partition.is_paused));
    let held = pool.progress().partitions[0].buffered;
    drop(open);
    assert!((5..=17).contains(&held), "{held} records");
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
}

#[test]
fn a_pool_that_is_stopped_in_a_transaction_commits_what_has_begun_and_begins_no_more() {
    let world = World::new();
    world.store.create_topic("out", TopicConfig::keep_all()).unwrap();
    let ((group, consumer), stopper) = (world.member("g", &["t"]), Arc::new(OnceLock::<StopHandle>::new()));
    let (config, stop) = (PoolConfig::default().batch_records(50).batch_wait(PATIENCE), Arc::clone(&stopper));
    let pool = group.run_transactional_with(consumer, config, move |record, txn| {
        if number(record) == 2 {
            stop.get().unwrap().stop();
        }
        Ok(txn.send(Record::to("out").value(record.value().unwrap())).map(drop)?)
    });
    let pool = pool.unwrap();
    stopper.set(pool.stopper()).unwrap();
    world.send("t", 0..50);
    pool.join().unwrap();
    assert_eq!((world.numbers("out"), group.committed().unwrap()[0].1.offset), (vec![0, 1, 2], 3));
}

/// Lets a pool give up the records of `t` whose value is `bad`.
fn give_up_bad_records(world: &World) {
    let (group, consumer) = world.member("g", &["t"]);
    let pool =
        group.run_with(consumer, PoolConfig::default().on_error(OnError::dead_letter("dead")), |record| {
            if record.value() == Some(b"bad") { Err(HandlerError::permanent("bad")) } else { Ok(()) }
        });
    assert!(pool.unwrap().wait_caught_up(PATIENCE).unwrap());
}

#[test]
fn a_record_with_any_number_of_headers_becomes_a_dead_letter_and_is_sent_back_whole() {
    let (world, headers) = (World::new(), vec![header("hop", "x"); 1_000]);
    let records = [988, 989, 1_000].map(|count| Record::to("t").value("bad").headers(&headers[..count]));
    world.store.producer().unwrap().send_all(records).unwrap();
    give_up_bad_records(&world);
    let letters = committed(&world.store, "dead", |letter| {
        let omitted = letter.headers().get("__connect.errors.omitted").map(<[u8]>::to_vec);
        (letter.headers().len(), omitted, letter.value() == Some(b"bad"))
    });
    let shortened = (13, Some(b"headers".to_vec()), true);
    assert_eq!(letters, [(1_000, None, true), shortened.clone(), shortened]);
    assert_eq!(world.store.dead_letters("dead").unwrap().send_back().unwrap().sent, 3);
    assert_eq!(world.take("g", |record| record.headers().len()), [989, 990, 1_000]);
}

#[test]
fn only_the_last_record_of_a_key_is_sent_back_to_a_compacted_topic() {
    for compacts in [false, true] {
        let world = World::new();
        world.store.update_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
        let (producer, of) = (world.store.producer().unwrap(), |key| Record::to("t").key(key));
        producer
            .send_all(["new", "deleted", "last", "aborted", "open"].map(|key| of(key).value("bad")))
            .unwrap();
        give_up_bad_records(&world);
        producer.send_all([of("new").value("good"), of("deleted")]).unwrap();
        let [aborted, open] = ["aborted", "open"].map(|key| {
            let txn = producer.begin().unwrap();
            txn.send(of(key).value("good")).unwrap().wait().unwrap();
            txn
        });
        aborted.abort().unwrap();
        if compacts {
            world.store.compact_now("t").unwrap();
        }
        let report = world.store.dead_letters("dead").unwrap().send_back().unwrap();
        let refused = Vec::from_iter(report.refused.iter().map(|letter| letter.offset));
        assert_eq!((report.sent, refused), (3, vec![0, 1]));
        assert!(report.refused[0].error.to_string().contains("newer value"));
        open.commit().unwrap();
        let mut bad_keys =
            world.take("g", |record| (record.value() == Some(b"bad")).then(|| record.offset()));
        bad_keys.retain(Option::is_some);
        assert_eq!(bad_keys, [Some(2), Some(3)]);
    }
}

#[test]
fn the_retries_of_a_bad_record_do_not_pause_the_others() {
    let world = World::new();
    world.send("t", [0, 1]);
    let (group, consumer) = world.member("g", &["t"]);
    let config = PoolConfig::default().threads(1).order_by(logstead::pool::OrderBy::Key).retries(u32::MAX);
    let pool = group.run_with(consumer, config.breaker_failures(3), |record| match record.offset() {
        0 => Err(std::io::Error::other("bad").into()),
        _ => Ok(()),
    });
    let pool = pool.unwrap();
    until(|| pool.progress().handled == 1);
    until(|| {
        world.clock.advance(PATIENCE);
        pool.progress().failures >= 6
    });
    assert_eq!(pool.progress().breaker, logstead::pool::BreakerState::Closed);
}

#[test]
fn a_new_group_gets_every_record_that_is_sent_after_its_pool_was_started() {
    let world = World::new();
    for number in 0..20 {
        let group = world.store.group(&format!("g{number}"));
        let mut consumer = group.consumer_with(crate::common::latest()).unwrap();
        consumer.subscribe(["t"]).unwrap();
        let pool = group.run_with(consumer, PoolConfig::default(), |_| Ok(())).unwrap();
        assert_eq!(pool.progress().partitions.len(), 1);
        world.send("t", [number]);
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        assert_eq!(pool.progress().handled, 1);
    }
}

#[test]
fn the_next_pool_leaves_out_what_is_done_behind_a_waiting_record_unless_other_records_are_there() {
    let world = World::new();
    world.send("t", 0..6);
    let run = |waiting: &'static [u32], calls: u64| {
        let ((group, consumer), (sender, handled)) = (world.member("g", &["t"]), mpsc::channel());
        let config =
            PoolConfig::default().threads(1).order_by(OrderBy::Key).on_error(OnError::dead_letter("dead"));
        let pool = group.run_with(consumer, config, move |record| match number(record) {
            number if waiting.contains(&number) => Err(HandlerError::retry_after(PATIENCE, "busy")),
            5 => Err(HandlerError::permanent("bad")),
            number => Ok(sender.send(number)?),
        });
        let pool = pool.unwrap();
        until(|| pool.progress().handled + pool.progress().failures >= calls);
        pool.stop().unwrap();
        Vec::from_iter(handled.try_iter())
    };
    assert_eq!(run(&[0, 3], 6), [1, 2, 4]);
    world.send("t", [6]);
    assert_eq!(run(&[0], 3), [3, 6]);
    let (_, with_note) = world.store.group("g").committed().unwrap().remove(0);
    assert_eq!((run(&[], 1), world.numbers("dead")), (vec![0], vec![5]));
    assert_eq!(world.store.group("g").lag().unwrap().total, 0);

    world.store.delete_topic("t").unwrap();
    world.store.create_topic("t", TopicConfig::keep_all()).unwrap();
    world.send("t", 10..17);
    world.store.group("g").commit_offsets([("t", 0, with_note)]).unwrap();
    assert_eq!(run(&[], 7), Vec::from_iter(10..17));
}

#[test]
fn the_next_pool_repeats_nothing_behind_thousands_of_waiting_records_or_after_a_compaction() {
    let world = World::new();
    world.store.create_topic("c", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    let send = |topic: &str, numbers: std::ops::Range<u32>, key: fn(u32) -> u32| {
        let texts = Vec::from_iter(numbers.map(|number| (key(number).to_string(), number.to_string())));
        let records = texts.iter().map(|(key, value)| Record::to(topic).key(key).value(value));
        world.store.producer().unwrap().send_all(records).unwrap();
    };
    // Returns the handled numbers. If `waits`, the records with the key 0 wait.
    let run = |topic: &str, waits: bool, count: u64| {
        let ((group, consumer), (sender, handled)) = (world.member(topic, &[topic]), mpsc::channel());
        let config = PoolConfig::default().threads(1).order_by(OrderBy::Key);
        let pool = group.run_with(consumer, config, move |record| match record.key() {
            Some(b"0") if waits => Err(HandlerError::retry_after(PATIENCE, "busy")),
            _ => Ok(sender.send(number(record))?),
        });
        let pool = pool.unwrap();
        until(|| pool.progress().handled >= count);
        pool.stop().unwrap();
        Vec::from_iter(handled.try_iter())
    };
    send("t", 0..3_000, |number| number % 2);
    assert_eq!(run("t", true, 1_500), Vec::from_iter((1..3_000).step_by(2)));
    send("t", 3_001..3_002, |_| 1);
    assert_eq!(run("t", true, 1), [3_001]);
    assert_eq!(run("t", false, 1_500), Vec::from_iter((0..3_000).step_by(2)));

    send("c", 0..4, |number| number);
    assert_eq!(run("c", true, 3), [1, 2, 3]);
    send("c", 4..5, |_| 3);
    world.store.compact_now("c").unwrap();
    assert_eq!(run("c", false, 2), [0, 4]);
}

#[test]
fn a_trial_of_the_circuit_breaker_that_hangs_does_not_stop_the_pool() {
    let world = World::new();
    world.send("t", [0]);
    let ((group, consumer), (open, gate)) = (world.member("g", &["t"]), mpsc::channel::<()>());
    let (gate, config) = (Mutex::new(gate), PoolConfig::default().threads(2).order_by(OrderBy::Key));
    let pool = group.run_with(
        consumer,
        config.retries(0).on_error(OnError::Skip).breaker_failures(1),
        move |record| match number(record) {
            0 => Err("no connection".into()),
            1 => Ok(gate.lock().unwrap().recv_timeout(2 * PATIENCE)?),
            _ => Ok(()),
        },
    );
    let pool = pool.unwrap();
    until(|| pool.progress().skipped == 1);
    world.send("t", 1..5);
    world.run_until(|| pool.progress().handled == 3);
    open.send(()).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
}

#[test]
fn records_that_a_power_cut_has_taken_no_longer_count_as_done() {
    let world = World::new();
    world.send("t", [0]);
    world.store.update_topic("t", TopicConfig::keep_all().durability(Durability::PageCache)).unwrap();
    world.send("t", 1..4);
    let (group, consumer) = world.member("g", &["t"]);
    let pool =
        group.run_with(consumer, PoolConfig::default().order_by(OrderBy::Key), |record| {
            match number(record) {
                0 => Err(HandlerError::retry_after(PATIENCE, "busy")),
                _ => Ok(()),
            }
        });
    until(|| pool.as_ref().unwrap().progress().handled == 3);
    pool.unwrap().stop().unwrap();
    let ends = Vec::from_iter((0..20).map(|seed| {
        let next = World::on(world.disk.crash(seed), world.clock.clone());
        let (end, (_, committed)) =
            (next.numbers("t").len(), next.store.group("g").committed().unwrap().remove(0));
        assert_eq!((committed.offset, committed.metadata.is_empty()), (0, end < 4));
        end
    }));
    assert!(ends.contains(&1), "{ends:?}");
}

#[test]
fn deleted_records_that_an_earlier_pool_has_done_do_not_count_as_missed() {
    for (start, missed) in [(5, 2), (9, 3)] {
        let world = World::new();
        world.send("t", 0..9);
        let start_pool = || {
            let (group, consumer) = world.member("g", &["t"]);
            let config = PoolConfig::default().order_by(OrderBy::Key);
            let pool = group.run_with(consumer, config, |record| match number(record) {
                0 | 3 | 6 => Err(HandlerError::retry_after(PATIENCE, "busy")),
                _ => Ok(()),
            });
            pool.unwrap()
        };
        let pool = start_pool();
        until(|| pool.progress().handled == 6);
        pool.stop().unwrap();
        world.store.delete_records("t", 0, start).unwrap();
        world.send("t", [9]);
        let pool = start_pool();
        until(|| pool.progress().handled == 1);
        assert_eq!(pool.progress().missed, missed);
    }
}

#[test]
fn pools_that_stop_in_order_handle_each_record_once_however_many_keys_wait() {
    const RECORDS: u32 = 4_000;
    let (mut world, (sender, handled)) = (World::new(), mpsc::channel());
    world.send("t", 0..RECORDS);
    let even_ones_from = |first| move |number: u32| number.is_multiple_of(2) && number >= first;
    // The pools with another order stop before they have read all that the first one has done.
    let runs = [
        (OrderBy::Key, false, 0, RECORDS),
        (OrderBy::Partition, false, 10, 6),
        (OrderBy::Partition, true, 20, 6),
        (OrderBy::Key, false, RECORDS, RECORDS / 2 - 10),
    ];
    for (order, is_transactional, first, calls) in runs {
        let ((group, consumer), sender, waits) =
            (world.member("g", &["t"]), sender.clone(), even_ones_from(first));
        let handle = move |number| match waits(number) {
            true => Err(HandlerError::retry_after(PATIENCE, "busy")),
            false => Ok(sender.send(number)?),
        };
        let config = PoolConfig::default().threads(1).order_by(order);
        let pool = match is_transactional {
            true => group.run_transactional_with(consumer, config, move |record, _| handle(number(record))),
            false => group.run_with(consumer, config, move |record| handle(number(record))),
        };
        let pool = pool.unwrap();
        until(|| pool.progress().handled + pool.progress().failures >= calls.into());
        assert!(first < RECORDS || pool.wait_caught_up(PATIENCE).unwrap());
        pool.stop().unwrap();
        if first < RECORDS {
            world = World::on(world.disk.crash(1), world.clock.clone());
        }
    }
    let mut handled = Vec::from_iter(handled.try_iter());
    handled.sort_unstable();
    assert!(handled.iter().copied().eq(0..RECORDS), "{} calls", handled.len());
    world.store.compact_now("__logstead_done").unwrap();
    assert!(!committed(&world.store, "__logstead_done", |list| list.value().is_some()).contains(&true));
}

#[test]
fn a_pool_gets_no_record_of_an_open_transaction() {
    let world = World::new();
    world.send("t", [0]);
    let producer = world.store.producer().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(Record::to("t").value("1")).unwrap().wait().unwrap();
    let ((group, consumer), (sender, handled)) = (world.member("g", &["t"]), mpsc::channel());
    let _pool = group
        .run_with(consumer, PoolConfig::default(), move |record| Ok(sender.send(number(record))?))
        .unwrap();
    assert_eq!(handled.recv_timeout(PATIENCE).unwrap(), 0);
    txn.abort().unwrap();
    world.send("t", [2]);
    assert_eq!(handled.recv_timeout(PATIENCE).unwrap(), 2);
}
