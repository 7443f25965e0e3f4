//! Commits and changes of topics that meet a recovery, damage, or what an earlier attempt has left.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, ErrorKind, ProducerConfig, Record, Result, Store, TopicConfig};

use crate::common::{Caller, manual};

const HANG: Duration = Duration::from_secs(60);

fn open(disk: &SimDisk) -> Result<Store> {
    manual(&ManualClock::new(1_800_000_000_000)).disk(disk).open("/data")
}

/// Stops the thread that does the next such operation. One channel tells that it has stopped, and the other resumes it.
fn stop_at_next(disk: &SimDisk, wanted: FaultOp) -> (Receiver<()>, Sender<()>) {
    let (stop, stopped) = unbounded();
    let (resume, resumed) = unbounded();
    let is_first = AtomicBool::new(true);
    disk.observe(move |op| {
        if op == wanted && is_first.swap(false, Ordering::SeqCst) {
            stop.send(()).unwrap();
            resumed.recv_timeout(HANG).unwrap()
        }
    });
    (stopped, resume)
}

#[test]
fn a_commit_beside_the_recovery_of_the_offsets_says_to_try_again() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = open(&disk)?;
    store.create_topic("t", TopicConfig::keep_all())?;
    let producer = store.producer()?;
    producer.send_all([Record::to("t").value("v"); 3])?;
    let mut consumer = store.group("g").consume(["t"])?;
    assert_eq!(consumer.poll(Duration::ZERO)?.len(), 3);
    consumer.commit_offsets([("t", 0, 1)])?;
    // The recovery syncs this commit when the old log already refuses appends. It is stopped there.
    consumer.seek("t", 0, 2)?;
    consumer.commit_async()?;
    consumer.seek("t", 0, 3)?;
    let (stopped, resume) = stop_at_next(&disk, FaultOp::SyncData);
    let errors = std::thread::scope(|scope| {
        scope.spawn(|| store.recover("__consumer_offsets", 0).unwrap());
        stopped.recv_timeout(HANG).unwrap();
        let commits =
            [consumer.commit(), consumer.commit_async(), store.group("h").commit_offsets([("t", 0, 1)])];
        resume.send(()).unwrap();
        commits.map(Result::unwrap_err)
    });
    for error in errors {
        assert!(matches!(error.kind(), ErrorKind::CommitInterrupted { .. }), "{error}");
        assert!(error.is_retriable() && error.to_string().ends_with("try again"), "{error}");
    }
    consumer.commit()?;
    assert_eq!(consumer.committed([("t", 0)])?[0].as_ref().unwrap().offset, 3);
    let group = store.group("h");
    store.close()?;
    assert!(matches!(group.commit_offsets([("t", 0, 1)]).unwrap_err().kind(), ErrorKind::Closed));
    Ok(())
}

#[test]
fn a_first_commit_beside_a_close_does_not_say_to_try_again() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = open(&disk)?;
    store.create_topic("t", TopicConfig::keep_all())?;
    store.producer()?.send_all([Record::to("t").value("v")])?;
    // One commit is stopped while it creates the offsets topic. The other waits for it, and then finds the store closed.
    let (stopped, resume) = stop_at_next(&disk, FaultOp::Write);
    let commit = |name| {
        let group = store.group(name);
        Caller::start(move || group.commit_offsets([("t", 0, 1)]))
    };
    let creating = commit("g");
    stopped.recv_timeout(HANG).unwrap();
    let waiting = commit("h");
    let closing = Caller::start(move || store.close());
    resume.send(()).unwrap();
    for error in [creating, waiting].into_iter().filter_map(|commit| commit.finish().err()) {
        assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");
    }
    closing.finish()
}

#[test]
fn a_growth_beside_a_damaged_partition_fails_until_it_is_repaired() -> Result<()> {
    for config in [ProducerConfig::default(), ProducerConfig::default().producer_name("import")] {
        let is_named = config != ProducerConfig::default();
        let disk = SimDisk::new(1);
        let grow = |store: &Store| store.update_topic("t", TopicConfig::default().partitions(4));
        let store = open(&disk)?;
        store.create_topic("t", TopicConfig::keep_all())?;
        store.producer_with(config.clone())?.send_all([Record::to("t").key("k").value("v")])?;
        store.close()?;

        let mut lost = Vec::new();
        for file in disk.files().into_iter().filter(|file| file.starts_with("/data/t-0")) {
            lost.push((disk.read_file(&file)?, file.clone()));
            disk.delete_file(file)?;
        }
        let store = open(&disk)?;
        assert!(matches!(grow(&store).unwrap_err().kind(), ErrorKind::Damaged { .. }));
        assert_eq!(store.topic("t")?.partitions(), 1);
        drop(store);

        for (bytes, file) in &lost {
            disk.write_file(file, bytes)?;
        }
        let store = open(&disk)?;
        grow(&store)?;
        if !is_named {
            continue;
        }
        // The producer keeps the partition in which it looks for its last record.
        let producer = store.producer_with(config)?;
        for key in 0..20 {
            assert_eq!(producer.partition_for_key("t", &key.to_string())?, 0);
        }
    }
    Ok(())
}

/// Calls `change` twice, while one sync of a directory fails and then no file can be renamed. Each partition that the
/// catalog lists after a crash must be usable.
fn fail_twice(prepare: fn(&Store) -> Result<()>, change: fn(&Store) -> Result<()>) -> Result<()> {
    let mut double_failures = 0;
    for failing_sync in 1..=12 {
        for first_failing_rename in 1..=6 {
            let disk = SimDisk::new(1);
            let store = open(&disk)?;
            prepare(&store)?;
            disk.fail_nth(FaultOp::SyncDir, failing_sync, FaultKind::Io, false);
            disk.fail_nth(FaultOp::Rename, first_failing_rename, FaultKind::Io, true);
            if change(&store).is_ok() || change(&store).is_ok() {
                continue;
            }
            double_failures += 1;
            let store = open(&disk.kill())?;
            let Ok(topic) = store.topic("t") else { continue };
            for partition in topic.iter_partitions() {
                let appended = partition.append([Record::to("t").value("v")], None, Acks::All);
                assert!(appended.is_ok(), "sync {failing_sync}, rename {first_failing_rename}: {appended:?}");
            }
        }
    }
    assert!(double_failures > 10, "{double_failures}");
    Ok(())
}

fn create(store: &Store) -> Result<()> {
    store.create_topic("t", TopicConfig::keep_all()).map(drop)
}

#[test]
fn a_creation_that_fails_twice_leaves_no_ready_topic_without_its_directory() -> Result<()> {
    fail_twice(|_| Ok(()), create)
}

#[test]
fn a_growth_that_fails_twice_leaves_no_partition_without_its_directory() -> Result<()> {
    fail_twice(create, |store| store.update_topic("t", TopicConfig::default().partitions(2)))
}
