//! Measures the memory of a large table in the database.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml --bin table -- [ROWS] [scattered]
//! ```
//!
//! The store is written below `LOGSTEAD_BENCH_DIR`, or the directory for temporary files.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(clippy::disallowed_methods, reason = "this program is not part of the library")]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use logstead::state::StateStorage;
use logstead::stream::{AppConfig, Builder};
use logstead::{Durability, Record, Store, TopicConfig};

const MEMORY: usize = 64 << 20;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let rows = arguments.first().map_or(20_000_000, |rows| rows.parse().unwrap());
    let root = std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = root.join(format!("logstead-table-{}", std::process::id()));
    table(&dir, rows, arguments.len() > 1);
    std::fs::remove_dir_all(&dir).unwrap();
}

fn scatter(number: u64) -> u64 {
    number.wrapping_mul(0x9E37_79B9_7F4A_7C15)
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
