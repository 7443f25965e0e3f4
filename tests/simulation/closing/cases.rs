//! Single moments of a close, and stores that the close of an earlier version has left with an open transaction.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use logstead::archive::Repair;
use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, ErrorKind, ProducerConfig, Record, Store, StoreOptions, TopicConfig};

use super::{DIR, committed};
use crate::common::{manual, sample, seed};

const MARK: &str = "/s/.kafka_cleanshutdown";

/// What version 0.1.6 writes to [`MARK`].
const EARLIER_MARK: &str = r#"{"version":0,"brokerEpoch":-1}"#;

fn on(disk: &SimDisk) -> StoreOptions {
    manual(&ManualClock::new(1_800_000_000_000)).disk(disk)
}

fn store_with_topic(disk: &SimDisk, dir: &str) -> Store {
    let store = on(disk).open(dir).unwrap();
    store.create_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    store
}

fn to(partition: i32, value: &str) -> Record<'_> {
    Record::to("t").partition(partition).value(value)
}

#[test]
fn no_transaction_begins_while_a_close_appends_the_last_records() {
    let disk = SimDisk::new(1);
    let store = store_with_topic(&disk, DIR);
    let lingering = store.producer_with(ProducerConfig::default().acks(Acks::Leader)).unwrap();
    let producer = store.producer().unwrap();
    // These leave ids that are ready for the next transaction.
    for _ in 0..4 {
        let txn = producer.begin().unwrap();
        txn.send(to(0, "earlier")).unwrap();
        txn.commit().unwrap();
    }
    let (is_paused, paused) = channel();
    let (resume, resumed) = channel::<()>();
    let resumed = Mutex::new(resumed);
    let pause_the_close = move |_: &_| {
        is_paused.send(()).unwrap();
        resumed.lock().unwrap().recv().unwrap();
    };
    lingering.on_delivery(pause_the_close).unwrap();
    lingering.send(to(1, "last")).unwrap();

    let closing = std::thread::spawn(move || store.close());
    paused.recv().unwrap();
    let begun = producer.begin();
    let sent = producer.send(to(0, "late"));
    resume.send(()).unwrap();
    closing.join().unwrap().unwrap();
    assert!(matches!(begun.unwrap_err().kind(), ErrorKind::Closed));
    assert!(matches!(sent.unwrap_err().kind(), ErrorKind::Closed));

    let store = on(&disk).open(DIR).unwrap();
    assert!(store.recovery_report().clean);
    assert_eq!(committed(&store, "t", 0), ["earlier"; 4]);
    assert_eq!(committed(&store, "t", 1), ["last"]);
}

/// Closes a store while the first append of its run is stopped before its `nth` file operation. Returns false if the
/// append has fewer operations.
fn close_beside_stopped_append(closed: &SimDisk, nth: u64) -> bool {
    // A close that does not wait for the append ends within this time. One that waits is not disturbed by it.
    const CHANCE_TO_OVERTAKE: Duration = Duration::from_millis(100);
    let disk = closed.kill();
    let store = on(&disk).open(DIR).unwrap();
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    assert_eq!(partition.try_log_end_offset().unwrap(), 1);

    let (is_stopped, stopped) = channel();
    let (is_closed, close_has_ended) = channel();
    let close_has_ended = Mutex::new(close_has_ended);
    let appender = std::thread::current().id();
    let operations = AtomicU64::new(0);
    let is_stopped_too = is_stopped.clone();
    disk.observe(move |_| {
        if std::thread::current().id() == appender && operations.fetch_add(1, Ordering::SeqCst) == nth {
            is_stopped_too.send(true).unwrap();
            let _ = close_has_ended.lock().unwrap().recv_timeout(CHANCE_TO_OVERTAKE);
        }
    });
    let observed = disk.clone();
    let closing = std::thread::spawn(move || {
        let was_stopped = stopped.recv().unwrap();
        store.close().unwrap();
        let operations_at_close = observed.op_count();
        let _ = is_closed.send(());
        (was_stopped, operations_at_close)
    });
    let appended = partition.append([to(0, "second")], None, Acks::Leader);
    let _ = is_stopped.send(false);
    let (was_stopped, operations_at_close) = closing.join().unwrap();

    assert_eq!(
        disk.op_count(),
        operations_at_close,
        "a file was changed after the close, at operation {nth}"
    );
    let store = on(&disk.kill()).open(DIR).unwrap();
    assert!(store.recovery_report().clean);
    assert_eq!(committed(&store, "t", 0).len(), if appended.is_ok() { 2 } else { 1 });
    was_stopped
}

#[test]
fn a_close_waits_for_what_an_append_writes_before_its_records() {
    let disk = SimDisk::new(1);
    let store = store_with_topic(&disk, DIR);
    store.producer().unwrap().send_all([to(0, "first")]).unwrap();
    store.close().unwrap();
    let stops = (0..).take_while(|nth| close_beside_stopped_append(&disk, *nth)).count();
    assert!(stops >= 4, "the marker, its directory, the committed file and the segment are changed");
}

/// Puts the state of `source` into [`DIR`] as a store that an earlier version has closed: its logs are complete, but
/// its transactions are as they are now.
fn close_without_ending_transactions(source: &Store, disk: &SimDisk) {
    source.checkpoint(DIR).unwrap();
    disk.delete_file("/s/logstead-checkpoint").unwrap();
    assert_eq!(disk.read_file(MARK).unwrap(), EARLIER_MARK.as_bytes());
}

/// Returns the partitions in which `verify` finds an open transaction. It must find nothing else.
fn reported(disk: &SimDisk) -> Vec<String> {
    let report = on(disk).verify(DIR).unwrap();
    assert!(report.damaged.iter().all(|found| found.why.contains("open transaction")), "{report}");
    report.damaged.iter().map(|found| found.file.file_name().unwrap().to_str().unwrap().to_owned()).collect()
}

fn with_undecided_transaction() -> SimDisk {
    let disk = SimDisk::new(1);
    let source = store_with_topic(&disk, "/source");
    let producer = source.producer().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(to(1, "undecided")).unwrap().wait().unwrap();
    producer.send_all([to(1, "behind")]).unwrap();
    close_without_ending_transactions(&source, &disk);
    disk.kill()
}

#[test]
fn an_undecided_transaction_of_a_closed_store_is_reported_until_an_open_aborts_it() {
    let disk = with_undecided_transaction();
    assert_eq!(reported(&disk), ["t-1"]);
    disk.record_states(true);
    on(&disk).open(DIR).unwrap().close().unwrap();
    assert!(reported(&disk).is_empty());
    for point in sample(disk.crash_points(), 1) {
        for disk in point.states(2, seed()).chain([point.killed(1)]) {
            let store = on(&disk).open(DIR).unwrap();
            assert_eq!(committed(&store, "t", 1), ["behind"]);
            assert!(store.transactions().unwrap().is_empty());
        }
    }
}

#[test]
fn a_repair_ends_the_transaction_that_verify_has_reported() {
    let disk = with_undecided_transaction();
    Repair::default().options(on(&disk)).execute(DIR).unwrap();
    assert!(reported(&disk).is_empty());
    assert_eq!(committed(&on(&disk).open(DIR).unwrap(), "t", 1), ["behind"]);
}

#[test]
fn a_committed_transaction_of_a_closed_store_gets_its_missing_markers() {
    let mut incomplete = 0;
    for nth in 1.. {
        let disk = SimDisk::new(1);
        let source = store_with_topic(&disk, "/source");
        let producer = source.producer().unwrap();
        let txn = producer.begin().unwrap();
        for partition in 0..2 {
            txn.send(to(partition, "decided")).unwrap().wait().unwrap();
        }
        disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, true);
        let outcome = txn.commit();
        disk.clear_faults();
        if outcome.is_err() {
            continue;
        }
        if source.transactions().unwrap().is_empty() {
            break;
        }
        close_without_ending_transactions(&source, &disk);
        incomplete += reported(&disk).len();
        let store = on(&disk).open(DIR).unwrap();
        for partition in 0..2 {
            assert_eq!(committed(&store, "t", partition), ["decided"]);
        }
        assert!(store.transactions().unwrap().is_empty());
        store.close().unwrap();
        assert!(reported(&disk).is_empty());
    }
    assert!(incomplete >= 3, "{incomplete} markers were missing");
}

#[test]
fn only_the_first_open_after_an_earlier_version_reads_the_states_of_transactions() {
    let disk = SimDisk::new(1);
    let store = store_with_topic(&disk, DIR);
    let producer = store.producer().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(to(0, "committed")).unwrap();
    txn.commit().unwrap();
    store.close().unwrap();
    let cost_of_a_run = || {
        let before = disk.counts();
        on(&disk).journal(false).open(DIR).unwrap().close().unwrap();
        let after = disk.counts();
        (after.reads - before.reads, after.syncs - before.syncs)
    };
    let (reads, syncs) = cost_of_a_run();
    assert_eq!(syncs, 0);
    disk.write_file(MARK, EARLIER_MARK).unwrap();
    assert!(reported(&disk).is_empty());
    assert!(cost_of_a_run().0 > reads);
    assert_eq!(cost_of_a_run(), (reads, 0));
}

#[test]
fn a_store_without_transactions_gets_the_mark_of_earlier_versions() {
    let disk = SimDisk::new(1);
    store_with_topic(&disk, DIR).close().unwrap();
    assert_eq!(disk.read_file(MARK).unwrap(), EARLIER_MARK.as_bytes());
}

#[test]
fn index_files_that_a_full_disk_has_cost_are_durable_before_the_mark_of_a_clean_stop() {
    let disk = SimDisk::new(1);
    let clock = ManualClock::new(1_800_000_000_000);
    let store = manual(&clock).journal(false).disk(&disk).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    store.producer().unwrap().send_all([to(0, "deleted"), to(0, "kept")]).unwrap();
    disk.fail_nth(FaultOp::Create, 1, FaultKind::NoSpace, true);
    assert!(store.delete_records("t", 0, 1).unwrap_err().is_full());
    disk.clear_faults();
    store.delete_records("t", 0, 1).unwrap();
    // This leaves the close no other file for which it would sync the directory.
    clock.advance(Duration::from_secs(10));
    store.maintain().unwrap();
    assert!(disk.read_file("/s/t-0/00000000000000000000.index").is_err());
    store.close().unwrap();
    assert!(disk.read_file(MARK).is_ok());
    for disk in disk.crash_points().last().unwrap().states(64, seed()) {
        let report = on(&disk).verify(DIR).unwrap();
        assert!(report.is_sound(), "{report}");
    }
}

#[test]
fn a_close_does_not_repeat_the_error_of_send_all() {
    for acks in [Acks::All, Acks::Leader] {
        let disk = SimDisk::new(1);
        let store = store_with_topic(&disk, DIR);
        let producer = store.producer_with(ProducerConfig::default().acks(acks)).unwrap();
        let value = "v".repeat(10_000);
        let send_all = || producer.send_all((0..10).map(|n| to(n % 2, &value)));
        send_all().unwrap();
        disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
        assert!(send_all().unwrap_err().is_full());
        disk.clear_faults();
        send_all().unwrap();
        store.close().unwrap();
    }
}

#[test]
fn a_close_does_not_repeat_the_error_of_records_before_one_that_a_full_disk_has_refused() {
    let disk = SimDisk::new(1);
    let store = store_with_topic(&disk, DIR);
    let producer = store.producer().unwrap();
    producer.send_all([to(0, "first")]).unwrap();
    let value = "v".repeat(10_000);
    // Another program fills the disk. The first batches are accepted and fail, and then `send` itself refuses.
    disk.set_capacity(Some(disk.used_bytes()));
    let mut refusals = 0;
    let sent = (0..100).map(|_| producer.send(to(0, &value)).inspect_err(|_| refusals += 1));
    assert!(producer.wait_all(sent).unwrap_err().is_full());
    assert_eq!(refusals, 1);
    disk.set_capacity(None);
    store.close().unwrap();
}

#[test]
fn a_close_returns_an_error_that_no_caller_has_got() {
    let disk = SimDisk::new(1);
    let store = store_with_topic(&disk, DIR);
    let producer = store.producer().unwrap();
    producer.send_all([to(0, "first")]).unwrap();
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
    assert!(producer.send_all([to(0, "told")]).unwrap_err().is_full());
    producer.send(to(0, "untold")).unwrap();
    drop(producer);
    disk.clear_faults();
    assert!(store.close().unwrap_err().is_full());
}
