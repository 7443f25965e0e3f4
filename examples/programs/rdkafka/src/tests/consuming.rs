//! Reading, rebalances and closing.

use std::sync::mpsc;
use std::time::Duration;

use super::*;
use crate::consumer::Membership;
use crate::offsets::{BEGINNING, NEWEST};
use crate::queue::Queue;

#[test]
fn a_consumer_that_closes_returns_no_record_and_commits_only_what_it_has_returned() {
    let bench = Bench::new(1);
    bench.fill(5);
    let client = bench.subscribed(&[]);
    client.follow();
    assert_eq!([client.record().offset, client.record().offset], [0, 1]);
    client.member().begin_close().unwrap();
    assert_eq!(client.follow(), (false, 1));
    assert!(client.member().is_closed(soon()) && client.next(Deadline::Now).is_none());
    assert_eq!(bench.committed(), [2]);
}

#[test]
fn unsubscribing_ends_the_records_at_once() {
    let bench = Bench::new(1);
    bench.fill(2);
    let client = bench.subscribed(&[]);
    client.follow();
    client.member().unsubscribe();
    assert!(client.member().read(|all| all.read(&client.member().queue)).is_none());
    assert_eq!(client.follow(), (false, 1));
    client.assign(1);
    assert_eq!(client.record().offset, 1, "partitions can be assigned afterwards");
}

#[test]
fn a_consumer_that_is_destroyed_in_a_rebalance_leaves_its_group_without_a_commit() {
    let bench = Bench::new(2);
    bench.fill(1);
    let first = bench.subscribed(&[]);
    first.follow();
    first.record();
    let second = bench.subscribed(&[]);
    let unanswered = first.rebalance();
    drop(first);
    while second.member().assignment().len() < 2 {
        second.follow();
    }
    assert_eq!((bench.committed(), second.record().offset), (vec![], 0));
    drop(unanswered);
}

#[test]
fn a_program_can_commit_until_its_callback_of_a_revocation_has_returned() {
    let bench = Bench::new(2);
    let manual = [("enable.auto.commit", "false")];
    let first = bench.subscribed(&manual);
    assert_eq!(first.follow(), (true, 2));
    let second = bench.subscribed(&manual);
    let revocation = first.rebalance();
    first.member().follow(&revocation, None).unwrap();
    first.member().commit(Some(vec![Entry::new(key(0), 0), Entry::new(key(1), 0)])).outcome.unwrap();
    assert!(second.next(Deadline::Now).is_none(), "an empty assignment is not shown while partitions move");
    drop(revocation);
    assert_eq!([first.follow(), second.follow()], [(true, 1); 2]);
}

#[test]
fn a_member_that_does_not_answer_a_rebalance_loses_its_partitions_and_cannot_commit() {
    for strategy in ["range", "cooperative-sticky"] {
        let bench = Bench::new(2);
        bench.fill(1);
        let strategy = ("partition.assignment.strategy", strategy);
        // Only a mock cluster allows so short a session.
        let mock = format!("{}{}", crate::stores::MOCK, bench.address);
        crate::register(&mock, bench.store.clone());
        let (session, interval) = (("session.timeout.ms", "1"), ("max.poll.interval.ms", "300"));
        let slow = bench.subscribed(&[strategy, ("bootstrap.servers", &mock), session, interval]);
        assert!(crate::unregister(&mock));
        // Until here the member counts as polling, however slow the machine is.
        let polling = slow.member().begin_poll(&slow.member().queue);
        slow.follow();
        slow.record();
        let other = bench.subscribed(&[strategy]);
        drop(polling);
        while other.member().assignment().len() < 2 {
            other.follow();
        }
        assert_eq!(Code::of(&slow.member().commit(None).outcome), Code::_ASSIGNMENT_LOST);
        while !slow.member().assignment().is_empty() {
            match slow.next(soon()) {
                Some(Event::Rebalance(lost)) if !lost.assigns && slow.member().state.lock().is_lost => {
                    slow.member().follow(&lost, None).unwrap();
                }
                Some(Event::ConsumerError(error, _)) => assert_eq!(error.code, Code::_MAX_POLL_EXCEEDED),
                _ => panic!("the member has got something else than its loss"),
            }
        }
        assert_eq!(bench.committed(), [0; 0]);
    }
}

#[test]
fn the_position_passes_markers_and_aborted_records_but_no_open_transaction() {
    let bench = Bench::new(1);
    let producer = bench.producer(&[("transactional.id", "p")]);
    producer.sender().init_transactions().unwrap();
    for aborts in [true, false] {
        producer.sender().begin_transaction().unwrap();
        producer.send(b"hidden").unwrap();
        producer.reports(1);
        if aborts {
            producer.sender().abort_transaction(soon(), || true).unwrap();
        }
    }
    let client = bench.consumer(&[]);
    client.assign(BEGINNING);
    assert!(client.next(Deadline::Now).is_none());
    assert_eq!(client.member().stored(), [Entry::new(key(0), 2)]);
}

#[test]
fn damaged_records_are_an_error_until_the_program_seeks_past_them() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::on(Store::open(dir.path()).unwrap(), 1);
    bench.fill(3);
    bench.store.clone().close().unwrap();
    let file = dir.path().join("t-0/00000000000000000000.log");
    let mut bytes = std::fs::read(&file).unwrap();
    let second = bytes.windows(5).enumerate().filter(|(_, window)| window == b"value").nth(1).unwrap().0;
    bytes[second] ^= 1;
    std::fs::write(file, bytes).unwrap();

    let bench = Bench::on(Store::open(dir.path()).unwrap(), 1);
    let client = bench.consumer(&[("fetch.error.backoff.ms", "0")]);
    client.assign(BEGINNING);
    assert_eq!(client.record().offset, 0);
    assert_eq!([client.error().code, client.error().code], [Code::_BAD_MSG; 2]);
    assert_eq!(client.member().stored(), [Entry::new(key(0), 1)]);
    client.member().change(|state| state.readers.seek(&key(0), 2)).unwrap();
    assert_eq!(client.record().offset, 2);
}

#[test]
fn a_topic_that_is_created_again_is_read_from_its_own_beginning() {
    let bench = Bench::new(1);
    bench.fill(1);
    let client = bench.consumer(&[]);
    client.assign(BEGINNING);
    client.record();
    bench.store.delete_topic("t").unwrap();
    assert_eq!(client.error().code, Code::UNKNOWN_TOPIC_OR_PART);
    bench.store.create_topic("t", TopicConfig::default()).unwrap();
    bench.fill(2);
    assert_eq!(client.record().offset, 0);
}

#[test]
fn a_subscription_follows_topics_that_come_and_go() {
    let bench = Bench::new(1);
    let client = bench.consumer(&[("partition.assignment.strategy", "cooperative-sticky")]);
    client.member().subscribe(["^t[0-9]*$", "not valid"].map(String::from).to_vec()).unwrap();
    assert!(client.error().text.contains("not valid"));
    assert_eq!(client.follow(), (true, 1));
    bench.store.create_topic("t2", TopicConfig::default().partitions(2)).unwrap();
    assert_eq!(client.follow(), (true, 2));
    bench.store.delete_topic("t2").unwrap();
    while client.member().assignment().len() > 1 {
        if let Some(Event::Rebalance(rebalance)) = client.next(soon()) {
            client.member().follow(&rebalance, None).unwrap();
        }
    }
    assert_eq!(client.member().assignment()[0].key, key(0));
}

#[test]
fn the_callback_of_a_queue_has_ended_when_it_is_replaced() {
    let (queue, (events, seen)) = (Queue::default(), mpsc::channel());
    let (release, released) = mpsc::channel::<()>();
    let (own, released) = (events.clone(), parking_lot::Mutex::new(released));
    queue.set_callback(Some(Arc::new(move || {
        own.send("called").unwrap();
        let _ = released.lock().recv();
        own.send("returned").unwrap();
    })));
    std::thread::scope(|scope| {
        scope.spawn(|| queue.signal());
        assert_eq!(seen.recv(), Ok("called"));
        scope.spawn(|| {
            queue.set_callback(None);
            events.send("replaced").unwrap();
        });
        let early = seen.recv_timeout(Duration::from_millis(50));
        drop(release);
        assert!(early.is_err());
    });
    assert_eq!(seen.try_iter().collect::<Vec<_>>(), ["returned", "replaced"]);
}

#[test]
fn statistics_have_the_lag_and_escape_names() {
    let bench = Bench::new(1);
    bench.fill(5);
    let client = bench.consumer(&[("client.id", "a\"\n")]);
    client.assign(BEGINNING);
    client.record();
    assert!(crate::statistics::report(&client).contains(r#""consumer_lag":-1,"consumer_lag_stored":4"#));
    client.member().commit(None).outcome.unwrap();
    let report = crate::statistics::report(&client);
    assert!(
        report.contains(r#""consumer_lag":4,"#) && report.contains(r#""client_id":"a\u0022\u000a""#),
        "{report}"
    );
}

#[test]
fn a_membership_is_read_back_the_same_and_other_bytes_are_refused() {
    let member = Membership { instance_id: Some("i".to_owned()), generation: 7, ..Membership::outside("g") };
    let bytes = member.to_bytes();
    assert_eq!(Membership::from_bytes(&bytes), Ok(member));
    assert!((0..bytes.len()).all(|len| Membership::from_bytes(&bytes[..len]).is_err()));
    assert!(Membership::from_bytes(b"\xff\0\0\0\0").is_err());
}

#[test]
fn cached_watermarks_are_those_of_the_last_fetch_and_include_open_transactions() {
    let bench = Bench::new(1);
    bench.fill(2);
    let producer = bench.producer(&[("transactional.id", "p")]);
    producer.sender().init_transactions().unwrap();
    producer.sender().begin_transaction().unwrap();
    producer.send(b"open").unwrap();
    producer.reports(1);
    let client = bench.consumer(&[]);
    let cached = || client.member().state.lock().readers.watermarks(&key(0));
    let pause = |is_paused| client.member().change(|state| state.readers.pause(&key(0), is_paused)).unwrap();
    assert_eq!(cached(), None);
    client.assign(BEGINNING);
    assert_eq!(cached(), Some((0, 3)));
    pause(true);
    bench.fill(1);
    assert_eq!(cached(), Some((0, 3)));
    pause(false);
    client.member().assign(None, Change::Replace(Vec::new())).unwrap();
    bench.fill(1);
    assert_eq!(cached(), Some((0, 4)));
}

#[test]
fn a_commit_reports_an_error_only_for_the_partitions_that_it_has_not_stored() {
    let bench = Bench::new(1);
    bench.fill(1);
    let client = bench.consumer(&[]);
    let committed = client.member().commit(Some(vec![Entry::new(key(5), 0), Entry::new(key(0), 1)]));
    let codes: Vec<Code> = committed.entries.iter().map(|entry| entry.error).collect();
    assert_eq!((codes, bench.committed()), (vec![Code::UNKNOWN_TOPIC_OR_PART, Code::NO_ERROR], vec![1]));
}

#[test]
fn the_first_record_with_the_highest_timestamp_is_found() {
    let bench = Bench::new(1);
    let client = bench.consumer(&[]);
    let newest = || client.base.offset_at(&key(0), NEWEST, client.base.isolation_level());
    assert_eq!(newest(), Ok((-1, -1)));
    let producer = bench.store.producer().unwrap();
    for time in [700, 901, 901, 900] {
        producer.send(Record::to("t").value("v").timestamp_ms(time)).unwrap().wait().unwrap();
    }
    assert_eq!(newest(), Ok((1, 901)));
}

#[test]
fn a_poll_for_events_alone_takes_no_record() {
    let bench = Bench::new(1);
    bench.fill(1);
    let client = bench.consumer(&[]);
    client.assign(BEGINNING);
    assert!(client.poll_for(false, &client.member().queue, Deadline::Now).is_none());
    assert_eq!(client.record().offset, 0);
}

#[test]
fn the_end_of_a_partition_is_reported_again_after_a_pause() {
    let bench = Bench::new(1);
    let client = bench.consumer(&[("enable.partition.eof", "true")]);
    let pause = |is_paused| client.member().change(|state| state.readers.pause(&key(0), is_paused)).unwrap();
    client.assign(BEGINNING);
    assert_eq!(client.error().code, Code::_PARTITION_EOF);
    pause(false);
    assert!(client.next(Deadline::Now).is_none());
    pause(true);
    pause(false);
    assert_eq!(client.error().code, Code::_PARTITION_EOF);
}

#[test]
fn the_length_of_a_queue_counts_records_up_to_the_limit_of_reading_ahead() {
    let bench = Bench::new(1);
    bench.fill(10);
    for (most, length) in [("100", 10), ("3", 3)] {
        let client = bench.consumer(&[("queued.min.messages", most), ("max.partition.fetch.bytes", "1")]);
        client.assign(0);
        assert_eq!(client.length(&client.member().queue), length);
        assert!((0..10).all(|offset| client.record().offset == offset));
        assert_eq!(client.length(&client.member().queue), 0);
    }
}

#[test]
fn a_seek_waits_for_the_fetch_that_librdkafka_would_have_begun() {
    let bench = Bench::new(1);
    bench.fill(1);
    for (wait, is_held) in [("0", false), ("300000", true)] {
        let client = bench.consumer(&[("fetch.wait.max.ms", wait)]);
        client.assign(0);
        client.record();
        client.member().change(|state| state.readers.seek(&key(0), 0)).unwrap();
        assert_eq!(client.next(Deadline::Now).is_none(), is_held);
    }
}
