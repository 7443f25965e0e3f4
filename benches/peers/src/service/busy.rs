//! Durable commands of many callers that all change one stream: a ticket sale, and transfers with a fee account.
//!
//! A command decides on the state of the busy stream, and appends one event to it. A transfer also appends one to each
//! of two other accounts. The peers keep the states in memory, so no side reads a stream for a command.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, mpsc};

use logstead::events::{Aggregates, Events};
use rusqlite::Connection;

use super::events::{Account, SQLITE_EVENTS, Uma, start_tephra, tephra_tags, uma_query};
use crate::step::{Cache, Group, Step, Workload, rate_in_threads, report};

pub const GROUP: Group = Group::of(&[Workload {
    id: "events-busy",
    sides: || vec!["logstead", "SQLite", "SQLite-batched", "tephra", "umadb-core"],
    run,
}])
.with(Cache::AsIs)
.also_on_image();

trait Commands: Sync {
    /// Decides an event for each stream, and returns when all are durable. The first stream is the busy one.
    fn execute(&self, streams: &[String]);
    /// Returns the number of the stored events of a stream.
    fn count(&self, stream: &str) -> u64;
}

fn run(step: &Step<'_>) {
    let store: &dyn Commands = match step.side {
        "logstead" => &Logstead::open(step.dir),
        "SQLite" => &InTurn::new(Sqlite::open(step.dir)),
        "SQLite-batched" => &Batched::open(step.dir),
        "tephra" => &InTurn::new(Tephra(start_tephra(step.dir))),
        _ => &InTurn::new(Uma::open(step.dir)),
    };
    for (figure, accounts) in [("events-busy-stream", 0), ("events-busy-fees", 2)] {
        for callers in [8, 64] {
            let figure = format!("{figure}-{callers}");
            let executed = &AtomicU64::new(0);
            let rate = rate_in_threads(callers, step.size.time, |caller| {
                let own = (0..accounts).map(|account| format!("account-{callers}-{caller}-{account}"));
                let streams = Vec::from_iter([figure.clone()].into_iter().chain(own));
                move |_| {
                    store.execute(&streams);
                    executed.fetch_add(1, Ordering::Relaxed);
                }
            });
            assert_eq!(store.count(&figure), executed.load(Ordering::Relaxed));
            report(&figure, rate);
        }
    }
}

// ───────── logstead

struct Logstead(Events, Aggregates<Account>);

impl Logstead {
    fn open(dir: &Path) -> Logstead {
        let events = Events::open(&logstead::Store::open(dir).unwrap(), "events").unwrap();
        let accounts = events.aggregates();
        Logstead(events, accounts)
    }
}

impl Commands for Logstead {
    fn execute(&self, streams: &[String]) {
        let accounts = &self.1;
        let outcome = accounts.command(&streams[0]).execute_across(|busy, others| {
            for stream in &streams[1..] {
                let change = others.load(accounts, stream)?.deposit();
                others.append(accounts, stream, [change])?;
            }
            Ok::<_, logstead::Error>([busy.deposit()])
        });
        outcome.unwrap();
    }

    fn count(&self, stream: &str) -> u64 {
        self.0.read_stream(stream, ..).unwrap().count() as u64
    }
}

// ───────── the states that a program keeps for a peer

/// An event that a command has decided.
struct Decided<'s> {
    stream: &'s str,
    version: u64,
    json: Vec<u8>,
}

#[derive(Default)]
struct States(HashMap<String, Account>);

impl States {
    fn decide<'s>(&mut self, streams: &'s [String]) -> Vec<Decided<'s>> {
        let decide = |stream: &'s String| {
            let account = self.0.entry(stream.clone()).or_default();
            let change = account.deposit();
            logstead::events::TypedAggregate::apply(account, &change);
            Decided { stream, version: account.deposits, json: serde_json::to_vec(&change).unwrap() }
        };
        streams.iter().map(decide).collect()
    }
}

// ───────── peers with conditional appends

trait Conditional: Send {
    /// Appends the events durably if their streams have no event after the position `after`. Returns the last position.
    fn append(&mut self, events: &[Decided<'_>], after: u64) -> u64;
    fn count(&self, stream: &str) -> u64;
}

/// The callers take turns. Of those that decided on the same state, all but one would get a conflict and repeat their
/// work, so this is the best case of a loop with retries.
struct InTurn<P>(Mutex<(P, States, u64)>);

impl<P> InTurn<P> {
    fn new(peer: P) -> InTurn<P> {
        InTurn(Mutex::new((peer, States::default(), 0)))
    }
}

impl<P: Conditional> Commands for InTurn<P> {
    fn execute(&self, streams: &[String]) {
        let (peer, states, position) = &mut *self.0.lock().unwrap();
        *position = peer.append(&states.decide(streams), *position);
    }

    fn count(&self, stream: &str) -> u64 {
        self.0.lock().unwrap().0.count(stream)
    }
}

impl Conditional for Uma {
    fn append(&mut self, events: &[Decided<'_>], after: u64) -> u64 {
        let query = umadb_dcb::DcbQuery {
            items: events.iter().flat_map(|event| uma_query(event.stream).items).collect(),
        };
        let encode = |event: &Decided<'_>| {
            umadb_dcb::DcbEvent::new().event_type("Deposited").data(&event.json[..]).tags([event.stream])
        };
        self.append_unless(events.iter().map(encode).collect(), query, after)
    }

    fn count(&self, stream: &str) -> u64 {
        super::events::Store::read(self, stream)
    }
}

struct Tephra((tephra::WriteCoordinator, tephra::WriteHandle));

impl Conditional for Tephra {
    fn append(&mut self, events: &[Decided<'_>], after: u64) -> u64 {
        let kind = tephra::EventType::new("Deposited").unwrap();
        let items = events.iter().map(|event| tephra::QueryItem::with_tags(tephra_tags(event.stream)));
        let query = tephra::Query::items(items.collect::<Vec<_>>());
        let condition = tephra::AppendCondition::new(query).after(tephra::Position::new(after));
        let encode =
            |event: &Decided<'_>| tephra::Event::new(&kind, &tephra_tags(event.stream), &event.json).unwrap();
        self.0.1.append(events.iter().map(encode).collect(), Some(condition)).unwrap().last.get()
    }

    fn count(&self, stream: &str) -> u64 {
        super::events::read_tephra(&self.0.1, stream)
    }
}

struct Sqlite(Connection);

impl Sqlite {
    fn open(dir: &Path) -> Sqlite {
        let is_durable = true;
        Sqlite(super::sqlite(dir, is_durable, SQLITE_EVENTS))
    }
}

/// The unique index on the stream and the version is the condition.
impl Conditional for Sqlite {
    fn append(&mut self, events: &[Decided<'_>], _: u64) -> u64 {
        let transaction = self.0.transaction().unwrap();
        let insert = "INSERT INTO events (stream, version, kind, data) VALUES (?1, ?2, 'Deposited', ?3)";
        let mut insert = transaction.prepare_cached(insert).unwrap();
        for Decided { stream, version, json } in events {
            insert.execute((stream, *version as i64, json)).unwrap();
        }
        drop(insert);
        transaction.commit().unwrap();
        self.0.last_insert_rowid() as u64
    }

    fn count(&self, stream: &str) -> u64 {
        let select = "SELECT count(*) FROM events WHERE stream = ?1";
        self.0.query_row(select, [stream], |row| row.get::<_, i64>(0)).unwrap() as u64
    }
}

// ───────── SQLite behind one thread, which decides all waiting commands and commits them together

struct Batched {
    commands: mpsc::Sender<(Vec<String>, mpsc::SyncSender<()>)>,
    reader: Mutex<Sqlite>,
}

impl Batched {
    fn open(dir: &Path) -> Batched {
        let (commands, queue) = mpsc::channel::<(Vec<String>, mpsc::SyncSender<()>)>();
        let (mut writer, reader) = (Sqlite::open(dir), Sqlite::open(dir));
        std::thread::spawn(move || {
            let mut states = States::default();
            while let Ok(first) = queue.recv() {
                let batch = Vec::from_iter([first].into_iter().chain(queue.try_iter()));
                let events = Vec::from_iter(batch.iter().flat_map(|(streams, _)| states.decide(streams)));
                writer.append(&events, 0);
                batch.iter().for_each(|(_, answer)| answer.send(()).unwrap());
            }
        });
        Batched { commands, reader: Mutex::new(reader) }
    }
}

impl Commands for Batched {
    fn execute(&self, streams: &[String]) {
        let (answer, answered) = mpsc::sync_channel(1);
        self.commands.send((streams.to_vec(), answer)).unwrap();
        answered.recv().unwrap();
    }

    fn count(&self, stream: &str) -> u64 {
        self.reader.lock().unwrap().count(stream)
    }
}
