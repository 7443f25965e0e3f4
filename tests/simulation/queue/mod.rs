//! Bounded queues and full stores: what each kind of sender gets, and that readers can always make room.

mod draining;
mod exceptions;
mod fitting_model;
mod headroom;
mod limits_model;
mod model;
mod readers;
mod reserve;
mod senders;
mod table_model;

use std::time::{Duration, Instant};

use logstead::clock::ManualClock;
use logstead::pool::PoolConfig;
use logstead::testing::SimDisk;
use logstead::{
    Acks, Error, IsolationLevel, Partition, Producer, ProducerConfig, Record, Store, StoreOptions,
    TopicConfig,
};

use crate::common::{manual, options};

const LIMIT: u64 = 100_000;
const PATIENCE: Duration = Duration::from_secs(60);

/// A store with the queue `q` for the group `g`, and the ordinary topic `t`.
struct Site {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Site {
    fn with(set: impl Fn(StoreOptions) -> StoreOptions) -> Site {
        let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_800_000_000_000));
        let store = set(manual(&clock)).disk(&disk).open("/s").unwrap();
        store.create_topic("q", TopicConfig::queue_for("g", LIMIT).plain()).unwrap();
        store.create_topic("t", TopicConfig::keep_all().plain()).unwrap();
        Site { disk, clock, store }
    }

    fn manual() -> Site {
        Site::with(|options| options)
    }

    fn with_threads() -> Site {
        Site::with(|_| options())
    }

    fn partition(&self, topic: &str) -> Partition {
        self.store.topic(topic).unwrap().partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted)
    }

    fn end(&self, topic: &str) -> i64 {
        self.partition(topic).try_log_end_offset().unwrap()
    }

    fn producer(&self, max_block_ms: u64) -> Producer {
        self.store
            .producer_with(ProducerConfig::default().max_block(Duration::from_millis(max_block_ms)))
            .unwrap()
    }

    /// Appends jobs until one is refused.
    fn fill(&self, topic: &str) -> Error {
        (0..1_000).find_map(|_| self.partition(topic).append([job(topic)], None, Acks::All).err()).unwrap()
    }

    fn commit_all(&self) {
        self.store.group("g").commit_offsets([("q", 0, self.end("q"))]).unwrap();
    }
}

fn job(topic: &str) -> Record<'_> {
    Record::to(topic).value(&[b'j'; 1_000])
}

/// Runs a pool that writes a result of this size to `t` for each record of `jobs`, until none is left.
fn work_off_jobs(store: &Store, clock: &ManualClock, result_bytes: usize) {
    let (producer, group) = (store.producer().unwrap(), store.group("workers"));
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["jobs"]).unwrap();
    let pool = group.run_with(consumer, PoolConfig::default(), move |_| {
        producer.send(Record::to("t").value(&vec![1; result_bytes]))?.wait()?;
        Ok(())
    });
    let (pool, began) = (pool.unwrap(), Instant::now());
    // The commits of the pool follow the clock.
    while !pool.wait_caught_up(Duration::from_millis(10)).unwrap() {
        assert!(began.elapsed() < PATIENCE, "{:?}", pool.progress());
        clock.advance(Duration::from_millis(100));
    }
    pool.stop().unwrap();
}
