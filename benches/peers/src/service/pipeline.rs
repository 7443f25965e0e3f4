//! The main job: one thread writes records with keys durably, and another one reads them and stores its position.
//! No side lets the reader see a record before it is synced. The time ends when the last position is durable.

use std::hint::black_box;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use logstead::{Record, Store, TopicConfig};
use rusqlite::params;

use super::nexmark::kafka::tools;
use crate::logs::blocking::{Entries, entry, open_raft_engine};
use crate::step::{Group, Step, Workload, rate_of, report, scatter, values};

pub const GROUP: Group = Group::of(&[Workload { id: "pipeline", sides, run }]);
pub const LONG: Group =
    Group::of(&[Workload { id: "pipeline-long", sides: || vec!["logstead"], run: run_long }]);

/// The figures, each with the size of a value and the number of partitions.
const ROWS: [(&str, usize, u32); 3] =
    [("pipeline-100", 100, 1), ("pipeline-16", 100, 16), ("pipeline-1024", 1024, 1)];

const KEYS: u64 = 100_000;

/// The writer of a peer collects this much for each commit.
const COMMIT_BYTES: usize = 1 << 20;

/// The reader stores its position at this interval.
const POSITION_INTERVAL: Duration = Duration::from_millis(100);

/// The long run writes so many times as much as the others, which makes 10 GB. Retention keeps a tenth of that.
const LONG_FACTOR: u64 = 40;

struct Job {
    values: Vec<Vec<u8>>,
    count: u64,
    partitions: u32,
}

impl Job {
    fn new(bytes: u64, value_bytes: usize, partitions: u32) -> Job {
        Job { values: values(value_bytes), count: bytes / value_bytes as u64, partitions }
    }

    fn record(&self, number: u64) -> ([u8; 8], &[u8]) {
        ((scatter(number) % KEYS).to_be_bytes(), &self.values[number as usize % self.values.len()])
    }

    /// Runs the job on a store without consumers, and returns its rate. `write` commits records durably, `read` returns
    /// how many it has found, and `save` stores a position durably.
    fn by_hand(
        &self,
        mut write: impl FnMut(Range<u64>),
        mut read: impl FnMut(Range<u64>) -> usize + Send,
        mut save: impl FnMut(u64) + Send,
    ) -> f64 {
        let (committed, readable) = mpsc::channel::<Range<u64>>();
        let follow = move || {
            let mut saved_at = Instant::now();
            for numbers in readable {
                assert_eq!(read(numbers.clone()) as u64, numbers.end - numbers.start);
                if numbers.end == self.count || saved_at.elapsed() > POSITION_INTERVAL {
                    save(numbers.end);
                    saved_at = Instant::now();
                }
            }
        };
        let commit_records = COMMIT_BYTES / self.values[0].len();
        rate_of(self.count, || {
            std::thread::scope(|scope| {
                scope.spawn(follow);
                for first in (0..self.count).step_by(commit_records) {
                    let numbers = first..self.count.min(first + commit_records as u64);
                    write(numbers.clone());
                    committed.send(numbers).unwrap();
                }
                drop(committed);
            });
        })
    }
}

fn sides() -> Vec<&'static str> {
    let broker = tools().map(|_| "Kafka");
    ["logstead", "SQLite", "fjall", "raft-engine"].into_iter().chain(broker).collect()
}

fn run(step: &Step<'_>) {
    if step.side == "Kafka" {
        return kafka(step);
    }
    for (figure, value_bytes, partitions) in ROWS {
        let job = Job::new(step.size.bytes, value_bytes, partitions);
        let dir = step.dir.join(figure);
        std::fs::create_dir_all(&dir).unwrap();
        let rate = match step.side {
            "SQLite" => sqlite(&dir, &job),
            "fjall" => fjall(&dir, &job),
            "raft-engine" => raft_engine(&dir, &job),
            _ => logstead(&dir, &job, TopicConfig::default()).rate,
        };
        report(figure, rate);
        std::fs::remove_dir_all(&dir).unwrap();
        rustix::fs::sync();
    }
}

fn run_long(step: &Step<'_>) {
    let bytes = step.size.bytes * LONG_FACTOR;
    // The hold keeps retention behind the reader.
    let config = TopicConfig::default().retention_bytes(bytes / 10).hold_for(["g"]).hold_max_bytes(bytes);
    let Outcome { rate, read_in_second } = logstead(step.dir, &Job::new(bytes, 100, 1), config);
    report("pipeline-long", rate);
    let (_, whole_seconds) = read_in_second.split_last().unwrap();
    report("pipeline-slowest", whole_seconds.iter().min().map_or(rate, |count| *count as f64));
}

struct Outcome {
    rate: f64,
    read_in_second: Vec<usize>,
}

fn logstead(dir: &Path, job: &Job, config: TopicConfig) -> Outcome {
    let store = Store::open(dir).unwrap();
    let topic = store.create_topic("t", config.partitions(job.partitions)).unwrap();
    let producer = store.producer().unwrap();
    let mut consumer = store.group("g").consume(["t"]).unwrap();
    consumer.poll(Duration::ZERO).unwrap();
    let mut read_in_second = Vec::new();
    let follow = || {
        let began = Instant::now();
        let mut saved_at = Duration::ZERO;
        let mut left = job.count as usize;
        while left > 0 {
            let records = consumer.poll(POSITION_INTERVAL).unwrap();
            for record in &records {
                black_box((record.key(), record.value()));
            }
            let count = records.len();
            left -= count;
            let now = began.elapsed();
            read_in_second.resize(now.as_secs() as usize + 1, 0);
            read_in_second[now.as_secs() as usize] += count;
            if left == 0 || now > saved_at + POSITION_INTERVAL {
                consumer.commit().unwrap();
                saved_at = now;
            }
        }
    };
    let rate = rate_of(job.count, || {
        std::thread::scope(|scope| {
            scope.spawn(follow);
            for (key, value) in (0..job.count).map(|number| job.record(number)) {
                producer.send(Record::to(&topic).key(&key).value(value)).unwrap();
            }
            producer.flush().unwrap();
        });
    });
    store.close().unwrap();
    Outcome { rate, read_in_second }
}

fn sqlite(dir: &Path, job: &Job) -> f64 {
    let mut writer = super::sqlite(dir, true, "CREATE TABLE log (k, v)");
    let reader = super::sqlite(dir, true, "");
    // In a database of its own, the position does not wait for the writer's lock.
    let positions_dir = dir.join("positions");
    std::fs::create_dir(&positions_dir).unwrap();
    let positions = super::sqlite(&positions_dir, true, "CREATE TABLE p (next); INSERT INTO p VALUES (0)");
    let write = move |numbers: Range<u64>| {
        let txn = writer.transaction().unwrap();
        let mut insert = txn.prepare_cached("INSERT INTO log VALUES (?1, ?2)").unwrap();
        for (key, value) in numbers.map(|number| job.record(number)) {
            insert.execute(params![key, value]).unwrap();
        }
        drop(insert);
        txn.commit().unwrap();
    };
    let read = move |numbers: Range<u64>| {
        let mut select =
            reader.prepare_cached("SELECT k, v FROM log WHERE rowid > ?1 AND rowid <= ?2").unwrap();
        let rows = select.query_map([numbers.start as i64, numbers.end as i64], |row| {
            black_box((row.get_ref(0)?, row.get_ref(1)?));
            Ok(())
        });
        rows.unwrap().map(Result::unwrap).count()
    };
    let save = move |next: u64| assert_eq!(positions.execute("UPDATE p SET next = ?1", [next as i64]), Ok(1));
    job.by_hand(write, read, save)
}

fn fjall(dir: &Path, job: &Job) -> f64 {
    let db = fjall::Database::builder(dir).open().unwrap();
    let [log, positions] =
        ["log", "positions"].map(|name| db.keyspace(name, fjall::KeyspaceCreateOptions::default).unwrap());
    let durable_batch = || db.batch().durability(Some(fjall::PersistMode::SyncData));
    let write = |numbers: Range<u64>| {
        let mut batch = durable_batch();
        for number in numbers {
            let (key, value) = job.record(number);
            batch.insert(&log, number.to_be_bytes(), [&key, value].concat());
        }
        batch.commit().unwrap();
    };
    let read = |numbers: Range<u64>| {
        let rows = log.range(numbers.start.to_be_bytes()..numbers.end.to_be_bytes());
        rows.map(|row| row.value().unwrap()).filter(|value| !value.is_empty()).count()
    };
    let save = |next: u64| {
        let mut batch = durable_batch();
        batch.insert(&positions, "g", next.to_be_bytes());
        batch.commit().unwrap();
    };
    job.by_hand(write, read, save)
}

fn raft_engine(dir: &Path, job: &Job) -> f64 {
    const REGION: u64 = 1;
    let engine = open_raft_engine(dir);
    let mut batch = raft_engine::LogBatch::default();
    let write = |numbers: Range<u64>| {
        let entries = Vec::from_iter(numbers.map(|number| {
            let (key, value) = job.record(number);
            let mut entry = entry(number, &[]);
            entry.value.reserve_exact(key.len() + value.len());
            entry.value.extend_from_slice(&key);
            entry.value.extend_from_slice(value);
            entry
        }));
        batch.add_entries::<Entries>(REGION, &entries).unwrap();
        engine.write(&mut batch, true).unwrap();
    };
    let read = |numbers: Range<u64>| {
        engine.fetch_entries_to::<Entries>(REGION, numbers.start, numbers.end, None, &mut Vec::new()).unwrap()
    };
    let save = |next: u64| {
        let mut batch = raft_engine::LogBatch::default();
        batch.put(REGION, b"g".to_vec(), next.to_be_bytes().to_vec()).unwrap();
        engine.write(&mut batch, true).unwrap();
    };
    job.by_hand(write, read, save)
}

/// `kafka-streams/Pipeline.java` prints the figures itself.
fn kafka(step: &Step<'_>) {
    let rows =
        ROWS.map(|(figure, bytes, partitions)| format!("{figure},{bytes},{partitions},{}", step.size.bytes));
    let mut run = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("kafka-streams/run"));
    let status = run.arg(tools().unwrap()).arg("Pipeline").arg(step.dir).args(rows).status().unwrap();
    assert!(status.success(), "kafka-streams/run has failed");
}
