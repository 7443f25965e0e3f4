//! A user-defined clock that calls the store which asks it for the time. No thread may wait for itself.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::{Clock, ManualClock};
use logstead::testing::SimDisk;
use logstead::{
    Acks, AutoOffsetReset, CleanupPolicy, ConsumerConfig, Durability, Producer, ProducerConfig, Record,
    Result, Store, TopicConfig,
};

/// Long enough for the slowest machine. Only a hang takes this long.
const HANG: Duration = Duration::from_secs(60);

thread_local! {
    /// Set while this thread runs the clock. Nested calls of the clock then only return the time.
    static ASKED: Cell<bool> = const { Cell::new(false) };
}

/// A clock that uses the store each time it is asked, in a different way each time.
#[derive(Clone, Debug)]
struct BusyClock {
    time: ManualClock,
    uses: Arc<Mutex<Option<(Store, Producer)>>>,
    asked: Arc<AtomicUsize>,
}

impl BusyClock {
    fn work(&self) {
        let Some((store, producer)) = self.uses.lock().unwrap().clone() else { return };
        if !ASKED.replace(true) {
            // Calls that would wait for this thread return an error. The others may succeed or fail, but must
            // return.
            let _ = use_store(&store, &producer, self.asked.fetch_add(1, Ordering::Relaxed));
            ASKED.set(false);
        }
    }
}

fn use_store(store: &Store, producer: &Producer, turn: usize) -> Result<()> {
    let name = ["plain", "compacted", "cached"][turn % 3];
    match turn / 3 % 11 {
        0 => drop(producer.send(Record::to(name).key("k").value("v"))?.wait()?),
        1 => drop(producer.send(Record::to(name).key("k").value("v"))?),
        2 => {
            let topic = store.topic(name)?;
            let acks = [Acks::Leader, Acks::All][turn % 2];
            topic.partition(0)?.append([Record::to(&topic).key("k").value("v")], None, acks)?;
        }
        3 => store.group("readers").commit_offsets([(name, 0, 1)])?,
        4 => drop(store.group("members").lag()?),
        5 => {
            let mut consumer = store.consumer()?;
            consumer.assign_all([name])?;
            consumer.seek_to_beginning()?;
            consumer.poll(Duration::ZERO)?;
        }
        6 => drop(store.delete_records(name, 0, 1)?),
        7 => drop(store.run_retention_now()?),
        8 => drop(store.compact_now("compacted")?),
        9 => drop((store.describe_producers(name, 0)?, store.stats(), store.maintain()?)),
        _ => {
            store.create_topic("made by the clock", TopicConfig::default())?;
            store.delete_topic("made by the clock")?;
        }
    }
    Ok(())
}

impl Clock for BusyClock {
    fn now_ms(&self) -> i64 {
        self.work();
        self.time.now_ms()
    }

    fn monotonic(&self) -> Duration {
        self.work();
        self.time.monotonic()
    }

    fn steady(&self) -> Duration {
        self.work();
        self.time.steady()
    }
}

/// Makes every kind of call that asks the clock. Reports the name of each step before it starts.
fn live(maintenance: Maintenance, first: usize, begin: impl Fn(&'static str)) {
    let disk = SimDisk::new(1);
    let clock = BusyClock {
        time: ManualClock::new(1_790_000_000_000),
        uses: Arc::default(),
        asked: Arc::new(first.into()),
    };
    let open =
        || Store::options().maintenance(maintenance).clock(clock.clone()).disk(&disk).open("/s").unwrap();
    for _ in 0..2 {
        begin("open");
        let store = open();
        let producer =
            store.producer_with(ProducerConfig::default().batch_size(300).linger(Duration::ZERO)).unwrap();
        *clock.uses.lock().unwrap() = Some((store.clone(), producer.clone()));
        begin("create_topic");
        let small = TopicConfig::default().segment_bytes(2_000);
        let topics = [
            ("plain", small.clone().retention_bytes(4_000).retention(Duration::from_secs(60))),
            ("compacted", small.clone().cleanup_policy(CleanupPolicy::COMPACT)),
            ("cached", small.durability(Durability::PageCache).partitions(3)),
        ];
        for (name, config) in topics {
            let _ = store.create_topic(name, config);
        }
        begin("send");
        for i in 0..20 {
            for topic in ["plain", "compacted", "cached"] {
                let key = format!("{}", i % 3);
                let delivery = producer.send(Record::to(topic).key(&key).value(&[7; 200])).unwrap();
                if i % 5 == 0 {
                    delivery.wait().unwrap();
                }
            }
        }
        producer.flush().unwrap();
        begin("poll and commit");
        let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest);
        let mut consumer = store.group("members").consumer_with(config).unwrap();
        consumer.subscribe(["plain", "cached"]).unwrap();
        for _ in 0..3 {
            consumer.poll(Duration::ZERO).unwrap();
            consumer.commit().unwrap();
        }
        begin("retention");
        clock.time.advance(Duration::from_secs(3_600));
        store.run_retention_now().unwrap();
        begin("compaction");
        store.compact_now("compacted").unwrap();
        begin("maintain");
        for _ in 0..3 {
            clock.time.advance(Duration::from_secs(700));
            let _ = store.maintain();
        }
        begin("checkpoint");
        store.checkpoint("/copy").unwrap();
        begin("recover");
        store.recover("plain", 0).unwrap();
        begin("update_topic and delete_topic");
        let more = store.topic("cached").unwrap().config().partitions(4).durability(Durability::Disk);
        store.update_topic("cached", more).unwrap();
        store.delete_topic("cached").unwrap();
        begin("close");
        // The clock moved so far that the consumer was removed from its group.
        let _ = consumer.close();
        drop(producer);
        // The clock may have sent records that cannot be stored, so the result does not matter.
        let _ = store.close();
        *clock.uses.lock().unwrap() = None;
    }
}

#[test]
fn a_clock_that_uses_the_store_never_waits_for_itself() {
    // The start values differ, so that each caller of the clock meets different calls of the store.
    for (maintenance, first) in [Maintenance::Manual, Maintenance::Threads].into_iter().flat_map(|m| {
        (0..33).step_by(crate::common::plain_or(33, crate::common::cases(16, 4))).map(move |n| (m, n))
    }) {
        let (steps, seen) = mpsc::channel();
        let thread = std::thread::spawn(move || live(maintenance, first, |step| steps.send(step).unwrap()));
        let mut last = "nothing";
        loop {
            match seen.recv_timeout(HANG) {
                Ok(step) => last = step,
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
                Err(mpsc::RecvTimeoutError::Timeout) => panic!("{maintenance:?}, {first}: {last} hangs"),
            }
        }
        thread.join().unwrap();
    }
}
