//! Kills a process with SIGKILL at random moments while it writes real data to a real disk. Each time the
//! store must open and have every acknowledged record once and in order, and the next process continues from
//! there.
//!
//! The writer is this test program, started as a child process. It reports the number of acknowledged rows
//! over a pipe.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use logstead::{Acks, Durability, Partition, ProducerConfig, Record, Store, TopicConfig};

use crate::common::{CHILD_BEGINS, Random, cases, run_and_kill, seed};

const PARTITIONS: usize = 3;
const DIR: &str = "LOGSTEAD_KILL_DIR";
const ROWS: &str = "LOGSTEAD_KILL_ROWS";
const DURABILITY: &str = "LOGSTEAD_KILL_DURABILITY";

/// The rows of the sample in the repository, or of the full data set if it exists next to the repository.
fn rows(file: &Path) -> Vec<String> {
    let bytes = std::fs::read(file).unwrap();
    let bytes = if file.extension().is_some_and(|e| e == "zst") {
        zstd::decode_all(&bytes[..]).unwrap()
    } else {
        bytes
    };
    String::from_utf8(bytes).unwrap().lines().map(str::to_owned).collect()
}

fn sample() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/data/flights-sample.csv")
}

/// The row that partition `p` has at `offset`.
fn row_of(p: usize, offset: usize) -> usize {
    offset * PARTITIONS + p
}

/// This is not a test. It is the writer process, which runs until it is killed or has no rows left.
#[test]
#[ignore = "the child process of the other tests"]
fn writer() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let rows = rows(Path::new(&std::env::var_os(ROWS).unwrap()));
    let durability =
        if std::env::var(DURABILITY).unwrap() == "disk" { Durability::Disk } else { Durability::PageCache };
    let store = Store::open(&dir).unwrap();
    let config = TopicConfig::default()
        .partitions(PARTITIONS as u32)
        .durability(durability)
        .segment_bytes(64 * 1024)
        .index_interval_bytes(1_024);
    let topic = store.topic("flights").or_else(|_| store.create_topic("flights", config)).unwrap();
    let ends: Vec<usize> = (0..PARTITIONS as i32)
        .map(|p| topic.partition(p).unwrap().try_log_end_offset().unwrap() as usize)
        .collect();
    let producer = store.producer_with(ProducerConfig::default().acks(Acks::All).batch_size(2_000)).unwrap();
    let mut out = std::io::stdout().lock();
    out.write_all(CHILD_BEGINS).unwrap();
    let mut deliveries = Vec::new();
    for (i, row) in rows.iter().enumerate() {
        let (p, offset) = (i % PARTITIONS, i / PARTITIONS);
        if offset >= ends[p] {
            let record = Record::to(&topic).partition(p as i32).key(&row[..4.min(row.len())]).value(row);
            deliveries.push((offset, producer.send(record).unwrap()));
        }
        if i % 40 == 39 || i + 1 == rows.len() {
            for (offset, delivery) in deliveries.drain(..) {
                assert_eq!(delivery.wait().unwrap().offset, offset as i64);
            }
            out.write_all(&(i as u64 + 1).to_be_bytes()).unwrap();
            out.flush().unwrap();
        }
    }
    drop(out);
    drop(producer);
    store.close().unwrap();
}

/// Starts the writer and kills it shortly after it has reported `acks` times. Returns the number of
/// acknowledged rows, and whether the writer had finished.
fn write_and_kill(
    dir: &Path,
    rows: &Path,
    durability: Durability,
    acks: usize,
    more: Duration,
) -> (u64, bool) {
    let variables = [
        (DIR, dir.display().to_string()),
        (ROWS, rows.display().to_string()),
        (DURABILITY, durability.to_string()),
    ];
    let said = run_and_kill(writer, &variables, acks * 8, more);
    let acked = said.words.chunks_exact(8).map(|word| u64::from_be_bytes(word.try_into().unwrap()));
    // The test harness of the child prints text after the last row.
    let acked = acked.take_while(|acked| *acked < 1 << 32).max().unwrap_or(0);
    (acked, said.ended)
}

/// Checks that every record is the row for its offset, and that at least the first `acked` rows are stored.
fn check(partition: &Partition, rows: &[String], acked: u64) -> usize {
    let p = partition.number() as usize;
    let mut next = 0;
    loop {
        let records = partition.read(next as i64, 1 << 20).unwrap();
        if records.is_empty() {
            break;
        }
        for record in &records {
            assert_eq!(record.offset(), next as i64);
            assert_eq!(
                record.value(),
                rows.get(row_of(p, next)).map(String::as_bytes),
                "partition {p}, offset {next}"
            );
            next += 1;
        }
    }
    let kept = (0..acked as usize).filter(|row| row % PARTITIONS == p).count();
    assert!(next >= kept, "partition {p} holds {next} of {kept} acknowledged");
    next
}

fn kills(count: u64, file: &Path, durability: Durability) {
    let seed = seed();
    let mut random = Random(seed);
    let rows = rows(file);
    let words = rows.len() as u64 / 40;
    let mut dir = tempfile::tempdir().unwrap();
    let (mut acked, mut before, mut stored) = (0, 0, 0);
    for kill in 0..count {
        // Chosen so that all runs together reach about the end of the rows.
        let acks = 1 + random.below(2 * words.saturating_sub(before) / (count - kill).max(1));
        let more = Duration::from_micros(random.below(3_000));
        let (now, ended) = write_and_kill(dir.path(), file, durability, acks as usize, more);
        acked = now.max(acked);
        let store = Store::open(dir.path()).unwrap();
        let topic = store.topic("flights").unwrap();
        let found: usize =
            (0..PARTITIONS as i32).map(|p| check(&topic.partition(p).unwrap(), &rows, acked)).sum();
        // A writer leaves the store closed if it is killed before its first change, or between its `close`
        // and its exit. It calls `close` only after it has reported the last row.
        let has_written = found != stored;
        let may_have_closed = now == rows.len() as u64;
        if has_written && !may_have_closed {
            assert!(!store.recovery_report().clean, "kill {kill}, after {now} acknowledged rows");
        }
        stored = found;
        store.close().unwrap();
        before = acked / 40;
        if ended {
            dir = tempfile::tempdir().unwrap();
            acked = 0;
            before = 0;
            stored = 0;
        }
    }
    eprintln!("{count} kills, {acked} of {} rows acknowledged, {durability}", rows.len());
}

#[test]
fn a_kill_takes_nothing_acknowledged_of_a_disk_topic() {
    kills(crate::common::fewer(5), &sample(), Durability::Disk);
}

#[test]
fn a_kill_takes_nothing_acknowledged_of_a_page_cache_topic() {
    kills(crate::common::fewer(5), &sample(), Durability::PageCache);
}

#[test]
#[ignore = "takes about a minute; .ci/run runs it"]
fn thirty_kills_while_all_flights_are_written_take_nothing_acknowledged() {
    let full = std::env::var_os("LOGSTEAD_FLIGHTS").filter(|_| cases(false, true));
    let file = full.map_or_else(sample, Into::into);
    kills(30, &file, Durability::Disk);
    kills(30, &file, Durability::PageCache);
}
