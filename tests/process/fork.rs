//! A process that forks while it has a store open. Each test runs in a process of its own, because `fork` copies
//! only the calling thread.
#![cfg(target_os = "linux")]
#![allow(unsafe_code, reason = "fork is unsafe")]

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::archive::Repair;
use logstead::codec::Json;
use logstead::events::{Event, Events, Expected, Query, ViewConfig};
use logstead::state::StateStorage;
use logstead::stream::Builder;
use logstead::{Acks, Error, ErrorKind, ProducerConfig, Record, Store, TopicConfig};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use crate::common::{ran_alone, start_pool};

/// Runs a closure in a forked process and returns its result.
fn in_fork(home: &Path, child: impl FnOnce() -> String) -> String {
    let said = home.join("said");
    // SAFETY: the other threads of this process wait for the test, or use a store. The child does not need their
    // locks, because its calls are refused before they lock anything.
    match unsafe { fork() }.unwrap() {
        ForkResult::Child => {
            // SAFETY: the call has no preconditions. Its signal ends a child that waits for a lock.
            unsafe { nix::libc::alarm(60) };
            let done = catch_unwind(AssertUnwindSafe(child)).unwrap_or_else(|_| "it panicked".to_owned());
            std::fs::write(said, done).unwrap();
            // SAFETY: `_exit` ends the process and runs no code of the test harness.
            unsafe { nix::libc::_exit(0) }
        }
        ForkResult::Parent { child } => {
            assert_eq!(waitpid(child, None).unwrap(), WaitStatus::Exited(child, 0));
            std::fs::read_to_string(said).unwrap()
        }
    }
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => found.extend(files(&path)),
            false => drop(found.insert(path.clone(), std::fs::read(&path).unwrap())),
        }
    }
    found
}

fn refused<T>(result: Result<T, Error>) -> bool {
    result.is_err_and(|error| {
        matches!(error.kind(), ErrorKind::LockLost { .. })
            && error.to_string().contains("fork before any store is open")
    })
}

#[test]
fn a_forked_process_writes_nothing_and_the_one_that_opened_the_store_goes_on() {
    if ran_alone(a_forked_process_writes_nothing_and_the_one_that_opened_the_store_goes_on) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let store = Store::options().maintenance(Maintenance::Manual).open(&dir).unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let partition = topic.partition(0).unwrap();
    let producer = store.producer().unwrap();
    let send =
        |value: &str| producer.send(Record::to("t").value(value))?.wait().map(|receipt| receipt.offset);
    send("before").unwrap();
    let before = files(&dir);
    let said = in_fork(home.path(), || {
        let read = partition.read(0, 1 << 20).unwrap().len();
        let appended = refused(partition.append([Record::to("t").value("child")], None, Acks::All));
        let sent = refused(send("child"));
        let made = refused(store.create_topic("u", TopicConfig::default()));
        let copied = refused(store.checkpoint(home.path().join("copy")));
        let opened = refused(Store::open(&dir));
        let closed = refused(store.clone().close());
        format!("{read} {appended} {sent} {made} {copied} {opened} {closed}")
    });
    assert_eq!(said, "1 true true true true true true");
    assert_eq!(files(&dir), before, "the forked process changed a file");
    assert!(!home.path().join("copy").exists());

    assert_eq!(send("after").unwrap(), 1);
    // The parent still holds the locks. This also refuses a second open in the same process.
    let error = Store::open(&dir).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Locked { .. }), "{error}");
    drop((topic, partition, producer));
    store.close().unwrap();

    // Closing the store in the child does not release the parent's lock.
    let store = Store::options().maintenance(Maintenance::Manual).open(&dir).unwrap();
    assert!(store.recovery_report().clean, "{}", store.recovery_report());
    let (parent, mut child) = (store.clone(), Some(store));
    let said = in_fork(home.path(), || {
        let closed = refused(child.take().unwrap().close());
        closed.to_string()
    });
    assert_eq!(said, "true");
    assert!(matches!(Store::open(&dir).unwrap_err().kind(), ErrorKind::Locked { .. }));
    drop(child);
    parent.close().unwrap();
    let said = in_fork(home.path(), || Store::open(&dir).unwrap().topic_names().join(" "));
    assert_eq!(said, "t");
}

#[test]
fn a_forked_process_opens_stores_only_if_none_was_open_at_the_fork() {
    if ran_alone(a_forked_process_opens_stores_only_if_none_was_open_at_the_fork) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let [closed, parents, own] = ["closed", "parents", "own"].map(|name| home.path().join(name));
    Store::open(&closed).unwrap().close().unwrap();
    // An open that has failed does not count.
    assert!(Store::open_read_only(&own).is_err());
    let kinds: [&dyn Fn() -> Result<Store, Error>; 3] =
        [&|| Store::open(&parents), &|| Store::open_read_only(&parents), &Store::in_memory];
    for open in kinds {
        let mut store = Some(open().unwrap());
        Store::open(&closed).unwrap().close().unwrap();
        let said = in_fork(home.path(), || {
            // Dropping the inherited store does not help.
            drop(store.take());
            let opens = [Store::open(&own), Store::open_read_only(&closed), Store::in_memory()];
            format!("{:?} {}", opens.map(refused), refused(Repair::default().plan(&closed)))
        });
        assert_eq!(said, "[true, true, true] true");
        assert!(!own.exists());
    }
    let said = in_fork(home.path(), || {
        let store = Store::open(&own).unwrap();
        store.create_topic("t", TopicConfig::default()).unwrap();
        let receipt = store.producer().unwrap().send(Record::to("t").value("v")).unwrap().wait().unwrap();
        format!("{} {:?}", receipt.offset, store.close())
    });
    assert_eq!(said, "0 Ok(())");
}

type Write<'w> = &'w (dyn Fn() -> Result<(), Error> + Sync);

/// The threads of the parent are busy, so one of them usually holds a lock at the fork.
#[test]
fn a_forked_process_is_refused_at_once_by_a_store_with_threads() {
    if ran_alone(a_forked_process_is_refused_at_once_by_a_store_with_threads) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let store = Store::open(home.path().join("data")).unwrap();
    let partition = store.create_topic("t", TopicConfig::default()).unwrap().partition(0).unwrap();
    let (producer, group) = (store.producer().unwrap(), store.group("g"));
    let (events, timers) = (Events::open(&store, "e").unwrap(), store.timers("timers").unwrap());
    let record = || Record::to("t").value("v");
    let append = || events.append("s", Expected::Any, [Event::new("made", "")]);
    let commit = || {
        let transaction = producer.begin()?;
        transaction.send(record())?;
        transaction.commit()
    };
    let writes: [(&str, Write<'_>); 9] = [
        ("send", &|| producer.send(record()).map(drop)),
        ("flush", &|| producer.flush()),
        ("append", &|| partition.append([record()], None, Acks::All).map(drop)),
        ("transaction", &commit),
        ("event", &|| append().map(drop)),
        ("timer", &|| timers.send_after("id", Duration::ZERO, record())),
        ("topic", &|| store.create_topic("u", TopicConfig::default()).and_then(|_| store.delete_topic("u"))),
        ("producer", &|| store.producer().map(drop)),
        ("retention", &|| store.run_retention_now().map(drop)),
    ];
    let is_over = AtomicBool::new(false);
    let fork_with_handles = || {
        let (own, transaction) = (store.producer().unwrap(), producer.begin().unwrap());
        let delivery = transaction.send(record()).unwrap();
        let mut writer = partition.writer(ProducerConfig::default()).unwrap();
        writer.send(record()).unwrap();
        own.send(record()).unwrap();
        let mut consumer = group.consumer().unwrap();
        consumer.subscribe(["t"]).unwrap();
        consumer.poll(Duration::ZERO).unwrap();
        let mut subscription = events.subscribe("all", Query::all()).unwrap();
        subscription.next_within(Duration::ZERO).unwrap();
        let pool = start_pool(&store.group("pool"), ["t"], 1, |_| Ok(())).unwrap();
        let app = Builder::new("app");
        app.stream::<(), ()>("t").for_each(|(), ()| ());
        let app = app.start(&store).unwrap();
        let config = ViewConfig::<String, u64>::new(Json).storage(StateStorage::database(1 << 20));
        let view = events.view_with("v", Query::all(), config, |_, rows| Ok(rows.put("k".to_owned(), &1)?));
        let view = view.unwrap();
        view.rows().take(1).unwrap();
        let mut handles = Some((own, transaction, writer, consumer, (subscription, view), pool, app));
        let served = in_fork(home.path(), || {
            let served = writes.iter().filter(|(_, write)| !refused(write()));
            served.map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
        });
        assert_eq!(served, "");
        assert_eq!(in_fork(home.path(), || format!("{}", handles.take().is_some())), "true");
        let said = in_fork(home.path(), || {
            let (own, transaction, mut writer, mut consumer, _, pool, app) = handles.take().unwrap();
            let waited = delivery.try_receipt().is_some() || refused(delivery.wait_timeout(Duration::MAX));
            let ends = [
                own.close(),
                transaction.commit(),
                writer.flush().map(drop),
                consumer.commit(),
                consumer.close(),
                pool.stop(),
                app.stop(),
                store.clone().close(),
            ];
            format!("{waited} {:?}", ends.map(refused))
        });
        assert_eq!(said, format!("true {:?}", [true; 8]));
        let (_, transaction, ..) = handles.unwrap();
        transaction.commit().unwrap();
    };
    let forked = std::thread::scope(|scope| {
        for (_, write) in &writes {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    write().unwrap();
                    std::thread::yield_now();
                }
            });
        }
        let forked = catch_unwind(AssertUnwindSafe(|| (0..10).for_each(|_| fork_with_handles())));
        is_over.store(true, Ordering::Relaxed);
        forked
    });
    forked.unwrap();
    store.close().unwrap();
}
