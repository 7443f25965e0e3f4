//! No record is skipped or handled twice when partitions move, come back or are added, or when a position cannot be
//! loaded.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::groups::RebalanceListener;
use logstead::testing::SimDisk;
use logstead::{
    AutoOffsetReset, Consumer, ConsumerConfig, ErrorKind, Record, Result, Store, TopicConfig, TopicPartition,
    Transaction,
};

use crate::common::{latest, manual};

/// A store without threads, with the topics `t` and `out`.
struct Bench {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Bench {
    /// Each partition of `t` gets this number of records.
    fn new(partitions: i32, records: usize) -> Bench {
        let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_800_000_000_000));
        let store = manual(&clock).disk(&disk).open("/s").unwrap();
        store.create_topic("t", TopicConfig::keep_all().partitions(partitions as u32)).unwrap();
        store.create_topic("out", TopicConfig::keep_all()).unwrap();
        let bench = Bench { disk, clock, store };
        (0..partitions).for_each(|partition| bench.send(partition, records));
        bench
    }

    fn send(&self, partition: i32, count: usize) {
        let records = (0..count).map(|_| Record::to("t").partition(partition).value("v"));
        self.store.producer().unwrap().send_all(records).unwrap();
    }

    fn member_with(&self, config: ConsumerConfig) -> Consumer {
        let mut consumer = self.store.group("g").consumer_with(config).unwrap();
        consumer.subscribe(["t"]).unwrap();
        consumer
    }

    fn member(&self) -> Consumer {
        self.member_with(ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest))
    }

    /// Begins a transaction with one result.
    fn begin(&self) -> Transaction {
        let txn = self.store.producer().unwrap().begin().unwrap();
        txn.send(Record::to("out").value("result")).unwrap();
        txn
    }

    /// Another member takes a partition from `owner`, and commits its records.
    fn take_from(&self, owner: &mut Consumer) -> Consumer {
        let mut other = self.member();
        poll(&mut other);
        poll(owner);
        poll(&mut other);
        assert_eq!(other.assignment().collect::<Vec<_>>(), [("t", 1)]);
        other.commit().unwrap();
        other
    }
}

fn poll(consumer: &mut Consumer) -> Vec<(i32, i64)> {
    let records = consumer.poll(Duration::ZERO).unwrap();
    let mut all: Vec<_> = records.iter().map(|record| (record.partition(), record.offset())).collect();
    all.sort_unstable();
    all
}

// ───────── listeners

/// Loads the position 3, unless `failures` has a way to fail first. It notes its calls.
#[derive(Clone, Default)]
struct Database {
    failures: Arc<Mutex<Vec<&'static str>>>,
    calls: Arc<Mutex<Vec<String>>>,
}

impl Database {
    fn answer(&self, call: &str, partitions: &[TopicPartition]) -> Result<()> {
        let numbers = Vec::from_iter(partitions.iter().map(|at| at.partition));
        self.calls.lock().unwrap().push(format!("{call} {numbers:?}"));
        let failure = self.failures.lock().unwrap().pop();
        assert_ne!(failure, Some("panic"));
        failure.map_or(Ok(()), |_| Err(ErrorKind::Closed.into()))
    }
}

impl RebalanceListener for Database {
    fn assigned(&mut self, consumer: &mut Consumer, partitions: &[TopicPartition]) -> Result<()> {
        self.answer("assigned", partitions)?;
        partitions.iter().try_for_each(|at| consumer.seek(&at.topic, at.partition, 3))
    }

    fn revoked(&mut self, _: &mut Consumer, partitions: &[TopicPartition]) -> Result<()> {
        self.answer("revoked", partitions)
    }
}

fn fails(consumer: &mut Consumer) -> bool {
    !matches!(catch_unwind(AssertUnwindSafe(|| consumer.poll(Duration::ZERO))), Ok(Ok(_)))
}

#[test]
fn nothing_is_read_until_the_listener_has_accepted_the_partitions() {
    for reset in [AutoOffsetReset::Earliest, AutoOffsetReset::Latest] {
        let (bench, database) = (Bench::new(1, 5), Database::default());
        database.failures.lock().unwrap().extend(["error", "panic", "error"]);
        let mut consumer = bench.member_with(ConsumerConfig::default().auto_offset_reset(reset));
        consumer.on_rebalance(database.clone());
        for _ in 0..3 {
            assert!(fails(&mut consumer));
            assert!(!consumer.is_caught_up().unwrap());
        }
        assert_eq!((poll(&mut consumer), poll(&mut consumer)), (vec![(0, 3), (0, 4)], vec![]));
        assert_eq!(*database.calls.lock().unwrap(), ["assigned [0]"; 4]);
    }
}

#[test]
fn a_listener_is_not_asked_to_give_back_what_it_has_not_accepted() {
    let (bench, database) = (Bench::new(2, 4), Database::default());
    database.failures.lock().unwrap().extend(["error"; 2]);
    let mut consumer = bench.member();
    consumer.on_rebalance(database.clone());
    assert!(fails(&mut consumer));
    let mut other = bench.member();
    poll(&mut other);
    assert!(fails(&mut consumer));
    assert_eq!(poll(&mut other).len(), 4, "a failing listener does not keep a partition from others");
    consumer.close().unwrap();
    assert_eq!(*database.calls.lock().unwrap(), ["assigned [0, 1]", "assigned [0]"]);
}

#[test]
fn lost_partitions_are_gone_even_if_the_listener_panics() {
    let (bench, database) = (Bench::new(1, 4), Database::default());
    let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest);
    let mut consumer = bench.member_with(config.max_poll_interval(Duration::from_secs(300)));
    consumer.on_rebalance(database.clone());
    poll(&mut consumer);
    bench.clock.advance(Duration::from_secs(301));
    database.failures.lock().unwrap().push("panic");
    assert!(fails(&mut consumer));
    assert_eq!(consumer.assignment().count(), 0);
    assert_eq!((poll(&mut consumer), consumer.assignment().count()), (vec![(0, 3)], 1));
}

// ───────── transactions

#[test]
fn a_transaction_is_refused_if_another_member_has_had_its_records() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Offsets {
        PositionsBefore,
        PositionsAfter,
        NamedBefore,
        NamedAfter,
        InLaterTransaction,
    }
    use Offsets::*;
    let ways = [PositionsBefore, PositionsAfter, NamedBefore, NamedAfter, InLaterTransaction];
    // With no newer record, the other member commits the very offset that the transaction has.
    for (way, comes_back, newer) in ways.into_iter().flat_map(|way| [0, 1, 2, 3].map(|n| (way, n > 1, n % 2)))
    {
        let bench = Bench::new(2, 1);
        let mut slow = bench.member();
        assert_eq!(poll(&mut slow), [(0, 0), (1, 0)]);
        let (mut txn, member) = (bench.begin(), slow.group_metadata().unwrap());
        match way {
            PositionsBefore => txn.commit_offsets(&slow).unwrap(),
            NamedBefore => txn.commit_offsets_of(&member, [("t", 1, 1)]).unwrap(),
            _ => {}
        }
        bench.send(1, newer);
        let other = bench.take_from(&mut slow);
        if comes_back {
            other.close().unwrap();
            poll(&mut slow);
        }
        // A program that ignores this error cannot commit its results either.
        let _ = match way {
            PositionsAfter => txn.commit_offsets(&slow),
            NamedAfter => txn.commit_offsets_of(&slow.group_metadata().unwrap(), [("t", 1, 1)]),
            InLaterTransaction => {
                txn = bench.begin();
                txn.commit_offsets_of(&member, [("t", 1, 1)])
            }
            _ => Ok(()),
        };
        let refused = txn.commit().expect_err(&format!("{way:?} {comes_back} {newer}"));
        assert!(matches!(refused.kind(), ErrorKind::NotOwner { partition: 1, .. }), "{refused}");
        assert_eq!(slow.committed([("t", 1)]).unwrap()[0].as_ref().unwrap().offset, 1 + newer as i64);
    }
}

#[test]
fn a_rebalance_does_not_refuse_transactions_whose_records_nobody_else_has_had() {
    let bench = Bench::new(2, 1);
    let mut consumer = bench.member();
    poll(&mut consumer);
    consumer.commit().unwrap();
    // It is begun before the poll that gives back a partition with nothing left to commit.
    let txn = bench.begin();
    bench.take_from(&mut consumer).close().unwrap();
    txn.commit_offsets(&consumer).unwrap();
    txn.commit().unwrap();

    bench.send(1, 1);
    assert_eq!(poll(&mut consumer), [(1, 1)]);
    let (txn, kept) = (bench.begin(), consumer.group_metadata().unwrap());
    let mut other = bench.member();
    poll(&mut other);
    poll(&mut consumer);
    txn.commit_offsets_of(&kept, [("t", 0, 1)]).unwrap();
    txn.commit().unwrap();
    // The partition comes back with its record, and the program still uses the first metadata.
    other.close().unwrap();
    assert_eq!(poll(&mut consumer), [(1, 1)]);
    let txn = bench.begin();
    txn.commit_offsets_of(&kept, [("t", 1, 2)]).unwrap();
    txn.commit().unwrap();
}

#[test]
fn the_input_of_a_transaction_that_timed_out_is_read_again() {
    let bench = Bench::new(1, 2);
    let mut consumer = bench.member();
    let (records, txn) = (poll(&mut consumer), bench.begin());
    txn.send(Record::to("out").value("result")).unwrap().wait().unwrap();
    bench.clock.advance(Duration::from_secs(61));
    bench.store.maintain().unwrap();
    let aborted = txn.commit_offsets(&consumer).unwrap_err();
    assert!(aborted.to_string().contains("poll again"), "{aborted}");
    drop(txn);
    assert_eq!(poll(&mut consumer), records);
}

#[test]
fn a_consumer_that_could_not_go_back_neither_reads_on_nor_commits() {
    let mut bench = Bench::new(1, 4);
    let group = bench.store.group("g");
    group.commit_offsets([("t", 0, 1)]).unwrap();
    bench.store.group("other").commit_offsets([("t", 0, 1)]).unwrap();
    let (disk, path) =
        (bench.disk.kill(), std::path::Path::new("/s/__consumer_offsets-0/00000000000000000000.log"));
    let mut bytes = disk.read_file(path).unwrap();
    bytes[70] ^= 1;
    disk.write_file(path, &bytes).unwrap();
    bench.store = manual(&bench.clock).disk(&disk).open("/s").unwrap();
    let unknown = bench.store.group("g").lag().unwrap_err().to_string();
    assert!(unknown.starts_with("the committed offsets of group \"g\" are unknown"), "{unknown}");

    let mut consumer = bench.store.group("g").consumer().unwrap();
    consumer.assign([("t", 0)]).unwrap();
    consumer.seek("t", 0, 1).unwrap();
    assert_eq!(poll(&mut consumer).len(), 3);
    assert!(consumer.seek_to_committed().is_err());
    consumer.commit().unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap_err().is_corrupt());
    bench.store.group("g").commit_offsets([("t", 0, 2)]).unwrap();
    assert_eq!(poll(&mut consumer), [(0, 2), (0, 3)]);
}

// ───────── added partitions

#[test]
fn a_partition_that_was_added_while_the_group_was_off_is_read_from_its_first_record() {
    for (commits, by_hand, config, expected) in [
        (true, false, ConsumerConfig::default(), &[(0, 1), (1, 0), (1, 1)][..]),
        (false, false, ConsumerConfig::default(), &[(0, 1), (1, 0), (1, 1)]),
        (true, true, ConsumerConfig::default(), &[(0, 1), (1, 0), (1, 1)]),
        (true, false, latest(), &[(0, 1)]),
    ] {
        let mut bench = Bench::new(1, 1);
        let mut first = bench.member_with(latest());
        assert_eq!(poll(&mut first), []);
        if commits {
            first.commit().unwrap();
        }
        first.close().unwrap();
        bench.store.update_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
        bench.send(0, 1);
        bench.send(1, 2);
        bench.store.clone().close().unwrap();
        bench.store = manual(&bench.clock).disk(&bench.disk).open("/s").unwrap();
        assert_eq!(bench.store.group("g").lag_of(["t"]).unwrap().total, 3);
        let mut next = bench.member_with(config);
        if by_hand {
            next.assign_all(["t"]).unwrap();
        }
        assert_eq!(poll(&mut next), expected);
    }
}

#[test]
fn all_members_of_a_new_group_begin_at_the_end() {
    let (bench, database) = (Bench::new(2, 1), Database::default());
    // The first member joins and begins nowhere, so each of the two is the first reader of its partition.
    database.failures.lock().unwrap().push("error");
    let mut members = [0, 1].map(|_| bench.member_with(latest()));
    members[0].on_rebalance(database);
    assert!(fails(&mut members[0]));
    members[0].on_rebalance(Silent);
    for turn in [1, 0, 1, 0] {
        assert_eq!(poll(&mut members[turn]), []);
    }
    assert_eq!(members.map(|member| member.assignment().count()), [1, 1]);
}

struct Silent;

impl RebalanceListener for Silent {}

// ───────── partitions that the program gives up

/// A way in which a consumer stops reading `t`.
type Leave = fn(&mut Consumer) -> Result<()>;

/// Calls `check` with a member that has read two records, for each way to leave.
fn for_each_leaving(config: &ConsumerConfig, check: impl Fn(&Bench, Consumer, Leave)) {
    let ways: [Leave; 3] = [
        |consumer| consumer.assign([("out", 0)]),
        |consumer| consumer.assign_all(["out"]),
        |consumer| consumer.unsubscribe().and_then(|()| consumer.subscribe(["out"])),
    ];
    for leave in ways {
        let bench = Bench::new(1, 2);
        let mut consumer = bench.member_with(config.clone().auto_offset_reset(AutoOffsetReset::Earliest));
        assert_eq!(poll(&mut consumer).len(), 2);
        check(&bench, consumer, leave);
    }
}

#[test]
fn a_transaction_does_not_commit_results_without_the_offsets_of_a_partition_that_was_given_up() {
    for_each_leaving(&ConsumerConfig::default(), |bench, mut consumer, leave| {
        let txn = bench.begin();
        leave(&mut consumer).unwrap();
        assert!(matches!(txn.commit_offsets(&consumer).unwrap_err().kind(), ErrorKind::NotOwner { .. }));
        assert!(txn.commit().is_err());
    });
}

#[test]
fn one_transaction_commits_partitions_that_are_assigned_one_after_the_other() {
    let bench = Bench::new(2, 2);
    let (mut consumer, txn) = (bench.member(), bench.begin());
    for partition in 0..2 {
        consumer.assign([("t", partition)]).unwrap();
        assert_eq!(poll(&mut consumer).len(), 2);
        txn.commit_offsets(&consumer).unwrap();
    }
    txn.commit().unwrap();
    assert_eq!(poll(&mut bench.member()), []);
}

#[test]
fn an_automatic_commit_includes_a_partition_that_is_given_up() {
    for_each_leaving(&ConsumerConfig::default().enable_auto_commit(true), |bench, mut consumer, leave| {
        leave(&mut consumer).unwrap();
        consumer.close().unwrap();
        assert_eq!(poll(&mut bench.member()), []);
    });
}
