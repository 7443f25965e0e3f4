//! Four processes send through an inbox, while they and the writer are killed.

use std::collections::HashMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use logstead::inbox::Inbox;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{ErrorKind, Record, Store, TopicConfig};

use crate::common::{Random, cases, fewer, only, seed};

const HOME: &str = "LOGSTEAD_TEST_INBOX";
const NAME: &str = "LOGSTEAD_TEST_SENDER";

/// Ends this process when its parent ends.
fn follow_parent() {
    let _ = std::io::stdin().read_line(&mut String::new());
    std::process::exit(0);
}

#[test]
#[ignore = "it is the child process of another test"]
fn writer() {
    let Some(home) = std::env::var_os(HOME).map(PathBuf::from) else { return };
    let _store = Store::options().inbox(true).open(home.join("store")).unwrap();
    std::fs::write(home.join("ready"), "").unwrap();
    follow_parent();
}

/// Each call has a record for both partitions. A byte in a file says whether it is done or not done.
#[test]
#[ignore = "it is the child process of another test"]
fn sender() {
    let (Some(home), Ok(name)) = (std::env::var_os(HOME).map(PathBuf::from), std::env::var(NAME)) else {
        return;
    };
    std::thread::spawn(follow_parent);
    let inbox = Inbox::open(home.join("store")).unwrap();
    let mut told = std::fs::File::create(home.join(&name)).unwrap();
    for number in 0.. {
        let (value, timeout) =
            (format!("{name} {number}"), Duration::from_millis([60_000, 60_000, 5][number % 3]));
        let records = [0, 1].map(|partition| Record::to("t").partition(partition).value(&value));
        let mut result = inbox.clone().timeout(timeout).send_all(records).map(drop);
        while let Err(error) = &result
            && matches!(error.kind(), ErrorKind::RequestInDoubt { .. })
        {
            result = inbox.ask_again(error).map(drop);
        }
        told.write_all(if result.is_ok() { b"D" } else { b"N" }).unwrap();
    }
}

fn spawn(home: &Path, name: Option<usize>) -> Child {
    let mut command = if name.is_some() { only(sender) } else { only(writer) };
    command.env(HOME, home).envs(name.map(|name| (NAME, name.to_string())));
    command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap()
}

#[test]
fn what_is_called_done_is_stored_once_and_in_order_and_nothing_that_is_called_not_done() {
    let (home, mut random) = (tempfile::tempdir().unwrap(), Random(seed()));
    let (home, dir) = (home.path(), home.path().join("store"));
    Store::open(&dir).unwrap().create_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    let told = |name: usize| std::fs::read(home.join(name.to_string())).unwrap_or_default();
    let mut children =
        Vec::from_iter([None, Some(0), Some(1), Some(2), Some(3)].map(|name| (name, spawn(home, name))));
    let mut names = 4;
    for _ in 0..cases(fewer(20), 200) {
        let calls = |children: &[(Option<usize>, Child)]| -> usize {
            children.iter().filter_map(|(name, _)| *name).map(|name| told(name).len()).sum()
        };
        // Without this wait the next writer is often killed while it recovers.
        let (wanted, waits) = (calls(&children) + 1 + random.below(30) as usize, random.below(4) > 0);
        let deadline = Instant::now() + Duration::from_secs(120);
        while calls(&children) < wanted || waits && !home.join("ready").exists() {
            assert!(
                children.iter_mut().all(|(_, child)| child.try_wait().unwrap().is_none()),
                "a process has failed"
            );
            assert!(Instant::now() < deadline, "the senders do not advance");
            std::thread::park_timeout(Duration::from_micros(300));
        }
        for victim in [0, 1 + random.below(4) as usize].into_iter().take(1 + random.below(2) as usize) {
            let (name, child) = &mut children[victim];
            child.kill().unwrap();
            child.wait().unwrap();
            match name {
                Some(name) => (*name, names) = (names, names + 1),
                None => drop(std::fs::remove_file(home.join("ready"))),
            }
            *child = spawn(home, *name);
        }
    }
    for (_, child) in &mut children {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    let store = Store::open(&dir).unwrap();
    for partition in [0, 1] {
        let mut stored = HashMap::<usize, Vec<usize>>::new();
        for record in &store.topic("t").unwrap().partition(partition).unwrap().last(usize::MAX).unwrap() {
            let (name, number) =
                std::str::from_utf8(record.value().unwrap()).unwrap().split_once(' ').unwrap();
            stored.entry(name.parse().unwrap()).or_default().push(number.parse().unwrap());
        }
        for name in 0..names {
            let (told, mut stored) = (told(name), stored.remove(&name).unwrap_or_default());
            // The call in which the sender was killed.
            stored.pop_if(|last| *last == told.len());
            assert_eq!(
                stored,
                Vec::from_iter((0..told.len()).filter(|call| told[*call] == b'D')),
                "sender {name}"
            );
        }
    }
    let all = Vec::from_iter((0..names).flat_map(told));
    println!(
        "{} calls of {names} senders, {} not done",
        all.len(),
        all.iter().filter(|told| **told == b'N').count()
    );
    store.close().unwrap();
    assert!(!dir.join("logstead-inbox").exists() && Store::verify(&dir).unwrap().is_sound());
}

#[cfg(target_os = "linux")]
#[test]
fn only_a_store_with_the_setting_has_the_thread_and_the_folder() {
    if crate::common::ran_alone(only_a_store_with_the_setting_has_the_thread_and_the_folder) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    for has_inbox in [false, true] {
        let store = Store::options().inbox(has_inbox).open(&dir).unwrap();
        // A thread has its name when it has answered.
        assert_eq!(Inbox::open(&dir).unwrap().run_retention_now().is_ok(), has_inbox);
        let threads = std::fs::read_dir("/proc/self/task").unwrap();
        let names =
            threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
        assert_eq!(names.filter(|name| name.trim() == "logstead-inbox").count(), usize::from(has_inbox));
        assert_eq!(dir.path().join("logstead-inbox").exists(), has_inbox);
        store.close().unwrap();
    }
}

#[test]
fn a_request_that_cannot_be_claimed_is_a_failure_until_it_can() {
    let disk = SimDisk::new(1);
    let store = Store::options()
        .disk(&disk)
        .maintenance(logstead::admin::Maintenance::Manual)
        .inbox(true)
        .open("/s")
        .unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let inbox = Store::options().disk(&disk).open_inbox("/s").unwrap();
    let fails = || store.stats().failures.iter().any(|it| it.to_string().starts_with("inbox (requests)"));
    store.maintain().unwrap();
    // The first rename is the caller's.
    disk.fail_nth(FaultOp::Rename, 2, FaultKind::Io, true);
    std::thread::scope(|scope| {
        let call = scope.spawn(|| inbox.send_all([Record::to("t").value("v")]).unwrap());
        while !fails() {
            assert!(!call.is_finished());
            store.maintain().ok();
        }
        disk.clear_faults();
        while !call.is_finished() {
            store.maintain().unwrap();
        }
    });
    assert!(!fails());
}
