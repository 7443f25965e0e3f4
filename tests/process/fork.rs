//! A process that forks while it has a store open. Each test runs in a process of its own, because `fork` copies
//! only the calling thread.
#![cfg(target_os = "linux")]
#![allow(unsafe_code, reason = "fork is unsafe")]

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use logstead::{Acks, Error, ErrorKind, Maintenance, Record, Store, TopicConfig};
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, fork};

use crate::common::ran_alone;

/// Runs a closure in a forked process and returns its result.
fn in_fork(home: &Path, child: impl FnOnce() -> String) -> String {
    let said = home.join("said");
    // SAFETY: the other threads of this process are the waiting test harness and those of a store. The child
    // does not need their locks, because its calls are refused before they lock anything.
    match unsafe { fork() }.unwrap() {
        ForkResult::Child => {
            let done = catch_unwind(AssertUnwindSafe(child)).unwrap_or_else(|_| "it panicked".to_owned());
            std::fs::write(said, done).unwrap();
            // SAFETY: `_exit` ends the process and runs no code of the test harness.
            unsafe { nix::libc::_exit(0) }
        }
        ForkResult::Parent { child } => {
            waitpid(child, None).unwrap();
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
        let said = error.to_string();
        // After the first refused call the partition is poisoned, and its error gives the same reason.
        let kind = matches!(error.kind(), ErrorKind::LockLost { .. } | ErrorKind::Poisoned { .. });
        kind && said.contains("open the store after the fork")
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
        let sent = send("child").is_err();
        let made = refused(store.create_topic("u", TopicConfig::default()));
        let copied = refused(store.checkpoint(home.path().join("copy")));
        let again = Store::open(&dir).unwrap_err();
        let locked = matches!(again.kind(), ErrorKind::Locked { .. });
        let closed = refused(store.clone().close());
        format!("{read} {appended} {sent} {made} {copied} {locked} {closed}")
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
        format!("{closed} {}", Store::open(&dir).is_err())
    });
    assert_eq!(said, "true true", "the parent has it open");
    drop(child);
    parent.close().unwrap();
    let said = in_fork(home.path(), || Store::open(&dir).unwrap().topic_names().join(" "));
    assert_eq!(said, "t");
}

#[test]
fn a_forked_process_is_refused_at_once_by_a_store_with_threads() {
    if ran_alone(a_forked_process_is_refused_at_once_by_a_store_with_threads) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let store = Store::open(home.path().join("data")).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let send = || producer.send(Record::to("t").value("v"))?.wait_timeout(Duration::from_secs(10));
    send().unwrap();
    let said = in_fork(home.path(), || {
        let sent = send().map_or_else(|error| error.to_string(), |_| "stored".to_owned());
        let closed = refused(store.clone().close());
        format!("{sent} {closed}")
    });
    assert!(said.contains("open the store after the fork") && said.ends_with("true"), "{said}");
    send().unwrap();
    drop(producer);
    store.close().unwrap();
}
