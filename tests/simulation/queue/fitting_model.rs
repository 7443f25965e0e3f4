//! Runs random programs with bounded topics and backlogs on disks that hold little more than the limits of the topics.
//!
//! Each program runs twice: with `keep_free_bytes(0)`, and with the default headroom. If the first run never finds the
//! disk full, the headroom must refuse nothing in the second: no record of a bounded topic, and no result of a job.
//! The second disk has space for two more segments of each queue.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Acks, Durability, Error, ErrorKind, Record, Store, TopicConfig};

use crate::common::{Random, cases, fewer, in_parallel, manual, seed, telling};

const BLOCK: u64 = 4_096;
const RECORD_BYTES_MAX: u64 = 40_000;
const RESULT_BYTES: usize = 100;
const RESERVE: u64 = 512 * 1024;

/// The limits of all partitions together.
const LIMITS_BYTES: u64 = 12_000_000;

/// For the files of the store itself, the offsets of groups and the results.
const STORE_FILES_BYTES: u64 = 40 * BLOCK;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Buffer,
    Queue,
    /// `retention.bytes`, with segments of a tenth of it.
    BySize,
}

#[derive(Clone, Copy, Debug)]
struct Bounded {
    kind: Kind,
    partitions: u64,
    /// Of each partition.
    limit: u64,
    durability: Durability,
}

impl Bounded {
    fn draw(random: &mut Random, bytes: u64) -> Bounded {
        let partitions = 1 + random.below(3);
        Bounded {
            kind: [Kind::Buffer, Kind::Queue, Kind::BySize][random.below(3) as usize],
            partitions,
            limit: bytes / partitions,
            durability: if random.one_in(2) { Durability::Disk } else { Durability::PageCache },
        }
    }

    fn config(&self) -> TopicConfig {
        let config = match self.kind {
            Kind::Buffer => TopicConfig::buffer_for("offline", self.limit),
            Kind::Queue => TopicConfig::queue_for("workers", self.limit),
            Kind::BySize => {
                TopicConfig::keep_all().retention_bytes(self.limit).segment_bytes(self.limit / 10)
            }
        };
        config.partitions(self.partitions as u32).durability(self.durability)
    }

    /// Returns the space that the guides tell a user to plan for.
    fn planned_bytes(&self) -> u64 {
        let (records, segments) = match self.kind {
            Kind::Buffer => (self.limit, 12),
            Kind::Queue => (self.limit, self.limit / self.queue_segment_bytes() + 5),
            Kind::BySize => (self.limit + self.limit / 10, 15),
        };
        self.partitions * (records + 2 * RECORD_BYTES_MAX + segments * 4 * BLOCK)
    }

    /// A segment is a twentieth of the queue, or of half of what the headroom leaves of the disk if that is less.
    fn queue_segment_bytes(&self) -> u64 {
        let within_headroom = LIMITS_BYTES - LIMITS_BYTES / 6;
        self.limit.min(within_headroom / 2) / 20
    }

    /// Returns what must fit besides, for an exemption from the headroom: two segments of each partition of a queue.
    fn spare_bytes(&self) -> u64 {
        if self.kind == Kind::Queue { self.partitions * 2 * (self.limit / 20) } else { 0 }
    }
}

struct Run {
    random: Random,
    topics: Vec<Bounded>,
    kept_bytes: Option<u64>,
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Run {
    fn new(seed: u64, kept_bytes: Option<u64>) -> Run {
        let mut random = Random(seed);
        let count = 1 + random.below(2);
        let topics = Vec::from_iter((0..count).map(|_| Bounded::draw(&mut random, LIMITS_BYTES / count)));
        let disk = SimDisk::in_memory();
        disk.set_block_size(BLOCK);
        let clock = ManualClock::new(1_800_000_000_000);
        let store = open(&disk, &clock, kept_bytes);
        for (number, topic) in topics.iter().enumerate() {
            store.create_topic(&name(number), topic.config()).unwrap();
        }
        store.create_topic("results", TopicConfig::keep_all()).unwrap();
        Run { random, topics, kept_bytes, disk, clock, store }
    }

    fn restart(&mut self) {
        if self.random.one_in(2) {
            self.disk = self.disk.kill();
        } else {
            self.store.clone().close().unwrap();
        }
        self.store = open(&self.disk, &self.clock, self.kept_bytes);
    }

    fn choose_partition(&mut self) -> (usize, i32) {
        let number = self.random.below(self.topics.len() as u64) as usize;
        (number, self.random.below(self.topics[number].partitions) as i32)
    }

    fn write(&mut self) -> Result<(), Error> {
        let (number, partition) = self.choose_partition();
        let topic = self.store.topic(&name(number))?;
        let value = vec![7; (RECORD_BYTES_MAX - self.random.below(RECORD_BYTES_MAX / 2)) as usize];
        let record = Record::to(&topic).partition(partition).value(&value);
        let written = if self.random.one_in(2) {
            topic.partition(partition)?.append([record], None, Acks::Leader).map(drop)
        } else {
            let config = logstead::ProducerConfig::default().max_block(Duration::ZERO);
            self.store.producer_with(config)?.send_all([record]).map(drop)
        };
        match written {
            Err(error) if matches!(error.kind(), ErrorKind::QueueFull { .. }) => Ok(()),
            written => written,
        }
    }

    /// Does a few jobs of a queue, as a consumer's loop would.
    fn work(&mut self) -> Result<(), Error> {
        let (number, partition) = self.choose_partition();
        let jobs = 1 + self.random.below(6) as i64;
        if self.topics[number].kind != Kind::Queue {
            return Ok(());
        }
        let topic = name(number);
        let group = self.store.group("workers");
        let end = self.store.topic(&topic)?.partition(partition)?.try_high_watermark()?;
        let mut committed = group.committed()?.into_iter();
        let own = committed.find(|(at, _)| *at.topic == *topic && at.partition == partition);
        let position = own.map_or(0, |(_, committed)| committed.offset);
        if position < end {
            self.store.producer()?.send_all([Record::to("results").value(&[1; RESULT_BYTES])])?;
            group.commit_offsets([(topic.as_str(), partition, end.min(position + jobs))])?;
        }
        Ok(())
    }

    /// Returns the first refusal.
    fn run(&mut self) -> Result<(), Error> {
        let planned_bytes: u64 = self.topics.iter().map(Bounded::planned_bytes).sum();
        let capacity = planned_bytes + RESERVE + STORE_FILES_BYTES + self.random.below(50) * BLOCK;
        // In some programs the topics fill on a large disk, whose other space is taken later.
        let shrinks_at = if self.random.one_in(2) { 0 } else { self.random.below(500) };
        let has_headroom = self.kept_bytes.is_none();
        let spare_bytes = if has_headroom { self.topics.iter().map(Bounded::spare_bytes).sum() } else { 0 };
        for step in 0..700 {
            if step == shrinks_at {
                self.disk.set_capacity(Some(capacity.max(self.disk.used_bytes()) + spare_bytes));
                self.restart();
            }
            match self.random.below(200) {
                0 => self.restart(),
                1..=10 => self.work()?,
                11..=50 => {
                    self.clock.advance(Duration::from_millis(self.random.below(20_000)));
                    self.store.maintain()?;
                }
                _ => self.write()?,
            }
        }
        Ok(())
    }
}

fn name(number: usize) -> String {
    format!("t{number}")
}

fn open(disk: &SimDisk, clock: &ManualClock, kept_bytes: Option<u64>) -> Store {
    let mut options = manual(clock).disk(disk);
    if let Some(bytes) = kept_bytes {
        options = options.keep_free_bytes(bytes);
    }
    options.open("/s").unwrap()
}

#[test]
fn the_default_headroom_refuses_nothing_that_fits_without_it() {
    let seed = seed();
    let programs = fewer(cases(12, 300));
    let compared = AtomicUsize::new(0);
    in_parallel(programs, |number| {
        let seed = seed.wrapping_add(number as u64);
        let mut without_headroom = Run::new(seed, Some(0));
        let topics = without_headroom.topics.clone();
        let compare = || {
            if let Err(error) = without_headroom.run() {
                assert!(error.is_full(), "{error}");
                return;
            }
            Run::new(seed, None).run().unwrap();
            compared.fetch_add(1, Ordering::Relaxed);
        };
        telling(|| format!("replay with LOGSTEAD_SEED={seed}: {topics:?}"), compare);
    });
    assert!(2 * compared.into_inner() > programs, "most programs have found the disk full");
}
