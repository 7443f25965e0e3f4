//! Measures what a store costs that gets one durable record a second, or none, beside SQLite. It needs Linux.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml --bin quiet -- [SECONDS]
//! ```
//!
//! Each case runs in a process of its own, and all run at the same time, by default for ten minutes. The files are
//! written below `LOGSTEAD_BENCH_DIR`, or the directory for temporary files.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(clippy::disallowed_methods, reason = "this program is not part of the library")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use logstead::archive::{ArchiveConfig, Directory};
use logstead::codec::Plain;
use logstead::events::{Event, Events, Query, ViewConfig};
use logstead::pool::{PoolConfig, WorkerPool};
use logstead::stream::Builder;
use logstead::testing::SimDisk;
use logstead::{Group, Record, Store, TopicConfig};

const SECOND: Duration = Duration::from_secs(1);
const VALUE: [u8; 100] = [7; 100];

type Case = fn(&Path, u64);
const CASES: [(&str, Case); 5] = [
    ("SQLite, a row a second", sqlite),
    ("logstead, a record a second", |dir, seconds| records(dir, seconds, 0)),
    ("the same with a pool on 20 topics", |dir, seconds| records(dir, seconds, 20)),
    ("idle with all features", idle),
    ("logstead on a simulated disk", syncs),
];

fn main() {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let seconds = arguments.first().map_or(600, |seconds| seconds.parse().unwrap());
    if let Some(case) = arguments.get(1) {
        let root = std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
        let dir = root.join(format!("logstead-quiet-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        CASES[case.parse::<usize>().unwrap()].1(&dir, seconds);
        return std::fs::remove_dir_all(&dir).unwrap();
    }
    let start = |case: usize| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([seconds.to_string(), case.to_string()]).stdout(Stdio::piped()).spawn().unwrap()
    };
    for ((name, _), child) in CASES.iter().zip(Vec::from_iter((0..CASES.len()).map(start))) {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{name} has failed");
        print!("{name:36}{}", String::from_utf8_lossy(&output.stdout));
    }
}

/// Returns how often the threads of this process have gone to sleep, and how many bytes it has written to a device.
fn usage() -> (f64, f64) {
    // SAFETY: the structure consists of integers, and the call only fills it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage
    };
    (usage.ru_nvcsw as f64, usage.ru_oublock as f64 * 512.0)
}

/// Calls `write` once a second. The first calls create files and threads, and do not count.
fn measure(seconds: u64, write: impl Fn()) {
    let run = |seconds| (0..seconds).for_each(|_| (write(), std::thread::sleep(SECOND)).0);
    run(3);
    let before = usage();
    run(seconds);
    report(before, seconds);
}

fn report(before: (f64, f64), seconds: u64) {
    let (wake_ups, bytes) = usage();
    let (wake_ups, bytes) = ((wake_ups - before.0) / seconds as f64, (bytes - before.1) / seconds as f64);
    println!("{wake_ups:5.1} wake-ups a second, {:5.1} MB written in an hour", bytes * 3_600.0 / 1e6);
}

fn sqlite(dir: &Path, seconds: u64) {
    let db = rusqlite::Connection::open(dir.join("log.db")).unwrap();
    db.execute_batch("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; CREATE TABLE log (value BLOB)")
        .unwrap();
    measure(seconds, || assert_eq!(db.execute("INSERT INTO log VALUES (?1)", [&VALUE[..]]), Ok(1)));
}

fn idle_pool<'t>(group: &Group, topics: impl IntoIterator<Item = &'t str>, threads: usize) -> WorkerPool {
    let consumer = group.consume(topics).unwrap();
    group.run_with(consumer, PoolConfig::default().threads(threads), |_| Ok(())).unwrap()
}

fn records(dir: &Path, seconds: u64, pool_topics: usize) {
    let store = Store::open(dir).unwrap();
    let names = Vec::from_iter((0..pool_topics.max(1)).map(|number| format!("sensor{number}")));
    names.iter().for_each(|name| drop(store.create_topic(name, TopicConfig::default()).unwrap()));
    let group = store.group("upload");
    let _pool = (pool_topics > 0).then(|| idle_pool(&group, names.iter().map(String::as_str), 1));
    let producer = store.producer().unwrap();
    measure(seconds, || _ = producer.send(Record::to("sensor0").value(&VALUE)).unwrap().wait().unwrap());
}

/// A pool, a waiting timer, a view, a stream application and an archiver have done their work.
fn idle(dir: &Path, seconds: u64) {
    let store = Store::open(dir.join("data")).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    store.producer().unwrap().send_all([Record::to("t").key("k").value("v")]).unwrap();
    let _pool = idle_pool(&store.group("upload"), ["t"], 4);
    let timers = store.timers("deadlines").unwrap();
    timers.send_after("tomorrow", 86_400 * SECOND, Record::to("t")).unwrap();
    let events = Events::open(&store, "shop").unwrap();
    let _view =
        events.view_with("kinds", Query::all(), ViewConfig::<String, String>::new(Plain), |event, rows| {
            Ok(rows.put(event.stream().to_owned(), &event.kind().to_owned())?)
        });
    events.append("order-1", 0, [Event::new("placed", "")]).unwrap();
    let app = Builder::new("counts");
    app.stream::<String, String>("t").group_by_key().count().named("counts");
    let _running = app.start(&store).unwrap();
    let _archiver = store.archive_to(Directory::new(dir.join("archive")), ArchiveConfig::default()).unwrap();
    // The first commit of the application is after 30 s.
    std::thread::sleep(35 * SECOND);
    let before = usage();
    std::thread::sleep(Duration::from_secs(seconds));
    report(before, seconds);
}

fn syncs(dir: &Path, seconds: u64) {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open(dir).unwrap();
    store.create_topic("sensor", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let write = |_| {
        producer.send(Record::to("sensor").value(&VALUE)).unwrap().wait().unwrap();
        std::thread::sleep(SECOND);
    };
    (0..3).for_each(write);
    let before = disk.counts();
    (0..seconds).for_each(write);
    let after = disk.counts();
    let syncs = after.syncs + after.dir_syncs - before.syncs - before.dir_syncs;
    let [syncs, renames] = [syncs, after.renames - before.renames].map(|n| 10.0 * n as f64 / seconds as f64);
    println!("{syncs:5.1} syncs and {renames:.1} renames for 10 records");
}
