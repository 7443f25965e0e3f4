//! Failures without a caller are in `Stats::failures` and in the log. Each test installs the logger of its own process.

use std::error::Error as _;
use std::time::Duration;

use crossbeam_channel::{Receiver, unbounded};
use logstead::archive::{ArchiveConfig, Directory};
use logstead::clock::ManualClock;
use logstead::stats::Work;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, CleanupPolicy, Record, Store, TopicConfig};

use crate::common::{manual, ran_alone};

const HANG: Duration = Duration::from_secs(60);
const FIRST_SEGMENT: &str = "/data/t-0/00000000000000000000.log";

struct Logger<F>(F);

impl<F: Fn(String) + Send + Sync> log::Log for Logger<F> {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        self.0(format!("{} {}", record.level(), record.args()));
    }

    fn flush(&self) {}
}

pub(super) fn install(also: impl Fn(&str) + Send + Sync + 'static) -> Receiver<String> {
    let (tell, told) = unbounded();
    let logger = Logger(move |line: String| {
        also(&line);
        let _ = tell.send(line);
    });
    log::set_logger(Box::leak(Box::new(logger))).unwrap();
    log::set_max_level(log::LevelFilter::Info);
    told
}

struct Setup {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Setup {
    fn new(config: TopicConfig) -> Setup {
        let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_800_000_000_000));
        let store = manual(&clock).index_run_entries(4).disk(&disk).open("/data").unwrap();
        let partition = store.create_topic("t", config.segment_bytes(1_024)).unwrap().partition(0).unwrap();
        for _ in 0..20 {
            partition
                .append([Record::to("t").key("secret").value(&"secret".repeat(50))], None, Acks::All)
                .unwrap();
        }
        Setup { disk, clock, store }
    }

    /// Returns what fails after several attempts.
    fn failures(&self) -> Vec<(Work, String)> {
        for _ in 0..4 {
            self.clock.advance(Duration::from_secs(700));
            let _ = self.store.maintain();
        }
        self.store.stats().failures.into_iter().map(|failure| (failure.work, failure.place)).collect()
    }
}

fn compacted() -> TopicConfig {
    TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT)
}

#[test]
fn an_offset_that_is_moved_back_is_logged_once_whenever_its_partition_is_opened() {
    if ran_alone(an_offset_that_is_moved_back_is_logged_once_whenever_its_partition_is_opened) {
        return;
    }
    let lines = install(|_| ());
    let Setup { disk, clock, store } = Setup::new(TopicConfig::keep_all());
    store.group("g").commit_offsets([("t", 0, 20)]).unwrap();
    store.close().unwrap();
    let offsets = disk.files().into_iter().filter(|file| file.starts_with("/data/__consumer_offsets-0"));
    let offsets = Vec::from_iter(offsets.filter(|file| file.extension() == Some("log".as_ref())));
    for is_closed in [false, true] {
        // A store whose partition is older than its offsets.
        let older = SimDisk::new(1);
        let store = manual(&clock).disk(&older).open("/data").unwrap();
        let partition = store.create_topic("t", TopicConfig::keep_all()).unwrap().partition(0).unwrap();
        partition.append([Record::to("t").value("a")], None, Acks::All).unwrap();
        store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
        if is_closed {
            store.clone().close().unwrap();
        }
        let older = older.kill();
        for file in &offsets {
            older.write_file(file, disk.read_file(file).unwrap()).unwrap();
        }
        let store = manual(&clock).disk(&older).open("/data").unwrap();
        assert_eq!(store.group("g").committed().unwrap()[0].1.offset, 1);
        store.close().unwrap();
        let moves = lines.try_iter().filter(|line| line.contains("had committed offset 20"));
        assert_eq!(moves.count(), 1, "{is_closed}");
    }
}

#[test]
fn a_failure_is_listed_while_it_lasts_and_logged_when_it_begins_and_ends() {
    if ran_alone(a_failure_is_listed_while_it_lasts_and_logged_when_it_begins_and_ends) {
        return;
    }
    let lines = install(|_| ());
    let nothing: fn(&Store) -> Option<logstead::timers::Timers> = |_| None;
    for (work, place, config, op, begin) in [
        (Work::Compaction, "t-0", compacted(), FaultOp::Create, nothing),
        (Work::Retention, "t-0", TopicConfig::keep_all().retention_bytes(1), FaultOp::Create, nothing),
        (Work::Indexing, "t-0", TopicConfig::keep_all().index_keys(true), FaultOp::Read, nothing),
        (Work::Files, "the offset files", TopicConfig::keep_all(), FaultOp::Rename, nothing),
        (Work::Timers, "later.timers", TopicConfig::keep_all(), FaultOp::Write, |store| {
            let timers = store.timers("later").unwrap();
            timers.send_after("secret", Duration::from_secs(1), Record::to("t").value("secret")).unwrap();
            Some(timers)
        }),
    ] {
        let healthy = Setup::new(config.clone());
        let _timers = begin(&healthy.store);
        assert_eq!(healthy.failures(), []);
        healthy.store.close().unwrap();
        assert_eq!(lines.try_recv().ok(), None, "a healthy store logs nothing");

        let setup = Setup::new(config);
        let _timers = begin(&setup.store);
        setup.disk.fail_nth(op, 1, FaultKind::Io, true);
        assert!(setup.failures().contains(&(work, place.to_owned())), "{work}: {}", setup.store.stats());
        setup.disk.clear_faults();
        assert_eq!(setup.failures(), []);
        let lines: Vec<_> = lines.try_iter().collect();
        let own = lines.iter().filter(|line| line.contains(&format!("{work} ({place})")));
        assert_eq!(own.map(|line| &line[..4]).collect::<Vec<_>>(), ["WARN", "INFO"], "{lines:#?}");
        assert!(!lines.concat().contains("secret"), "{lines:#?}");
    }
}

#[test]
fn damage_is_listed_until_it_is_deleted() {
    let setup = Setup::new(compacted());
    setup.disk.rot(FIRST_SEGMENT, 100, 1).unwrap();
    assert!(setup.failures().contains(&(Work::Compaction, "t-0".to_owned())));
    setup.store.delete_topic("t").unwrap();
    assert_eq!(setup.failures(), []);

    let Setup { disk, clock, store } = Setup::new(TopicConfig::keep_all());
    store.close().unwrap();
    disk.rot(FIRST_SEGMENT, 100, 1).unwrap();
    let setup = Setup { store: manual(&clock).disk(&disk).open("/data").unwrap(), disk, clock };
    setup.store.topic("t").unwrap().partition(0).unwrap().read(0, 1).unwrap_err();
    assert_eq!(setup.failures(), [(Work::Reading, "t-0".to_owned())]);
    setup.store.delete_records("t", 0, 10).unwrap();
    assert_eq!(setup.failures(), []);
}

#[test]
fn losses_are_logged_once() {
    if ran_alone(losses_are_logged_once) {
        return;
    }
    let lines = install(|_| ());
    let count =
        |words| lines.try_iter().filter(|line| line.starts_with("WARN") && line.contains(words)).count();
    let buffer = Setup::new(TopicConfig::buffer_for("uploader", 2_000));
    assert_eq!((buffer.failures(), count("deleted unread")), (vec![], 1));

    let Setup { disk, clock, store } = Setup::new(TopicConfig::keep_all());
    let (killed, last) = (disk.kill(), "/data/t-0/00000000000000000018.log");
    killed.write_file(last, [killed.read_file(last).unwrap(), vec![7; 30]].concat()).unwrap();
    manual(&clock).disk(&killed).open("/data").unwrap();
    assert_eq!(count("recovery of t-0: removed"), 1);

    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
    drop(store);
    assert_eq!(count("close (the store) has failed"), 1);
}

#[test]
fn the_logger_can_write_to_the_store_whose_delivery_has_failed() {
    if ran_alone(the_logger_can_write_to_the_store_whose_delivery_has_failed) {
        return;
    }
    let store = Store::in_memory().unwrap();
    let logs = store.create_topic("logs", TopicConfig::default().max_message_bytes(1_000)).unwrap();
    let producer = store.producer().unwrap();
    let for_logger = producer.clone();
    let lines = install(move |line| {
        for_logger.send(Record::to("logs").value(line)).unwrap().wait().unwrap();
    });
    producer.send(Record::to("logs").value(&[7; 2_000])).unwrap();
    assert!(lines.recv_timeout(HANG).unwrap().contains("delivery (logs-0) has failed"));
    assert!(lines.recv_timeout(HANG).unwrap().contains("delivery (logs-0) no longer fails"));
    assert_eq!(logs.partition(0).unwrap().try_high_watermark().unwrap(), 2);
}

#[test]
fn the_sources_of_an_error_lead_to_that_of_the_system() {
    let setup = Setup::new(TopicConfig::keep_all());
    setup.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    let partition = setup.store.topic("t").unwrap().partition(0).unwrap();
    let error = partition.append([Record::to("t").value("v")], None, Acks::All).unwrap_err();
    let system = error.source().unwrap().source().unwrap().downcast_ref::<std::io::Error>().unwrap();
    assert!(system.raw_os_error().is_some());
    assert_eq!(setup.failures(), [(Work::Partition, "t-0".to_owned())], "a failed sync is not retried");
    setup.store.recover("t", 0).unwrap();
    assert_eq!(setup.failures(), []);
}

#[test]
fn each_loss_that_a_pool_skips_is_logged() {
    if ran_alone(each_loss_that_a_pool_skips_is_logged) {
        return;
    }
    let told = install(|_| {});
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_800_000_000_000));
    let store = manual(&clock).disk(&disk).open("/data").unwrap();
    let partition = store.create_topic("t", TopicConfig::keep_all()).unwrap().partition(0).unwrap();
    for _ in 0..10 {
        partition.append([Record::to("t").value(&[1; 930])], None, Acks::All).unwrap();
    }
    store.close().unwrap();
    // Each batch has 1,000 bytes.
    for position in [2_500, 6_500] {
        disk.rot(FIRST_SEGMENT, position, 0xff).unwrap();
    }

    let store = manual(&clock).disk(&disk).open("/data").unwrap();
    let config = logstead::pool::PoolConfig::default().skip_damaged(true);
    let jobs = store.group("g").from_beginning().jobs(["t"], config).unwrap();
    for _ in 0..8 {
        jobs.recv_timeout(HANG).unwrap().unwrap().ack();
    }
    jobs.stop().unwrap();
    store.close().unwrap();
    let lines = Vec::from_iter(told.try_iter().filter(|line| line.contains("pool")));
    for lost in ["offsets 2..3", "offsets 6..7"] {
        assert!(lines.iter().any(|line| line.contains(lost)), "{lost}: {lines:?}");
    }
}

#[test]
fn an_archiver_that_is_stopped_while_it_fails_logs_no_all_clear() {
    if ran_alone(an_archiver_that_is_stopped_while_it_fails_logs_no_all_clear) {
        return;
    }
    let lines = install(|_| ());
    let store = Store::options().disk(&SimDisk::new(1)).open("/data").unwrap();
    let backup_disk = SimDisk::new(2);
    let archiver = store
        .archive_to(
            Directory::with_options("/backup", Store::options().disk(&backup_disk)),
            ArchiveConfig::default(),
        )
        .unwrap();
    archiver.wait().unwrap();
    backup_disk.fail_nth(FaultOp::Any, 1, FaultKind::Io, true);
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    archiver.stop().unwrap_err();
    assert!(store.stats().failures.is_empty());
    assert!(lines.recv_timeout(HANG).unwrap().contains("has failed"));
    let last_line = lines.recv_timeout(HANG).unwrap();
    assert!(last_line.ends_with("is no longer tried"), "{last_line}");
}
