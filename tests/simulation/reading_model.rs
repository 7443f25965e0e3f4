//! Tests with random schedules that a group which keeps reading gets every committed record, and that each partition
//! gets its turn. Members with the default `auto.offset.reset` join and leave, seek back, and commit in every way or
//! not at all. Meanwhile transactions commit, abort and stay open, and the topic gets more partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{
    Acks, Consumer, ConsumerConfig, IsolationLevel, Producer, Record, Store, TopicConfig, Transaction,
};

use crate::common::{self, Random, in_parallel, manual, seed, soak, telling};
use crate::settings::with_any_layout;

const MEMBERS: usize = 3;
/// The largest batch. A fetch is one batch here.
const BATCH_RECORDS: usize = 7;
const POLL_RECORDS: usize = 3;

/// How many polls in a row can return nothing of a partition that has records: one fetch of each other partition.
fn polls_max(partitions: usize) -> usize {
    (partitions - 1) * BATCH_RECORDS.div_ceil(POLL_RECORDS)
}

struct Member {
    consumer: Consumer,
    /// For each of its partitions, how many polls in a row have left it out although it had records.
    waited: BTreeMap<i32, usize>,
}

struct World {
    random: Random,
    store: Store,
    producer: Producer,
    level: IsolationLevel,
    members: [Option<Member>; MEMBERS],
    partitions: u32,
    /// The open transaction, with the partition and the offset of each of its records.
    open: Option<(Transaction, Vec<(i32, i64)>)>,
    committed: BTreeSet<(i32, i64)>,
    aborted: BTreeSet<(i32, i64)>,
    returned: BTreeSet<(i32, i64)>,
}

impl World {
    fn new(seed: u64) -> World {
        let store =
            manual(&ManualClock::new(1_800_000_000_000)).disk(&SimDisk::new(seed)).open("/data").unwrap();
        store.create_topic("t", with_any_layout(TopicConfig::keep_all(), seed).partitions(3)).unwrap();
        let levels = [IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted];
        let mut world = World {
            random: Random(seed),
            producer: store.producer().unwrap(),
            store,
            level: levels[seed as usize % 2],
            members: Default::default(),
            partitions: 3,
            open: None,
            committed: BTreeSet::new(),
            aborted: BTreeSet::new(),
            returned: BTreeSet::new(),
        };
        world.append(0);
        world.join(0);
        world
    }

    fn step(&mut self) {
        let member = self.random.below(MEMBERS as u64) as usize;
        let partition = self.random.below(self.partitions.into()) as i32;
        match self.random.below(100) {
            0..45 => self.poll(member),
            // The first partition always has a backlog.
            45..60 => self.append(0),
            60..68 => self.append(partition),
            68..76 => self.send_in_transaction(partition),
            76..81 => self.end_transaction(),
            81..88 => self.commit(member),
            88..91 => self.seek_back(member),
            91..96 => self.join(member),
            96..98 if self.members.iter().flatten().count() > 1 => self.members[member] = None,
            _ => {
                self.partitions += 1;
                self.store.update_topic("t", TopicConfig::default().partitions(self.partitions)).unwrap();
            }
        }
    }

    fn append(&mut self, partition: i32) {
        let topic = self.store.topic("t").unwrap();
        let records = (0..=self.random.below(BATCH_RECORDS as u64)).map(|_| Record::to(&topic).value("v"));
        let receipt = topic.partition(partition).unwrap().append(records, None, Acks::All).unwrap();
        self.committed.extend(receipt.offsets.map(|offset| (partition, offset)));
    }

    fn send_in_transaction(&mut self, partition: i32) {
        let (txn, sent) = self.open.get_or_insert_with(|| (self.producer.begin().unwrap(), Vec::new()));
        let receipt = txn.send(Record::to("t").partition(partition).value("v")).unwrap().wait().unwrap();
        sent.push((partition, receipt.offset));
    }

    fn end_transaction(&mut self) {
        let Some((txn, sent)) = self.open.take() else { return };
        if self.random.one_in(3) {
            txn.abort().unwrap();
            self.aborted.extend(sent);
        } else {
            txn.commit().unwrap();
            self.committed.extend(sent);
        }
    }

    fn join(&mut self, i: usize) {
        if self.members[i].is_none() {
            let config =
                ConsumerConfig::default().max_poll_records(POLL_RECORDS).max_partition_fetch_bytes(1);
            let mut consumer =
                self.store.group("g").consumer_with(config.isolation_level(self.level)).unwrap();
            consumer.subscribe(["t"]).unwrap();
            self.members[i] = Some(Member { consumer, waited: BTreeMap::new() });
            self.poll(i);
        }
    }

    fn poll(&mut self, i: usize) {
        let Some(Member { consumer, waited }) = &mut self.members[i] else { return };
        let records = consumer.poll(Duration::ZERO).unwrap();
        self.returned.extend(records.iter().map(|record| (record.partition(), record.offset())));
        let owned: Vec<i32> = consumer.assignment().map(|(_, partition)| partition).collect();
        if !waited.keys().eq(BTreeSet::from_iter(&owned)) {
            *waited = owned.iter().map(|partition| (*partition, 0)).collect();
        }
        for (partition, polls) in waited.iter_mut() {
            let position = consumer.position("t", *partition).unwrap();
            let skipped = self.committed.range((*partition, 0)..(*partition, position));
            assert_eq!(skipped.into_iter().find(|record| !self.returned.contains(record)), None, "skipped");
            let end = consumer.end_offsets([("t", *partition)]).unwrap()[0].max(position);
            let has_records =
                self.committed.range((*partition, position)..(*partition, end)).next().is_some();
            let is_served = records.iter().any(|record| record.partition() == *partition);
            *polls = if has_records && !is_served { *polls + 1 } else { 0 };
            assert!(*polls <= polls_max(owned.len()), "t-{partition} has waited for {polls} polls");
        }
    }

    fn commit(&mut self, i: usize) {
        let Some(Member { consumer, .. }) = &mut self.members[i] else { return };
        match self.random.below(3) {
            0 => consumer.commit().unwrap(),
            1 => consumer.commit_async().unwrap(),
            _ => {
                // The aborts of the other producer could have had input, so it would be refused.
                let txn = self.store.producer().unwrap().begin().unwrap();
                txn.commit_offsets(consumer).unwrap();
                txn.commit().unwrap();
            }
        }
        for partition in Vec::from_iter(consumer.assignment().map(|(_, partition)| partition)) {
            let committed = consumer.committed([("t", partition)]).unwrap().remove(0).unwrap();
            assert_eq!(committed.offset, consumer.position("t", partition).unwrap());
        }
    }

    fn seek_back(&mut self, i: usize) {
        let Some(Member { consumer, .. }) = &mut self.members[i] else { return };
        for partition in Vec::from_iter(consumer.assignment().map(|(_, partition)| partition)) {
            let position = consumer.position("t", partition).unwrap();
            consumer.seek("t", partition, (position - self.random.below(5) as i64).max(0)).unwrap();
        }
    }

    fn drain(&mut self) {
        self.end_transaction();
        for _ in 0..1_000 {
            (0..MEMBERS).for_each(|i| self.poll(i));
            if self.members.iter_mut().flatten().all(|member| member.consumer.is_caught_up().unwrap()) {
                assert_eq!(self.committed.difference(&self.returned).next(), None, "never returned");
                let may_see_aborted = self.level == IsolationLevel::ReadUncommitted;
                return assert!(may_see_aborted || self.aborted.is_disjoint(&self.returned));
            }
        }
        panic!("the group does not catch up: {}", self.store.group("g").lag().unwrap());
    }
}

#[test]
fn a_group_that_keeps_reading_gets_every_committed_record_and_serves_each_partition() {
    let first = seed();
    in_parallel(if soak() { 20_000 } else { crate::common::fewer(common::cases(12, 400)) }, |i| {
        let seed = first.wrapping_add(i as u64);
        telling(
            || format!("LOGSTEAD_SEED={seed}, its first schedule"),
            || {
                let mut world = World::new(seed);
                (0..200).for_each(|_| world.step());
                world.drain();
            },
        );
    });
}
