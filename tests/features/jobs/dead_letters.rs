//! Sending dead letters back from a program.

use std::time::Duration;

use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::testing::{FaultKind, FaultOp};
use logstead::{Acks, CleanupPolicy, ErrorKind, Record, RecordRef, TopicConfig, header};

use super::{World, committed, number, until};
use crate::common::sample;

/// Lets a pool give up all records of `t` that are new.
fn fail_all(world: &World) {
    let (group, consumer) = world.member("g", &["t"]);
    let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
    let pool = group.run_with(consumer, config, |_| Err(HandlerError::permanent("bad"))).unwrap();
    until(|| pool.wait_caught_up(Duration::ZERO).unwrap());
}

/// Creates the journal of `dead` with one entry.
fn write_journal(world: &World, entry: &str) {
    let journal = world.store.create_topic("dead.sent-back", TopicConfig::keep_all()).unwrap();
    journal.partition(0).unwrap().append([Record::to(&journal).value(entry)], None, Acks::All).unwrap();
}

#[test]
fn letters_are_sent_back_once_for_each_failure_without_the_headers_of_the_failure() {
    let world = World::new();
    let headers = [header("by", "shop")];
    world
        .store
        .producer()
        .unwrap()
        .send_all(["1", "2"].map(|n| Record::to("t").value(n).headers(&headers)))
        .unwrap();
    fail_all(&world);
    let letters = world.store.dead_letters("dead").unwrap();
    assert_eq!(letters.send_back_if(|letter| letter.origin().unwrap().offset == 1).unwrap().sent, 1);
    let listed = letters.list().unwrap().map(Result::unwrap);
    let listed =
        listed.map(|l| format!("{} {} {:?}", l.group().unwrap(), l.cause().unwrap(), l.is_sent_back()));
    assert_eq!(Vec::from_iter(listed), ["g bad Some(false)", "g bad Some(true)"]);
    fail_all(&world);
    let sent: u64 = std::thread::scope(|scope| {
        [(); 3]
            .map(|()| scope.spawn(|| letters.send_back().unwrap().sent))
            .map(|call| call.join().unwrap())
            .iter()
            .sum()
    });
    assert_eq!((sent, world.numbers("t")), (2, vec![1, 2]));
    assert_eq!(committed(&world.store, "dead", |letter| letter.headers().len()), [13, 13, 14]);
    let described = |record: RecordRef<'_>| {
        let count = String::from_utf8_lossy(record.headers().get("logstead-sent-back").unwrap());
        format!("{} {} {} {count}", record.topic(), record.offset(), record.headers().len())
    };
    assert_eq!(world.take("g", described), ["t 0 2 1", "t 1 2 2"]);

    world.send("t", [3, 4]);
    fail_all(&world);
    world.store.delete_topic("t").unwrap();
    let report = letters.send_back().unwrap();
    assert_eq!((report.sent, report.sent_before, report.refused.len()), (0, 3, 2));
    assert!(matches!(report.refused[0].error.kind(), ErrorKind::UnknownTopic { .. }));
}

#[test]
fn after_a_kill_each_letter_is_sent_once_although_others_have_written_meanwhile() {
    let world = World::new();
    world.send("t", 1..4);
    fail_all(&world);
    let letters = world.store.dead_letters("dead").unwrap();
    let is_done = std::sync::atomic::AtomicBool::new(false);
    world.disk.set_sync_time(Duration::from_micros(200));
    world.disk.record_states(true);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in (0..20).take_while(|_| !is_done.load(std::sync::atomic::Ordering::SeqCst)) {
                world.send("t", [0]);
            }
        });
        assert_eq!(letters.send_back().unwrap().sent, 3);
        is_done.store(true, std::sync::atomic::Ordering::SeqCst);
    });
    for point in sample(world.disk.crash_points(), 6) {
        let next = World::on(point.killed(1), world.clock.clone());
        next.send("t", [0]);
        assert!(next.store.dead_letters("dead").unwrap().send_back().unwrap().refused.is_empty());
        assert_eq!(Vec::from_iter(next.take("g", number).into_iter().filter(|n| *n > 0)), [1, 2, 3]);
    }
}

#[test]
fn an_interrupted_call_is_continued_by_sequence_numbers_or_by_offsets_if_an_earlier_version_made_it() {
    for (sequence, others) in [("", 0), ("\"sequence\":0,", 5)] {
        let world = World::new();
        world.send("t", 1..4);
        fail_all(&world);
        let records =
            (0..3).map(|offset| format!("[{offset},{}]", world.at(0))).collect::<Vec<_>>().join(",");
        let entry = format!(r#"{{"end":3,"partition":0,"records":[{records}],{sequence}"topic":"t"}}"#);
        write_journal(&world, &entry);
        world.send("t", vec![0; others]);
        let named = logstead::ProducerConfig::default().producer_name("dead.sent-back");
        world.store.producer_with(named).unwrap().send_all([Record::to("t").value("1")]).unwrap();

        let letters = world.store.dead_letters("dead").unwrap();
        assert!(letters.list().unwrap().all(|letter| letter.unwrap().is_sent_back().is_none()));
        let report = letters.send_back().unwrap();
        let mut handled = world.take("g", number);
        handled.sort_unstable();
        assert_eq!((report.sent, report.sent_before, &handled[others..]), (2, 1, &[1, 2, 3][..]));
    }
}

#[test]
fn a_record_that_is_a_dead_letter_itself_comes_back_with_the_headers_of_its_first_failure() {
    let world = World::new();
    let first = [
        header("by", "shop"),
        header("__connect.errors.topic", "orders"),
        header("__connect.errors.omitted", "value"),
    ];
    world.store.producer().unwrap().send_all([Record::to("t").value("1").headers(&first)]).unwrap();
    fail_all(&world);
    let letters = world.store.dead_letters("dead").unwrap();
    let letter = letters.list().unwrap().next().unwrap().unwrap();
    assert_eq!((letter.origin().unwrap().topic.as_str(), letter.detail("omitted")), ("t", None));
    assert_eq!(letters.send_back().unwrap().sent, 1);
    let headers =
        |record: RecordRef<'_>| format!("{:?}", Vec::from_iter(record.headers().iter_bytes().take(3)));
    assert_eq!(world.take("g", headers), committed(&world.store, "t", headers));
}

#[test]
fn a_handle_for_some_partitions_lists_and_sends_back_only_their_letters() -> logstead::Result<()> {
    let world = World::new();
    world.send("t", [1, 2]);
    fail_all(&world);
    let dead = world.store.create_topic("two", TopicConfig::keep_all().partitions(2))?;
    for (partition, letter) in (0..).zip(&world.store.topic("dead")?.partition(0)?.last(2)?) {
        let headers = Vec::from_iter(letter.headers());
        let copy = Record::to(&dead).optional_value(letter.value()).headers(&headers);
        dead.partition(partition)?.append([copy], None, Acks::All)?;
    }
    let second = world.store.dead_letters("two")?.only_partitions([1])?;
    assert_eq!(second.list()?.count(), 1);
    assert_eq!(second.send_back()?.sent, 1);
    assert_eq!(world.take("g", number), [2]);
    assert_eq!(world.store.dead_letters("two")?.send_back()?.sent, 1);
    assert_eq!(world.take("g", number), [1]);
    let error = second.only_partitions([2]).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::UnknownPartition { partition: 2, .. }), "{error}");
    Ok(())
}

#[test]
fn a_call_that_refuses_all_its_letters_does_not_hinder_the_next_one() {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    world.send("t", [1]);
    fail_all(&world);
    // The key gets a newer value, which its letter must not replace.
    world.send("t", [1]);
    let letters = world.store.dead_letters("dead").unwrap();
    for _ in 0..2 {
        let report = letters.send_back().unwrap();
        assert_eq!((report.sent, report.refused.len()), (0, 1));
    }
}

#[test]
fn nothing_is_sent_back_if_an_entry_of_the_journal_is_not_understood() {
    let world = World::new();
    world.send("t", [1]);
    fail_all(&world);
    write_journal(&world, "no entry");
    let letters = world.store.dead_letters("dead").unwrap();
    for error in [letters.list().err(), letters.send_back().err()] {
        assert!(matches!(error.unwrap().kind(), ErrorKind::Undecodable { offset: 0, .. }));
    }
    assert!(world.take("g", number).is_empty());
}

/// An interrupted call has sent the first of the two letters.
#[test]
fn a_failed_write_neither_repeats_a_letter_nor_counts_one_that_was_not_stored() {
    const WRITES: u64 = 40;
    let start = World::new();
    start.send("t", [1, 2]);
    fail_all(&start);
    let records = format!("[[0,{}]]", start.at(0));
    write_journal(
        &start,
        &format!(r#"{{"end":2,"partition":0,"records":{records},"sequence":0,"topic":"t"}}"#),
    );
    let named = logstead::ProducerConfig::default().producer_name("dead.sent-back");
    start.store.producer_with(named).unwrap().send_all([Record::to("t").value("1")]).unwrap();
    for nth in sample(1..=WRITES, 4) {
        let world = start.killed();
        let letters = world.store.dead_letters("dead").unwrap();
        world.disk.fail_nth(FaultOp::Write, nth, FaultKind::Io, false);
        let has_succeeded = letters.send_back().is_ok();
        let next = world.killed();
        if !has_succeeded {
            assert!(next.store.dead_letters("dead").unwrap().send_back().unwrap().refused.is_empty());
        }
        let mut handled = next.take("g", number);
        handled.sort_unstable();
        assert_eq!(handled, [1, 2], "after the failure of write {nth}");
    }
}

#[test]
fn a_list_has_no_letter_that_came_after_the_call() {
    let world = World::new();
    world.send("t", [1]);
    fail_all(&world);
    let listed = world.store.dead_letters("dead").unwrap().list().unwrap();
    world.send("t", [2]);
    fail_all(&world);
    assert_eq!(listed.count(), 1);
}
