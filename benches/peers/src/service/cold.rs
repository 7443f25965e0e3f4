//! Reads single records of 1 KiB from a log that is not in memory, as most of a large one is.

use std::fs::File;
use std::path::Path;

use logstead::{Compression, ProducerConfig, Record, Store, TopicConfig};
use rustix::fs::{Advice, fadvise};

use crate::step::{Cache, Group, Step, Workload, rate_of, report, scatter, values};

pub const GROUP: Group = Group::of(&[Workload { id: "cold", sides: || vec!["logstead", "SQLite"], run }])
    .after(write)
    .with(Cache::Evicted);

const BYTES: usize = 1024;
/// So few that the reads seldom find their record in memory.
const READS: u64 = 1_000;

fn count(step: &Step<'_>) -> u64 {
    step.size.bytes * 2 / BYTES as u64
}

fn key(number: u64) -> [u8; 8] {
    scatter(number).to_be_bytes()
}

fn write(step: &Step<'_>) {
    let values = values(BYTES);
    let records = (0..count(step)).map(key).zip(values.iter().cycle());
    if step.side == "SQLite" {
        let db = super::sqlite(step.dir, false, "CREATE TABLE t (key BLOB, value BLOB); BEGIN");
        let mut insert = db.prepare("INSERT INTO t VALUES (?1, ?2)").unwrap();
        records.for_each(|record| assert_eq!(insert.execute(record), Ok(1)));
        return db.execute_batch("CREATE INDEX keys ON t (key); COMMIT").unwrap();
    }
    let store = Store::open(step.dir).unwrap();
    let config = TopicConfig::keep_all().segment_bytes(128 << 20).index_keys(true);
    let topic = store.create_topic("t", config).unwrap();
    let producer = store.producer_with(ProducerConfig::default().compression(Compression::None)).unwrap();
    records.for_each(|(key, value)| drop(producer.send(Record::to(&topic).key(&key).value(value)).unwrap()));
    producer.flush().unwrap();
    // A search completes the index.
    topic.last_of(&key(0)).unwrap().unwrap();
    store.close().unwrap();
}

fn run(step: &Step<'_>) {
    for (figure, by_key) in [("cold-offset", false), ("cold-key", true)] {
        evict(step.dir);
        let read = reader(step, by_key);
        let (before, first) = (bytes_from_device(), u64::from(by_key) * READS);
        let numbers = (first..first + READS).map(|number| scatter(number) % count(step));
        report(figure, rate_of(READS, || numbers.for_each(|number| assert_eq!(read(number), BYTES))));
        report(&format!("{figure}-bytes"), (bytes_from_device() - before) as f64 / READS as f64 / 1024.0);
    }
}

/// Opens the files, and returns a function that reads the record with a number and returns its length.
fn reader(step: &Step<'_>, by_key: bool) -> Box<dyn Fn(u64) -> usize> {
    if step.side == "SQLite" {
        let db = super::sqlite(step.dir, false, "");
        let length = |row: &rusqlite::Row<'_>| Ok(row.get_ref(0)?.as_blob()?.len());
        return Box::new(move |number| {
            let select = |sql| db.prepare_cached(sql).unwrap();
            match by_key {
                true => select("SELECT value FROM t WHERE key = ?1").query_row([key(number)], length),
                false => {
                    select("SELECT value FROM t WHERE rowid = ?1").query_row([number as i64 + 1], length)
                }
            }
            .unwrap()
        });
    }
    let partition = Store::open(step.dir).unwrap().topic("t").unwrap().partition(0).unwrap();
    Box::new(move |number| {
        let record = if by_key { partition.last_of(&key(number)) } else { partition.get(number as i64) };
        record.unwrap().unwrap().record().value().unwrap().len()
    })
}

/// Removes all files of a directory from the page cache.
fn evict(dir: &Path) {
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            evict(&path);
        } else {
            let file = File::open(path).unwrap();
            file.sync_data().unwrap();
            fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        }
    }
}

fn bytes_from_device() -> u64 {
    let io = std::fs::read_to_string("/proc/self/io").unwrap();
    io.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()).unwrap()
}
