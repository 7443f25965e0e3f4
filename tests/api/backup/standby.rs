//! A read-only store stays open on a copy while `Store::checkpoint` updates the copy again and again. It must
//! see the new records, and at any moment only complete records that the source had.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, AutoOffsetReset, CleanupPolicy, Consumer, ConsumerConfig, Durability, ErrorKind, Partition, Record,
    Result, Store, TopicConfig,
};

use crate::common::{self, Random, manual, prove, seed, soak, value};
use crate::tasks::Task;

const DATA: &str = "/s/data";
const COPY: &str = "/b/copy";

/// The number of different keys in the compacted topic.
const KEYS: u64 = 7;

fn config(name: &str, durability: Durability) -> TopicConfig {
    let config = TopicConfig::default().durability(durability).segment_bytes(3_000).index_interval_bytes(300);
    if name == "keys" { config.cleanup_policy(CleanupPolicy::COMPACT) } else { config }
}

/// Appends records with verifiable values. Every [`KEYS`]th record has the same key.
fn append(partition: &Partition, name: &str, life: u64, count: u64) {
    for _ in 0..count {
        let seq = partition.try_high_watermark().unwrap() as u64;
        let (key, value) = ((seq % KEYS).to_string(), value(life, seq, 150));
        partition.append([Record::to(name).key(&key).value(&value)], None, Acks::All).unwrap();
    }
}

/// Reads a partition. Returns its offsets, and which topic of that name the records are from. Checks that
/// each record is the one that was sent for its offset, and that the newest record of each key exists.
fn read(partition: &Partition, name: &str) -> Result<(Option<u64>, Vec<i64>)> {
    let (mut found, mut life) = (Vec::new(), None);
    for records in partition.scan(partition.try_log_start_offset().unwrap()) {
        for record in &records? {
            let value = record.value().unwrap();
            let of = *life.get_or_insert(u64::from_le_bytes(value[8..16].try_into().unwrap()));
            assert_eq!(prove(of, value), record.offset() as u64);
            assert!(found.last().is_none_or(|last| *last < record.offset()));
            found.push(record.offset());
        }
    }
    if let (Some(last), "keys") = (found.last(), name) {
        let newest = (last + 1 - KEYS as i64).max(0)..=*last;
        assert!(found.ends_with(&newest.clone().collect::<Vec<_>>()), "{newest:?} of {found:?}");
    }
    Ok((life, found))
}

/// A source, and a read-only store on its copy that is never closed.
struct World {
    disk: SimDisk,
    clock: ManualClock,
    random: Random,
    source: Store,
    reader: Store,
    /// How often each topic was created. A deleted topic of the same name had other records.
    lives: BTreeMap<&'static str, u64>,
    consumer: Consumer,
    /// The number of records that the consumer got from the topic that is never deleted.
    polled: i64,
}

impl World {
    fn new(seed: u64) -> World {
        let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
        let source = manual(&clock).disk(&disk).open(DATA).unwrap();
        source.create_topic("stays", config("stays", Durability::Disk)).unwrap();
        append(&source.topic("stays").unwrap().partition(0).unwrap(), "stays", 0, 1);
        source.checkpoint(COPY).unwrap();
        let reader = manual(&clock).disk(&disk).open_read_only(COPY).unwrap();
        let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest);
        let mut consumer = reader.consumer_with(config).unwrap();
        consumer.assign_all(["stays"]).unwrap();
        consumer.seek_to_beginning().unwrap();
        let lives = BTreeMap::from([("stays", 0)]);
        World { disk, clock, random: Random(seed), source, reader, lives, consumer, polled: 0 }
    }

    fn work(&mut self) {
        let name = ["stays", "cache", "keys"][self.random.below(3) as usize];
        let durability = [Durability::Disk, Durability::PageCache][self.random.below(2) as usize];
        let Ok(topic) = self.source.topic(name) else {
            self.source.create_topic(name, config(name, durability)).unwrap();
            *self.lives.entry(name).or_default() += 1;
            return;
        };
        let partition = topic.partition(0).unwrap();
        match self.random.below(20) {
            0..12 => append(&partition, name, self.lives[name], 1 + self.random.below(30)),
            12..14 if name != "keys" => {
                let (start, end) =
                    (partition.try_log_start_offset().unwrap(), partition.try_high_watermark().unwrap());
                let before = start + self.random.below((end - start + 1) as u64) as i64;
                self.source.delete_records(name, 0, before).unwrap();
            }
            12..17 => drop(self.source.compact_now("keys")),
            17 if name != "stays" => self.source.delete_topic(name).unwrap(),
            _ => self.source.update_topic(name, config(name, durability)).unwrap(),
        }
    }

    /// Updates the copy. Returns false if an error interrupted that.
    fn refresh(&mut self) -> bool {
        if self.random.one_in(3) {
            let op = [FaultOp::Create, FaultOp::Rename][self.random.below(2) as usize];
            self.disk.fail_nth(op, 1 + self.random.below(30), FaultKind::Io, false);
        }
        let done = self.source.checkpoint(COPY);
        self.disk.clear_faults();
        done.is_ok()
    }

    /// Checks that the open reader sees valid records, and no fewer than before.
    fn looks_sound(&mut self) {
        for name in self.reader.topic_names() {
            let Ok(partition) = self.reader.topic(&name).and_then(|topic| topic.partition(0)) else {
                continue;
            };
            if let Ok((Some(life), _)) = read(&partition, &name) {
                assert!(life <= self.lives[name.as_str()]);
            }
        }
        self.poll();
    }

    fn poll(&mut self) {
        while let Ok(records) = self.consumer.poll(Duration::ZERO) {
            if records.is_empty() {
                return;
            }
            for record in &records {
                assert!(record.offset() >= self.polled, "{} came again", record.offset());
                assert_eq!(prove(0, record.value().unwrap()), record.offset() as u64);
                self.polled = record.offset() + 1;
            }
        }
    }

    /// Checks that the open reader sees the same as one that is opened now.
    fn equals_a_new_reader(&mut self) {
        // A reader checks once per second where the log starts and which segments were compacted.
        let held: Vec<_> = self
            .reader
            .topic_names()
            .iter()
            .filter_map(|name| self.reader.topic(name).ok()?.partition(0).ok())
            .collect();
        self.clock.advance(Duration::from_secs(1));
        let new = manual(&self.clock).disk(&self.disk).open_read_only(COPY).unwrap();
        assert_eq!(self.reader.topic_names(), new.topic_names());
        for name in new.topic_names() {
            let seen = |store: &Store| {
                let partition = store.topic(&name).unwrap().partition(0).unwrap();
                let records = read(&partition, &name).unwrap();
                assert!(records.0.is_none_or(|life| life == self.lives[name.as_str()]));
                (partition.try_log_start_offset().unwrap(), partition.try_high_watermark().unwrap(), records)
            };
            assert_eq!(seen(&self.reader), seen(&new), "{name}");
        }
        for partition in held {
            let end = partition.try_high_watermark().unwrap();
            match partition.read(end, 1) {
                Ok(records) => assert!(records.is_empty()),
                Err(error) => assert!(
                    matches!(
                        error.kind(),
                        ErrorKind::TopicDeleted { .. } | ErrorKind::OffsetOutOfRange { .. }
                    ),
                    "{error}"
                ),
            }
        }
        self.poll();
        let stays = new.topic("stays").unwrap().partition(0).unwrap();
        let (start, end) = (stays.try_log_start_offset().unwrap(), stays.try_high_watermark().unwrap());
        assert_eq!(self.polled.max(start), end, "the consumer did not get everything");
    }
}

#[test]
fn a_reader_of_a_refreshed_checkpoint_sees_what_a_new_reader_sees() {
    let seed = seed();
    let (mut finished, mut interrupted) = (0, 0);
    let share = common::plain_or(4, 1);
    for run in 0..if soak() { 1_000 } else { 8 / share } {
        let mut world = World::new(seed ^ run);
        common::telling(
            || format!("in run {run}"),
            || {
                for _ in 0..12 {
                    (0..1 + world.random.below(8)).for_each(|_| world.work());
                    match world.refresh() {
                        true => {
                            finished += 1;
                            world.equals_a_new_reader();
                        }
                        false => {
                            interrupted += 1;
                            world.looks_sound();
                        }
                    }
                }
            },
        );
    }
    assert!(
        finished > 40 / share && interrupted > 5 / share,
        "{finished} finished, {interrupted} interrupted"
    );
}

#[test]
fn while_a_checkpoint_is_updated_its_reader_sees_a_consistent_prefix() {
    let home = tempfile::tempdir().unwrap();
    let copy = home.path().join("copy");
    let source = Store::open(home.path().join("data")).unwrap();
    let names =
        [("disk", Durability::Disk), ("cache", Durability::PageCache), ("keys", Durability::PageCache)];
    for (name, durability) in names {
        append(
            &source.create_topic(name, config(name, durability)).unwrap().partition(0).unwrap(),
            name,
            1,
            20,
        );
    }
    source.checkpoint(&copy).unwrap();
    let reader = Store::open_read_only(&copy).unwrap();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let readers = names.map(|(name, _)| {
            let (reader, stop) = (&reader, &stop);
            scope.spawn(move || {
                let (mut end, mut reads) = (0, 0);
                while !stop.load(Ordering::SeqCst) {
                    // The call can fail while compacted segments are being replaced.
                    let Ok(partition) = reader.topic(name).and_then(|topic| topic.partition(0)) else {
                        continue;
                    };
                    let Ok((_, found)) = read(&partition, name) else { continue };
                    let last = found.last().copied().unwrap_or(0);
                    assert!(last >= end, "{name} ended at {end} and ends at {last}");
                    (end, reads) = (last, reads + 1);
                }
                reads
            })
        });
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for round in 0..common::cases(5, 12) {
                for (name, _) in names {
                    append(&source.topic(name).unwrap().partition(0).unwrap(), name, 1, 1 + round * 7 % 40);
                }
                if round % 4 == 3 {
                    source.compact_now("keys").unwrap();
                }
                source.checkpoint(&copy).unwrap();
                for name in ["disk", "cache"] {
                    let ends = [&source, &reader].map(|store| {
                        store.topic(name).unwrap().partition(0).unwrap().try_high_watermark().unwrap()
                    });
                    assert_eq!(ends[0], ends[1], "{name} is behind after refresh {round}");
                }
            }
        }));
        stop.store(true, Ordering::SeqCst);
        let reads = readers.map(|reader| reader.join().unwrap());
        done.unwrap();
        assert!(reads.iter().all(|reads| *reads > 0), "{reads:?}");
    });
}

#[test]
fn a_task_that_waits_for_records_of_a_checkpoint_is_woken_by_its_refresh() {
    for (name, durability) in
        [("t", Durability::Disk), ("t", Durability::PageCache), ("keys", Durability::Disk)]
    {
        let home = tempfile::tempdir().unwrap();
        let copy = home.path().join("copy");
        let source = Store::open(home.path().join("data")).unwrap();
        let partition = source.create_topic(name, config(name, durability)).unwrap().partition(0).unwrap();
        append(&partition, name, 1, 20);
        source.checkpoint(&copy).unwrap();
        let reader = Store::open_read_only(&copy).unwrap();
        let mut consumer = reader.consumer().unwrap();
        consumer.assign_all([name]).unwrap();
        consumer.seek_to_end().unwrap();
        let mut next = 20;
        // First the last segment grows. Then new segments follow, and the topic with keys is compacted.
        for count in [1, 30, 30] {
            append(&partition, name, 1, count);
            if name == "keys" && count > 1 {
                source.compact_now(name).unwrap();
            }
            let end = partition.try_high_watermark().unwrap();
            let read_all = Task::pending(async {
                while next < end {
                    next = consumer.recv_async().await.unwrap().iter().last().unwrap().offset() + 1;
                }
            });
            source.checkpoint(&copy).unwrap();
            read_all.finish();
        }
    }
}
