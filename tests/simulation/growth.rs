//! A topic grows only with the right ends of its partitions, by which readers keep the order of each key.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Duration;

use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, ErrorKind, Record, Result, Store, TopicConfig};

use crate::common::manual_on;

/// Returns a store whose topic `t` has one partition with a synced record.
fn start(disk: &SimDisk) -> Result<Store> {
    let store = manual_on(disk).inbox(true).open("/data")?;
    let topic = store.create_topic("t", TopicConfig::keep_all().durability(Durability::PageCache))?;
    append(&store, "t")?;
    topic.sync()?;
    Ok(store)
}

fn append(store: &Store, topic: &str) -> Result<()> {
    let partition = store.topic(topic)?.partition(0)?;
    partition.append([Record::to(topic).key("k")], None, Acks::Leader).map(drop)
}

fn grow(store: &Store) -> Result<()> {
    store.update_topic("t", TopicConfig::default().partitions(2))
}

#[track_caller]
fn check_recorded_end(disk: &SimDisk, store: &Store) -> Result<()> {
    let end = store.topic("t")?.partition(0)?.try_log_end_offset()?;
    let text = String::from_utf8(disk.read_file("/data/t-0/logstead-growth").unwrap()).unwrap();
    assert!(text.contains(&format!("partitions 1 2 {end}\n")), "the log ends at {end}: {text}");
    Ok(())
}

#[test]
fn a_topic_with_a_poisoned_partition_grows_only_after_the_recovery() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = start(&disk)?;
    append(&store, "t")?;
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    store.topic("t")?.sync().unwrap_err();

    let refusal = grow(&store).unwrap_err();
    assert!(matches!(refusal.kind(), ErrorKind::Poisoned { .. }), "{refusal}");
    assert_eq!(store.topic("t")?.partitions(), 1);
    store.recover("t", 0)?;
    grow(&store)?;
    check_recorded_end(&disk, &store)
}

#[test]
fn no_single_disk_error_leaves_a_growth_without_its_ends() -> Result<()> {
    const MOST_OPERATIONS: u64 = 120;
    for has_unsynced_record in [false, true] {
        for nth in 1..=MOST_OPERATIONS {
            let disk = SimDisk::new(1);
            start(&disk)?.close()?;
            let store = manual_on(&disk).open("/data")?;
            // Otherwise the growth opens the partition.
            if has_unsynced_record {
                append(&store, "t")?;
            }
            disk.fail_nth(FaultOp::Any, nth, FaultKind::Io, false);
            let result = grow(&store);
            disk.clear_faults();
            if result.is_err() {
                assert_eq!(store.topic("t")?.partitions(), 1);
                store.recover("t", 0)?;
                grow(&store)?;
            }
            check_recorded_end(&disk, &store)?;
        }
    }
    Ok(())
}

#[test]
fn a_growth_waits_for_the_request_that_the_inbox_is_appending() -> Result<()> {
    /// Enough for a growth that does not wait.
    const HEAD_START: Duration = Duration::from_millis(200);
    let disk = SimDisk::new(1);
    let store = start(&disk)?;
    store.create_topic("first", TopicConfig::keep_all())?;
    append(&store, "first")?;
    store.sync()?;
    store.maintain()?;
    let inbox = manual_on(&disk).open_inbox("/data")?;
    let (begin_growth, growth_is_due) = mpsc::channel();
    let (tell_end, growth_has_ended) = mpsc::channel::<()>();

    // The first write of this thread appends to `first`, after the check of both topics.
    let server = thread::current().id();
    let once = Mutex::new(Some((begin_growth, growth_has_ended)));
    disk.observe(move |op| {
        let is_append = op == FaultOp::Write && thread::current().id() == server;
        let due = once.lock().unwrap().take_if(|_| is_append);
        if let Some((begin_growth, growth_has_ended)) = due {
            begin_growth.send(()).unwrap();
            let _ = growth_has_ended.recv_timeout(HEAD_START);
        }
    });
    let growing_store = store.clone();
    let growth = thread::spawn(move || {
        let _until_the_end = tell_end;
        growth_is_due.recv().unwrap();
        grow(&growing_store)
    });
    let caller =
        thread::spawn(move || inbox.send_all(["first", "t"].map(|topic| Record::to(topic).key("k"))));
    while !caller.is_finished() {
        store.maintain()?;
        thread::yield_now();
    }
    assert_eq!(caller.join().unwrap()?[1].offset, 1);
    growth.join().unwrap()?;
    check_recorded_end(&disk, &store)
}

#[test]
fn a_growth_succeeds_wherever_a_skip_interrupts_it() -> Result<()> {
    /// Enough for a skip that does not wait for the growth.
    const HEAD_START: Duration = Duration::from_millis(20);
    for nth in 1.. {
        let disk = SimDisk::new(1);
        let store = manual_on(&disk).open("/data")?;
        store.create_topic("t", TopicConfig::keep_all().partitions(2))?;
        store.close()?;
        // The growth opens the second partition after it has looked up the first.
        let store = manual_on(&disk).open("/data")?;
        let first = store.topic("t")?.partition(0)?;
        first.try_log_end_offset()?;
        let (begin_skip, skip_is_due) = mpsc::channel();
        let (tell_end, skip_has_ended) = crossbeam_channel::bounded::<()>(0);
        let skip = thread::spawn(move || {
            let _until_the_end = tell_end;
            skip_is_due.recv().ok().map(|()| first.skip_to(10))
        });

        let grower = thread::current().id();
        let operations = AtomicU64::new(0);
        disk.observe(move |_| {
            if thread::current().id() == grower && operations.fetch_add(1, Ordering::Relaxed) + 1 == nth {
                begin_skip.send(()).unwrap();
                let _ = skip_has_ended.recv_timeout(HEAD_START);
            }
        });
        store.update_topic("t", TopicConfig::default().partitions(3))?;
        disk.observe(|_| ());
        let Some(skipped) = skip.join().unwrap() else { break };
        skipped?;
    }
    Ok(())
}
