//! Transactions: their records and offsets count together or not at all, for consumers, groups and checkpoints, and
//! after a crash at any moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use logstead::admin::TransactionState;
use logstead::clock::ManualClock;
use logstead::pool::PoolConfig;
use logstead::testing::{CrashPoint, FaultKind, FaultOp, SimDisk};
use logstead::{
    Consumer, ConsumerConfig, Durability, ErrorKind, IsolationLevel, Producer, ProducerConfig, Record,
    RecordRef, Store, TopicConfig, Transaction,
};

use crate::common::{self, Random, different_states, in_parallel, latest, manual, seed, soak, telling};

const DIR: &str = "/s/data";
const NOW_MS: u64 = 1_700_000_000_000;

/// What a consumer of committed records gets from each partition of a topic.
fn committed(store: &Store, topic: &str) -> Vec<Vec<String>> {
    let topic = store.topic(topic).unwrap();
    let values = |p: i32| {
        let partition = topic.partition(p).unwrap().isolation_level(IsolationLevel::ReadCommitted);
        let mut values = Vec::new();
        for records in partition.scan(partition.try_log_start_offset().unwrap()) {
            let records = records.unwrap();
            values.extend(records.iter().map(|r| String::from_utf8(r.value().unwrap().to_vec()).unwrap()));
        }
        values
    };
    (0..topic.partitions() as i32).map(values).collect()
}

fn send(txn: &Transaction, topic: &str, partition: i32, value: &str) {
    txn.send(Record::to(topic).partition(partition).value(value)).unwrap();
}

/// Sends a record and waits until it is synced.
fn write(txn: &Transaction, topic: &str, partition: i32, value: &str) {
    txn.send(Record::to(topic).partition(partition).value(value)).unwrap().wait().unwrap();
}

fn named(store: &Store, name: &str) -> Producer {
    store.producer_with(ProducerConfig::default().producer_name(name)).unwrap()
}

/// A consumer of the group `g` that reads the topic `in`, one record per poll.
fn member(store: &Store) -> Consumer {
    let config = ConsumerConfig::default().max_poll_records(1);
    let mut consumer = store.group("g").from_beginning().consumer_with(config).unwrap();
    consumer.subscribe(["in"]).unwrap();
    consumer
}

#[test]
fn consumers_see_all_of_a_transaction_or_nothing() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default().partitions(3)).unwrap();
    let producer = store.producer().unwrap();
    let txn = producer.begin().unwrap();
    // These records must be first in the log. A consumer stops at the first record of an open transaction.
    (0..3).for_each(|p| write(&txn, "t", p, "a"));
    assert_eq!(committed(&store, "t"), vec![Vec::<String>::new(); 3]);
    let other = producer.begin().unwrap();
    (0..3).for_each(|p| send(&other, "t", p, "b"));
    txn.commit().unwrap();
    assert_eq!(committed(&store, "t"), vec![["a"]; 3]);
    other.abort().unwrap();
    producer.send(Record::to("t").partition(0).value("plain")).unwrap().wait().unwrap();
    for value in ["c", "d", "e"] {
        let txn = producer.begin().unwrap();
        txn.send(Record::to("t").partition(1).value(value)).unwrap().wait().unwrap();
        if value == "d" { drop(txn) } else { txn.commit().unwrap() }
    }
    producer.begin().unwrap().commit().unwrap();
    assert_eq!(committed(&store, "t"), [vec!["a", "plain"], vec!["a", "c", "e"], vec!["a"]]);
    assert_eq!(store.transactions().unwrap(), []);
}

#[test]
fn many_transactions_in_a_row_use_few_ids() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    let producer = named(&store, "billing");
    for i in 0..200 {
        let txn = producer.begin().unwrap();
        (0..2).for_each(|p| send(&txn, "t", p, "v"));
        if i % 10 == 9 { txn.abort().unwrap() } else { txn.commit().unwrap() }
    }
    assert_eq!(committed(&store, "t"), vec![vec!["v"; 180]; 2]);
    let known = store.describe_producers("t", 0).unwrap();
    assert!(known.len() < 10, "{known:?}");
}

/// Commits `rounds` times `open` transactions, and returns how many ids they have used. The rounds write to the
/// partitions in turn, so markers are synced only when their partition is used again. A new producer takes over after
/// `lifetime` rounds.
fn ids_used(rounds: i32, open: usize, partitions: i32, lifetime: i32) -> usize {
    let store = manual(&ManualClock::new(NOW_MS)).disk(&SimDisk::new(1)).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default().partitions(partitions as u32)).unwrap();
    let mut producer = store.producer().unwrap();
    let mut ids = BTreeSet::new();
    for round in 1..=rounds {
        let all: Vec<_> = (0..open).map(|_| producer.begin().unwrap()).collect();
        for txn in all {
            // The text contains the id and nothing else that differs.
            ids.insert(format!("{txn:?}"));
            send(&txn, "t", round % partitions, "v");
            txn.commit().unwrap();
        }
        if round % lifetime == 0 {
            producer = store.producer().unwrap();
        }
    }
    assert_eq!(committed(&store, "t").concat().len(), rounds as usize * open);
    ids.len()
}

#[test]
fn the_number_of_ids_does_not_grow_with_the_number_of_transactions() {
    assert_eq!(ids_used(400, 1, 1, i32::MAX), 3);
    for &(open, partitions) in common::cases(&[(1, 1)][..], &[(1, 1), (1, 5), (6, 1), (3, 3)]) {
        for lifetime in [1, 7, i32::MAX] {
            let [short, long] =
                [50, common::cases(100, 300)].map(|rounds| ids_used(rounds, open, partitions, lifetime));
            assert_eq!(short, long, "{open} open, {partitions} partitions, lifetime {lifetime}");
        }
    }
}

#[test]
fn a_producer_has_a_limited_number_of_ids_even_if_nothing_else_syncs_its_markers() {
    assert_eq!(ids_used(300, 1, 300, i32::MAX), 256);
}

#[test]
fn a_begin_that_must_sync_for_its_id_returns_the_error_of_that_sync() {
    const IDS_MAX: i32 = 256;
    let disk = SimDisk::new(1);
    let store = manual(&ManualClock::new(NOW_MS)).disk(&disk).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default().partitions(IDS_MAX as u32)).unwrap();
    let producer = store.producer().unwrap();
    for partition in 0..IDS_MAX {
        let txn = producer.begin().unwrap();
        send(&txn, "t", partition, "v");
        txn.commit().unwrap();
    }
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    let error = producer.begin().unwrap_err();
    assert!(error.to_string().contains("could not sync"), "{error}");
}

#[test]
fn offsets_count_if_and_only_if_the_transaction_is_committed() {
    let store = Store::in_memory().unwrap();
    for topic in ["in", "out"] {
        store.create_topic(topic, TopicConfig::default()).unwrap();
    }
    let producer = store.producer().unwrap();
    producer.send_all(["1", "2", "3"].map(|value| Record::to("in").value(value))).unwrap();
    let mut consumer = member(&store);
    let told = |consumer: &Consumer| {
        let told = consumer.committed([("in", 0)]).unwrap().remove(0);
        told.map(|told| told.offset)
    };
    for (value, commits) in [("x", false), ("y", true), ("z", false)] {
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
        let txn = producer.begin().unwrap();
        send(&txn, "out", 0, value);
        txn.commit_offsets(&consumer).unwrap();
        if commits {
            txn.commit().unwrap()
        } else {
            txn.abort().unwrap()
        }
        assert_eq!(told(&consumer), (value != "x").then_some(1));
    }
    assert_eq!(committed(&store, "out"), [["y"]]);
    // Another member has taken the partition, so the first one must not commit.
    let txn = producer.begin().unwrap();
    send(&txn, "out", 0, "late");
    txn.commit_offsets(&consumer).unwrap();
    drop(consumer);
    let mut next = member(&store);
    assert_eq!(next.poll(Duration::ZERO).unwrap().iter().next().unwrap().offset(), 1);
    let refused = txn.commit().unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::RemovedFromGroup { .. }), "{refused}");
    assert_eq!((told(&next), committed(&store, "out")), (Some(1), vec![vec!["y".to_owned()]]));
}

#[test]
fn a_second_producer_with_the_name_aborts_the_transactions_of_the_first() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let first = named(&store, "p");
    let (written, unsent) = (first.begin().unwrap(), first.begin().unwrap());
    written.send(Record::to("t").value("old")).unwrap().wait().unwrap();
    send(&unsent, "t", 0, "older");
    let second = named(&store, "p");
    for txn in [written, unsent] {
        let refused = txn.send(Record::to("t").value("more")).unwrap_err();
        assert!(matches!(refused.kind(), ErrorKind::ProducerFenced { .. }), "{refused}");
        let refused = txn.commit().unwrap_err();
        assert!(matches!(refused.kind(), ErrorKind::ProducerFenced { .. }), "{refused}");
    }
    assert!(matches!(first.begin().unwrap_err().kind(), ErrorKind::ProducerFenced { .. }));
    let txn = second.begin().unwrap();
    send(&txn, "t", 0, "new");
    txn.commit().unwrap();
    assert_eq!(committed(&store, "t"), [["new"]]);
}

#[test]
fn a_transaction_that_is_open_for_too_long_is_aborted() {
    let clock = ManualClock::new(NOW_MS);
    let store = manual(&clock).disk(&SimDisk::new(1)).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let config = ProducerConfig::default().producer_name("p").transaction_timeout(Duration::from_secs(5));
    let producer = store.producer_with(config).unwrap();
    let txn = producer.begin().unwrap();
    // The time counts from the first write.
    clock.advance(Duration::from_secs(9));
    txn.send(Record::to("t").value("slow")).unwrap().wait().unwrap();
    producer.send(Record::to("t").value("plain")).unwrap().wait().unwrap();
    let due = store.maintain().unwrap().next_due.unwrap();
    assert!(due <= Duration::from_secs(5), "{due:?}");
    let open = store.transactions().unwrap().remove(0);
    assert_eq!((open.transactional_id.as_str(), open.state), ("p", TransactionState::Ongoing));
    assert_eq!((open.age, open.timeout), (Some(Duration::ZERO), Some(Duration::from_secs(5))));
    assert_eq!(committed(&store, "t"), vec![Vec::<String>::new()]);
    clock.advance(Duration::from_secs(4));
    let stats = store.stats();
    assert_eq!((stats.open_transactions, stats.oldest_transaction), (1, Some(Duration::from_secs(4))));
    let partition = &stats.topic("t").unwrap().partitions[0];
    assert_eq!((partition.last_stable_offset, partition.high_watermark), (0, 2));
    assert!(stats.to_string().contains("| open transactions: 1, the oldest for 4.0 s\n"), "{stats}");
    clock.advance(Duration::from_secs(1));
    store.maintain().unwrap();
    assert_eq!(
        (committed(&store, "t"), store.transactions().unwrap()),
        (vec![vec!["plain".to_owned()]], vec![])
    );
    let refused = txn.commit().unwrap_err();
    assert!(refused.to_string().contains("transaction.timeout.ms (5000)"), "{refused}");
}

#[test]
fn an_open_transaction_can_be_aborted_by_its_id() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = named(&store, "p");
    let txn = producer.begin().unwrap();
    assert!(!store.abort_transaction("p").unwrap(), "it has written nothing");
    txn.send(Record::to("t").value("v")).unwrap().wait().unwrap();
    assert!(store.abort_transaction("p").unwrap() && !store.abort_transaction("p").unwrap());
    assert!(matches!(txn.commit().unwrap_err().kind(), ErrorKind::TransactionAborted { .. }));
    for topic in ["__transaction_state", "__consumer_offsets"] {
        let refused = producer.send(Record::to(topic).key("k").value("v")).unwrap_err();
        assert!(matches!(refused.kind(), ErrorKind::InvalidTopic { .. } | ErrorKind::UnknownTopic { .. }));
    }
    assert!(store.delete_topic("__transaction_state").is_err());
}

#[test]
fn closing_the_store_aborts_open_transactions_and_leaves_nothing_to_recover() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(NOW_MS));
    let open = || manual(&clock).disk(&disk).open(DIR).unwrap();
    let store = open();
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    let producer = store.producer().unwrap();
    let (done, open_one) = (producer.begin().unwrap(), producer.begin().unwrap());
    for txn in [&done, &open_one] {
        (0..2).for_each(|p| write(txn, "t", p, "v"));
    }
    done.commit().unwrap();
    store.close().unwrap();
    assert!(matches!(open_one.commit().unwrap_err().kind(), ErrorKind::Closed));
    let store = open();
    assert!(store.recovery_report().clean);
    assert_eq!(committed(&store, "t"), vec![["v"]; 2]);
    assert_eq!(store.transactions().unwrap(), []);
}

#[test]
fn an_abort_that_a_full_disk_prevents_is_completed_later() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(NOW_MS));
    let store = manual(&clock).disk(&disk).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(Record::to("t").value("v")).unwrap().wait().unwrap();
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
    assert!(txn.abort().is_err());
    assert_eq!(store.transactions().unwrap()[0].state, TransactionState::PrepareAbort);
    disk.clear_faults();
    clock.advance(Duration::from_secs(2));
    store.maintain().unwrap();
    assert_eq!(store.transactions().unwrap(), []);
    producer.send(Record::to("t").value("plain")).unwrap().wait().unwrap();
    assert_eq!(committed(&store, "t"), [["plain"]]);
}

#[test]
fn a_commit_counts_everywhere_when_there_is_no_space_for_its_lost_markers() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(NOW_MS));
    let store = manual(&clock).disk(&disk).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    store.create_topic("in", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    producer.send_all([Record::to("in").value("order")]).unwrap();
    let mut consumer = member(&store);
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
    let txn = producer.begin().unwrap();
    (0..2).for_each(|p| send(&txn, "t", p, "v"));
    txn.commit_offsets(&consumer).unwrap();
    txn.commit().unwrap();
    // This syncs one of the three markers. The first state after a crash has nothing that was not synced.
    producer.send_all([Record::to("t").partition(0).value("plain")]).unwrap();
    disk.record_states(true);
    let full = disk.crash_points().pop().unwrap().states(1, 0).next().unwrap();
    // If not even the decision can be read, the group gets an error instead of its old offset.
    for op in [FaultOp::Write, FaultOp::Open, FaultOp::Read] {
        for nth in common::sample(1..150, 1) {
            let disk = full.kill();
            disk.fail_nth(op, nth, FaultKind::NoSpace, false);
            let offsets = manual(&clock).disk(&disk).open(DIR).and_then(|store| store.group("g").committed());
            assert!(offsets.ok().is_none_or(|offsets| offsets.len() == 1), "{op:?} {nth}");
        }
    }
    full.set_capacity(Some(0));
    let store = manual(&clock).disk(&full).open(DIR).unwrap();
    for unfinished in [1, 0] {
        assert_eq!(store.transactions().unwrap().len(), unfinished);
        assert_eq!(committed(&store, "t"), [vec!["v", "plain"], vec!["v"]]);
        assert_eq!(store.group("g").committed().unwrap()[0].1.offset, 1);
        full.set_capacity(None);
        assert!(!store.abort_transaction("logstead#1").unwrap());
        clock.advance(Duration::from_secs(2));
        store.maintain().unwrap();
    }
}

#[test]
fn open_transactions_are_aborted_in_a_partition_that_could_not_be_opened_at_first() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(NOW_MS));
    let store = manual(&clock).disk(&disk).open(DIR).unwrap();
    store
        .create_topic("t", TopicConfig::default().durability(Durability::PageCache).segment_bytes(200))
        .unwrap();
    let producer = store.producer().unwrap();
    write(&producer.begin().unwrap(), "t", 0, "aborted");
    let open = producer.begin().unwrap();
    write(&open, "t", 0, "open");
    producer.send_all([Record::to("t").value("plain")]).unwrap();
    let full = disk.kill();
    full.set_capacity(Some(0));
    let store = manual(&clock).disk(&full).open(DIR).unwrap();
    assert!(store.topic("t").unwrap().partition(0).unwrap_err().is_retriable());
    full.set_capacity(None);
    clock.advance(Duration::from_secs(2));
    store.maintain().unwrap();
    assert_eq!(committed(&store, "t"), [["plain"]]);
}

#[test]
fn a_decision_that_cannot_be_synced_is_in_doubt_until_its_partition_is_recovered() {
    let (mut kept, mut lost) = (0, 0);
    for seed in 0..40 {
        let (disk, clock) = (SimDisk::new(seed), ManualClock::new(NOW_MS));
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        for topic in ["t", "in"] {
            store.create_topic(topic, TopicConfig::default()).unwrap();
        }
        let producer = store.producer().unwrap();
        producer.send_all(["1", "2"].map(|value| Record::to("in").value(value))).unwrap();
        let mut consumer = member(&store);
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
        consumer.commit().unwrap();
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
        let txn = producer.begin().unwrap();
        txn.send(Record::to("t").value("v")).unwrap().wait().unwrap();
        txn.commit_offsets(&consumer).unwrap();
        // The first sync is that of the offsets, the second one that of the decision.
        disk.fail_nth(FaultOp::SyncData, 2, FaultKind::Io, false);
        let doubt = txn.commit().unwrap_err();
        assert!(matches!(doubt.kind(), ErrorKind::TransactionInDoubt { .. }), "{doubt}");
        assert_eq!(committed(&store, "t"), vec![Vec::<String>::new()]);
        assert!(consumer.committed([("in", 0)]).is_err(), "the offset is in doubt, too");
        store.recover("__transaction_state", 0).unwrap();
        let is_there = committed(&store, "t") == [["v"]];
        let told = consumer.committed([("in", 0)]).unwrap().remove(0).unwrap().offset;
        assert_eq!(told, if is_there { 2 } else { 1 });
        assert_eq!(store.transactions().unwrap(), []);
        *(if is_there { &mut kept } else { &mut lost }) += 1;
    }
    assert!(kept > 0 || lost > 0);
}

#[test]
fn the_decisions_are_not_read_again_for_each_transaction_in_doubt() {
    let [few, many] = [2, 30].map(|count| {
        let disk = SimDisk::new(1);
        let store = manual(&ManualClock::new(NOW_MS)).disk(&disk).open(DIR).unwrap();
        store.create_topic("t", TopicConfig::default()).unwrap();
        let producer = store.producer().unwrap();
        let mut open: Vec<_> = (0..32).map(|_| producer.begin().unwrap()).collect();
        open.iter().for_each(|txn| write(txn, "t", 0, "v"));
        open.pop().unwrap().commit().unwrap();
        producer.send_all([Record::to("t").value("plain")]).unwrap();
        disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
        for txn in open.drain(..count) {
            let doubt = txn.commit().unwrap_err();
            assert!(matches!(doubt.kind(), ErrorKind::TransactionInDoubt { .. }), "{doubt}");
        }
        let before = disk.counts().reads;
        store.recover("__transaction_state", 0).unwrap();
        let reads = disk.counts().reads - before;
        assert_eq!(store.transactions().unwrap().len(), open.len());
        reads
    });
    assert!(many < 2 * few, "{many} reads instead of {few}");
}

#[test]
fn a_partition_that_is_opened_again_keeps_the_outcome_of_transactions() {
    for seed in 0..20 {
        let (disk, clock) = (SimDisk::new(seed), ManualClock::new(NOW_MS));
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
        let producer = store.producer().unwrap();
        let (done, aborted, open) =
            (producer.begin().unwrap(), producer.begin().unwrap(), producer.begin().unwrap());
        for (txn, value) in [(&done, "done"), (&aborted, "aborted"), (&open, "open")] {
            (0..2).for_each(|p| write(txn, "t", p, value));
        }
        done.commit().unwrap();
        aborted.abort().unwrap();
        // The markers are not synced yet, and this sync fails.
        disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
        assert!(producer.send(Record::to("t").partition(0).value("plain")).unwrap().wait().is_err());
        store.recover("t", 0).unwrap();
        assert!(open.commit().is_err());
        let found = committed(&store, "t");
        assert_eq!((found[0][0].as_str(), found[1].as_slice()), ("done", ["done".to_owned()].as_slice()));
        assert!(found[0].len() <= 2 && store.transactions().unwrap().is_empty(), "{found:?}");
    }
}

#[test]
fn a_checkpoint_has_whole_transactions_only() {
    let seed = seed();
    let disk = SimDisk::in_memory();
    let store = Store::options().disk(&disk).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default().partitions(4).segment_bytes(20_000)).unwrap();
    // Another process can make the copies, too.
    let beside = Store::options().disk(&disk).open_read_only(DIR).unwrap();
    let (stop, commits) = (AtomicBool::new(false), AtomicUsize::new(0));
    // Without a limit the store would grow exponentially, because a larger one takes longer to check.
    let limit = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for thread in 0..2 {
            let (store, stop, commits, limit) = (&store, &stop, &commits, &limit);
            scope.spawn(move || {
                let mut random = Random(seed + thread);
                let producer = store.producer().unwrap();
                while !stop.load(Ordering::SeqCst) {
                    if commits.load(Ordering::SeqCst) >= limit.load(Ordering::SeqCst) {
                        std::thread::yield_now();
                        continue;
                    }
                    let txn = producer.begin().unwrap();
                    let value = random.next().to_string();
                    for p in 0..4 {
                        write(&txn, "t", p, &value);
                    }
                    if random.one_in(4) {
                        drop(txn)
                    } else {
                        txn.commit().unwrap()
                    }
                    commits.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        let whole = |store: &Store| {
            let found = committed(store, "t");
            let sets: Vec<BTreeSet<&String>> = found.iter().map(|values| values.iter().collect()).collect();
            (sets.iter().all(|set| *set == sets[0]), found[0].len())
        };
        let _stop = StopAtEnd(&stop);
        let mut before = 0;
        for i in 0..if soak() { 200 } else { common::plain_or(3, 8) } {
            let until = commits.load(Ordering::SeqCst) + 5;
            limit.store(until + 500, Ordering::SeqCst);
            while commits.load(Ordering::SeqCst) < until {
                std::thread::yield_now();
            }
            // Every other copy is an update of the first one.
            let dir = if i % 2 == 0 { "/copy".to_owned() } else { format!("/copy-{i}") };
            let source = if i % 4 < 2 { &store } else { &beside };
            source.checkpoint(&dir).unwrap();
            if i % 2 == 1 {
                let copy = Store::options().disk(&disk).open(&dir).unwrap();
                let (is_whole, count) = whole(&copy);
                assert!(is_whole && count >= before, "checkpoint {i}: {count} after {before}");
                assert_eq!(copy.transactions().unwrap(), [], "checkpoint {i}");
                before = count;
                copy.close().unwrap();
            }
        }
    });
}

#[test]
fn one_poll_returns_a_transaction_from_all_partitions_or_from_none() {
    let (disk, commits) = (SimDisk::in_memory(), if soak() { 20_000 } else { 300 });
    let store = Store::options().disk(&disk).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default().partitions(4)).unwrap();
    let beside = Store::options().disk(&disk).open_read_only(DIR).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let producer = store.producer().unwrap();
            for number in 0..commits {
                let txn = producer.begin().unwrap();
                (0..4).for_each(|p| send(&txn, "t", p, &number.to_string()));
                txn.commit().unwrap();
            }
        });
        for reader in [&store, &beside] {
            scope.spawn(move || {
                let config = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
                let mut consumer = reader.consumer_with(config.max_poll_records(1_000_000)).unwrap();
                consumer.assign_all(["t"]).unwrap();
                consumer.seek_to_beginning().unwrap();
                let mut seen = 0;
                while seen < commits {
                    let records = consumer.poll(Duration::from_secs(60)).unwrap();
                    assert!(!records.is_empty(), "only {seen} of {commits} transactions");
                    let mut parts: BTreeMap<&[u8], usize> = BTreeMap::new();
                    records.iter().for_each(|r| *parts.entry(r.value().unwrap()).or_default() += 1);
                    assert!(parts.values().all(|count| *count == 4), "a part of a transaction: {parts:?}");
                    seen += parts.len();
                }
            });
        }
    });
}

#[test]
fn a_consumer_can_go_back_to_what_its_group_has_committed() {
    let store = Store::in_memory().unwrap();
    store.create_topic("in", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let mut consumer = store.group("g").consumer_with(latest()).unwrap();
    producer.send(Record::to("in").value("before the group")).unwrap().wait().unwrap();
    consumer.subscribe(["in"]).unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
    producer.send(Record::to("in").value("v")).unwrap().wait().unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
    // Nothing is committed, and the group began at the end of the topic.
    consumer.seek_to_committed().unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
    consumer.commit().unwrap();
    for attempt in 0..2 {
        producer.send(Record::to("in").value("w")).unwrap().wait().unwrap();
        let txn = producer.begin().unwrap();
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), attempt + 1);
        txn.commit_offsets(&consumer).unwrap();
        txn.abort().unwrap();
        consumer.seek_to_committed().unwrap();
        assert_eq!(consumer.position("in", 0).unwrap(), 2);
    }
    assert!(matches!(
        store.consumer_with(latest()).unwrap().seek_to_committed().unwrap_err().kind(),
        ErrorKind::NoGroup
    ));
}

/// Stops the threads of a test, also if it fails.
struct StopAtEnd<'s>(&'s AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn offsets_can_be_committed_on_behalf_of_a_consumer_in_another_thread() {
    let store = Store::in_memory().unwrap();
    for topic in ["in", "out"] {
        store.create_topic(topic, TopicConfig::default()).unwrap();
    }
    let producer = store.producer().unwrap();
    producer.send_all(["1", "2", "3"].map(|value| Record::to("in").value(value))).unwrap();
    let mut consumer = member(&store);
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
    let metadata = consumer.group_metadata().unwrap();
    assert_eq!(metadata.group_id(), "g");
    let commit = |offset: i64| {
        std::thread::scope(|scope| {
            let commit = || {
                let txn = producer.begin()?;
                send(&txn, "out", 0, "x");
                txn.commit_offsets_of(&metadata, [("in", 0, offset - 1)])?;
                txn.commit_offsets_of(&metadata, [("in", 0, offset)])?;
                txn.commit()
            };
            scope.spawn(commit).join().unwrap()
        })
    };
    commit(2).unwrap();
    assert_eq!(consumer.committed([("in", 0)]).unwrap()[0].as_ref().unwrap().offset, 2);
    assert!(matches!(commit(4).unwrap_err().kind(), ErrorKind::OffsetOutOfRange { .. }));
    drop(consumer);
    assert!(matches!(commit(3).unwrap_err().kind(), ErrorKind::RemovedFromGroup { .. }));
    assert_eq!(committed(&store, "out"), [["x"]]);
}

#[test]
fn transactional_pools_process_each_record_once_despite_errors_rebalances_and_power_cuts() {
    const RECORDS: usize = 200;
    let seed = seed();
    let mut disk = SimDisk::new(seed);
    for round in 0..4 {
        let store = Store::options().disk(&disk).open(DIR).unwrap();
        if round == 0 {
            store.create_topic("in", TopicConfig::default().partitions(4)).unwrap();
            store.create_topic("out", TopicConfig::default().partitions(2)).unwrap();
            let numbers: Vec<String> = (0..RECORDS).map(|n| n.to_string()).collect();
            let records = numbers.iter().map(|n| Record::to("in").key(n).value(n));
            store.producer().unwrap().send_all(records).unwrap();
        }
        let attempts = Arc::new(AtomicUsize::new(0));
        let start = || {
            let group = store.group("g").from_beginning();
            let mut consumer = group.consumer().unwrap();
            consumer.subscribe(["in"]).unwrap();
            let config = PoolConfig::default()
                .threads(2)
                .retries(u32::MAX)
                .retry_backoff(Duration::from_millis(1))
                .breaker_failures(0);
            let attempts = Arc::clone(&attempts);
            let handler = move |record: RecordRef<'_>, txn: &Transaction| {
                txn.send(Record::to("out").key(record.key().unwrap()).value(record.value().unwrap()))?;
                match attempts.fetch_add(1, Ordering::SeqCst) % 5 {
                    0 => Err("this attempt fails after it has sent its result".into()),
                    _ => Ok(()),
                }
            };
            group.run_transactional_with(consumer, config, handler).unwrap()
        };
        let first = start();
        if round == 3 {
            assert!(first.wait_caught_up(Duration::from_secs(60)).unwrap(), "{}", first.progress());
            first.stop().unwrap();
            let mut numbers: Vec<usize> =
                committed(&store, "out").into_iter().flatten().map(|n| n.parse().unwrap()).collect();
            numbers.sort_unstable();
            assert_eq!(numbers, (0..RECORDS).collect::<Vec<_>>());
            return;
        }
        // The second pool takes over partitions of the first one.
        let second = start();
        while attempts.load(Ordering::SeqCst) < 30 {
            std::thread::yield_now();
        }
        let crashed = disk.crash(seed + round);
        second.stop().unwrap();
        first.stop().unwrap();
        store.close().unwrap();
        disk = crashed;
    }
}

// ───────── crashes

/// A transaction of a run.
#[derive(Clone, Debug, Default)]
struct Sent {
    /// The number of records in each partition.
    records: BTreeMap<i32, usize>,
    /// The position that it commits.
    position: Option<i64>,
    /// The numbers of disk operations when the commit began, and when it had succeeded.
    commit: Option<(u64, Option<u64>)>,
}

struct Run {
    disk: SimDisk,
    clock: ManualClock,
    durability: Durability,
    sent: Vec<Sent>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let durability = if seed.is_multiple_of(3) { Durability::PageCache } else { Durability::Disk };
        Run { disk: SimDisk::new(seed), clock: ManualClock::new(NOW_MS), durability, sent: Vec::new() }
    }

    fn open(&self, disk: &SimDisk) -> Store {
        manual(&self.clock).disk(disk).open(DIR).unwrap_or_else(|error| panic!("does not open: {error}"))
    }

    fn producer(store: &Store, name: &str) -> Producer {
        let config = ProducerConfig::default().producer_name(name).batch_size(300).linger(Duration::ZERO);
        store.producer_with(config).unwrap()
    }

    /// Runs random transactions of two producers. Returns the number of disk operations before the first one.
    fn go(&mut self, seed: u64, steps: usize) -> u64 {
        let mut random = Random(seed);
        let store = self.open(&self.disk);
        let config = TopicConfig::default().partitions(3).segment_bytes(4_000).durability(self.durability);
        store.create_topic("t", config).unwrap();
        store.create_topic("in", TopicConfig::default()).unwrap();
        let plain = store.producer().unwrap();
        plain.send_all((0..steps).map(|_| Record::to("in").value("v"))).unwrap();
        let mut consumer = member(&store);
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
        consumer.commit().unwrap();
        let mut producers = ["a", "b"].map(|name| Run::producer(&store, name));
        self.disk.record_states(true);
        let begun = self.disk.op_count();
        let mut open: Vec<(usize, Transaction)> = Vec::new();
        for _ in 0..steps {
            if open.len() < 3 && !random.one_in(3) {
                let producer = &producers[random.below(2) as usize];
                open.push((self.sent.len(), producer.begin().unwrap()));
                self.sent.push(Sent::default());
            }
            if random.one_in(25) {
                // This aborts the transactions of the old producer.
                let which = random.below(2) as usize;
                producers[which] = Run::producer(&store, ["a", "b"][which]);
            }
            self.clock.advance(Duration::from_millis(random.below(400)));
            if random.one_in(30) {
                // All open transactions time out.
                self.clock.advance(Duration::from_secs(61));
            }
            if random.one_in(2) {
                store.maintain().unwrap();
            }
            if open.is_empty() {
                continue;
            }
            let at = random.below(open.len() as u64) as usize;
            let (number, txn) = &open[at];
            for _ in 0..random.below(6) {
                let p = random.below(3) as i32;
                let value = format!("{number} {}", "x".repeat(random.below(200) as usize));
                let Ok(delivery) = txn.send(Record::to("t").partition(p).value(&value)) else { continue };
                if random.one_in(8) {
                    let _ = delivery.wait();
                }
                *self.sent[*number].records.entry(p).or_default() += 1;
            }
            match random.below(6) {
                0 => drop(open.swap_remove(at)),
                1..4 => self.commit(open.swap_remove(at), &mut consumer, &mut random),
                _ => {}
            }
        }
        // A dead process does nothing any more, so nothing is dropped here.
        std::mem::forget((open, consumer, producers, plain, store));
        begun
    }

    fn commit(&mut self, (number, txn): (usize, Transaction), consumer: &mut Consumer, random: &mut Random) {
        let sent = &mut self.sent[number];
        let has_records = !sent.records.is_empty();
        if has_records && random.one_in(2) && consumer.poll(Duration::ZERO).unwrap().iter().count() > 0 {
            let position = consumer.position("in", 0).unwrap();
            sent.position = txn.commit_offsets(consumer).is_ok().then_some(position);
        }
        let before = self.disk.op_count();
        // If it was aborted by somebody else, it must not be there.
        if txn.commit().is_ok() {
            sent.commit = Some((before, Some(self.disk.op_count())));
        }
    }

    /// The transactions that a store has. Panics if it has a part of one.
    fn found(&self, store: &Store) -> BTreeSet<usize> {
        let mut found: BTreeMap<usize, BTreeMap<i32, usize>> = BTreeMap::new();
        for (p, values) in (0..).zip(committed(store, "t")) {
            for value in values {
                let number = value.split(' ').next().unwrap().parse().unwrap();
                *found.entry(number).or_default().entry(p).or_default() += 1;
            }
        }
        for (number, records) in &found {
            assert_eq!(*records, self.sent[*number].records, "a part of transaction {number}");
        }
        found.into_keys().collect()
    }

    /// Checks a disk after a crash behind `op` operations. A program that only reads it must see the same as one that
    /// recovers it afterwards.
    fn survives(&self, disk: &SimDisk, op: u64) {
        let beside = manual(&self.clock).disk(disk).open_read_only(DIR).unwrap();
        let shown = self.found(&beside);
        let told_beside = beside.group("g").committed().unwrap()[0].1.offset;
        drop(beside);
        let store = self.open(disk);
        let found = self.found(&store);
        assert_eq!(shown, found, "a read-only store shows other transactions");
        for (number, sent) in self.sent.iter().enumerate().filter(|(_, sent)| !sent.records.is_empty()) {
            let (may, must) = match sent.commit {
                Some((begun, ended)) => (begun < op, ended.is_some_and(|ended| ended <= op)),
                None => (false, false),
            };
            assert!(!must || found.contains(&number), "transaction {number} is lost: {sent:?}");
            assert!(may || !found.contains(&number), "transaction {number} was not committed: {sent:?}");
        }
        assert_eq!(store.transactions().unwrap(), [], "readers would wait for ever");
        let positions = found.iter().filter_map(|number| self.sent[*number].position);
        let told = store.group("g").committed().unwrap()[0].1.offset;
        assert_eq!(told, positions.max().unwrap_or(1), "the offset does not belong to the records");
        assert_eq!(told_beside, told, "a read-only store shows another offset");
        let producer = Run::producer(&store, "a");
        for _ in 0..2 {
            let txn = producer.begin().unwrap();
            (0..3).for_each(|p| send(&txn, "t", p, "end"));
            txn.commit().unwrap();
        }
        let after = disk.crash(op);
        drop((producer, store));
        let store = self.open(&after);
        assert!(
            committed(&store, "t").iter().all(|values| values.iter().filter(|v| *v == "end").count() == 2)
        );
    }

    /// Cuts the power during the recovery.
    fn survives_twice(&self, disk: &SimDisk, op: u64, seed: u64) -> usize {
        let disk = disk.crash(seed);
        disk.record_states(true);
        let store = self.open(&disk);
        let points = disk.crash_points();
        disk.record_states(false);
        drop(store);
        let states: Vec<SimDisk> = points.iter().flat_map(|point| point.states(3, seed)).collect();
        states.iter().for_each(|disk| self.survives(disk, op));
        states.len()
    }
}

/// Checks up to `limit` disk states at every operation of a run. Returns the number of states.
fn crash_everywhere(seed: u64, steps: usize, limit: usize) -> usize {
    let mut run = Run::new(seed);
    let begun = run.go(seed, steps);
    let points: Vec<CrashPoint> = run.disk.crash_points();
    run.disk.record_states(false);
    let points = common::sample(points.into_iter().filter(|point| point.op() >= begun), 10);
    let different = different_states(&points, limit, seed, |point| point.op());
    let states = AtomicUsize::new(0);
    in_parallel(points.len(), |i| {
        let point = &points[i];
        let crashed = point.states(limit, seed).enumerate().filter(|(n, _)| different[i].contains(n));
        for (n, disk) in crashed.chain([(limit, point.killed(seed))]) {
            let which = || format!("seed {seed}, crash after operation {}, state {n}", point.op());
            let more = telling(which, || {
                let more = if (point.op() + n as u64).is_multiple_of(97) {
                    run.survives_twice(&disk, point.op(), seed)
                } else {
                    0
                };
                run.survives(&disk, point.op());
                more
            });
            states.fetch_add(1 + more, Ordering::Relaxed);
        }
    });
    let commits = run.sent.iter().filter(|sent| sent.commit.is_some()).count();
    eprintln!("seed {seed}: {states:?} states, {commits} of {} transactions committed", run.sent.len());
    states.into_inner()
}

#[test]
fn no_crash_leaves_a_part_of_a_transaction_or_loses_a_committed_one() {
    let seed = seed();
    let (runs, steps, limit) = if soak() { (20, 60, 12) } else { (1, 16, 1) };
    let states: usize = (seed..seed + runs).map(|seed| crash_everywhere(seed, steps, limit)).sum();
    assert!(states > crate::common::fewer(common::cases(20, 50)), "only {states}");
}

#[test]
fn any_text_is_a_transactional_id_and_fences_only_itself() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let open = |id: &str| store.producer_with(ProducerConfig::default().transactional_id(id));
    let long = "x".repeat(300);
    let ids = ["a_b", "a b", "a/b", "a#1", "..", "zähler\n", &long, &format!("{long}y")];
    let producers = ids.map(|id| open(id).unwrap());
    for (id, producer) in ids.iter().zip(&producers) {
        let transaction = producer.begin().unwrap();
        transaction.send(Record::to("t").value(id)).unwrap();
        transaction.commit().unwrap();
        open(id).unwrap();
        assert!(matches!(producer.begin().unwrap_err().kind(), ErrorKind::ProducerFenced { .. }), "{id}");
    }
    assert!(open("").is_err());
    // Stores have these names in their files.
    let named = |name| ProducerConfig::default().producer_name(name);
    assert_eq!(ProducerConfig::default().transactional_id("a_b"), named("a_b"));
    assert_eq!(
        ProducerConfig::from_properties([("transactional.id", "a b")]).unwrap(),
        named("a_b.6d8e7602ba4478c415d67d5b9a1d812e")
    );
}

#[test]
fn a_marker_is_synced_within_10_ms() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(NOW_MS));
    let store = manual(&clock).disk(&disk).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let txn = producer.begin().unwrap();
    write(&txn, "t", 0, "v");
    txn.commit().unwrap();
    clock.advance(Duration::from_millis(10));
    store.maintain().unwrap();
    let log = |disk: &SimDisk| disk.read_file(format!("{DIR}/t-0/{:020}.log", 0)).unwrap();
    assert!((0..20).all(|seed| log(&disk.crash(seed)) == log(&disk)));
}

#[test]
fn a_transaction_puts_no_marker_into_a_later_topic_with_the_name_of_a_deleted_one() {
    for commits in [true, false] {
        let store = manual(&ManualClock::new(NOW_MS)).disk(&SimDisk::new(1)).open(DIR).unwrap();
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        let txn = store.producer().unwrap().begin().unwrap();
        write(&txn, "t", 0, "deleted");
        store.delete_topic("t").unwrap();
        let later = store.create_topic("t", TopicConfig::keep_all()).unwrap();
        // Whether it can still be committed does not matter to the later topic.
        let _ = if commits { txn.commit() } else { txn.abort() };
        assert_eq!(later.partition(0).unwrap().try_log_end_offset().unwrap(), 0);
    }
}
