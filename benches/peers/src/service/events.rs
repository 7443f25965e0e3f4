//! Event stores: appending with an expected version, commands, and reading a stream.
//!
//! Every store has the same 1,000 streams. Each thread appends to streams of its own, so that there are no conflicts,
//! but every append checks the version.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use logstead::events::{Event, EventType, Events, TypedAggregate};
use logstead::{Durability, TopicConfig};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use umadb_core::db::UmaDb;
use umadb_core::mvcc::{Mvcc, StorageOptions};
use umadb_core::writer_thread_blocking::writer_thread_blocking;
use umadb_core::writer_thread_request::WriterThreadRequest;
use umadb_dcb::{DcbAppendCondition, DcbEvent, DcbEventStoreSync, DcbQuery, DcbQueryItem};

use crate::step::{Cache, Group, Step, Workload, rate_in_threads, report};

const STREAMS: usize = 1_000;
const EVENTS_PER_STREAM: u64 = 100;
const DATA_BYTES: usize = 100;
const FILLERS: usize = 50;

/// Where a stream ends, as its writer knows it.
#[derive(Clone, Copy, Default)]
pub struct End {
    version: u64,
    position: u64,
}

pub trait Store: Send + Sync {
    /// Appends an event if the stream still ends at `end`, and returns its position.
    fn append(&self, stream: &str, end: End, data: &[u8]) -> u64;
    /// Reads all events of a stream, and returns their number.
    fn read(&self, stream: &str) -> u64;
}

pub const DURABLE: Group = Group::of(&[Workload {
    id: "events-durable",
    sides: || vec!["logstead", "SQLite", "tephra", "umadb-core"],
    run: durable,
}])
.with(Cache::AsIs)
.also_on_image();

pub const COMMAND: Group = Group::of(&[Workload {
    id: "events-command",
    sides: || vec!["logstead", "SQLite", "tephra", "umadb-core"],
    run: command,
}])
.with(Cache::AsIs)
.also_on_image();

/// tephra and umadb-core always sync.
pub const RELAXED: Group =
    Group::of(&[Workload { id: "events-relaxed", sides: || vec!["logstead", "SQLite"], run: relaxed }]);

pub const READ: Group = Group::of(&[Workload {
    id: "events-read",
    sides: || vec!["logstead", "SQLite", "tephra", "umadb-core"],
    run: read,
}]);

fn open(step: &Step<'_>, durability: Durability) -> Box<dyn Store> {
    match step.side {
        "logstead" => logstead(step.dir, durability),
        "SQLite" => sqlite(step.dir, if durability == Durability::Disk { "FULL" } else { "OFF" }),
        "tephra" => tephra(step.dir),
        _ => Box::new(Uma::open(step.dir)),
    }
}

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

pub struct Uma {
    db: UmaDb,
    requests: mpsc::Sender<WriterThreadRequest>,
    _head: watch::Receiver<Option<u64>>,
}

impl Uma {
    pub fn open(dir: &Path) -> Uma {
        let mvcc = Arc::new(Mvcc::new(false, StorageOptions::default().db_path(dir)).unwrap());
        let (requests, receiver) = mpsc::channel(1_024);
        let (head, _head) = watch::channel(None);
        let writer = Arc::clone(&mvcc);
        std::thread::spawn(move || writer_thread_blocking(writer, receiver, head, 1_000));
        Uma { db: UmaDb::from_arc(mvcc), requests, _head }
    }

    /// Appends the events unless `query` matches one after the position `after`. Returns the last position.
    pub fn append_unless(&self, events: Vec<DcbEvent>, query: DcbQuery, after: u64) -> u64 {
        let condition = Some(DcbAppendCondition { fail_if_events_match: query, after: Some(after) });
        let (response_tx, response) = oneshot::channel();
        let request =
            WriterThreadRequest::Append { events, condition, tracking_info: None, response_tx, cancel: None };
        self.requests.blocking_send(request).unwrap();
        response.blocking_recv().unwrap().unwrap()
    }
}

pub fn uma_query(stream: &str) -> DcbQuery {
    DcbQuery { items: vec![DcbQueryItem { types: Vec::new(), tags: vec![stream.to_owned()] }] }
}

impl Store for Uma {
    fn append(&self, stream: &str, end: End, data: &[u8]) -> u64 {
        let event = DcbEvent::new().event_type("happened").data(data).tags([stream]);
        self.append_unless(vec![event], uma_query(stream), end.position)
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

pub fn start_tephra(dir: &Path) -> (::tephra::WriteCoordinator, ::tephra::WriteHandle) {
    let set = ::tephra::SegmentSet::open(dir.join("tephra"), ::tephra::SegmentConfig::new(1 << 28)).unwrap();
    ::tephra::WriteCoordinator::start(set, Default::default()).unwrap()
}

fn tephra(dir: &Path) -> Box<dyn Store> {
    let (_coordinator, handle) = start_tephra(dir);
    Box::new(Tephra { _coordinator, handle })
}

pub fn tephra_tags(stream: &str) -> ::tephra::Tags {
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
        read_tephra(&self.handle, stream)
    }
}

/// Reads all events of a stream, and returns their number.
pub fn read_tephra(handle: &::tephra::WriteHandle, stream: &str) -> u64 {
    let query = ::tephra::Query::item(::tephra::QueryItem::with_tags(tephra_tags(stream)));
    let mut events = handle.read(&query, ::tephra::Position::ZERO, None);
    let mut count = 0;
    while let Some(event) = events.next() {
        std::hint::black_box(event.unwrap().event.data().len());
        count += 1;
    }
    count
}

// ───────── SQLite, with one connection for each thread

pub const SQLITE_EVENTS: &str = "CREATE TABLE IF NOT EXISTS events (position INTEGER PRIMARY KEY AUTOINCREMENT, \
    stream TEXT NOT NULL, version INTEGER NOT NULL, kind TEXT NOT NULL, data BLOB NOT NULL, \
    UNIQUE (stream, version))";

struct Sqlite(Vec<Mutex<rusqlite::Connection>>);

fn sqlite(dir: &Path, synchronous: &str) -> Box<dyn Store> {
    let connect = || {
        let connection = rusqlite::Connection::open(dir.join("events.db")).unwrap();
        connection.busy_timeout(Duration::from_secs(60)).unwrap();
        connection.pragma_update(None, "journal_mode", "WAL").unwrap();
        connection.pragma_update(None, "synchronous", synchronous).unwrap();
        connection.execute(SQLITE_EVENTS, ()).unwrap();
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

fn durable(step: &Step<'_>) {
    append(step, Durability::Disk, "events-durable");
}

fn relaxed(step: &Step<'_>) {
    append(step, Durability::PageCache, "events-relaxed");
}

/// Reports the appends per second of one thread and of eight.
fn append(step: &Step<'_>, durability: Durability, figure: &str) {
    let store = &*open(step, durability);
    for (threads, first) in [(1, 0), (8, STREAMS)] {
        let share = STREAMS / threads;
        let rate = rate_in_threads(threads, step.size.time, |thread| {
            let mut streams: Vec<_> =
                (0..share).map(|at| (name(first + thread * share + at), End::default())).collect();
            move |appended| {
                let (stream, end) = &mut streams[appended as usize * 7 % share];
                *end =
                    End { version: end.version + 1, position: store.append(stream, *end, &[7; DATA_BYTES]) };
            }
        });
        report(&format!("{figure}-{threads}"), rate);
    }
}

#[derive(Serialize, Deserialize)]
pub enum Change {
    Deposited { number: u64, cents: u64, reference: String },
}

impl EventType for Change {}

#[derive(Clone, Default)]
pub struct Account {
    pub deposits: u64,
}

impl Account {
    pub fn deposit(&self) -> Change {
        let number = self.deposits + 1;
        Change::Deposited { number, cents: 250, reference: format!("invoice-{number:016x}") }
    }
}

impl TypedAggregate for Account {
    type Event = Change;

    fn apply(&mut self, Change::Deposited { number, .. }: &Change) {
        assert_eq!(*number, self.deposits + 1, "a command has decided on an old state");
        self.deposits = *number;
    }
}

/// Reports the durable commands per second of one thread. A command decides on the state of a stream, and appends an
/// event as JSON if the stream has not changed. `Aggregates` caches the states, so the peers keep them in memory too.
fn command(step: &Step<'_>) {
    let names = Vec::from_iter((0..STREAMS).map(name));
    let rate = if step.side == "logstead" {
        let events = Events::open(&::logstead::Store::open(step.dir).unwrap(), "events").unwrap();
        let accounts = events.aggregates::<Account>();
        command_rate(step, &Logstead(events), |stream| {
            accounts
                .execute(&names[stream], |account| Ok::<_, ::logstead::Error>([account.deposit()]))
                .unwrap();
        })
    } else {
        let store = &*open(step, Durability::Disk);
        let mut accounts = vec![(Account::default(), End::default()); STREAMS];
        command_rate(step, store, |stream| {
            let (account, end) = &mut accounts[stream];
            let change = account.deposit();
            let position = store.append(&names[stream], *end, &serde_json::to_vec(&change).unwrap());
            *end = End { version: end.version + 1, position };
            account.apply(&change);
        })
    };
    report("events-command", rate);
}

/// Runs commands on the streams in turn, and checks that each has stored an event. The first of each is not timed.
fn command_rate(step: &Step<'_>, store: &dyn Store, mut execute: impl FnMut(usize)) -> f64 {
    for stream in 0..STREAMS {
        execute(stream);
    }
    let start = Instant::now();
    let mut count = 0;
    while start.elapsed() < step.size.time {
        execute(count % STREAMS);
        count += 1;
    }
    let rate = count as f64 / start.elapsed().as_secs_f64();
    let stored: u64 = (0..STREAMS).map(|stream| store.read(&name(stream))).sum();
    assert_eq!(stored as usize, STREAMS + count);
    rate
}

/// Reports the microseconds for reading a stream.
fn read(step: &Step<'_>) {
    let store = &*open(step, Durability::PageCache);
    fill(store, &mut [End::default(); STREAMS]);
    let read = |count| assert_eq!(store.read(&name(count as usize * 7 % STREAMS)), EVENTS_PER_STREAM);
    // logstead indexes new events in its first read.
    read(0);
    report("events-read", 1e6 / rate_in_threads(1, step.size.time, |_| read));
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
