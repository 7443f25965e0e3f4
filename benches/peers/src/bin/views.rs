//! Measures ordered state: a page of a view against the same page from SQLite, and the memory of a large table.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml --features views --bin views -- pages [ROWS]
//! cargo run --release --manifest-path benches/peers/Cargo.toml --features views --bin views -- table [ROWS] [scattered]
//! ```
//!
//! The stores are written below `LOGSTEAD_BENCH_DIR`, or the directory for temporary files.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(clippy::disallowed_methods, reason = "this program is not part of the library")]

use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use logstead::codec::Plain;
use logstead::events::{Event, Events, Expected, Query, TypedView, ViewConfig};
use logstead::state::StateStorage;
use logstead::stream::{AppConfig, Builder};
use logstead::{Durability, Record, Store, TopicConfig};

const MEMORY: usize = 64 << 20;
const DAYS: u64 = 1_000;
const PAGE: usize = 50;
const PAGES: u64 = 20_000;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let rows = arguments.get(1).map(|rows| rows.parse().unwrap());
    let root = std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = root.join(format!("logstead-views-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    match arguments.first().map(String::as_str) {
        Some("pages") => pages(&dir, rows.unwrap_or(1_000_000)),
        Some("table") => table(&dir, rows.unwrap_or(20_000_000), arguments.len() > 2),
        _ => eprintln!("usage: views pages [ROWS] | views table [ROWS] [scattered]"),
    }
    std::fs::remove_dir_all(&dir).unwrap();
}

fn scatter(number: u64) -> u64 {
    number.wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

fn booking(room: u64, day: u64) -> (String, String) {
    (format!("room/{room}/{day:04}"), format!(r#"{{"guest":"guest-{day}","room":{room},"paid":true}}"#))
}

/// Gets a prefix and the last key of the page before.
type ReadPage<'a> = Box<dyn FnMut(&str, &str) -> Vec<(String, String)> + 'a>;

/// Reads pages at random places. Both stores have 64 MiB of cache, and return owned strings. The rounds take the stores
/// in turn, and each figure is the median of five rounds.
fn pages(dir: &Path, rows: u64) {
    let store = Store::open(dir.join("store")).unwrap();
    let events = Events::open(&store, "hotel").unwrap();
    let sqlite = rusqlite::Connection::open(dir.join("sqlite")).unwrap();
    let schema = "PRAGMA journal_mode = WAL; PRAGMA cache_size = -65536; \
                  CREATE TABLE bookings (key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID; BEGIN";
    sqlite.execute_batch(schema).unwrap();
    let mut insert = sqlite.prepare("INSERT INTO bookings VALUES (?1, ?2)").unwrap();
    for room in 0..rows / DAYS {
        let booked = (0..DAYS).map(|day| booking(room, day)).map(|(key, value)| {
            insert.execute((&key, &value)).unwrap();
            Event::new(key, value)
        });
        events.append("rooms", Expected::Any, booked.collect::<Vec<_>>()).unwrap();
    }
    sqlite.execute_batch("COMMIT; PRAGMA wal_checkpoint(TRUNCATE)").unwrap();

    let view = |name: &str, storage: StateStorage| -> ReadPage<'_> {
        let view =
            events.view_with(name, Query::all(), ViewConfig::new(Plain).storage(storage), |event, rows| {
                Ok(rows.put(event.kind(), &String::from_utf8(event.data().to_vec())?)?)
            });
        let (view, start): (TypedView<String, String>, _) = (view.unwrap(), Instant::now());
        view.update().unwrap();
        println!("{name}: built in {:.1?}", start.elapsed());
        Box::new(move |prefix, last| view.prefix(prefix).after(last).take(PAGE).unwrap())
    };
    let sql =
        format!("SELECT key, value FROM bookings WHERE key > ?1 AND key < ?2 ORDER BY key LIMIT {PAGE}");
    let mut select = sqlite.prepare(&sql).unwrap();
    let from_sqlite: ReadPage<'_> = Box::new(|prefix, last| {
        let rows = select.query_map((last, format!("{prefix}~")), |row| Ok((row.get(0)?, row.get(1)?)));
        rows.unwrap().map(Result::unwrap).collect()
    });
    let mut readers = [
        ("SQLite", from_sqlite, Vec::new()),
        ("memory", view("memory", StateStorage::memory()), Vec::new()),
        ("database", view("database", StateStorage::database(MEMORY)), Vec::new()),
    ];
    for round in 0..5 {
        for (_, read, times) in &mut readers {
            let start = Instant::now();
            for number in (0..PAGES).map(|number| scatter(round * PAGES + number) >> 20) {
                let (room, day) = (number / DAYS % (rows / DAYS), number % (DAYS - PAGE as u64));
                let page = black_box(read(&format!("room/{room}/"), &format!("room/{room}/{day:04}")));
                assert_eq!(page[PAGE - 1], booking(room, day + PAGE as u64));
            }
            times.push(start.elapsed().as_secs_f64() / PAGES as f64);
        }
    }
    let medians = readers.map(|(name, _, mut times)| {
        times.sort_by(f64::total_cmp);
        (name, times[2])
    });
    for (name, time) in medians {
        println!("{name}: {:.1} µs a page, {:.2} times SQLite", time * 1e6, time / medians[0].1);
    }
}

/// Returns a line of `/proc/self/status` in MiB.
fn status(name: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1_024
}

/// Counts records with different keys, and starts again. By default the keys are those of 1,000 customers with rising
/// order numbers.
fn table(dir: &Path, rows: u64, is_scattered: bool) {
    let key = |row: u64| if is_scattered { scatter(row) } else { ((row % 1_000) << 32) | (row / 1_000) };
    let store = Store::open(dir).unwrap();
    let topic = store.create_topic("in", TopicConfig::keep_all().durability(Durability::PageCache)).unwrap();
    let producer = store.producer().unwrap();
    (0..rows).for_each(|row| drop(producer.send(Record::to(&topic).key(&key(row).to_be_bytes())).unwrap()));
    producer.flush().unwrap();
    for run in ["first start", "second start"] {
        let app = Builder::new("orders");
        let _ = app.stream::<u64, ()>("in").group_by_key().count().named("counts");
        let (start, mut peak) = (Instant::now(), 0);
        let running =
            app.start_with(&store, AppConfig::default().storage(StateStorage::database(MEMORY))).unwrap();
        while !running.wait_caught_up(Duration::from_millis(10)).unwrap() {
            peak = peak.max(status("RssAnon"));
        }
        let counts = running.table::<u64, u64>("counts").unwrap();
        (0..rows).step_by(997).for_each(|row| assert_eq!(counts.get(&key(row)).unwrap(), Some(1)));
        peak = peak.max(status("RssAnon"));
        running.stop().unwrap();
        let file =
            std::fs::metadata(dir.join("orders-counts-changelog-0/logstead-state")).unwrap().len() >> 20;
        println!(
            "{run}: {rows} rows in {:.1?}, file {file} MiB, peak {peak} MiB allocated, {} MiB with mapped logs",
            start.elapsed(),
            status("VmHWM")
        );
    }
}
