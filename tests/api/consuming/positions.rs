//! A consumer's position is right: all ways to commit agree, ends and times depend only on the isolation level, a start
//! belongs to the group, each partition gets its turn, and an error says where to continue.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::groups::{GroupState, ResetTo};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, AutoOffsetReset, Consumer, ConsumerConfig, Durability, ErrorKind, IsolationLevel, Record, Result,
    Store, TopicConfig, Transaction,
};

use crate::common::search::position_of;
use crate::common::{Caller, after_power_cut, latest, manual};
use crate::tasks::Task;

const NOW_MS: u64 = 1_800_000_000_000;

/// A store without threads on a simulated disk, with a topic `t`.
struct Bench {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Bench {
    fn new(partitions: u32) -> Bench {
        let (disk, clock) = (SimDisk::new(1), ManualClock::new(NOW_MS));
        let store = manual(&clock).disk(&disk).open("/s").unwrap();
        store.create_topic("t", TopicConfig::keep_all().partitions(partitions)).unwrap();
        Bench { disk, clock, store }
    }

    fn fill(&self, partition: i32, count: usize) {
        fill(&self.store, "t", partition, count);
    }

    fn grow(&self, partitions: u32) {
        self.store.update_topic("t", TopicConfig::keep_all().partitions(partitions)).unwrap();
    }

    fn create_again(&self) {
        self.store.delete_topic("t").unwrap();
        self.store.create_topic("t", TopicConfig::keep_all()).unwrap();
    }

    fn member(&self, config: ConsumerConfig) -> Consumer {
        let mut consumer = self.store.group("g").consumer_with(config).unwrap();
        consumer.subscribe(["t"]).unwrap();
        consumer
    }

    fn reader(&self, config: ConsumerConfig) -> Consumer {
        let mut consumer = self.store.consumer_with(config).unwrap();
        consumer.assign_all(["t"]).unwrap();
        consumer
    }

    fn begin(&self) -> Transaction {
        self.store.producer().unwrap().begin().unwrap()
    }

    /// Begins a transaction with one record in partition 0.
    fn begin_with(&self, timestamp_ms: i64) -> Transaction {
        let txn = self.begin();
        txn.send(Record::to("t").partition(0).value("v").timestamp_ms(timestamp_ms)).unwrap().wait().unwrap();
        txn
    }

    fn committed(&self) -> Vec<i64> {
        self.store.group("g").committed().unwrap().iter().map(|(_, committed)| committed.offset).collect()
    }
}

fn fill(store: &Store, topic: &str, partition: i32, count: usize) {
    let topic = store.topic(topic).unwrap();
    let records = (0..count).map(|_| Record::to(&topic).value("v"));
    topic.partition(partition).unwrap().append(records, None, Acks::All).unwrap();
}

fn earliest() -> ConsumerConfig {
    ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest)
}

fn committed_only() -> ConsumerConfig {
    ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted)
}

fn poll(consumer: &mut Consumer) -> Vec<(i32, i64)> {
    let records = consumer.poll(Duration::ZERO).unwrap();
    let partitions: BTreeSet<_> = records.iter().map(|record| (record.topic(), record.partition())).collect();
    let groups = records.by_partition().filter_map(|(_, _, mut records)| records.next());
    assert_eq!(groups.count(), partitions.len(), "the records of a partition are together");
    records.iter().map(|record| (record.partition(), record.offset())).collect()
}

#[track_caller]
fn refusal(result: Result<()>) -> String {
    format!("{:#?}", result.unwrap_err()).split(' ').next().unwrap().to_owned()
}

// ───────── commits

type Way = fn(&Bench, &mut Consumer) -> Result<()>;

/// The ways to commit the position of a consumer.
const OF_POSITIONS: [Way; 3] = [
    |_, consumer| consumer.commit(),
    |_, consumer| consumer.commit_async(),
    |bench, consumer| {
        let txn = bench.begin();
        txn.commit_offsets(consumer)?;
        txn.commit()
    },
];

/// The ways to commit the offset 2 of partition 0 by its name.
const BY_NAME: [Way; 3] = [
    |_, consumer| consumer.commit_offsets([("t", 0, 2)]),
    |_, consumer| consumer.commit_offsets_async([("t", 0, 2)]),
    |bench, consumer| {
        let txn = bench.begin();
        txn.commit_offsets_of(&consumer.group_metadata()?, [("t", 0, 2)])?;
        txn.commit()
    },
];

#[test]
fn the_last_commit_counts_whichever_way_the_one_before_took() {
    let bench = Bench::new(1);
    bench.fill(0, 5);
    let mut consumer = bench.member(earliest());
    poll(&mut consumer);
    for between in OF_POSITIONS.iter().chain(&BY_NAME) {
        for last in OF_POSITIONS {
            consumer.seek("t", 0, 1).unwrap();
            consumer.commit().unwrap();
            consumer.seek("t", 0, 2).unwrap();
            between(&bench, &mut consumer).unwrap();
            assert_eq!(bench.committed(), [2]);
            consumer.seek("t", 0, 1).unwrap();
            last(&bench, &mut consumer).unwrap();
            assert_eq!(bench.committed(), [1]);
        }
    }
}

#[test]
fn positions_that_are_durable_already_are_not_written_again() {
    let bench = Bench::new(3);
    bench.fill(0, 5);
    bench.store.group("g").commit_offsets([("t", 0, 5), ("t", 1, 0), ("t", 2, 0)]).unwrap();
    let mut consumer = bench.member(earliest());
    poll(&mut consumer);
    let offsets = bench.store.topic("__consumer_offsets").unwrap().partition(0).unwrap();
    let before = offsets.try_log_end_offset().unwrap();
    bench.fill(1, 1);
    poll(&mut consumer);
    OF_POSITIONS.iter().for_each(|way| way(&bench, &mut consumer).unwrap());
    assert_eq!((offsets.try_log_end_offset().unwrap(), bench.committed()), (before + 1, vec![5, 1, 0]));
}

#[test]
fn no_commit_gives_a_new_topic_the_offset_of_a_deleted_one() {
    let bench = Bench::new(1);
    bench.fill(0, 2);
    let mut consumer = bench.reader(earliest().group_id("g"));
    assert_eq!(poll(&mut consumer).len(), 2);
    let txn = bench.begin();
    txn.commit_offsets(&consumer).unwrap();
    // This one is not synced when the topic is deleted.
    consumer.commit_async().unwrap();
    bench.create_again();
    bench.fill(0, 5);
    assert_eq!(refusal(txn.commit()), "TopicDeleted");
    OF_POSITIONS.iter().for_each(|way| way(&bench, &mut consumer).unwrap());
    BY_NAME.iter().for_each(|way| assert_eq!(refusal(way(&bench, &mut consumer)), "TopicDeleted"));
    assert_eq!(bench.committed(), [0; 0]);
}

#[test]
fn a_consumer_that_was_removed_from_its_group_commits_in_no_way() {
    let bench = Bench::new(1);
    bench.fill(0, 2);
    let mut consumer = bench.member(earliest().max_poll_interval(Duration::from_secs(1)));
    poll(&mut consumer);
    bench.clock.advance(Duration::from_secs(2));
    for way in OF_POSITIONS.iter().chain(&BY_NAME) {
        assert_eq!(refusal(way(&bench, &mut consumer)), "RemovedFromGroup");
    }
    assert_eq!(refusal(consumer.poll(Duration::ZERO).map(drop)), "RemovedFromGroup");
    for way in OF_POSITIONS.iter().chain(&BY_NAME) {
        assert_eq!(refusal(way(&bench, &mut consumer)), "RemovedFromGroup", "also after it was told");
    }
    assert_eq!(poll(&mut consumer).len(), 2);
    let txn = bench.begin();
    txn.commit_offsets(&consumer).unwrap();
    bench.clock.advance(Duration::from_secs(2));
    assert_eq!(refusal(consumer.poll(Duration::ZERO).map(drop)), "RemovedFromGroup");
    // It joins again and gets the same records, so the transaction would have handled them twice.
    assert_eq!(poll(&mut consumer).len(), 2);
    assert_eq!(refusal(txn.commit_offsets(&consumer)), "NotOwner");
    assert_eq!(refusal(txn.commit()), "NotOwner");
    assert_eq!(bench.committed(), [0; 0]);
}

#[test]
fn one_transaction_commits_the_positions_of_two_members() {
    let bench = Bench::new(2);
    let mut members = [bench.member(earliest()), bench.member(earliest())];
    (0..4).for_each(|turn| drop(poll(&mut members[turn % 2])));
    bench.fill(0, 1);
    bench.fill(1, 2);
    let txn = bench.begin();
    for member in &mut members {
        assert!(!poll(member).is_empty());
        txn.commit_offsets(member).unwrap();
    }
    txn.commit().unwrap();
    assert_eq!(bench.committed(), [1, 2]);
}

#[test]
fn a_seek_after_a_recovery_is_not_taken_back() {
    let bench = Bench::new(1);
    bench.fill(0, 2);
    let mut consumer = bench.reader(earliest());
    poll(&mut consumer);
    bench.store.recover("t", 0).unwrap();
    bench.fill(0, 3);
    consumer.seek("t", 0, 4).unwrap();
    assert_eq!(poll(&mut consumer), [(0, 4)]);
}

#[test]
fn a_position_behind_lost_records_is_not_committed() {
    let bench = Bench::new(1);
    bench.store.delete_topic("t").unwrap();
    bench.store.create_topic("t", TopicConfig::keep_all().durability(Durability::PageCache)).unwrap();
    bench.fill(0, 2);
    let mut consumer = bench.member(earliest());
    assert_eq!(poll(&mut consumer).len(), 2);
    // These records never reach the device.
    bench.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    assert!(bench.store.checkpoint("/copy").is_err());
    bench.store.recover("t", 0).unwrap();
    assert_eq!(consumer.end_offsets([("t", 0)]).unwrap(), [0]);
    bench.fill(0, 2);
    consumer.commit().unwrap();
    assert_eq!(bench.committed(), [0]);
    assert!(!consumer.is_caught_up().unwrap());
    assert_eq!(poll(&mut consumer), [(0, 0), (0, 1)]);
}

// ───────── ends and times

#[test]
fn the_end_is_before_an_open_transaction_for_every_call_that_reads_committed_records() {
    let bench = Bench::new(2);
    bench.fill(0, 3);
    let txn = bench.begin_with(1_000);
    bench.clock.advance(Duration::from_secs(60));
    let recent = AutoOffsetReset::ByDuration(Duration::from_secs(1));
    let mut consumers = [
        bench.reader(committed_only()),
        bench.reader(committed_only().auto_offset_reset(recent)),
        bench.member(latest()),
        bench.reader(committed_only()),
        bench.reader(committed_only()),
        bench.reader(latest()),
    ];
    consumers[3].seek_to_end().unwrap();
    consumers[4].seek_to_time(i64::MAX).unwrap();
    consumers[5].seek("t", 0, 99).unwrap();
    for consumer in &mut consumers {
        assert_eq!(poll(consumer), []);
        assert_eq!(consumer.end_offsets([("t", 0), ("t", 1)]).unwrap(), [3, 0]);
        assert_eq!(consumer.position("t", 0).unwrap(), 3);
    }
    txn.commit().unwrap();
    consumers.iter_mut().for_each(|consumer| assert_eq!(poll(consumer), [(0, 3)]));
}

#[test]
fn a_time_stands_for_the_first_record_that_a_read_returns() {
    let bench = Bench::new(1);
    // The records are at the offsets 0, 2, 4 and 6, and each marker is younger than all of them.
    bench.begin_with(10).commit().unwrap();
    bench.begin_with(30).abort().unwrap();
    bench.begin_with(20).commit().unwrap();
    let _open = bench.begin_with(40);
    let (all, committed) = (IsolationLevel::ReadUncommitted, IsolationLevel::ReadCommitted);
    for (level, time, found, position) in [
        (all, 11, Some((2, 30)), 2),
        (all, 31, Some((6, 40)), 6),
        (all, 41, None, 7),
        (committed, 11, Some((4, 20)), 4),
        (committed, 21, None, 6),
    ] {
        let partition = bench.store.topic("t").unwrap().partition(0).unwrap().isolation_level(level);
        assert_eq!(partition.offset_for_time(time).unwrap(), found);
        let age = AutoOffsetReset::ByDuration(Duration::from_millis(NOW_MS - time as u64));
        let mut consumer =
            bench.reader(ConsumerConfig::default().isolation_level(level).auto_offset_reset(age));
        assert_eq!(consumer.offsets_for_times([("t", 0, time)]).unwrap(), [found]);
        assert_eq!(consumer.position("t", 0).unwrap(), position);
        consumer.seek_to_beginning().unwrap();
        consumer.seek_to_time(time).unwrap();
        assert_eq!(consumer.position("t", 0).unwrap(), position);
        if level == all {
            let plan = bench.store.group("g").plan_reset("t", ResetTo::Time(time)).unwrap();
            assert_eq!(plan.moves[0].to, position);
        }
    }
}

// ───────── starts

#[test]
fn a_second_member_begins_where_the_first_one_did() {
    for (config, old_records) in [(latest(), 0), (earliest(), 3)] {
        let bench = Bench::new(2);
        (0..2).for_each(|partition| bench.fill(partition, 3));
        let mut first = bench.member(config);
        poll(&mut first);
        (0..2).for_each(|partition| bench.fill(partition, 5));
        let mut second = bench.member(ConsumerConfig::default());
        assert_eq!(poll(&mut second), []);
        assert_eq!(poll(&mut first).len(), 5);
        assert_eq!(poll(&mut second).len(), 5 + old_records);
    }
}

#[test]
fn a_start_at_the_end_survives_a_power_cut() {
    let mut bench = Bench::new(1);
    bench.fill(0, 3);
    let mut consumer = bench.member(latest());
    assert_eq!(poll(&mut consumer), []);
    bench.fill(0, 1);
    assert_eq!(poll(&mut consumer), [(0, 3)]);
    bench.store = manual(&bench.clock).disk(&bench.disk.crash(1)).open("/s").unwrap();
    assert_eq!((bench.committed(), bench.store.group("g").lag().unwrap().total), (vec![], 1));
    assert_eq!(poll(&mut bench.member(ConsumerConfig::default())), [(0, 3)]);
    assert_eq!(bench.store.group("g").from_beginning().lag().unwrap().total, 4);
    assert_eq!(poll(&mut bench.member(earliest())).len(), 4);
}

#[test]
fn a_partition_without_a_position_begins_at_an_offset_that_is_committed_later() {
    let bench = Bench::new(1);
    bench.fill(0, 3);
    let mut consumer =
        bench.reader(ConsumerConfig::default().group_id("g").auto_offset_reset(AutoOffsetReset::None));
    assert_eq!(refusal(consumer.poll(Duration::ZERO).map(drop)), "NoPosition");
    bench.store.group("g").commit_offsets([("t", 0, 2)]).unwrap();
    assert_eq!(poll(&mut consumer), [(0, 2)]);
}

#[test]
fn a_paused_partition_gets_its_start_in_the_first_poll() {
    let bench = Bench::new(1);
    bench.fill(0, 3);
    let mut consumer = bench.reader(ConsumerConfig::default());
    consumer.pause("t", 0).unwrap();
    assert_eq!(poll(&mut consumer), []);
    bench.fill(0, 1);
    consumer.resume("t", 0).unwrap();
    assert_eq!(poll(&mut consumer), [(0, 3)]);
}

#[test]
fn partitions_that_are_created_after_the_subscription_are_read_from_their_first_record() {
    for by_pattern in [false, true] {
        let bench = Bench::new(1);
        bench.fill(0, 3);
        let mut consumer = bench.store.group("g").consumer_with(latest()).unwrap();
        match by_pattern {
            true => consumer.subscribe_matching(|_| true).unwrap(),
            false => consumer.subscribe(["t", "u"]).unwrap(),
        }
        assert_eq!(poll(&mut consumer), []);
        bench.store.create_topic("u", TopicConfig::default()).unwrap();
        let changes: [(&dyn Fn(), _, _); 3] =
            [(&|| (), "u", 0), (&|| bench.grow(2), "t", 1), (&|| bench.create_again(), "t", 0)];
        for (change, topic, partition) in changes {
            change();
            fill(&bench.store, topic, partition, 1);
            assert!(!consumer.is_caught_up().unwrap());
            assert_eq!(poll(&mut consumer), [(partition, 0)]);
            assert!(consumer.is_caught_up().unwrap());
        }
    }
}

#[test]
fn a_reader_of_whole_topics_gets_added_partitions() {
    let bench = Bench::new(1);
    let read_only = manual(&bench.clock).disk(&bench.disk).open_read_only("/s").unwrap();
    let mut consumers = [&bench.store, &read_only].map(|store| store.consumer().unwrap());
    for consumer in &mut consumers {
        consumer.assign_all(["t"]).unwrap();
        assert_eq!(poll(consumer), []);
    }
    bench.grow(2);
    bench.fill(1, 1);
    for consumer in &mut consumers {
        assert!(!consumer.is_caught_up().unwrap());
        assert_eq!(poll(consumer), [(1, 0)]);
        assert!(consumer.is_caught_up().unwrap());
        consumer.assign([("t", 0)]).unwrap();
    }
    bench.grow(3);
    bench.fill(2, 1);
    consumers.iter_mut().for_each(|consumer| assert!(consumer.is_caught_up().unwrap()));
}

#[test]
fn a_waiting_poll_finds_an_added_partition() {
    let bench = Bench::new(1);
    let read_only = Store::options().disk(&bench.disk).open_read_only("/s").unwrap();
    let polls = [&bench.store, &read_only].map(|store| {
        let mut consumer = store.consumer().unwrap();
        consumer.assign_all(["t"]).unwrap();
        assert_eq!(poll(&mut consumer), []);
        Caller::start(move || consumer.poll(Duration::MAX).unwrap().len())
    });
    bench.grow(2);
    bench.fill(1, 1);
    assert_eq!(polls.map(Caller::finish), [1, 1]);
}

#[test]
fn a_waiting_task_is_woken_for_an_added_partition() {
    for is_read_only in [false, true] {
        let bench = Bench::new(1);
        let read_only = Store::options().disk(&bench.disk).open_read_only("/s").unwrap();
        let mut consumer = if is_read_only { &read_only } else { &bench.store }.consumer().unwrap();
        consumer.assign_all(["t"]).unwrap();
        let task = Task::pending(consumer.recv_async());
        bench.grow(2);
        bench.fill(1, 1);
        assert_eq!(task.finish().unwrap().len(), 1);
    }
}

#[test]
fn a_topic_that_a_group_has_waited_for_is_read_after_a_restart() {
    for by_pattern in [false, true] {
        let mut bench = Bench::new(1);
        let member = |store: &Store| {
            let mut consumer = store.group("g").consumer().unwrap();
            if by_pattern {
                consumer.subscribe_matching(|name| name == "u")
            } else {
                consumer.subscribe(["u"])
            }
            .unwrap();
            consumer
        };
        assert_eq!(poll(&mut member(&bench.store)), []);
        assert_eq!((bench.committed(), bench.store.group("g").lag().unwrap().partitions), (vec![], vec![]));
        bench.store.create_topic("u", TopicConfig::default().partitions(2)).unwrap();
        (0..2).for_each(|partition| fill(&bench.store, "u", partition, 1));
        bench.store = manual(&bench.clock).disk(&bench.disk.crash(1)).open("/s").unwrap();
        assert_eq!(bench.store.group("g").lag_of(["u"]).unwrap().total, 2);
        assert_eq!(poll(&mut member(&bench.store)), [(0, 0), (1, 0)]);
    }
}

#[test]
fn members_of_a_new_group_with_a_pattern_all_begin_at_the_end() {
    let bench = Bench::new(1);
    bench.store.create_topic("u", TopicConfig::default()).unwrap();
    ["t", "u"].iter().for_each(|topic| fill(&bench.store, topic, 0, 1));
    let _members = ["t", "u"].map(|topic| {
        let mut consumer = bench.store.group("g").consumer_with(latest()).unwrap();
        consumer.subscribe_matching(move |name| name == topic).unwrap();
        assert_eq!(poll(&mut consumer), []);
        consumer
    });
}

#[test]
fn consumers_that_share_a_topic_by_hand_each_begin_at_the_end() {
    let bench = Bench::new(2);
    for partition in 0..2 {
        bench.fill(partition, 1);
        let mut consumer = bench.store.group("g").consumer_with(latest()).unwrap();
        consumer.assign([("t", partition)]).unwrap();
        assert_eq!(poll(&mut consumer), []);
    }
}

#[test]
fn a_seek_before_the_first_poll_applies_and_is_the_start_of_the_group() {
    let routes: [fn(&Bench) -> Consumer; 2] = [
        |bench| bench.member(ConsumerConfig::default()),
        |bench| bench.reader(ConsumerConfig::default().group_id("g")),
    ];
    for open in routes {
        let bench = Bench::new(1);
        bench.fill(0, 3);
        let mut consumer = open(&bench);
        consumer.seek("t", 0, 1).unwrap();
        assert_eq!(poll(&mut consumer), [(0, 1), (0, 2)]);
        consumer.seek_to_end().unwrap();
        consumer.seek_to_committed().unwrap();
        assert_eq!(poll(&mut consumer), [(0, 1), (0, 2)]);
        drop(consumer);
        assert_eq!(poll(&mut open(&bench)), [(0, 1), (0, 2)]);
        let mut consumer = open(&bench);
        consumer.seek_to_beginning().unwrap();
        assert_eq!(poll(&mut consumer).len(), 3);
    }
}

// ───────── other processes

#[test]
fn saved_positions_are_refused_by_a_store_that_has_lost_their_records() {
    let bench = Bench::new(1);
    bench.fill(0, 1);
    let older = bench.disk.kill();
    bench.fill(0, 2);
    let mut consumer = bench.reader(earliest());
    assert_eq!(poll(&mut consumer).len(), 3);
    consumer.save_positions("/positions").unwrap();
    let saved = String::from_utf8(bench.disk.read_file("/positions").unwrap()).unwrap();
    bench.clock.advance(Duration::from_secs(1));
    let store = manual(&bench.clock).disk(&older).open("/s").unwrap();
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    older.write_file("/positions", &saved).unwrap();
    for _ in 0..2 {
        let error = consumer.load_positions("/positions").unwrap_err();
        assert!(
            error.to_string().contains("t-0 no longer has the record that was read at offset 2"),
            "{error}"
        );
        fill(&store, "t", 0, 4);
    }
    // Earlier versions have saved only the position.
    let words: Vec<&str> = saved.lines().nth(1).unwrap().split(' ').collect();
    let old = format!("logstead-positions 1\n{}\n", words[..4].join(" "));
    older.write_file("/positions", format!("{old}crc32 {:08x}\n", crc32fast::hash(old.as_bytes()))).unwrap();
    assert!(consumer.load_positions("/positions").unwrap());
    assert_eq!(consumer.position("t", 0).unwrap(), 3);
}

#[test]
fn a_read_only_store_shows_all_commits_after_the_file_system_has_lost_the_published_end() {
    let bench = Bench::new(1);
    bench.fill(0, 1);
    let published = bench.disk.read_file("/s/t-0/logstead-committed").unwrap();
    bench.fill(0, 2);
    let partition = |store: &Store| store.topic("t").unwrap().partition(0).unwrap();
    partition(&bench.store).append([Record::to("t").value("not synced")], None, Acks::Leader).unwrap();
    // The machine has not restarted.
    let disk = bench.disk.kill();
    disk.write_file("/s/t-0/logstead-committed", published).unwrap();
    let end = |store: Result<Store>| partition(&store.unwrap()).try_high_watermark().unwrap();
    assert_eq!(end(manual(&bench.clock).disk(&disk).open_read_only("/s")), 4);
    for seed in 0..8 {
        assert_eq!(
            end(manual(&bench.clock).disk(&disk.crash(seed)).open("/s")),
            4,
            "what was shown is durable"
        );
    }
}

#[test]
fn a_read_only_store_calls_a_group_empty_only_if_there_is_no_writer() {
    let bench = Bench::new(1);
    let mut member = bench.member(ConsumerConfig::default());
    poll(&mut member);
    for (disk, state) in [(bench.disk.clone(), GroupState::Unknown), (bench.disk.kill(), GroupState::Empty)] {
        let store = manual(&bench.clock).disk(&disk).open_read_only("/s").unwrap();
        assert_eq!(store.group("g").describe().unwrap().state, state);
    }
}

// ───────── turns

#[test]
fn a_partition_with_a_backlog_hides_no_other() {
    let between_polls: [fn(&mut Consumer); 3] = [
        |_| {},
        |consumer| consumer.seek("t", 0, 0).unwrap(),
        |consumer| consumer.assign([("t", 0), ("t", 1)]).unwrap(),
    ];
    for config in [ConsumerConfig::default(), committed_only()] {
        for between in between_polls {
            let bench = Bench::new(2);
            (0..20).for_each(|_| bench.fill(0, 11));
            // A fetch is one batch, which takes three polls.
            let mut consumer = bench.reader(config.clone().max_poll_records(4).max_partition_fetch_bytes(1));
            consumer.seek_to_beginning().unwrap();
            poll(&mut consumer);
            bench.fill(1, 1);
            let mut next_polls = (0..2).flat_map(|_| {
                between(&mut consumer);
                poll(&mut consumer)
            });
            assert!(next_polls.any(|record| record == (1, 0)));
        }
    }
}

#[test]
fn a_backlog_hides_no_error_of_another_partition() {
    let bench = Bench::new(2);
    (0..20).for_each(|_| bench.fill(0, 11));
    let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::None);
    let mut consumer = bench.reader(config.max_poll_records(4).max_partition_fetch_bytes(1));
    consumer.seek("t", 0, 0).unwrap();
    assert_eq!((0..3).map(|_| poll(&mut consumer).len()).sum::<usize>(), 11);
    assert_eq!(refusal(consumer.poll(Duration::ZERO).map(drop)), "NoPosition");
    assert_eq!(poll(&mut consumer)[0], (0, 11));
}

// ───────── damage

#[test]
fn an_error_about_damage_says_in_which_partition_and_where_to_continue() {
    let home = tempfile::tempdir().unwrap();
    let store = Store::open(home.path()).unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().partitions(4)).unwrap();
    for (partition, value) in
        (0..4).flat_map(|partition| ["first", "second", "third"].map(|v| (partition, v)))
    {
        topic
            .partition(partition)
            .unwrap()
            .append([Record::to(&topic).value(value)], None, Acks::All)
            .unwrap();
    }
    store.close().unwrap();
    let file = home.path().join("t-2/00000000000000000000.log");
    let mut bytes = std::fs::read(&file).unwrap();
    let at = position_of(&bytes, "second").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&file, bytes).unwrap();

    let store = Store::open(home.path()).unwrap();
    let mut consumer = store.consumer_with(earliest()).unwrap();
    consumer.assign_all(["t"]).unwrap();
    let (mut read, mut skipped) = (0, Vec::new());
    while !consumer.is_caught_up().unwrap() {
        match consumer.poll(Duration::ZERO) {
            Ok(records) => read += records.len(),
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::Corrupt { .. }), "{error}");
                let (at, offset) = error.resume_at().unwrap();
                consumer.seek(&at.topic, at.partition, offset).unwrap();
                skipped.push((at.to_string(), offset));
            }
        }
    }
    assert_eq!((read, skipped), (11, vec![("t-2".to_owned(), 2)]));
    assert_eq!(store.topic("none").unwrap_err().resume_at(), None);
}

#[test]
fn a_plan_for_a_deleted_topic_is_not_applied_to_its_successor() {
    let bench = Bench::new(1);
    bench.fill(0, 3);
    let group = bench.store.group("g");
    let plan = group.plan_reset("t", logstead::groups::ResetTo::Latest).unwrap();
    bench.store.delete_topic("t").unwrap();
    bench.store.create_topic("t", TopicConfig::keep_all()).unwrap();
    assert!(matches!(plan.apply().unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
}

#[test]
fn the_lag_is_zero_exactly_if_a_member_would_get_no_record() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let (producer, group) = (store.producer().unwrap(), store.group("g"));
    let read_all = |group: logstead::Group| {
        let mut consumer = group
            .consumer_with(ConsumerConfig::default().isolation_level(IsolationLevel::ReadUncommitted))
            .unwrap();
        consumer.subscribe(["t"]).unwrap();
        let records = consumer.poll(Duration::ZERO).unwrap();
        consumer.commit().unwrap();
        records.len()
    };
    let open = [(); 2].map(|()| producer.begin().unwrap());
    open.iter().for_each(|txn| _ = txn.send(Record::to("t").value("v")).unwrap().wait().unwrap());
    assert_eq!(read_all(group.clone()), 2);
    open.into_iter().for_each(|txn| txn.commit().unwrap());
    topic.partition(0).unwrap().wait_committed(4, None).unwrap();
    assert_eq!(group.lag().unwrap().total, 0, "only markers are left");

    store.update_topic("t", topic.config().partitions(2)).unwrap();
    producer.send(Record::to("t").partition(1).value("v")).unwrap().wait().unwrap();
    assert_eq!((group.lag().unwrap().total, read_all(group.clone()), group.lag().unwrap().total), (1, 1, 0));
}

#[test]
fn a_read_only_store_makes_the_records_below_its_saved_positions_durable() -> Result<()> {
    let Bench { disk, clock, store } = Bench::new(1);
    store.create_topic("cached", TopicConfig::keep_all().durability(Durability::PageCache))?;
    fill(&store, "cached", 0, 3);
    let durable_end = || {
        let restarted = manual(&clock).disk(&after_power_cut(&disk)).open("/s")?;
        restarted.topic("cached")?.partition(0)?.try_high_watermark()
    };
    let reader = manual(&clock).disk(&disk).open_read_only("/s")?;
    let mut consumer = reader.consumer_with(earliest())?;
    consumer.assign_all(["cached"])?;
    assert_eq!(poll(&mut consumer).len(), 3);
    assert_eq!(durable_end()?, 0);
    consumer.save_positions("/positions")?;
    assert_eq!(durable_end()?, 3);
    Ok(())
}
