//! The workloads that `compare.sh` runs against two commits. They include the rows of the README.
//!
//! ```text
//! compare            lists the rows
//! compare ROW DIR    runs one row in a new directory, and prints its operations per second
//! ```
//!
//! The script builds this file against earlier commits too, so it uses only the library, and no call that version 0.1.6
//! lacks.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use logstead::{
    Acks, ConsumerConfig, Durability, Producer, ProducerConfig, Record, Store, Topic, TopicConfig,
};

/// Runs in a new directory, and returns operations per second.
type Workload = fn(&Path) -> f64;

const ROWS: [(&str, Workload); 13] = [
    ("batches", batches),
    ("durable-1-thread", |dir| durable(dir, 1)),
    ("durable-8-threads", |dir| durable(dir, 8)),
    ("scan", scan),
    ("open", open),
    ("open-after-kill", open_after_kill),
    ("send", |dir| send(dir, 1)),
    ("send-8-threads", |dir| send(dir, 8)),
    ("send-1000-partitions", |_| send_to_many_partitions()),
    ("send-to-buffer", |dir| send_with_keys(&Store::open(dir).unwrap(), buffer())),
    ("short-runs", short_runs),
    ("queue-1-sender", |dir| drain_queue(dir, 1)),
    ("queue-64-senders", |dir| drain_queue(dir, 64)),
];

/// The argument with which `open_after_kill` starts its writer.
const WRITE_AND_EXIT: &str = "write-and-exit";

const TOPIC: &str = "t";
const VALUE: [u8; 100] = [7; 100];
const BATCH_RECORDS: u64 = 100;

/// The records of a row that does not sync.
const RECORDS: u64 = 2_000_000;

/// The records of a store that is opened: 64 MB.
const OPENED_RECORDS: u64 = 640_000;

/// The syncs that each thread of a durable row waits for.
const SYNCS: u64 = 1_000;

/// How often a row opens its store.
const OPENS: u64 = 40;

fn main() {
    let args = Vec::from_iter(std::env::args().skip(1).filter(|arg| !arg.starts_with('-')));
    let [row, dir] = args.as_slice() else {
        ROWS.iter().for_each(|(name, _)| println!("{name}"));
        return;
    };
    if row == WRITE_AND_EXIT {
        write_and_exit(Path::new(dir));
    }
    let (_, workload) = ROWS.iter().find(|(name, _)| name == row).expect("no such row");
    println!("{:.1}", workload(Path::new(dir)));
}

fn page_cache() -> TopicConfig {
    TopicConfig::default().durability(Durability::PageCache)
}

fn buffer() -> TopicConfig {
    TopicConfig::buffer_for("uploader", 20_000_000).durability(Durability::PageCache)
}

fn create(dir: &Path, config: TopicConfig) -> (Store, Topic) {
    let store = Store::open(dir).unwrap();
    let topic = store.create_topic(TOPIC, config).unwrap();
    (store, topic)
}

fn per_second(operations: u64, run: impl FnOnce()) -> f64 {
    let start = Instant::now();
    run();
    operations as f64 / start.elapsed().as_secs_f64()
}

fn in_threads(threads: u64, run: impl Fn() + Sync) {
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(&run);
        }
    });
}

fn append_batches(topic: &Topic, records: u64) {
    let partition = topic.partition(0).unwrap();
    for _ in 0..records / BATCH_RECORDS {
        let batch = (0..BATCH_RECORDS).map(|_| Record::to(topic).value(&VALUE));
        partition.append(batch, None, Acks::Leader).unwrap();
    }
}

fn send_and_wait(producer: &Producer, topic: &Topic, records: u64) {
    for _ in 0..records {
        producer.send(Record::to(topic).value(&VALUE)).unwrap().wait().unwrap();
    }
}

fn batches(dir: &Path) -> f64 {
    let (_store, topic) = create(dir, page_cache());
    per_second(RECORDS, || append_batches(&topic, RECORDS))
}

fn durable(dir: &Path, threads: u64) -> f64 {
    let (store, topic) = create(dir, TopicConfig::default());
    let producer = store.producer().unwrap();
    per_second(threads * SYNCS, || in_threads(threads, || send_and_wait(&producer, &topic, SYNCS)))
}

fn write_and_close(dir: &Path, records: u64) {
    let (store, topic) = create(dir, page_cache());
    append_batches(&topic, records);
    store.close().unwrap();
}

fn scan(dir: &Path) -> f64 {
    write_and_close(dir, RECORDS);
    let store = Store::open(dir).unwrap();
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all([TOPIC]).unwrap();
    consumer.seek_to_beginning().unwrap();
    per_second(RECORDS, || {
        let mut read = 0;
        while read < RECORDS {
            for record in &consumer.poll(Duration::ZERO).unwrap() {
                std::hint::black_box(record.value().and_then(<[u8]>::last));
                read += 1;
            }
        }
    })
}

/// Opens the store and reads its last record. Returns the time, without that of the close.
fn time_to_open(dir: &Path) -> Duration {
    let start = Instant::now();
    let store = Store::open(dir).unwrap();
    let partition = store.topic(TOPIC).unwrap().partition(0).unwrap();
    partition.get(OPENED_RECORDS as i64 - 1).unwrap().unwrap();
    let time = start.elapsed();
    store.close().unwrap();
    time
}

fn open(dir: &Path) -> f64 {
    write_and_close(dir, OPENED_RECORDS);
    let time: Duration = (0..OPENS).map(|_| time_to_open(dir)).sum();
    OPENS as f64 / time.as_secs_f64()
}

/// Ends the process without a close or a sync, as a kill does.
fn write_and_exit(dir: &Path) -> ! {
    let (_store, topic) = create(dir, page_cache());
    append_batches(&topic, OPENED_RECORDS);
    std::process::exit(0)
}

fn open_after_kill(dir: &Path) -> f64 {
    let mut writer = Command::new(std::env::current_exe().unwrap());
    assert!(writer.arg(WRITE_AND_EXIT).arg(dir).status().unwrap().success());
    1.0 / time_to_open(dir).as_secs_f64()
}

fn send(dir: &Path, threads: u64) -> f64 {
    let (store, topic) = create(dir, page_cache());
    let producer = store.producer_with(ProducerConfig::default().acks(Acks::Leader)).unwrap();
    per_second(RECORDS, || {
        in_threads(threads, || {
            for _ in 0..RECORDS / threads {
                producer.send(Record::to(&topic).value(&VALUE)).unwrap();
            }
        });
        producer.flush().unwrap();
    })
}

/// The store is in memory: creating and deleting these partitions on a disk takes much longer than the row.
fn send_to_many_partitions() -> f64 {
    send_with_keys(&Store::in_memory().unwrap(), page_cache().partitions(1_000))
}

fn send_with_keys(store: &Store, config: TopicConfig) -> f64 {
    let topic = store.create_topic(TOPIC, config).unwrap();
    let producer = store.producer().unwrap();
    let send_and_flush = |records: u64| {
        for key in 0..records {
            producer.send(Record::to(&topic).key(&key.to_be_bytes()).value(&VALUE)).unwrap();
        }
        producer.flush().unwrap();
    };
    // Partitions are opened when they get their first record.
    send_and_flush(10 * u64::from(topic.partitions()));
    per_second(RECORDS, || send_and_flush(RECORDS))
}

/// Each run opens the store, stores one durable record, and closes the store.
fn short_runs(dir: &Path) -> f64 {
    create(dir, TopicConfig::default()).0.close().unwrap();
    per_second(OPENS, || {
        for _ in 0..OPENS {
            let store = Store::open(dir).unwrap();
            send_and_wait(&store.producer().unwrap(), &store.topic(TOPIC).unwrap(), 1);
            store.close().unwrap();
        }
    })
}

/// Senders wait for space in a full queue, while one worker takes and commits as many jobs at a time as there are
/// senders.
fn drain_queue(dir: &Path, senders: u64) -> f64 {
    const QUEUE_BYTES: u64 = 200_000;
    const JOBS_PER_SENDER: u64 = 500;
    let (store, topic) = create(dir, TopicConfig::queue_for("workers", QUEUE_BYTES));
    let filler = store.producer_with(ProducerConfig::default().max_block(Duration::ZERO)).unwrap();
    let capacity = std::iter::from_fn(|| filler.send(Record::to(&topic).value(&VALUE)).ok()).count();
    filler.close().unwrap();
    let config = ConsumerConfig::default().max_poll_records(senders as usize);
    let mut worker = store.group("workers").consumer_with(config).unwrap();
    worker.subscribe([TOPIC]).unwrap();
    let producer = store.producer().unwrap();
    let jobs = capacity as u64 + senders * JOBS_PER_SENDER;
    per_second(jobs, || {
        std::thread::scope(|scope| {
            scope.spawn(|| in_threads(senders, || send_and_wait(&producer, &topic, JOBS_PER_SENDER)));
            let mut done = 0;
            while done < jobs {
                done += worker.poll(Duration::from_secs(60)).unwrap().len() as u64;
                worker.commit().unwrap();
            }
        })
    })
}
