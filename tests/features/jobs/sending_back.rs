//! A dead letter is whole, and sending it back neither loses it nor repeats the work of another group.

use std::sync::{Arc, Mutex};

use logstead::pool::{HandlerError, OnError, PoolConfig, SendBackReport, WorkerPool};
use logstead::{CleanupPolicy, ErrorKind, Record, TopicConfig, header};

use super::{World, committed, number};
use crate::waiting::PATIENCE;

const SEEN_BY: &str = "logstead-seen-by";

fn start_failing(world: &World, group: &str, letters: &str) -> WorkerPool {
    let (group, consumer) = world.member(group, &["t"]);
    let config = PoolConfig::default().on_error(OnError::dead_letter(letters));
    group.run_with(consumer, config, |_| Err(HandlerError::permanent("bad"))).unwrap()
}

/// Lets a group give up all records of `t` that are new to it.
fn fail_all(world: &World, group: &str) {
    let pool = start_failing(world, group, "dead");
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    pool.stop().unwrap();
}

fn send_back(world: &World) -> SendBackReport {
    world.store.dead_letters("dead").unwrap().send_back().unwrap()
}

/// Returns how many records of `t` a group gets.
fn catch_up(world: &World, group: &str) -> usize {
    world.store.group(group).catch_up(["t"], |_| Ok(())).unwrap()
}

fn has_header(world: &World) -> Vec<bool> {
    committed(&world.store, "t", |record| record.headers().get(SEEN_BY).is_some())
}

#[test]
fn a_running_pool_of_another_group_passes_the_copy_and_commits_past_it() {
    let world = World::new();
    let billing = start_failing(&world, "billing", "dead");
    world.send("t", [1]);
    assert!(billing.wait_caught_up(PATIENCE).unwrap());
    // This group begins after the failure, which is no renaming while billing runs.
    let shipped = Arc::new(Mutex::new(Vec::new()));
    let (group, consumer) = world.member("shipping", &["t"]);
    let list = Arc::clone(&shipped);
    let shipping = group.run_with(consumer, PoolConfig::default(), move |record| {
        list.lock().unwrap().push(number(record));
        Ok(())
    });
    let shipping = shipping.unwrap();
    assert!(shipping.wait_caught_up(PATIENCE).unwrap());
    assert_eq!(send_back(&world).sent, 1);
    assert!(billing.wait_caught_up(PATIENCE).unwrap() && shipping.wait_caught_up(PATIENCE).unwrap());
    shipping.stop().unwrap();
    assert_eq!((billing.progress().dead_lettered, shipped.lock().unwrap().clone()), (2, vec![1]));
    assert_eq!(group.committed().unwrap()[0].1.offset, 2);
}

#[test]
fn a_group_that_lags_gets_the_original_and_none_of_its_copies() {
    for name in ["shipping", "a,b:c \"%\\\n]]ü"] {
        let world = World::new();
        world.store.group(name).commit_offsets([("t", 0, 0)]).unwrap();
        world.send("t", [1]);
        for _ in 0..2 {
            fail_all(&world, "billing");
            assert_eq!(send_back(&world).sent, 1);
        }
        assert_eq!(send_back(&world).sent_before, 2);
        assert_eq!(committed(&world.store, "t", |record| record.headers().len()), [0, 1, 1]);
        assert_eq!([name, "billing", "new"].map(|group| catch_up(&world, group)), [1, 1, 3]);
    }
}

#[test]
fn a_group_that_was_renamed_since_the_failure_gets_the_copy() {
    let world = World::new();
    world.send("t", [1]);
    catch_up(&world, "shipping");
    fail_all(&world, "billing");
    world.store.group("invoices").commit_offsets([("t", 0, 1)]).unwrap();
    assert_eq!(send_back(&world).sent, 1);
    assert_eq!(["invoices", "shipping"].map(|group| catch_up(&world, group)), [1, 0]);
}

#[test]
fn each_group_that_has_failed_gets_one_copy_after_a_kill_at_any_moment() {
    let world = World::new();
    for group in ["billing", "audit", "shipping"] {
        world.store.group(group).commit_offsets([("t", 0, 0)]).unwrap();
    }
    world.send("t", [1, 2]);
    fail_all(&world, "billing");
    fail_all(&world, "audit");
    world.disk.record_states(true);
    let letters = world.store.dead_letters("dead").unwrap();
    assert_eq!(letters.send_back_if(|letter| letter.record().offset() == 0).unwrap().sent, 1);
    let states = letters.list().unwrap().map(|letter| letter.unwrap().is_sent_back().unwrap());
    assert_eq!(Vec::from_iter(states), [true, false, false, false]);
    assert_eq!(send_back(&world).sent, 3);
    for point in crate::common::sample(world.disk.crash_points(), 8) {
        let next = World::on(point.killed(1), world.clock.clone());
        assert!(send_back(&next).refused.is_empty());
        assert_eq!(send_back(&next).sent_before, 4);
        assert_eq!(["billing", "audit", "shipping"].map(|group| catch_up(&next, group)), [2, 2, 2]);
    }
}

#[test]
fn a_record_that_inherits_the_headers_of_a_copy_is_not_passed() {
    let world = World::new();
    let other = world.store.create_topic("other", TopicConfig::keep_all()).unwrap();
    world.send("t", [1]);
    catch_up(&world, "shipping");
    fail_all(&world, "billing");
    assert_eq!(send_back(&world).sent, 1);
    let producer = world.store.producer().unwrap();
    let forward = |copy: logstead::RecordRef<'_>| {
        let records = [Record::to("t").value("2"), Record::to(&other).value("1")];
        producer.send_all(records.map(|record| record.key("1").copied_headers(copy.headers())))?;
        Ok(())
    };
    assert_eq!(world.store.group("billing").catch_up(["t"], forward).unwrap(), 1);
    assert_eq!(has_header(&world), [false, true, true]);
    assert_eq!(world.store.group("shipping").catch_up(["t", "other"], |_| Ok(())).unwrap(), 2);
}

#[test]
fn a_copy_has_no_header_if_it_would_not_fit_or_can_replace_its_original() {
    let many = vec![header("hop", "x"); 1_000];
    let large = [7; 900];
    let cases = [
        (TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT), Record::to("t").key("k").value("v")),
        (TopicConfig::keep_all().max_message_bytes(1_000), Record::to("t").value(&large)),
        (TopicConfig::keep_all(), Record::to("t").value("v").headers(&many)),
    ];
    for (config, record) in cases {
        let world = World::new();
        world.store.update_topic("t", config).unwrap();
        world.store.producer().unwrap().send_all([record]).unwrap();
        catch_up(&world, "shipping");
        fail_all(&world, "billing");
        assert_eq!(send_back(&world).sent, 1);
        assert_eq!(has_header(&world), [false, false]);
    }
}

#[cfg(feature = "stream")]
#[test]
fn a_stream_application_passes_the_copy_for_another_group() {
    let world = World::new();
    world.store.create_topic("out", TopicConfig::keep_all()).unwrap();
    let run = || {
        let app = logstead::stream::Builder::new("copier");
        app.stream::<String, String>("t").to("out");
        let running = app.start(&world.store).unwrap();
        assert!(running.wait_caught_up(PATIENCE).unwrap());
        running.stop().unwrap();
    };
    world.send("t", [1]);
    run();
    fail_all(&world, "billing");
    assert_eq!(send_back(&world).sent, 1);
    world.send("t", [2]);
    run();
    assert_eq!(world.numbers("out"), [1, 2]);
}

#[test]
fn a_buffer_gets_its_letters_in_order_and_in_portions_that_leave_room_for_new_records() {
    const SAFE_BYTES: u64 = 40_000;
    let world = World::new();
    // The large one exceeds half of the buffer, and the small ones after it must not overtake it.
    let sizes = [6_000, 6_001, 6_002, 6_003, 30_000, 10, 11];
    for size in sizes {
        world.store.producer().unwrap().send_all([Record::to("t").value(&vec![7; size])]).unwrap();
    }
    fail_all(&world, "upload");
    world.store.update_topic("t", TopicConfig::buffer_for("upload", SAFE_BYTES / 4 * 5)).unwrap();
    let upload = world.store.group("upload");
    let mut uploaded = Vec::new();
    for (sent, refused) in [(3, 4), (1, 3), (1, 2), (2, 0)] {
        let report = send_back(&world);
        assert_eq!((report.sent, report.refused.len()), (sent, refused));
        for letter in report.refused {
            assert!(matches!(letter.error.kind(), ErrorKind::Full { .. }));
            assert!(letter.error.to_string().contains("when the group upload has committed"), "{letter:?}");
        }
        assert_eq!(send_back(&world).sent, 0);
        world.store.maintain().unwrap();
        let handler = |record: logstead::RecordRef<'_>| {
            uploaded.push(record.value().unwrap().len());
            Ok(())
        };
        upload.catch_up(["t"], handler).unwrap();
    }
    assert_eq!(uploaded, sizes);
}

#[test]
fn a_letter_is_whole_beyond_the_size_limit_of_its_topic_and_the_limit_stays() {
    let limited = TopicConfig::default().max_message_bytes(4_000);
    let (small, large) = (vec![b'v'; 10], vec![b'v'; 5_000]);
    for config in [limited.clone(), limited.cleanup_policy(CleanupPolicy::COMPACT)] {
        for is_transactional in [false, true] {
            let world = World::new();
            world.store.create_topic("small", config.clone()).unwrap();
            let records = [(&small, &large), (&large, &large), (&small, &small)];
            let producer = world.store.producer().unwrap();
            producer.send_all(records.map(|(key, value)| Record::to("t").key(key).value(value))).unwrap();
            let pool = if is_transactional {
                let (group, consumer) = world.member("g", &["t"]);
                let config = PoolConfig::default().on_error(OnError::dead_letter("small"));
                group
                    .run_transactional_with(consumer, config, |_, _| Err(HandlerError::permanent("bad")))
                    .unwrap()
            } else {
                start_failing(&world, "g", "small")
            };
            assert!(pool.wait_caught_up(PATIENCE).unwrap());
            pool.stop().unwrap();
            let refused = producer.send_all([Record::to("small").key("k").value(&large)]).unwrap_err();
            assert!(matches!(refused.kind(), ErrorKind::RecordTooLarge { .. }));
            let next = world.killed();
            next.store.open_topic("small", config.clone()).unwrap();
            let sizes = committed(&next.store, "small", |letter| {
                (letter.key().unwrap().len(), letter.value().unwrap().len())
            });
            assert_eq!(sizes, records.map(|(key, value)| (key.len(), value.len())));
        }
    }
}

#[test]
fn a_letter_that_can_never_fit_stops_the_pool_and_its_record_stays() {
    let world = World::new();
    world.store.create_topic("small", TopicConfig::queue_for("reviewer", 100_000)).unwrap();
    world.store.producer().unwrap().send_all([Record::to("t").value(&[7; 200_000])]).unwrap();
    let error = start_failing(&world, "g", "small").join().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::RecordTooLarge { .. }), "{error}");
    assert_eq!((committed(&world.store, "small", |_| ()).len(), catch_up(&world, "g")), (0, 1));
}

#[test]
fn a_letter_that_an_earlier_version_has_stored_without_its_value_is_sent_back_from_the_original() {
    let world = World::new();
    world.send("t", [5]);
    let time = committed(&world.store, "t", |record| record.timestamp_ms())[0].to_string();
    let headers = [
        header("__connect.errors.topic", "t"),
        header("__connect.errors.partition", "0"),
        header("__connect.errors.offset", "0"),
        header("__connect.errors.timestamp", &time),
        header("__connect.errors.omitted", "key, value, headers"),
    ];
    world.store.producer().unwrap().send_all([Record::to("dead").value("").headers(&headers)]).unwrap();
    assert_eq!((send_back(&world).sent, world.numbers("t")), (1, vec![5, 5]));
}
