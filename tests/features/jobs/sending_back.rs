//! A dead letter is whole, and sending it back neither loses it nor repeats the work of another group.

use std::time::Duration;

use logstead::pool::{HandlerError, OnError, OrderBy, PoolConfig, Received, SendBackReport, WorkerPool};
use logstead::{CleanupPolicy, ErrorKind, Record, TopicConfig, header};

use super::{World, committed, next, number, ready, until, until_buffered};
use crate::waiting::PATIENCE;

fn with_letters() -> PoolConfig {
    PoolConfig::default().on_error(OnError::dead_letter("dead"))
}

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

fn return_topics(world: &World) -> Vec<String> {
    world.store.topic_names().into_iter().filter(|name| name.starts_with("__returns.")).collect()
}

#[test]
fn a_running_pool_gets_its_letter_and_no_other_group_does() {
    let world = World::new();
    let billing = start_failing(&world, "billing", "dead");
    world.send("t", [1]);
    assert!(billing.wait_caught_up(PATIENCE).unwrap());
    let shipping = world.jobs(PoolConfig::default());
    next(&shipping).ack();
    assert_eq!(send_back(&world).sent, 1);
    assert!(billing.wait_caught_up(PATIENCE).unwrap());
    assert!(!matches!(shipping.try_recv().unwrap(), Received::Job(_)));
    assert_eq!((billing.progress().dead_lettered, world.numbers("t")), (2, vec![1]));
}

#[test]
fn any_group_and_any_topic_get_their_letters() {
    let long_names = ["a", "b"].map(|end| "t".repeat(248) + end);
    let world = World::new();
    for (value, topic) in (1..).zip(&long_names) {
        world.store.create_topic(topic, TopicConfig::keep_all()).unwrap();
        world.send(topic, [value]);
    }
    let group = world.store.group("a,b:c \"%\\\n]]ü");
    let start = || group.jobs(long_names.iter().map(String::as_str), with_letters()).unwrap();
    let jobs = start();
    (0..2).for_each(|_| next(&jobs).reject("bad"));
    until(|| jobs.progress().dead_lettered == 2);
    jobs.stop().unwrap();
    assert_eq!(send_back(&world).sent, 2);
    assert_eq!(world.store.failing_records().unwrap().len(), 2);
    let jobs = start();
    for job in [next(&jobs), next(&jobs)] {
        assert_eq!(job.record().topic(), long_names[number(job.record()) as usize - 1]);
    }
}

#[test]
fn a_renamed_group_gets_the_letters_that_are_sent_to_it_and_those_that_nobody_has_taken() {
    let world = World::new();
    world.send("t", [1, 2]);
    fail_all(&world, "billing");
    world.store.group("invoices").commit_offsets([("t", 0, 2)]).unwrap();
    let letters = world.store.dead_letters("dead").unwrap();
    assert_eq!(letters.send_back_if(|letter| letter.record().offset() == 0).unwrap().sent, 1);
    assert_eq!(letters.to_group("invoices").send_back().unwrap().sent, 1);
    assert_eq!(world.take("invoices", number), [2]);

    let [waiting] = &world.store.failing_records().unwrap()[..] else { panic!() };
    assert!(waiting.group == "billing" && waiting.cause.contains("--to-group"), "{waiting:?}");
    let unclaimed = world.store.dead_letters(&waiting.partition.topic).unwrap();
    assert_eq!(unclaimed.to_group("invoices").send_back().unwrap().sent, 1);
    world.store.group("billing").delete().unwrap();
    assert_eq!(world.take("invoices", number), [1]);
    assert_eq!(world.store.failing_records().unwrap(), []);
}

#[test]
fn a_returned_record_that_its_group_has_handled_is_not_passed_on() {
    let world = World::new();
    world.send("t", [1, 2]);
    fail_all(&world, "billing");
    assert_eq!(send_back(&world).sent, 2);
    let returns = return_topics(&world).remove(0);
    world.store.group("billing").commit_offsets([(returns.as_str(), 0, 1)]).unwrap();
    world.store.group("invoices").commit_offsets([("t", 0, 2)]).unwrap();
    assert_eq!(world.store.dead_letters(&returns).unwrap().to_group("invoices").send_back().unwrap().sent, 1);
    assert_eq!(world.take("invoices", number), [2]);
}

#[test]
fn a_returned_record_that_is_done_behind_a_failing_one_is_not_passed_on() {
    let world = World::new();
    world.send("t", [1, 2]);
    fail_all(&world, "g");
    assert_eq!(send_back(&world).sent, 2);
    let jobs = world.jobs(PoolConfig::default().order_by(OrderBy::Key));
    let unfinished = next(&jobs);
    next(&jobs).ack();
    drop(unfinished);
    jobs.stop().unwrap();
    world.store.group("new").commit_offsets([("t", 0, 2)]).unwrap();
    let waiting = world.store.dead_letters(&return_topics(&world)[0]).unwrap();
    assert_eq!(waiting.to_group("new").send_back().unwrap().sent, 1);
    assert_eq!(world.take("new", number), [1]);
}

#[test]
fn letters_for_a_group_that_has_not_run_are_listed_and_count_in_its_lag() {
    const GROUP: &str = "billing: 100%, für alle";
    let world = World::new();
    world.send("t", [1]);
    fail_all(&world, "billing");
    assert_eq!(world.store.dead_letters("dead").unwrap().to_group(GROUP).send_back().unwrap().sent, 1);
    let world = world.killed();
    assert_eq!(world.store.failing_records().unwrap()[0].group, GROUP);
    assert_ne!(world.store.group(GROUP).lag().unwrap().total, 0);
    assert_eq!(world.store.topic(&return_topics(&world)[0]).unwrap().config().get_hold_for(), [GROUP]);
}

#[test]
fn an_old_value_does_not_come_back_if_its_topic_becomes_compacted_while_it_waits() {
    let world = World::new();
    let producer = world.store.producer().unwrap();
    producer.send_all([Record::to("t").key("a").value("1")]).unwrap();
    fail_all(&world, "g");
    producer.send_all([Record::to("t").key("a").value("2")]).unwrap();
    assert_eq!(catch_up(&world, "g"), 1);
    assert_eq!(send_back(&world).sent, 1);
    world.store.update_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    assert_eq!(catch_up(&world, "g"), 0);
}

#[test]
fn returned_records_count_as_lag_and_take_no_space_when_they_are_done() {
    let world = World::new();
    world.send("t", [1, 2]);
    fail_all(&world, "billing");
    assert_eq!(send_back(&world).sent, 2);
    world.clock.advance(Duration::from_secs(100 * 86_400));
    world.store.run_retention_now().unwrap();
    let group = world.store.group("billing");
    let lags = || [group.lag().unwrap().total, group.lag_of(["t"]).unwrap().total];
    assert!(lags().iter().all(|lag| *lag >= 2), "{:?}", lags());
    assert_eq!((world.take("billing", number), lags()), (vec![1, 2], [0, 0]));
    world.store.run_retention_now().unwrap();
    let returns = world.store.topic(&return_topics(&world)[0]).unwrap();
    assert_eq!(returns.partition(0).unwrap().try_size_bytes().unwrap(), 0);
}

#[test]
fn a_return_topic_goes_with_its_group_or_its_source() {
    let world = World::new();
    world.send("t", [1]);
    ["billing", "audit"].into_iter().for_each(|group| fail_all(&world, group));
    assert_eq!((send_back(&world).sent, return_topics(&world).len()), (2, 2));
    world.store.group("audit").delete().unwrap();
    assert_eq!(return_topics(&world).len(), 1);
    let jobs = world.store.group("billing").jobs(["t"], with_letters()).unwrap();
    let running = next(&jobs);
    world.store.delete_topic("t").unwrap();
    running.fail("too late");
    assert_eq!(return_topics(&world).len(), 0);
    world.store.create_topic("t", TopicConfig::keep_all()).unwrap();
    world.send("t", [2]);
    assert_eq!(number(next(&jobs).record()), 2);
}

#[test]
fn a_queue_goes_on_if_its_return_topic_is_deleted_during_a_call() {
    let world = World::new();
    world.send("t", [1]);
    fail_all(&world, "g");
    assert_eq!(send_back(&world).sent, 1);
    let jobs = world.jobs(with_letters().revoke_timeout(Duration::ZERO));
    let running = next(&jobs);
    world.send("t", [2]);
    world.store.delete_topic(&return_topics(&world)[0]).unwrap();
    until(|| jobs.progress().partitions.len() == 1);
    assert!(!matches!(jobs.try_recv().unwrap(), Received::Job(_)));
    running.fail("no connection");
    assert_eq!(number(next(&jobs).record()), 2);
}

#[test]
fn members_share_the_partitions_evenly_and_each_gets_the_returns_of_its_own() {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::default().partitions(2)).unwrap();
    world.send("t", [1]);
    fail_all(&world, "g");
    assert_eq!(send_back(&world).sent, 1);
    let start = || {
        let (group, consumer) = world.member("g", &["t"]);
        group.run_with(consumer, PoolConfig::default(), |_| Ok(())).unwrap()
    };
    let first = start();
    assert!(first.wait_caught_up(PATIENCE).unwrap());
    let pools = [first, start()];
    let has_one_number = |pool: &WorkerPool| matches!(&pool.progress().partitions[..], [returns, source] if returns.partition == source.partition);
    until(|| pools.iter().all(has_one_number));
}

#[test]
fn a_stop_repeats_no_returned_record_that_is_done_behind_one_that_is_not() {
    let world = World::new();
    world.send("t", [1, 2]);
    fail_all(&world, "g");
    assert_eq!(send_back(&world).sent, 2);
    let config = with_letters().order_by(OrderBy::Key);
    let jobs = world.jobs(config.clone());
    let [first, second] = [next(&jobs), next(&jobs)];
    second.ack();
    first.release();
    jobs.stop().unwrap();
    let jobs = world.jobs(config);
    next(&jobs).ack();
    assert!(!matches!(jobs.try_recv().unwrap(), Received::Job(_)));
}

#[test]
fn a_letter_in_a_new_topic_is_not_taken_for_the_one_that_had_its_place() {
    let world = World::new();
    world.send("t", [1]);
    for _ in 0..2 {
        fail_all(&world, "billing");
        assert_eq!(send_back(&world).sent, 1);
        world.store.delete_topic("dead").unwrap();
        world.store.create_topic("dead", TopicConfig::keep_all()).unwrap();
    }
}

#[test]
fn a_value_does_not_come_back_after_its_key_was_deleted_in_another_partition() {
    for deletes_first in [true, false] {
        let world = World::new();
        world.store.update_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
        world.send("t", 0..8);
        fail_all(&world, "copy");
        world.store.update_topic("t", TopicConfig::default().partitions(4)).unwrap();
        if !deletes_first {
            assert_eq!(send_back(&world).sent, 8);
        }
        let keys = Vec::from_iter((1..8).map(|key| key.to_string()));
        world.store.producer().unwrap().send_all(keys.iter().map(|key| Record::to("t").key(key))).unwrap();
        assert_eq!(send_back(&world).sent, u64::from(deletes_first));
        let values = world.take("copy", |record| record.value().map(|_| number(record)));
        assert_eq!(Vec::from_iter(values.into_iter().flatten()), [0]);
    }
}

/// Returns the syncs of sending letters back, and the bytes that are read until their group has them all.
fn cost_of(letters: u32) -> (u64, u64) {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    world.send("t", 0..letters);
    let producer = world.store.producer().unwrap();
    for number in (0..letters).map(|number| number.to_string()) {
        let headers = [
            header("__connect.errors.topic", "t"),
            header("__connect.errors.partition", "0"),
            header("__connect.errors.offset", &number),
            header("__connect.errors.connector.name", "g"),
        ];
        producer.send(Record::to("dead").key(&number).value(&number).headers(&headers)).unwrap();
    }
    producer.flush().unwrap();
    world.store.group("g").commit_offsets([("t", 0, i64::from(letters))]).unwrap();
    let before = world.disk.counts();
    assert_eq!(send_back(&world).sent, u64::from(letters));
    let syncs = world.disk.counts().syncs - before.syncs;
    assert_eq!(world.take("g", number), Vec::from_iter(0..letters));
    (syncs, world.disk.counts().bytes_read - before.bytes_read)
}

#[test]
fn many_letters_of_a_compacted_topic_cost_few_syncs_and_reads_that_grow_with_their_number() {
    let letters = crate::common::plain_or(2_000, 10_000);
    let [(_, few_bytes), (syncs, bytes)] = [letters / 4, letters].map(cost_of);
    assert!(syncs <= 30 && bytes <= 6 * few_bytes, "{syncs} syncs; {few_bytes} and {bytes} bytes");
}

#[test]
fn a_copy_of_an_earlier_version_is_passed_by_the_groups_that_it_names_in_its_own_topic() {
    let world = World::new();
    let checksum = crc32c::crc32c(b"11");
    for seen_by in [format!("t:{checksum:08x}:a%2Cb,shipping"), format!("other:{checksum:08x}:shipping")] {
        let headers = [header("logstead-seen-by", &seen_by)];
        world
            .store
            .producer()
            .unwrap()
            .send_all([Record::to("t").key("1").value("1").headers(&headers)])
            .unwrap();
    }
    assert_eq!(["billing", "shipping", "a,b"].map(|group| catch_up(&world, group)), [2, 1, 1]);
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

#[cfg(feature = "stream")]
#[test]
fn a_letter_whose_window_is_closed_becomes_a_new_one() {
    use logstead::stream::{AppConfig, Builder, Tumbling};

    let world = World::new();
    let sales = [("pears", -7_200_000), ("apples", 0)];
    let sales = sales.map(|(goods, ms)| Record::to("t").key("shop").value(goods).timestamp_ms(world.at(ms)));
    world.store.producer().unwrap().send_all(sales).unwrap();
    for has_bug in [true, false] {
        let app = Builder::new("sales");
        let sales = app
            .stream::<String, String>("t")
            .filter(move |_, goods| !has_bug || goods != "pears" || panic!());
        sales.group_by_key().windowed_by(Tumbling::of_hours(1)).count().named("by-hour");
        let running = app
            .start_with(&world.store, AppConfig::default().on_error(OnError::dead_letter("dead")))
            .unwrap();
        assert!(running.wait_caught_up(PATIENCE).unwrap());
        assert_eq!(running.dropped().late, 0);
        running.stop().unwrap();
        assert_eq!(send_back(&world).sent, 1);
    }
}

#[test]
fn a_buffer_gets_more_letters_than_it_holds_in_their_order() {
    let world = World::new();
    let sizes = [6_000, 6_001, 30_000, 30_001, 10, 11];
    for size in sizes {
        world.store.producer().unwrap().send_all([Record::to("t").value(&vec![7; size])]).unwrap();
    }
    fail_all(&world, "upload");
    world.store.update_topic("t", TopicConfig::buffer_for("upload", 50_000)).unwrap();
    assert_eq!(send_back(&world).sent, 6);
    world.store.run_retention_now().unwrap();
    assert_eq!(world.take("upload", |record| record.value().unwrap().len()), sizes);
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
    world.store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
    assert!(send_back(&world).refused[0].error.to_string().contains("names no group"));
    assert_eq!(world.store.dead_letters("dead").unwrap().to_group("g").send_back().unwrap().sent, 1);
    assert_eq!(world.take("g", number), [5]);
}

#[test]
fn a_record_comes_back_after_its_original_has_expired_unless_its_key_has_a_newer_value() {
    for expires_first in [true, false] {
        let world = World::new();
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT_DELETE);
        world.store.update_topic("t", config).unwrap();
        world.send("t", 0..3);
        fail_all(&world, "g");
        if !expires_first {
            assert_eq!(send_back(&world).sent, 3);
        }
        world.store.delete_records("t", 0, 2).unwrap();
        world.send("t", [1]);
        assert_eq!(send_back(&world).sent, if expires_first { 1 } else { 0 });
        let mut offsets = world.take("g", |record| record.offset());
        offsets.sort();
        // A tombstone can have expired after the first record, so its letter stays.
        assert_eq!(offsets, if expires_first { &[2, 3][..] } else { &[0, 2, 3] });
    }
}

#[test]
fn a_letter_replaces_no_value_of_a_compacted_topic_that_was_created_again() {
    let world = World::new();
    let config = || TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    let send = |timestamp_ms| {
        let record = Record::to("t").key("a").value("v").timestamp_ms(timestamp_ms);
        world.store.producer().unwrap().send_all([record]).unwrap();
    };
    world.store.update_topic("t", config()).unwrap();
    send(1);
    fail_all(&world, "g");
    world.store.delete_topic("t").unwrap();
    world.store.create_topic("t", config()).unwrap();
    send(2);
    assert_eq!(send_back(&world).sent, 0);
}

#[test]
fn a_moved_key_waits_for_its_returned_record() {
    let world = World::new();
    world.send("t", 0..8);
    fail_all(&world, "g");
    world.store.update_topic("t", TopicConfig::default().partitions(4)).unwrap();
    assert_eq!(send_back(&world).sent, 8);
    let jobs = world.jobs(PoolConfig::service().order_by(OrderBy::Key));
    (0..8).for_each(|_| next(&jobs).retry_after(Duration::from_secs(60), "busy"));
    world.send("t", 0..8);
    until_buffered(&jobs, 16);
    assert!(ready(&jobs).is_none());
    world.run_until(|| {
        ready(&jobs).into_iter().for_each(|job| job.ack());
        jobs.progress().handled == 16
    });
}

#[test]
fn a_returned_record_is_marked_if_it_has_room_for_a_header() {
    let world = World::new();
    let headers = Vec::from_iter((0..1_000).map(|_| header("h", "v")));
    let records = [995, 999, 1_000].map(|count| Record::to("t").value("v").headers(&headers[..count]));
    world.store.producer().unwrap().send_all(records).unwrap();
    fail_all(&world, "g");
    assert_eq!(send_back(&world).sent, 3);
    let got = world.take("g", |it| (it.headers().len(), it.headers().get("logstead-sent-back").is_some()));
    assert_eq!(got, [(996, true), (1_000, true), (1_000, false)]);
}

#[test]
fn a_waiting_record_does_not_come_back_after_unchecked_records_have_expired() {
    let world = World::new();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT_DELETE);
    world.store.update_topic("t", config).unwrap();
    world.send("t", [1]);
    fail_all(&world, "g");
    assert_eq!(send_back(&world).sent, 1);
    world.send("t", [1]);
    world.store.delete_records("t", 0, 2).unwrap();
    assert_eq!(catch_up(&world, "g"), 0);
}

#[test]
fn a_letter_in_a_new_topic_does_not_count_as_sent_because_of_one_in_a_deleted_topic() {
    let world = World::new();
    world.send("t", [1]);
    for _ in 0..2 {
        fail_all(&world, "g");
        assert_eq!(send_back(&world).sent, 1);
        world.store.group("g").delete().unwrap();
        world.store.delete_topic("dead").unwrap();
        world.clock.advance(Duration::from_secs(1));
        world.store.create_topic("dead", TopicConfig::keep_all()).unwrap();
    }
}
