//! Measures a full queue that drains, beside a table in SQLite (WAL, `synchronous=FULL`) with as many jobs.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml --bin queue
//! ```
//!
//! Each sender waits for room, and then until its job is durable. One worker takes as many jobs at a time as there are
//! senders, and marks them as done durably. The time ends when the queue is empty. SQLite's senders are threads that
//! share a connection, with a transaction for each job.
//!
//! Both run in turn, three times. The files are below `LOGSTEAD_BENCH_DIR`, or the directory for temporary files.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(clippy::disallowed_methods, reason = "this program is not part of the library")]

use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use logstead::{ConsumerConfig, ProducerConfig, Record, Store, TopicConfig};
use rusqlite::Connection;

const JOB: [u8; 200] = [7; 200];
const LIMIT: u64 = 2_000_000;
/// The jobs that are sent after the queue has become full.
const SENT: usize = 32_000;
const ROUNDS: usize = 3;

/// Returns the time, and the number of jobs in the full queue.
fn logstead(dir: &Path, senders: usize) -> (Duration, usize) {
    let store = Store::open(dir.join("store")).unwrap();
    store.create_topic("jobs", TopicConfig::queue_for("workers", LIMIT)).unwrap();
    let job = Record::to("jobs").value(&JOB);
    let filler = store.producer_with(ProducerConfig::default().max_block(Duration::ZERO)).unwrap();
    let capacity = std::iter::from_fn(|| filler.send(job).ok()).count();
    filler.close().unwrap();
    let config = ConsumerConfig::default().max_poll_records(senders);
    let mut consumer = store.group("workers").consumer_with(config).unwrap();
    consumer.subscribe(["jobs"]).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().build().unwrap();
    let (producer, began) = (store.producer().unwrap(), Instant::now());
    let tasks =
        Vec::from_iter(std::iter::repeat_n(producer, senders).map(|producer| match senders {
            1 => runtime.spawn_blocking(move || {
                (0..SENT).for_each(|_| _ = producer.send(job).unwrap().wait().unwrap())
            }),
            _ => runtime.spawn(async move {
                for _ in 0..SENT / senders {
                    producer.send_async(job).await.unwrap().await.unwrap();
                }
            }),
        }));
    let mut left = capacity + SENT;
    while left > 0 {
        let jobs = consumer.poll(Duration::from_secs(60)).unwrap();
        assert!(!jobs.is_empty() && jobs.iter().all(|job| job.value() == Some(&JOB)));
        consumer.commit().unwrap();
        left -= jobs.len();
    }
    tasks.into_iter().for_each(|task| runtime.block_on(task).unwrap());
    (began.elapsed(), capacity)
}

fn insert(db: &Connection) {
    db.prepare_cached("INSERT INTO jobs (value) VALUES (?)").unwrap().execute([&JOB]).unwrap();
}

/// Reads and deletes up to `count` jobs, and returns their number.
fn take(db: &Connection, count: usize) -> usize {
    let mut select = db.prepare_cached("SELECT id, value FROM jobs ORDER BY id LIMIT ?").unwrap();
    let ids = select.query_map([count as i64], |row| {
        assert_eq!(row.get_ref_unwrap(1).as_blob().unwrap(), JOB);
        row.get::<_, i64>(0)
    });
    let last = ids.unwrap().map(Result::unwrap).max();
    db.prepare_cached("DELETE FROM jobs WHERE id <= ?").unwrap().execute([last]).unwrap()
}

fn sqlite(dir: &Path, senders: usize, capacity: usize) -> Duration {
    let db = Connection::open(dir.join("db")).unwrap();
    db.execute_batch("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL").unwrap();
    db.execute_batch("BEGIN; CREATE TABLE jobs (id INTEGER PRIMARY KEY, value BLOB)").unwrap();
    (0..capacity).for_each(|_| insert(&db));
    db.execute_batch("COMMIT").unwrap();
    let (queue, has_room, has_jobs) = (Mutex::new((db, capacity)), Condvar::new(), Condvar::new());
    let began = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..senders {
            scope.spawn(|| {
                for _ in 0..SENT / senders {
                    let mut queue =
                        has_room.wait_while(queue.lock().unwrap(), |it| it.1 == capacity).unwrap();
                    insert(&queue.0);
                    queue.1 += 1;
                    has_jobs.notify_one();
                }
            });
        }
        let mut left = capacity + SENT;
        while left > 0 {
            let mut queue = has_jobs.wait_while(queue.lock().unwrap(), |it| it.1 == 0).unwrap();
            let count = take(&queue.0, senders);
            (queue.1, left) = (queue.1 - count, left - count);
            has_room.notify_all();
        }
    });
    began.elapsed()
}

fn main() {
    let root = std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = root.join(format!("logstead-queue-{}", std::process::id()));
    for senders in [1, 64] {
        let rounds = [(); ROUNDS].map(|()| {
            let (ours, capacity) = logstead(&dir, senders);
            let times = [ours, sqlite(&dir, senders, capacity)];
            std::fs::remove_dir_all(&dir).unwrap();
            times.map(|time| (capacity + SENT) as f64 / time.as_secs_f64())
        });
        let [ours, theirs] = [0, 1].map(|side| {
            let mut rates = rounds.map(|round| round[side]);
            rates.sort_by(f64::total_cmp);
            rates[ROUNDS / 2]
        });
        let ratio = ours / theirs;
        println!(
            "ratio queue/{senders} = {ratio:.2} of SQLite ({ours:.0} to {theirs:.0} jobs/s; medians of {ROUNDS})"
        );
    }
}
