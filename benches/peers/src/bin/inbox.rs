//! Measures a second process that sends through the inbox of an open store, beside one that writes to an open SQLite
//! database (WAL, `synchronous=FULL`). Each call is durable when it returns, and each record has 100 bytes.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml --bin inbox
//! ```
//!
//! Both run in turn, five times. The files are written below `LOGSTEAD_BENCH_DIR`, or the directory for temporary files.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(clippy::disallowed_methods, reason = "this program is not part of the library")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use logstead::inbox::Inbox;
use logstead::{Record, Store, TopicConfig};
use rusqlite::Connection;

const VALUE: [u8; 100] = [7; 100];
const ROUNDS: usize = 5;
/// The records in a call, and the calls in a round.
const ROWS: [(usize, usize); 2] = [(1, 2_000), (1_000, 300)];

fn database(dir: &Path) -> Connection {
    let db = Connection::open(dir.join("db")).unwrap();
    db.execute_batch(
        "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; CREATE TABLE IF NOT EXISTS log (value BLOB)",
    )
    .unwrap();
    db
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Prints the records per second, and the median time of a call in milliseconds.
fn measure((records, calls): (usize, usize), mut call: impl FnMut()) {
    let times = Vec::from_iter((0..calls).map(|_| {
        let began = Instant::now();
        call();
        began.elapsed().as_secs_f64()
    }));
    println!("{} {}", (records * calls) as f64 / times.iter().sum::<f64>(), median(times) * 1e3);
}

fn second_process(side: &str, dir: &Path, row: (usize, usize)) {
    if side == "logstead" {
        let inbox = Inbox::open(dir.join("store")).unwrap();
        let records = || std::iter::repeat_n(Record::to("log").value(&VALUE), row.0);
        return measure(row, || drop(inbox.send_all(records()).unwrap()));
    }
    let mut db = database(dir);
    measure(row, || {
        let transaction = db.transaction().unwrap();
        let mut insert = transaction.prepare_cached("INSERT INTO log VALUES (?)").unwrap();
        (0..row.0).for_each(|_| assert_eq!(insert.execute([&VALUE]).unwrap(), 1));
        drop(insert);
        transaction.commit().unwrap();
    });
}

fn run(side: &str, dir: &Path, row: usize) -> [f64; 2] {
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.arg(side).arg(dir).arg(row.to_string()).stderr(Stdio::inherit()).output().unwrap();
    let (rate, time) = str::from_utf8(&output.stdout).unwrap().trim().split_once(' ').unwrap();
    [rate, time].map(|figure| figure.parse().unwrap())
}

fn main() {
    if let [_, side, dir, row] = Vec::from_iter(std::env::args()).as_slice() {
        return second_process(side, dir.as_ref(), ROWS[row.parse::<usize>().unwrap()]);
    }
    let root = std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = root.join(format!("logstead-inbox-{}", std::process::id()));
    for (row, (records, calls)) in ROWS.into_iter().enumerate() {
        let store = Store::options().inbox(true).open(dir.join("store")).unwrap();
        let (topic, db) = (store.create_topic("log", TopicConfig::keep_all()).unwrap(), database(&dir));
        let rounds = [(); ROUNDS].map(|()| ["logstead", "sqlite"].map(|side| run(side, &dir, row)));
        let [[ours, our_ms], [theirs, their_ms]] =
            [0, 1].map(|side| [0, 1].map(|figure| median(rounds.map(|round| round[side][figure]).into())));
        println!(
            "ratio inbox/{records} = {:.2} of SQLite ({ours:.0} to {theirs:.0} records/s; a call takes {our_ms:.2} to \
             {their_ms:.2} ms; medians of {ROUNDS})",
            ours / theirs
        );
        let rows: i64 = db.query_row("SELECT count(*) FROM log", [], |found| found.get(0)).unwrap();
        let end = topic.partition(0).unwrap().try_log_end_offset().unwrap();
        assert_eq!([end, rows], [(ROUNDS * records * calls) as i64; 2]);
        drop((db, topic, store));
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
