//! A checkpoint that is damaged or has half of a transaction never passes for a good one.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use logstead::admin::RecoveryEvent;
use logstead::archive::Repair;
use logstead::clock::{Clock, ManualClock};
use logstead::reading::ReadVisibility;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, CleanupPolicy, Durability, ErrorKind, Producer, Record, Store, StoreOptions, TopicConfig,
};

use crate::common::{after_power_cut, fixed_sample, manual};

const DATA: &str = "/s/data";
const COPY: &str = "/b/copy";
const HOUR: Duration = Duration::from_secs(3_600);

fn on(disk: &SimDisk) -> StoreOptions {
    manual(&ManualClock::new(1_800_000_000_000)).disk(disk)
}

/// Returns a store with a checkpoint, and a transaction in the topics `a` and `b` that the checkpoint lacks.
fn before_a_refresh(disk: &SimDisk) -> Store {
    let store = on(disk).open(DATA).unwrap();
    for value in ["old", "new"] {
        let txn = store.producer().unwrap();
        let txn = txn.begin().unwrap();
        for name in ["a", "b"] {
            let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
            store.open_topic(name, config).unwrap();
            txn.send(Record::to(name).key("k").value(value)).unwrap();
        }
        txn.commit().unwrap();
        match value {
            "old" => _ = store.checkpoint(COPY).unwrap(),
            _ => _ = store.compact_now("a").unwrap(),
        }
    }
    store
}

/// Returns `true` if the copy has the transaction in only one topic. Then both reports must say so.
fn has_half_and_says_so(disk: &SimDisk) -> bool {
    let repaired = disk.kill();
    let remaining = Repair::default().options(on(&repaired)).execute(COPY).unwrap().remaining;
    assert_eq!(on(&repaired).verify(COPY).unwrap().damaged, remaining);
    let verified = on(disk).verify(COPY);
    let copy = on(disk).open(COPY).unwrap();
    let [a, b] = ["a", "b"].map(|name| {
        let last = copy.topic(name).unwrap().last_of("k").unwrap().unwrap();
        last.record().value().unwrap().to_vec()
    });
    let mut events = copy.recovery_report().partitions.iter().flat_map(|partition| &partition.events);
    let is_reported = events.any(|event| *event == RecoveryEvent::RefreshUnfinished)
        && !verified.is_ok_and(|report| report.is_sound())
        && !remaining.is_empty();
    assert!(a == b || is_reported);
    a != b
}

#[test]
fn half_of_a_transaction_is_reported_after_a_refresh_that_was_killed() {
    let disk = SimDisk::new(1);
    let store = before_a_refresh(&disk);
    disk.record_states(true);
    store.checkpoint(COPY).unwrap();
    let points = fixed_sample(disk.crash_points(), 4);
    let states = points.iter().flat_map(|point| point.states(1, 1));
    assert!(states.filter(has_half_and_says_so).count() > 0);
}

#[test]
fn half_of_a_transaction_is_reported_after_a_refresh_that_has_failed() {
    let mut halves = 0;
    for nth in 1.. {
        let disk = SimDisk::new(1);
        let store = before_a_refresh(&disk);
        disk.fail_nth(logstead::testing::FaultOp::Create, nth, logstead::testing::FaultKind::NoSpace, true);
        if store.checkpoint(COPY).is_ok() {
            break;
        }
        disk.clear_faults();
        halves += usize::from(has_half_and_says_so(&disk.kill()));
    }
    assert!(halves > 0);
}

#[test]
fn damage_in_a_checkpoint_is_reported_until_the_repaired_store_has_replaced_it() {
    for is_compacted in [false, true] {
        let disk = SimDisk::new(1);
        let store = on(&disk).open(DATA).unwrap();
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(300);
        let topic = store.create_topic("t", config).unwrap();
        for key in ["a", "b", "c", "d", "e", "b", "f", "g", "h", "i"] {
            let record = Record::to(&topic).key(key).value("some value");
            topic.partition(0).unwrap().append([record], None, Acks::All).unwrap();
        }
        if is_compacted {
            store.compact_now("t").unwrap();
        }
        store.checkpoint("/good").unwrap();
        store.close().unwrap();
        let refresh = || on(&disk).open_read_only(DATA).unwrap().checkpoint(COPY);
        disk.rot(format!("{DATA}/t-0/00000000000000000000.log"), 70, 1).unwrap();
        for _ in 0..3 {
            assert!(matches!(refresh().unwrap_err().kind(), ErrorKind::Damaged { .. }));
        }
        assert!(!on(&disk).verify(COPY).unwrap().is_sound());
        assert!(Repair::from_checkpoint("/good").options(on(&disk)).execute(DATA).unwrap().is_complete());
        refresh().unwrap();
        let report = on(&disk).verify(COPY).unwrap();
        assert!(report.is_sound(), "{is_compacted}: {report}");
    }
}

#[test]
fn the_folder_of_another_program_stays_and_does_not_fail_a_refresh() {
    let disk = SimDisk::new(1);
    let store = on(&disk).open(DATA).unwrap();
    let foreign = ["t-0/thumbnails/small", "t-0/upload.tmp/part"].map(|path| format!("{COPY}/{path}"));
    for value in ["first", "second"] {
        let topic = store.create_topic("t", TopicConfig::keep_all()).unwrap();
        topic.partition(0).unwrap().append([Record::to("t").value(value)], None, Acks::All).unwrap();
        store.checkpoint(COPY).unwrap();
        foreign.iter().for_each(|path| disk.write_file(path, "x").unwrap());
        store.checkpoint(COPY).unwrap();
        let copied = on(&disk).open_read_only(COPY).unwrap().topic("t").unwrap().partition(0).unwrap().get(0);
        assert_eq!(copied.unwrap().unwrap().record().value(), Some(value.as_bytes()));
        store.delete_topic("t").unwrap();
        store.checkpoint(COPY).unwrap();
        assert!(on(&disk).open_read_only(COPY).unwrap().topics().is_empty());
        assert!(on(&disk).verify(COPY).unwrap().is_sound());
        assert!(foreign.iter().all(|path| disk.read_file(path).is_ok()));
    }
    assert!(on(&disk).open(COPY).unwrap().topics().is_empty());
}

#[test]
fn a_store_and_its_reader_refresh_one_checkpoint_in_turns_when_the_last_segment_is_empty()
-> logstead::Result<()> {
    let disk = SimDisk::new(1);
    let clock = ManualClock::new(1_800_000_000_000);
    let options = manual(&clock).disk(&disk);
    let store = options.clone().open(DATA)?;
    let partition = store.create_topic("t", TopicConfig::keep_all().segment_duration(HOUR))?.partition(0)?;
    let reader = options.clone().open_read_only(DATA)?;
    for records in 1..4 {
        partition.append([Record::to("t").value("v")], None, Acks::All)?;
        clock.advance(2 * HOUR);
        store.maintain()?;
        assert!(disk.read_file(format!("{DATA}/t-0/{records:020}.log")).is_ok());
        for source in [&store, &reader, &reader, &store] {
            source.checkpoint(COPY)?;
            let report = options.clone().verify(COPY)?;
            assert!(report.is_sound(), "{report}");
            let copy = options.clone().open_read_only(COPY)?;
            assert_eq!(copy.topic("t")?.partition(0)?.last(10)?.len(), records);
        }
    }
    Ok(())
}

/// Returns a store whose topic `t` has one synced record, and an empty last segment with a name that is not durable.
fn rolled_while_idle(disk: &SimDisk) -> logstead::Result<Store> {
    let clock = ManualClock::new(1_800_000_000_000);
    let store = manual(&clock).disk(disk).open(DATA)?;
    let config = TopicConfig::default().segment_duration(HOUR).durability(Durability::PageCache);
    store.create_topic("t", config)?.partition(0)?.append([Record::to("t").value("v")], None, Acks::All)?;
    store.sync()?;
    clock.advance(2 * HOUR);
    for _ in 0..6 {
        store.maintain()?;
        clock.advance(HOUR / 60);
    }
    let last = format!("{DATA}/t-0/{:020}.log", 1);
    assert!(disk.read_file(&last).is_ok() && after_power_cut(disk).read_file(&last).is_err());
    Ok(store)
}

#[test]
fn a_checkpoint_that_ends_with_an_empty_segment_is_refreshed_after_a_power_cut() -> logstead::Result<()> {
    let disk = SimDisk::new(1);
    let store = rolled_while_idle(&disk)?;
    store.checkpoint(COPY)?;
    let disk = after_power_cut(&disk);
    let store = on(&disk).open(DATA)?;
    store.topic("t")?.partition(0)?.append([Record::to("t").value("v")], None, Acks::All)?;
    store.checkpoint(COPY)?;
    assert_eq!(on(&disk).open_read_only(COPY)?.topic("t")?.partition(0)?.last(10)?.len(), 2);
    Ok(())
}

/// A clock that lets a writer commit a transaction over the partitions of `t` each time that it is read.
#[derive(Debug)]
struct CommittingClock {
    producer: Producer,
    commits_left: Arc<AtomicUsize>,
}

fn commit_to_both(producer: &Producer) -> logstead::Result<()> {
    let txn = producer.begin()?;
    for partition in 0..2 {
        txn.send(Record::to("t").partition(partition).value("v"))?;
    }
    txn.commit()
}

impl Clock for CommittingClock {
    fn now_ms(&self) -> i64 {
        1_800_000_000_000
    }

    fn monotonic(&self) -> Duration {
        if self.commits_left.fetch_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
            commit_to_both(&self.producer).unwrap();
        }
        Duration::ZERO
    }
}

#[test]
fn a_reader_that_fails_to_open_one_file_copies_no_half_of_a_transaction() -> logstead::Result<()> {
    for nth in 1..=12 {
        let disk = SimDisk::new(1);
        let store = on(&disk).journal(false).open(DATA)?;
        store.create_topic("t", TopicConfig::keep_all().partitions(2))?;
        let producer = store.producer()?;
        commit_to_both(&producer)?;
        let commits_left = Arc::new(AtomicUsize::new(0));
        let clock = CommittingClock { producer, commits_left: Arc::clone(&commits_left) };
        let reader = on(&disk).clock(clock).open_read_only(DATA)?;
        commits_left.store(100, SeqCst);
        disk.fail_nth(FaultOp::Open, nth, FaultKind::TooManyFiles, false);
        if reader.checkpoint(COPY).is_ok() {
            let copy = on(&disk).open(COPY)?.topic("t")?;
            let committed =
                |partition| Ok::<_, logstead::Error>(copy.partition(partition)?.range(..)?.count());
            assert_eq!(committed(0)?, committed(1)?, "open {nth} has failed");
        }
    }
    Ok(())
}

#[test]
fn a_reader_of_all_written_records_sees_each_refresh_of_a_checkpoint() -> logstead::Result<()> {
    let disk = SimDisk::new(1);
    let store = on(&disk).open(DATA)?;
    let partition = store.create_topic("t", TopicConfig::keep_all())?.partition(0)?;
    store.checkpoint(COPY)?;
    let reader = on(&disk).read_only(ReadVisibility::Written).open_read_only(COPY)?;
    let copied = reader.topic("t")?.partition(0)?;
    for records in 0..4 {
        assert_eq!(copied.last(10)?.len(), records);
        partition.append([Record::to("t").value("v")], None, Acks::All)?;
        store.checkpoint(COPY)?;
    }
    Ok(())
}

#[test]
fn a_reader_opens_no_partition_of_a_checkpoint_until_its_interrupted_refresh_is_finished()
-> logstead::Result<()> {
    for nth in 1.. {
        let disk = SimDisk::new(1);
        let store = before_a_refresh(&disk);
        let topic = on(&disk).open_read_only(COPY)?.topic("a")?;
        disk.fail_nth(FaultOp::Rename, nth, FaultKind::Io, true);
        store.checkpoint(COPY).unwrap_err();
        disk.clear_faults();
        if on(&disk).verify(COPY).is_ok() {
            continue;
        }
        let error = topic.last_of("k").unwrap_err();
        assert!(error.to_string().contains("not finished"), "{error}");
        store.checkpoint(COPY)?;
        assert_eq!(topic.last_of("k")?.unwrap().value(), Some(b"new".as_slice()));
        break;
    }
    Ok(())
}
