//! What a program can ask the store of [`program`](super::program), with each answer as a text.

use std::collections::BTreeMap;
use std::fmt::Debug;

use logstead::events::{Append, Event, Events, Expected, Query, RecordedEvent};
use logstead::reading::SharedRecord;
use logstead::stream::Windowed;
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, IsolationLevel, Partition, Record, RecordRef, Result, Store};

use super::program::{self, CUSTOMERS, EVENT_STORES, Home, PATIENCE, SECRET};

/// The answers by their questions. Each question begins with the topic that it is about.
#[derive(Default)]
pub(super) struct Answers(pub(super) BTreeMap<String, Result<String>>);

impl Answers {
    fn note<T: Debug>(&mut self, question: impl Into<String>, ask: impl FnOnce() -> Result<T>) {
        self.0.insert(question.into(), ask().map(|answer| format!("{answer:?}")));
    }
}

/// Opens the stores and asks everything. An error means that they do not open.
pub(super) fn ask(disk: &SimDisk, read_only: bool) -> Result<Answers> {
    let home = Home::open(disk, read_only)?;
    let (store, mut answers) = (&home.store, Answers::default());
    records(store, &mut answers);
    for name in EVENT_STORES {
        events(store, name, read_only, &mut answers);
    }
    answers.note("prices: committed offsets", || {
        let committed = store.group("readers").committed()?;
        Ok(committed.into_iter().map(|(_, committed)| committed.offset).collect::<Vec<_>>())
    });
    if !read_only {
        for name in EVENT_STORES {
            decisions(store, name, &mut answers);
        }
        writes(store, &mut answers);
        application(store, &mut answers);
    }
    answers.note("close", || home.close());
    answers.note("files with secrets in plain text", || {
        let mut files = program::files_of(disk, "/home");
        files.retain(|_, bytes| String::from_utf8_lossy(bytes).contains(SECRET));
        Ok(files.into_keys().collect::<Vec<_>>())
    });
    Ok(answers)
}

fn text(bytes: Option<&[u8]>) -> String {
    bytes.map_or_else(|| "-".to_owned(), |bytes| String::from_utf8_lossy(bytes).into_owned())
}

fn shown(record: RecordRef<'_>) -> String {
    format!("{} {}={}", record.offset(), text(record.key()), text(record.value()))
}

fn found(record: SharedRecord) -> String {
    shown(record.record())
}

fn event(event: RecordedEvent) -> String {
    format!("{} v{}", shown(event.record()), event.version())
}

fn committed(store: &Store, topic: &str) -> Result<Partition> {
    Ok(store.topic(topic)?.partition(0)?.isolation_level(IsolationLevel::ReadCommitted))
}

fn scan<T>(partition: &Partition, show: impl Fn(RecordRef<'_>) -> T) -> Result<Vec<T>> {
    let mut all = Vec::new();
    for records in partition.scan(partition.try_log_start_offset().unwrap()) {
        all.extend(records?.iter().map(&show));
    }
    Ok(all)
}

fn records(store: &Store, answers: &mut Answers) {
    for topic in ["payments", "prices", "notes", "clicks"] {
        answers.note(format!("{topic}: all records"), || scan(&committed(store, topic)?, shown));
    }
    // A scan stops at the first error, so these look behind it.
    for (topic, offsets) in [("payments", 0..47), ("prices", 0..44)] {
        for offset in offsets {
            let get = || Ok(committed(store, topic)?.get(offset)?.map(found));
            answers.note(format!("{topic}: offset {offset:02}"), get);
        }
    }
    for topic in ["payments", "prices", "notes"] {
        for key in CUSTOMERS.into_iter().chain(["item 2", "item 20"]) {
            let last = || Ok(committed(store, topic)?.last_of(key)?.map(found));
            answers.note(format!("{topic}: last of {key}"), last);
            answers.note(format!("{topic}: all of {key}"), || {
                let all = committed(store, topic)?.of_key(key, ..)?;
                all.map(|record| record.map(found)).collect::<Result<Vec<_>>>()
            });
        }
    }
}

fn events(store: &Store, name: &str, read_only: bool, answers: &mut Answers) {
    let opened = Events::open(store, name);
    let events = || opened.as_ref().map_err(Error::clone);
    let read = |query| events()?.read(&query, ..)?.map(|read| read.map(event)).collect::<Result<Vec<_>>>();
    answers.note(format!("{name}: all events"), || read(Query::all()));
    answers.note(format!("{name}: events with a tag"), || read(Query::matching([], ["seat:1"])));
    for stream in CUSTOMERS.into_iter().chain(["eve"]) {
        answers.note(format!("{name}: events of {stream}"), || read(Query::stream(stream)));
        answers.note(format!("{name}: version of {stream}"), || events()?.version(stream));
    }
    if read_only {
        // There a view has only what the writer has stored, and nobody can subscribe.
        return;
    }
    for stream in CUSTOMERS.into_iter().chain(["eve"]) {
        let state = || Ok(program::said(events()?)?.load(stream)?.0.clone());
        answers.note(format!("{name}: state of {stream}"), state);
    }
    let view = events().and_then(program::counts);
    let view = || view.as_ref().map_err(Error::clone);
    for stream in ["ada", "bob", "dan"] {
        answers.note(format!("{name}: row of {stream}"), || Ok(text(view()?.get(stream)?.as_deref())));
    }
    answers.note(format!("{name}: all rows"), || {
        Ok(view()?.all()?.into_iter().map(|(key, row)| (key, row.len())).collect::<Vec<_>>())
    });
    answers.note(format!("{name}: next event of the subscription"), || {
        let mut emails = events()?.subscribe(&format!("{name}-emails"), Query::all())?;
        Ok(emails.next_within(PATIENCE)?.map(event))
    });
}

/// Appends that are based on an old state, and calls that would delete events. All of them must be refused.
fn decisions(store: &Store, name: &str, answers: &mut Answers) {
    let is_accepted = |append: Append| match Events::open(store, name)?.commit(append) {
        Err(error) if error.is_conflict() => Ok(false),
        appended => appended.map(|_| true),
    };
    for version in [0, 5] {
        let stale = Append::new().to("ada", version, [Event::new("said", "")]);
        answers.note(format!("{name}: version {version} of ada is accepted"), || is_accepted(stale));
    }
    for seat in ["seat:0", "seat:2"] {
        let again = Append::new().to("dan", Expected::Any, [Event::new("taken", "").tag(seat)]);
        let again = again.unless(Query::matching(["taken"], [seat]), None);
        answers.note(format!("{name}: {seat} is taken again"), || is_accepted(again));
    }
    answers.note(format!("{name}: events can be deleted"), || match store.delete_records(name, 0, 1) {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidTopic { .. }) => Ok(false),
        deleted => deleted.map(|_| true),
    });
}

fn writes(store: &Store, answers: &mut Answers) {
    answers.note("clicks: last offset of the import", || program::importer(store)?.last_offset("clicks", 0));
    answers.note("notes: a new record", || {
        let sent = store.producer()?.send(Record::to("notes").key("ada").value(SECRET))?.wait()?;
        Ok(committed(store, "notes")?.get(sent.offset)?.map(found))
    });
    answers.note("payments: a new transaction", || {
        let txn = store.producer()?.begin()?;
        txn.send(Record::to("payments").key("eve").value("paid"))?;
        txn.commit()?;
        Ok(committed(store, "payments")?.last_of("eve")?.map(|last| text(last.record().value())))
    });
}

/// Lets the application continue with more visits.
fn application(store: &Store, answers: &mut Answers) {
    answers.note("visits: table and results of the application", || {
        program::visit(store, 27..32)?;
        let running = program::visits_by_page(store)?;
        assert!(running.wait_caught_up(PATIENCE)?, "the application does not catch up");
        let rows = running.table::<Windowed<String>, u64>("pages")?.rows()?;
        running.stop()?;
        let rows = rows.into_iter().map(|row| (format!("{} {}", row.key.key, row.key.start), row.value));
        let mut results = scan(&committed(store, "popular")?, |row| (text(row.key()), text(row.value())))?;
        results.sort();
        Ok((rows.collect::<BTreeMap<_, _>>(), results))
    });
}
