//! Crosses each limit with each way to free space, on a disk that counts blocks and inodes.
//!
//! Writers fill the store and keep trying. If the settings then allow deleting something, writes succeed again without
//! an operator. No commit fails for lack of space, so no finished job runs again.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, Record, Store, StoreOptions, TopicConfig};

use crate::common::{Random, cases, manual, sample, seed, telling};

const BLOCK: u64 = 4_096;
const RECORD_BYTES: usize = 6_000;
const HOUR: Duration = Duration::from_secs(3_600);

/// How much the records may take under each limit.
const SPACE: u64 = 1_200_000;
const RESERVE: u64 = 512 * 1024;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Limit {
    Blocks,
    /// The store writes until the disk refuses, as it does under a disk quota.
    BlocksWithoutHeadroom,
    Inodes,
    StoreBytes,
    Queue,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Age,
    LowerSize,
    DeleteRecords,
    DeleteTopic,
    /// The group of a queue commits for the first time, and goes on in small steps.
    Commit,
    /// The records have few keys. Their compaction is not due by the settings of the topic.
    Compaction,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    None,
    /// The process is killed when the store is full, and again after the first step that frees space.
    Kill,
    /// Another program takes all that is free at these two moments.
    OtherProgram,
    /// Another program takes a part of the reserve just after the store has given it up.
    LostRace,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    limit: Limit,
    way: Way,
    trouble: Trouble,
    partitions: i32,
}

impl Case {
    fn applies(&self) -> bool {
        let is_disk = matches!(self.limit, Limit::Blocks | Limit::BlocksWithoutHeadroom | Limit::Inodes);
        // A queue deletes only what was committed, or what the program deletes.
        let fits_way = self.limit != Limit::Queue || self.is_queue();
        // Only a disk is shared with other programs.
        let fits_trouble = is_disk || matches!(self.trouble, Trouble::None | Trouble::Kill);
        fits_way && fits_trouble
    }

    fn is_queue(&self) -> bool {
        self.way == Way::Commit
            || self.limit == Limit::Queue && matches!(self.way, Way::DeleteRecords | Way::DeleteTopic)
    }

    fn config(&self) -> TopicConfig {
        let queue_bytes = if self.limit == Limit::Queue { SPACE / self.partitions as u64 } else { 1 << 30 };
        let config = match self.way {
            _ if self.is_queue() => TopicConfig::queue_for("g", queue_bytes),
            Way::Age => TopicConfig::default().retention(HOUR),
            Way::Compaction => TopicConfig::default()
                .cleanup_policy(logstead::CleanupPolicy::COMPACT)
                .min_compaction_lag(HOUR),
            _ => TopicConfig::keep_all(),
        };
        // Only small segments use up the inodes.
        let config = if self.limit == Limit::Inodes { config.segment_bytes(16_000) } else { config };
        config.partitions(self.partitions as u32)
    }
}

struct Device {
    case: Case,
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
    /// The offset that the group has committed in each partition.
    committed: Vec<i64>,
}

impl Device {
    fn new(case: Case, random: &mut Random) -> Device {
        let disk = SimDisk::in_memory();
        let clock = ManualClock::new(1_800_000_000_000);
        disk.set_block_size(BLOCK);
        disk.set_time_ms(1_800_000_000_000);
        let store = options(case, &clock).disk(&disk).open("/s").unwrap();
        let durability = if random.one_in(2) { Durability::Disk } else { Durability::PageCache };
        store.create_topic("t", case.config().durability(durability)).unwrap();
        store.create_topic("other", TopicConfig::keep_all()).unwrap();
        let partitions = case.partitions as u64;
        match case.limit {
            Limit::Blocks | Limit::BlocksWithoutHeadroom => {
                // A compaction frees blocks only if the records take more than the small files that it adds.
                let blocks_each = if case.way == Way::Compaction { 12 } else { 4 };
                let small_files = partitions * blocks_each * BLOCK;
                let free_bytes = small_files + RESERVE + SPACE + random.below(20) * BLOCK;
                disk.set_capacity(Some(disk.used_bytes() + free_bytes));
            }
            Limit::Inodes => {
                // A compaction frees inodes only by merging, so each partition gets several segments.
                let each = if case.way == Way::Compaction { 20 } else { 1 };
                disk.set_max_inodes(Some(disk.used_inodes() + partitions * each + 300 + random.below(20)));
            }
            Limit::StoreBytes | Limit::Queue => {}
        }
        Device { case, disk, clock, store, committed: vec![0; case.partitions as usize] }
    }

    /// Returns false if the record was refused.
    fn write(&self, topic: &str, partition: i32) -> bool {
        let Ok(topic) = self.store.topic(topic) else { return false };
        let record = Record::to(&topic).key("key").value(&[7; RECORD_BYTES]);
        match topic.partition(partition).unwrap().append([record], None, Acks::All) {
            Ok(_) => true,
            Err(error) if error.is_full() => false,
            Err(error) => panic!("{error}"),
        }
    }

    /// Tries each partition once. Returns how many records were stored.
    fn write_round(&self) -> usize {
        (0..self.case.partitions).filter(|partition| self.write("t", *partition)).count()
    }

    fn fill(&self) {
        let rounds = (0..2_000).take_while(|_| self.write_round() > 0).count();
        assert!((1..2_000).contains(&rounds), "the limit is reached after {rounds} rounds");
    }

    fn pass(&self, time: Duration) {
        self.clock.advance(time);
        self.disk.set_time_ms(logstead::clock::Clock::now_ms(&self.clock));
        // On a full disk some work fails, and is tried again.
        let _ = self.store.maintain();
    }

    fn make_trouble(&mut self, is_first: bool) {
        match self.case.trouble {
            Trouble::None => {}
            Trouble::Kill => {
                self.disk = self.disk.kill();
                self.disk.set_time_ms(logstead::clock::Clock::now_ms(&self.clock));
                self.store = options(self.case, &self.clock).disk(&self.disk).open("/s").unwrap();
            }
            Trouble::OtherProgram => self.take_all_that_is_free(),
            Trouble::LostRace if is_first => {
                self.take_all_that_is_free();
                // The first failure frees a part. The second one is what the other program causes.
                let op = if self.case.limit == Limit::Inodes { FaultOp::Create } else { FaultOp::Write };
                self.disk.fail_nth(op, 2, FaultKind::NoSpace, false);
            }
            Trouble::LostRace => {}
        }
    }

    fn take_all_that_is_free(&self) {
        if self.case.limit == Limit::Inodes {
            self.disk.set_max_inodes(Some(self.disk.used_inodes()));
        } else {
            self.disk.set_capacity(Some(self.disk.used_bytes()));
        }
    }

    fn end(&self, partition: i32) -> i64 {
        self.store.topic("t").unwrap().partition(partition).unwrap().try_high_watermark().unwrap()
    }

    fn commit(&mut self, partition: i32, offset: i64) {
        self.store.group("g").commit_offsets([("t", partition, offset)]).unwrap();
        self.committed[partition as usize] = offset;
    }

    /// Takes a step that frees nothing yet, if the way has one.
    fn begin_to_free(&mut self) {
        match self.case.way {
            Way::Commit => self.commit(0, 1),
            Way::DeleteRecords => assert_eq!(self.store.delete_records("t", 0, 1).unwrap(), 1),
            Way::Age | Way::LowerSize | Way::DeleteTopic | Way::Compaction => {}
        }
    }

    fn free(&mut self) {
        match self.case.way {
            Way::Age | Way::Compaction => self.pass(3 * HOUR),
            Way::LowerSize => {
                self.store.update_topic("t", TopicConfig::default().retention_bytes(0)).unwrap()
            }
            Way::DeleteTopic => self.store.delete_topic("t").unwrap(),
            Way::DeleteRecords => {
                for partition in 0..self.case.partitions {
                    self.store.delete_records("t", partition, -1).unwrap();
                    self.write("t", partition);
                }
            }
            Way::Commit => {
                let ends = Vec::from_iter((0..self.case.partitions).map(|partition| self.end(partition)));
                for (partition, end) in (0..).zip(ends) {
                    let from = self.committed[partition as usize];
                    for offset in (from..end).step_by(7).chain([end]) {
                        self.commit(partition, offset);
                        self.write("t", partition);
                    }
                }
                // The writers may have filled what was freed.
                for partition in 0..self.case.partitions {
                    self.commit(partition, self.end(partition));
                }
            }
        }
    }

    /// Lets time pass until the writers succeed.
    fn check_writes_go_on(&self) {
        let topic = if self.case.way == Way::DeleteTopic { "other" } else { "t" };
        for _ in 0..5 {
            self.pass(Duration::from_secs(20));
            if self.write(topic, 0) {
                return;
            }
        }
        panic!("no write succeeds: {:?}", self.store.stats().failures);
    }

    fn check_after_restart(self) {
        self.store.close().unwrap();
        let options = options(self.case, &self.clock).disk(&self.disk);
        let report = options.clone().verify("/s").unwrap();
        assert!(report.is_sound(), "{report}");
        let store = options.open("/s").unwrap();
        for (at, offset) in store.group("g").committed().unwrap() {
            assert_eq!(offset.offset, self.committed[at.partition as usize], "{at}");
        }
    }
}

fn options(case: Case, clock: &ManualClock) -> StoreOptions {
    match case.limit {
        Limit::StoreBytes => manual(clock).max_store_bytes(SPACE),
        Limit::BlocksWithoutHeadroom => manual(clock).keep_free_bytes(0),
        Limit::Blocks | Limit::Inodes | Limit::Queue => manual(clock),
    }
}

fn run(case: Case, random: &mut Random) {
    let mut device = Device::new(case, random);
    device.fill();
    device.make_trouble(true);
    device.begin_to_free();
    if case.trouble != Trouble::LostRace {
        device.write_round();
    }
    device.make_trouble(false);
    device.free();
    device.check_writes_go_on();
    device.check_after_restart();
}

#[test]
fn a_compaction_of_many_replaced_segments_frees_their_inodes() {
    let case = Case { limit: Limit::Inodes, way: Way::Compaction, trouble: Trouble::None, partitions: 1 };
    run(case, &mut Random(1));
}

fn run_each_way(limit: Limit) {
    let mut random = Random(seed());
    let mut all = Vec::new();
    for way in [Way::Age, Way::LowerSize, Way::DeleteRecords, Way::DeleteTopic, Way::Commit, Way::Compaction]
    {
        for trouble in [Trouble::None, Trouble::Kill, Trouble::OtherProgram, Trouble::LostRace] {
            let any = [1, 2, 5, 16, 64][random.below(5) as usize];
            for partitions in cases(vec![any], vec![1, 2, 5, 16, 64]) {
                all.push(Case { limit, way, trouble, partitions });
            }
        }
    }
    all.retain(Case::applies);
    for case in sample(all, 4) {
        telling(|| format!("{case:?}"), || run(case, &mut random));
    }
}

#[test]
fn writes_succeed_again_after_each_way_to_free_blocks() {
    run_each_way(Limit::Blocks);
}

#[test]
fn writes_succeed_again_after_each_way_to_free_blocks_without_a_headroom() {
    run_each_way(Limit::BlocksWithoutHeadroom);
}

#[test]
fn writes_succeed_again_after_each_way_to_free_inodes() {
    run_each_way(Limit::Inodes);
}

#[test]
fn writes_succeed_again_after_each_way_to_free_a_store() {
    run_each_way(Limit::StoreBytes);
}

#[test]
fn writes_succeed_again_after_each_way_to_free_a_queue() {
    run_each_way(Limit::Queue);
}
