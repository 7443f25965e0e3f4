//! What the senders of a full queue or store get.

use std::time::Duration;

use logstead::inbox::Inbox;
use logstead::{ErrorKind, ProducerConfig, Record, Store, TopicConfig};

use super::{LIMIT, PATIENCE, Site, job};
use crate::common::manual;
use crate::tasks::{Task, block_on};

#[test]
fn a_refusal_costs_no_sync_and_does_not_advise_deleting_unread_records() {
    for (store_bytes, setting) in
        [(10 * LIMIT, "logstead.queue.max.bytes"), (LIMIT - 1_000, "max_store_bytes")]
    {
        let site = Site::with(|options| options.max_store_bytes(store_bytes));
        let producer = site.producer(0);
        let accepted = Vec::from_iter((0..1_000).map_while(|_| producer.send(job("q")).ok()));
        assert!((90..100).contains(&accepted.len()), "{}", accepted.len());
        assert_eq!(site.partition("q").try_high_watermark().unwrap(), 0, "nothing had to be synced");
        accepted.into_iter().for_each(|delivery| assert!(delivery.wait().is_ok()));
        for _ in 0..10 {
            site.store.group("g").commit_offsets([("q", 0, 1)]).unwrap();
            let (syncs, full) = (site.disk.counts().syncs, producer.send(job("q")).unwrap_err());
            assert_eq!(site.disk.counts().syncs, syncs);
            let text = full.to_string();
            assert!(full.is_full() && full.is_retriable() && text.contains(setting), "{text}");
            assert!(!text.contains("delete_records"), "{text}");
        }
    }
}

#[test]
fn open_batches_of_many_partitions_reserve_little_more_than_they_have() {
    let site = Site::with(|options| options.max_store_bytes(LIMIT));
    site.store.create_topic("many", TopicConfig::keep_all().partitions(30)).unwrap();
    let producer = site.producer(0);
    (0..60).for_each(|n| drop(producer.send(job("many").partition(n % 30)).unwrap()));
    site.producer(0).send(Record::to("t").value(&[0; 20_000])).unwrap();
}

#[test]
fn what_can_never_fit_is_refused_at_once() {
    let site = Site::manual();
    let (producer, value) = (site.producer(u64::MAX), vec![0; LIMIT as usize]);
    let (large, timers) = (Record::to("q").value(&value), site.store.timers("later").unwrap());
    for error in [
        producer.send(large).unwrap_err(),
        block_on(producer.send_async(large)).unwrap_err(),
        site.partition("q").writer(ProducerConfig::default()).unwrap().send(large).unwrap_err(),
        timers.send_at("large", 0, large).unwrap_err(),
    ] {
        assert!(matches!(error.kind(), ErrorKind::RecordTooLarge { .. }), "{error}");
    }
    // The second transaction gets the room of the aborted one, although the group has never committed.
    for is_committed in [false, true] {
        let txn = producer.begin().unwrap();
        let error = (0..100).find_map(|_| txn.send(job("q")).err()).unwrap();
        assert!(!error.is_retriable() && error.to_string().contains("commit it"), "{error}");
        if is_committed { txn.commit() } else { txn.abort() }.unwrap();
    }
    site.commit_all();
    producer.send(large.value(&value[200..])).unwrap().wait().unwrap();
}

#[test]
fn a_transaction_that_holds_back_the_readers_does_not_wait_for_them() {
    let site = Site::manual();
    let txn = site.producer(u64::MAX).begin().unwrap();
    txn.send(job("q")).unwrap().wait().unwrap();
    site.fill("q");
    assert!(txn.send(job("q")).unwrap_err().is_full());
    assert!(block_on(txn.send_async(job("q"))).unwrap_err().is_full());
    txn.commit().unwrap();
}

#[test]
fn small_records_do_not_take_the_room_for_which_a_large_one_waits() {
    let (site, value) = (Site::manual(), vec![0; 60_000]);
    let (producer, large) = (site.store.producer().unwrap(), Record::to("q").value(&value));
    producer.send(large).unwrap().wait().unwrap();
    let waiting = Task::pending(producer.send_async(large));
    assert!(site.producer(0).send(job("q")).unwrap_err().is_full());
    drop(waiting);
    assert_eq!(site.producer(0).send(job("q")).unwrap().wait().unwrap().offset, 1);
}

#[test]
fn a_wait_ends_with_room_with_its_time_or_with_its_topic_or_store() {
    type End = (fn(&Site), bool);
    let ends: [End; 4] = [
        (Site::commit_all, true),
        (|site| site.store.update_topic("q", TopicConfig::queue_for("g", 2 * LIMIT)).unwrap(), true),
        (|site| site.store.delete_topic("q").unwrap(), false),
        (|site| site.store.clone().close().unwrap(), false),
    ];
    for (end, gets_room) in ends {
        let site = Site::with_threads();
        site.fill("q");
        let (producer, impatient) = (site.producer(u64::MAX), site.producer(5));
        std::thread::scope(|scope| {
            let senders = [
                scope.spawn(|| producer.send(job("q"))),
                scope.spawn(|| block_on(producer.send_async(job("q")))),
            ];
            assert!(impatient.send(job("q")).unwrap_err().is_full());
            assert!(block_on(impatient.send_async(job("q"))).unwrap_err().is_full());
            end(&site);
            assert_eq!(senders.map(|sender| sender.join().unwrap().is_ok()), [gets_room; 2]);
        });
    }
}

#[test]
fn a_task_leaves_the_syncs_that_make_room_to_maintenance() {
    fn sendable<F: Send>(future: F) -> F {
        future
    }
    let site = Site::manual();
    site.fill("q");
    site.commit_all();
    let (producer, syncs) = (site.producer(0), site.disk.counts().syncs);
    let mut send = Task::pending(sendable(producer.send_async(job("q"))));
    assert_eq!(site.disk.counts().syncs, syncs);
    site.store.maintain().unwrap();
    send.run().unwrap().unwrap();
}

#[test]
fn timers_wait_for_a_full_queue_and_delay_no_others() {
    let site = Site::manual();
    let timers = site.store.timers("later").unwrap();
    (0..150).for_each(|id| timers.send_at(&id.to_string(), 0, job("q")).unwrap());
    timers.send_at("other", 1, job("t")).unwrap();
    assert!((90..100).contains(&timers.fire_due().unwrap()));
    assert!(timers.get("other").unwrap().is_none());
    assert_eq!(timers.fire_due().unwrap(), 0);
    site.commit_all();
    site.clock.advance(Duration::from_secs(2));
    site.store.maintain().unwrap();
    assert_eq!(timers.status().map(|status| (status.waiting, status.fired)).unwrap(), (0, 151));
}

#[test]
fn timers_can_be_cancelled_and_offsets_committed_in_a_store_far_above_its_limit() {
    let site = Site::with(|options| options.max_store_bytes(4 * LIMIT));
    let timers = site.store.timers("later").unwrap();
    ["a", "b", "c"].iter().for_each(|id| timers.send_at(id, i64::MAX / 2, job("t")).unwrap());
    site.fill("t");
    assert!(timers.cancel("a").unwrap());
    let store = manual(&site.clock).max_store_bytes(LIMIT).disk(&site.disk.kill()).open("/s").unwrap();
    let (timers, txn) = (store.timers("later").unwrap(), store.producer().unwrap().begin().unwrap());
    assert!(timers.cancel("b").unwrap());
    timers.within(&txn).cancel("c").unwrap();
    txn.commit().unwrap();
    assert_eq!(timers.status().unwrap().waiting, 0);
    (0..600).for_each(|_| store.group("g").commit_offsets([("t", 0, 1)]).unwrap());
    assert!(store.used_bytes().unwrap() < 4 * LIMIT + 20_000);
}

#[test]
fn the_inbox_stores_a_request_whole_when_it_has_room_and_serves_commits_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().inbox(true).open(&dir).unwrap();
    let queue = store.create_topic("q", TopicConfig::queue_for("g", LIMIT).partitions(2)).unwrap();
    let inbox = Inbox::open(&dir).unwrap().timeout(PATIENCE);
    let jobs = |count| std::iter::repeat_n(job("q").partition(1), count).chain([job("q").partition(0)]);
    assert!(matches!(inbox.send_all(jobs(100)).unwrap_err().kind(), ErrorKind::RecordTooLarge { .. }));
    inbox.send_all(jobs(60)).unwrap();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| inbox.send_all(jobs(60)));
        let impatient = Inbox::open(&dir).unwrap().timeout(Duration::from_millis(100));
        // On a busy machine the time can be over before the first answer.
        assert!((0..100).any(|_| impatient.send_all(jobs(50)).unwrap_err().is_full()));
        inbox.commit_offsets("g", [("q", 1, 60)]).unwrap();
        waiting.join().unwrap().unwrap();
    });
    assert_eq!([0, 1].map(|number| queue.partition(number).unwrap().try_log_end_offset().unwrap()), [2, 120]);
    store.close().unwrap();
    assert!(inbox.send_all(jobs(60)).unwrap_err().is_full());
}

#[test]
fn a_topic_changes_between_buffer_and_queue_and_a_queue_refuses_settings_that_break_it() {
    let (site, queue) = (Site::manual(), || TopicConfig::queue_for("g", LIMIT));
    for config in [TopicConfig::buffer_for("g", LIMIT), queue()] {
        site.store.update_topic("q", config.clone()).unwrap();
        let store = manual(&site.clock).disk(&site.disk.kill()).open("/s").unwrap();
        assert_eq!(store.topic("q").unwrap().config(), config);
    }
    let small = TopicConfig::queue_for("g", 0);
    for config in [
        small,
        queue().unset("logstead.hold.groups").unwrap(),
        queue().hold_max(Duration::from_millis(1)),
        queue().retention_bytes(None),
    ] {
        let error = site.store.update_topic("q", config).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::InvalidConfig { .. }), "{error}");
    }
}
