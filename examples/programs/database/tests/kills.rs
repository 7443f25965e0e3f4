//! Kills the program while it copies, starts it again, and counts what is at the target. `LOGSTEAD_SOAK=1` kills it thirty
//! times in each test.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::cell::Cell;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use logstead::{IsolationLevel, Record, Store, TopicConfig};
use rusqlite::Connection;
use serde_json::Value as Json;

/// The rows that are added before each run. The program copies them in several batches.
const MORE: i64 = 2_500;

fn kills() -> i64 {
    if std::env::var_os("LOGSTEAD_SOAK").is_some() { 30 } else { 4 }
}

/// Random numbers that repeat with `LOGSTEAD_SEED`, in each test's own thread.
fn random(below: u64) -> u64 {
    thread_local!(static DRAWN: Cell<u64> = const { Cell::new(0) });
    let input = (std::env::var("LOGSTEAD_SEED").ok(), DRAWN.replace(DRAWN.get() + 1));
    BuildHasherDefault::<DefaultHasher>::default().hash_one(input) % below
}

/// Lets some time pass, but not so much that it would be worth a sleep.
fn pass(time: Duration) {
    let until = Instant::now() + time;
    while Instant::now() < until {
        std::hint::spin_loop();
    }
}

/// Runs the program to its end, or kills it: at first at any moment, also while it starts, or shortly after a batch.
fn run(args: &[&str], kill: bool) {
    let mut program = Command::new(env!("CARGO_BIN_EXE_database"));
    let mut program = program.args(args).stdout(Stdio::piped()).spawn().unwrap();
    if kill {
        let (batches, micros) = (random(4) as usize, random(20_000));
        let mut output = BufReader::new(program.stdout.take().unwrap()).lines();
        let seen = output.by_ref().take(batches).count();
        pass(Duration::from_micros(micros));
        program.kill().unwrap();
        eprintln!("killed {micros} µs after batch {seen}: {}", program.wait().unwrap());
    } else {
        assert!(program.wait_with_output().unwrap().status.success());
    }
}

/// The rows in the topic `t`, in their order.
fn records(store: &Path) -> Vec<Json> {
    let store = Store::open(store).unwrap();
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    let mut rows = Vec::new();
    for records in partition.isolation_level(IsolationLevel::ReadCommitted).scan(0) {
        let records = records.unwrap();
        rows.extend(
            records.iter().map(|record| serde_json::from_slice::<Json>(record.value().unwrap()).unwrap()),
        );
    }
    rows
}

#[test]
fn every_new_row_is_in_the_topic_once_after_kills_at_any_moment() {
    let home = tempfile::tempdir().unwrap();
    let (file, store) = (home.path().join("rows.db"), home.path().join("store"));
    let mut database = Connection::open(&file).unwrap();
    database.execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT)").unwrap();
    let args = ["to-topic", file.to_str().unwrap(), "t", store.to_str().unwrap()];
    for round in 0..=kills() {
        let transaction = database.transaction().unwrap();
        for id in round * MORE..(round + 1) * MORE {
            transaction.execute("INSERT INTO t VALUES (?1)", [id + 1]).unwrap();
        }
        transaction.commit().unwrap();
        run(&args, round < kills());
    }
    let ids: Vec<i64> = records(&store).iter().map(|row| row["id"].as_i64().unwrap()).collect();
    assert!(ids.iter().copied().eq(1..=(kills() + 1) * MORE), "{} records", ids.len());
}

#[test]
fn every_change_is_in_the_topic_at_most_once_and_the_last_one_always() {
    let home = tempfile::tempdir().unwrap();
    let (file, store) = (home.path().join("rows.db"), home.path().join("store"));
    let database = Connection::open(&file).unwrap();
    database
        .execute_batch(
            "PRAGMA journal_mode = WAL;
             CREATE TABLE t (id INTEGER PRIMARY KEY, version INTEGER, changed INTEGER);
             CREATE INDEX by_change ON t (changed);
             INSERT INTO t WITH n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < 2000) SELECT n, 0, 0 FROM n;",
        )
        .unwrap();
    let args = ["to-topic", file.to_str().unwrap(), "t", store.to_str().unwrap(), "changed"];
    let change =
        "UPDATE t SET version = version + 1, changed = round(unixepoch('subsec') * 1000) WHERE id % 40 = ?1";
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        // Rows change all the time, also while the program reads them.
        let changing = scope.spawn(|| {
            let database = Connection::open(&file).unwrap();
            database.pragma_update(None, "synchronous", "OFF").unwrap();
            while !done.load(Ordering::Relaxed) {
                database.execute(change, [random(40) as i64]).unwrap();
                // The program needs the write lock for a moment.
                pass(Duration::from_millis(1));
            }
        });
        for _ in 0..kills() {
            run(&args, true);
        }
        done.store(true, Ordering::Relaxed);
        changing.join().unwrap();
    });
    run(&args, false);

    let mut copied: HashMap<i64, i64> = HashMap::new();
    for row in records(&store) {
        let (id, version) = (row["id"].as_i64().unwrap(), row["version"].as_i64().unwrap());
        let before = copied.insert(id, version);
        assert!(before < Some(version), "row {id}: version {version} after {before:?}");
    }
    let mut query = database.prepare("SELECT id, version FROM t").unwrap();
    let rows = query.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).unwrap();
    assert_eq!(copied, rows.map(Result::unwrap).collect::<HashMap<i64, i64>>());
}

#[test]
fn every_record_is_in_the_table_once_after_kills_at_any_moment() {
    let home = tempfile::tempdir().unwrap();
    let (file, dir) = (home.path().join("rows.db"), home.path().join("store"));
    let database = Connection::open(&file).unwrap();
    // Without a primary key, a record that is copied twice has two rows.
    database.execute_batch("CREATE TABLE rows (id INTEGER)").unwrap();
    // The store stays open here. The program reads it at the same time.
    let store = Store::open(&dir).unwrap();
    store.create_topic("t", TopicConfig::keep_all().partitions(3)).unwrap();
    let producer = store.producer().unwrap();
    let args = ["to-table", dir.to_str().unwrap(), "t", file.to_str().unwrap(), "rows", "insert"];
    for round in 0..=kills() {
        for id in round * MORE..(round + 1) * MORE {
            let (key, value) = (id.to_string(), format!("{{\"id\":{id}}}"));
            producer.send(Record::to("t").key(&key).value(&value)).unwrap();
        }
        producer.flush().unwrap();
        run(&args, round < kills());
    }
    let count = "SELECT count(*), count(DISTINCT id), max(id) + 1 FROM rows";
    let numbers = |row: &rusqlite::Row<'_>| Ok([row.get(0)?, row.get(1)?, row.get(2)?]);
    let found: [i64; 3] = database.query_row(count, [], numbers).unwrap();
    assert_eq!(found, [(kills() + 1) * MORE; 3]);
}
