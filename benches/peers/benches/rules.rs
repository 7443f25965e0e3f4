//! Unique values and deadlines, beside SQLite with a unique index and a table of due times. Both sync each commit.
//!
//! - `sign-up`: a new stream gets its first event, with and without a claim of its email address.
//! - `move`: a stream gets an event that moves its deadline to a later time. The time includes that of the manager.
//!
//! Each row runs on eight threads, in a store that has a thousand streams, or a million with `LOGSTEAD_FULL=1`.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use criterion::{Criterion, criterion_group, criterion_main};
use logstead::events::{Aggregates, EventType, Events, Query, TypedAggregate};
use logstead::{Error, Store};
use rusqlite::{Connection, TransactionBehavior, params};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

const THREADS: u64 = 8;
/// The streams are created by this many threads, so that they share their syncs.
const FILLING_THREADS: u64 = 256;
/// The streams whose deadlines move.
const ACTIVE_STREAMS: u64 = 1_000;
/// No deadline comes during the run.
const FAR_MS: i64 = 4_000_000_000_000;
const PATIENCE: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize)]
enum Change {
    SignedUp { email: String, until_ms: i64 },
    Extended { until_ms: i64 },
    Ended,
}

impl EventType for Change {}

#[derive(Clone, Default)]
struct Trial {
    until_ms: Option<i64>,
}

impl TypedAggregate for Trial {
    type Event = Change;

    fn apply(&mut self, change: &Change) {
        self.until_ms = match change {
            Change::SignedUp { until_ms, .. } | Change::Extended { until_ms } => Some(*until_ms),
            Change::Ended => None,
        };
    }
}

fn stored_streams() -> u64 {
    if std::env::var_os("LOGSTEAD_FULL").is_some() { 1_000_000 } else { ACTIVE_STREAMS }
}

fn directory() -> TempDir {
    tempfile::tempdir_in(std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, Into::into))
        .unwrap()
}

fn stream_of(number: u64) -> String {
    format!("trial-{number}")
}

fn email_of(number: u64) -> String {
    format!("customer.{number}@example.org")
}

fn signed_up(number: u64) -> Change {
    Change::SignedUp { email: email_of(number), until_ms: FAR_MS }
}

/// Hands out each number once, to several threads.
#[derive(Default)]
struct Numbers(AtomicU64);

impl Numbers {
    /// Each thread calls `open`, and then its result with some of the next `count` numbers.
    fn work<W: FnMut(u64)>(&self, threads: u64, count: u64, open: impl Fn() -> W + Sync) -> Duration {
        let first = self.0.fetch_add(count, Ordering::Relaxed);
        let began = Instant::now();
        std::thread::scope(|scope| {
            for thread in 0..threads {
                let open = &open;
                scope.spawn(move || {
                    (first + thread..first + count).step_by(threads as usize).for_each(open())
                });
            }
        });
        began.elapsed()
    }
}

fn sign_up(trials: &Aggregates<Trial>, number: u64, claims: bool) {
    let mut command = trials.command(stream_of(number));
    if claims {
        command = command.claim("email", email_of(number));
    }
    command.execute(|_| Ok::<_, Error>([signed_up(number)])).unwrap();
}

fn extend(trials: &Aggregates<Trial>, number: u64) {
    let extended =
        |trial: &Trial| Ok::<_, Error>([Change::Extended { until_ms: trial.until_ms.unwrap() + 1 }]);
    trials.execute(&stream_of(number % ACTIVE_STREAMS), extended).unwrap();
}

fn ours(criterion: &mut Criterion) {
    let dir = directory();
    let store = Store::open(dir.path()).unwrap();
    let trials = &Events::open(&store, "trials").unwrap().aggregates::<Trial>();
    let customers = Numbers::default();
    customers.work(FILLING_THREADS, stored_streams(), || |number| sign_up(trials, number, true));

    let moves = Numbers::default();
    criterion.bench_function("move/logstead without a deadline", |bencher| {
        bencher.iter_custom(|count| moves.work(THREADS, count, || |number| extend(trials, number)));
    });
    let next = |trial: &Trial| Some((trial.until_ms?, Change::Ended));
    let pool = trials.deadlines("ends", Query::all(), next).unwrap().start().unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    criterion.bench_function("move/logstead", |bencher| {
        bencher.iter_custom(|count| {
            let began = Instant::now();
            moves.work(THREADS, count, || |number| extend(trials, number));
            assert!(pool.wait_caught_up(PATIENCE).unwrap());
            began.elapsed()
        });
    });
    pool.stop().unwrap();

    for (name, claims) in [("sign-up/logstead without a claim", false), ("sign-up/logstead", true)] {
        criterion.bench_function(name, |bencher| {
            bencher.iter_custom(|count| {
                customers.work(THREADS, count, || |number| sign_up(trials, number, claims))
            });
        });
    }
}

fn connect(file: &Path) -> Connection {
    let connection = Connection::open(file).unwrap();
    connection.busy_timeout(PATIENCE).unwrap();
    connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL").unwrap();
    connection
}

fn append_row(connection: &Connection, stream: &str, change: &Change) {
    let insert =
        "INSERT INTO events SELECT ?1, coalesce(max(version), 0) + 1, ?2 FROM events WHERE stream = ?1";
    let data = serde_json::to_string(change).unwrap();
    connection.prepare_cached(insert).unwrap().execute(params![stream, data]).unwrap();
}

fn sign_up_in_sqlite(connection: &Connection, number: u64) {
    let stream = stream_of(number);
    append_row(connection, &stream, &signed_up(number));
    let mut insert = connection.prepare_cached("INSERT INTO emails VALUES (?1, ?2)").unwrap();
    insert.execute(params![email_of(number), stream]).unwrap();
}

fn extend_in_sqlite(connection: &Connection, number: u64) {
    let stream = stream_of(number % ACTIVE_STREAMS);
    let update = "UPDATE deadlines SET due_ms = due_ms + 1 WHERE stream = ?1 RETURNING due_ms";
    let until_ms = connection.prepare_cached(update).unwrap().query_row([&stream], |row| row.get(0)).unwrap();
    append_row(connection, &stream, &Change::Extended { until_ms });
}

fn sqlite(criterion: &mut Criterion) {
    let dir = directory();
    let file = &dir.path().join("trials.db");
    let mut connection = connect(file);
    let filling = connection.transaction().unwrap();
    let tables = "CREATE TABLE events (stream TEXT, version INTEGER, data TEXT, UNIQUE (stream, version));
                  CREATE TABLE emails (email TEXT PRIMARY KEY, stream TEXT) WITHOUT ROWID;
                  CREATE TABLE deadlines (stream TEXT PRIMARY KEY, due_ms INTEGER) WITHOUT ROWID;
                  CREATE INDEX by_time ON deadlines (due_ms)";
    filling.execute_batch(tables).unwrap();
    for number in 0..stored_streams() {
        sign_up_in_sqlite(&filling, number);
        filling.execute("INSERT INTO deadlines VALUES (?1, ?2)", params![stream_of(number), FAR_MS]).unwrap();
    }
    filling.commit().unwrap();

    let numbers = Numbers(AtomicU64::new(stored_streams()));
    let mut measure = |name, change: fn(&Connection, u64)| {
        let open = || {
            let mut connection = connect(file);
            move |number| {
                let transaction =
                    connection.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
                change(&transaction, number);
                transaction.commit().unwrap();
            }
        };
        criterion
            .bench_function(name, |bencher| bencher.iter_custom(|count| numbers.work(THREADS, count, open)));
    };
    measure("move/SQLite", extend_in_sqlite);
    measure("sign-up/SQLite", sign_up_in_sqlite);
}

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(10).warm_up_time(Duration::from_secs(1));
    targets = ours, sqlite
}
criterion_main!(benches);
