//! Compares event stores: appending with an expected version, and reading a stream.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml --features events --bin events \
//!     [-- [--quick] [STORE…]]
//! ```
//!
//! Every store has the same 1,000 streams. Each thread appends to streams of its own, so that there are no conflicts,
//! but every append checks the version. The rounds take the stores in turn, and each figure is the median of three
//! rounds. The stores are written below `LOGSTEAD_BENCH_DIR`, or the directory for temporary files.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this program is not part of the library"
)]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use logstead::events::{Event, Events};
use logstead::{Durability, TopicConfig};
use tokio::sync::{mpsc, oneshot, watch};
use umadb_core::db::UmaDb;
use umadb_core::mvcc::{Mvcc, StorageOptions};
use umadb_core::writer_thread_blocking::writer_thread_blocking;
use umadb_core::writer_thread_request::WriterThreadRequest;
use umadb_dcb::{DcbAppendCondition, DcbEvent, DcbEventStoreSync, DcbQuery, DcbQueryItem};

const STREAMS: usize = 1_000;
const EVENTS_PER_STREAM: u64 = 100;
const DATA_BYTES: usize = 100;
const ROUNDS: usize = 3;
const FILLERS: usize = 50;

/// Where a stream ends, as its writer knows it.
#[derive(Clone, Copy, Default)]
struct End {
    version: u64,
    position: u64,
}

trait Store: Send + Sync {
    /// Appends an event if the stream still ends at `end`, and returns its position.
    fn append(&self, stream: &str, end: End, data: &[u8]) -> u64;
    /// Reads all events of a stream, and returns their number.
    fn read(&self, stream: &str) -> u64;
}

type Open = fn(&Path) -> Box<dyn Store>;

/// The stores, and whether an append is durable when it returns.
const STORES: [(&str, bool, Open); 6] = [
    ("logstead", true, |dir| logstead(dir, Durability::Disk)),
    ("umadb-core", true, umadb),
    ("tephra", true, tephra),
    ("SQLite", true, |dir| sqlite(dir, "FULL")),
    ("logstead", false, |dir| logstead(dir, Durability::PageCache)),
    ("SQLite", false, |dir| sqlite(dir, "OFF")),
];

// ───────── logstead

struct Logstead(Events);

fn logstead(dir: &Path, durability: Durability) -> Box<dyn Store> {
    let store = ::logstead::Store::open(dir).unwrap();
    Box::new(Logstead(
        Events::open_with(&store, "events", TopicConfig::default().durability(durability)).unwrap(),
    ))
}

impl Store for Logstead {
    fn append(&self, stream: &str, end: End, data: &[u8]) -> u64 {
        self.0.append(stream, end.version, [Event::new("happened", data)]).unwrap().start as u64
    }

    fn read(&self, stream: &str) -> u64 {
        self.0.read_stream(stream, ..).unwrap().fold(0, |count, event| {
            std::hint::black_box(event.unwrap().data().len());
            count + 1
        })
    }
}

// ───────── umadb-core, with the writer thread of its server, which commits the appends of all callers together

struct Uma {
    db: UmaDb,
    requests: mpsc::Sender<WriterThreadRequest>,
    _head: watch::Receiver<Option<u64>>,
}

fn umadb(dir: &Path) -> Box<dyn Store> {
    let mvcc = Arc::new(Mvcc::new(false, StorageOptions::default().db_path(dir)).unwrap());
    let (requests, receiver) = mpsc::channel(1_024);
    let (head, _head) = watch::channel(None);
    let writer = Arc::clone(&mvcc);
    std::thread::spawn(move || writer_thread_blocking(writer, receiver, head, 1_000));
    Box::new(Uma { db: UmaDb::from_arc(mvcc), requests, _head })
}

fn uma_query(stream: &str) -> DcbQuery {
    DcbQuery { items: vec![DcbQueryItem { types: Vec::new(), tags: vec![stream.to_owned()] }] }
}

impl Store for Uma {
    fn append(&self, stream: &str, end: End, data: &[u8]) -> u64 {
        let event = DcbEvent::new().event_type("happened").data(data).tags([stream]);
        let condition =
            DcbAppendCondition { fail_if_events_match: uma_query(stream), after: Some(end.position) };
        let (response_tx, response) = oneshot::channel();
        let (events, condition) = (vec![event], Some(condition));
        let request =
            WriterThreadRequest::Append { events, condition, tracking_info: None, response_tx, cancel: None };
        self.requests.blocking_send(request).unwrap();
        response.blocking_recv().unwrap().unwrap()
    }

    fn read(&self, stream: &str) -> u64 {
        let events = self.db.read(Some(uma_query(stream)), None, false, None).unwrap();
        events.fold(0, |count, event| {
            std::hint::black_box(event.unwrap().event.data.len());
            count + 1
        })
    }
}

// ───────── tephra

struct Tephra {
    _coordinator: ::tephra::WriteCoordinator,
    handle: ::tephra::WriteHandle,
}

fn tephra(dir: &Path) -> Box<dyn Store> {
    let set = ::tephra::SegmentSet::open(dir.join("tephra"), ::tephra::SegmentConfig::new(1 << 28)).unwrap();
    let (_coordinator, handle) = ::tephra::WriteCoordinator::start(set, Default::default()).unwrap();
    Box::new(Tephra { _coordinator, handle })
}

fn tephra_tags(stream: &str) -> ::tephra::Tags {
    ::tephra::Tags::new([::tephra::Tag::new(stream).unwrap()]).unwrap()
}

impl Store for Tephra {
    fn append(&self, stream: &str, end: End, data: &[u8]) -> u64 {
        let (kind, tags) = (::tephra::EventType::new("happened").unwrap(), tephra_tags(stream));
        let event = ::tephra::Event::new(&kind, &tags, data).unwrap();
        let query = ::tephra::Query::item(::tephra::QueryItem::with_tags(tags));
        let condition = ::tephra::AppendCondition::new(query).after(::tephra::Position::new(end.position));
        self.handle.append(vec![event], Some(condition)).unwrap().last.get()
    }

    fn read(&self, stream: &str) -> u64 {
        let query = ::tephra::Query::item(::tephra::QueryItem::with_tags(tephra_tags(stream)));
        let mut events = self.handle.read(&query, ::tephra::Position::ZERO, None);
        let mut count = 0;
        while let Some(event) = events.next() {
            std::hint::black_box(event.unwrap().event.data().len());
            count += 1;
        }
        count
    }
}

// ───────── SQLite, with one connection for each thread

struct Sqlite(Vec<Mutex<rusqlite::Connection>>);

fn sqlite(dir: &Path, synchronous: &str) -> Box<dyn Store> {
    let connect = || {
        let connection = rusqlite::Connection::open(dir.join("events.db")).unwrap();
        connection.busy_timeout(Duration::from_secs(60)).unwrap();
        connection.pragma_update(None, "journal_mode", "WAL").unwrap();
        connection.pragma_update(None, "synchronous", synchronous).unwrap();
        let table = "CREATE TABLE IF NOT EXISTS events (position INTEGER PRIMARY KEY AUTOINCREMENT, \
                     stream TEXT NOT NULL, version INTEGER NOT NULL, kind TEXT NOT NULL, data BLOB NOT NULL, \
                     UNIQUE (stream, version))";
        connection.execute(table, ()).unwrap();
        Mutex::new(connection)
    };
    Box::new(Sqlite((0..8).map(|_| connect()).collect()))
}

impl Sqlite {
    fn connection(&self) -> std::sync::MutexGuard<'_, rusqlite::Connection> {
        loop {
            match self.0.iter().find_map(|connection| connection.try_lock().ok()) {
                Some(free) => return free,
                None => std::thread::yield_now(),
            }
        }
    }
}

impl Store for Sqlite {
    fn append(&self, stream: &str, end: End, data: &[u8]) -> u64 {
        let connection = self.connection();
        let insert = "INSERT INTO events (stream, version, kind, data) VALUES (?1, ?2, 'happened', ?3)";
        let mut insert = connection.prepare_cached(insert).unwrap();
        insert.insert((stream, end.version as i64 + 1, data)).unwrap() as u64
    }

    fn read(&self, stream: &str) -> u64 {
        let connection = self.connection();
        let select = "SELECT position, version, kind, data FROM events WHERE stream = ?1 ORDER BY version";
        let mut select = connection.prepare_cached(select).unwrap();
        let mut rows = select.query([stream]).unwrap();
        let mut count = 0;
        while let Some(row) = rows.next().unwrap() {
            std::hint::black_box((row.get_ref(2).unwrap(), row.get_ref(3).unwrap().as_blob().unwrap().len()));
            count += 1;
        }
        count
    }
}

// ───────── the measurements

fn name(stream: usize) -> String {
    format!("account-{stream}")
}

/// Appends from several threads for a time, and returns the appends per second.
fn append(store: &dyn Store, ends: &mut [End], threads: usize, time: Duration) -> f64 {
    let start = Instant::now();
    let share = ends.len() / threads;
    let appended: u64 = std::thread::scope(|scope| {
        let run = |(thread, ends): (usize, &'_ mut [End])| {
            let mut appended = 0;
            while start.elapsed() < time {
                let at = appended as usize * 7 % ends.len();
                let position = store.append(&name(thread * share + at), ends[at], &[7; DATA_BYTES]);
                ends[at] = End { version: ends[at].version + 1, position };
                appended += 1;
            }
            appended
        };
        let threads: Vec<_> =
            ends.chunks_mut(share).enumerate().map(|part| scope.spawn(move || run(part))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    appended as f64 / start.elapsed().as_secs_f64()
}

/// Returns the microseconds for 100 events of a stream. A fast store has more of them from the appends before.
fn read(store: &dyn Store, time: Duration) -> f64 {
    let (start, mut streams, mut events) = (Instant::now(), 0, 0);
    while start.elapsed() < time {
        let found = store.read(&name(streams * 7 % STREAMS));
        assert!(found >= EVENTS_PER_STREAM);
        (streams, events) = (streams + 1, events + found);
    }
    start.elapsed().as_secs_f64() * 1e8 / events as f64
}

/// Writes the streams that are read, one event after the other. Many threads share the syncs.
fn fill(store: &dyn Store, ends: &mut [End]) {
    std::thread::scope(|scope| {
        for (thread, ends) in ends.chunks_mut(STREAMS / FILLERS).enumerate() {
            scope.spawn(move || {
                for _ in 0..EVENTS_PER_STREAM {
                    for (at, end) in ends.iter_mut().enumerate() {
                        let position =
                            store.append(&name(thread * (STREAMS / FILLERS) + at), *end, &[7; DATA_BYTES]);
                        *end = End { version: end.version + 1, position };
                    }
                }
            });
        }
    });
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let quick = args.iter().any(|arg| arg == "--quick");
    let chosen: Vec<&String> = args.iter().filter(|arg| !arg.starts_with("--")).collect();
    let (rounds, time) =
        if quick { (1, Duration::from_millis(200)) } else { (ROUNDS, Duration::from_millis(500)) };
    let home = std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, Into::into);
    let root = home.join(format!("logstead-events-{}", std::process::id()));
    let mut figures: BTreeMap<(bool, &str, &str), Vec<f64>> = BTreeMap::new();
    for round in 0..rounds {
        // The order changes, so that no store always comes first.
        for (name, durable, open) in (0..STORES.len()).map(|i| STORES[(i + round) % STORES.len()]) {
            if !chosen.is_empty() && !chosen.iter().any(|chosen| *chosen == name) {
                continue;
            }
            let dir = root.join(format!("{name}-{durable}"));
            std::fs::create_dir_all(&dir).unwrap();
            let store = open(&dir);
            let mut ends = vec![End::default(); STREAMS];
            let mut note = |what, figure| figures.entry((!durable, what, name)).or_default().push(figure);
            note("1 append by 1 thread", append(&*store, &mut ends, 1, time));
            note("2 append by 8 threads", append(&*store, &mut ends, 8, time));
            // Durable events are also read from the page cache, so each store is measured only once.
            if !durable || !STORES.iter().any(|other| other.0 == name && !other.1) {
                fill(&*store, &mut ends);
                note("3 read 100 events", read(&*store, time));
            }
            drop(store);
            std::fs::remove_dir_all(&root).unwrap();
        }
    }
    for ((volatile, what, name), mut rounds) in figures {
        rounds.sort_by(f64::total_cmp);
        let durable = match what.starts_with('3') {
            true => "us",
            false if volatile => "not durable",
            false => "durable",
        };
        println!(
            "{durable:<12} {:<22} {name:<12} {:>12.1}   {rounds:.0?}",
            &what[2..],
            rounds[rounds.len() / 2]
        );
    }
}
