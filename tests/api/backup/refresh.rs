//! A checkpoint that is damaged or has half of a transaction never passes for a good one.

use logstead::admin::RecoveryEvent;
use logstead::archive::Repair;
use logstead::{
    Acks, CleanupPolicy, ErrorKind, ManualClock, Record, SimDisk, Store, StoreOptions, TopicConfig,
};

use crate::common::{after_power_cut, fixed_sample, manual};

const DATA: &str = "/s/data";
const COPY: &str = "/b/copy";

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
        disk.fail_nth(logstead::FaultOp::Create, nth, logstead::FaultKind::NoSpace, true);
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
    for (has_links, is_compacted, is_copied_first) in
        [false, true].into_iter().flat_map(|it| [(true, it, true), (true, it, false), (false, it, false)])
    {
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
        disk.set_hard_links(false);
        store.checkpoint("/good").unwrap();
        store.close().unwrap();
        disk.set_hard_links(has_links);
        let refresh = || on(&disk).open_read_only(DATA).unwrap().checkpoint(COPY);
        if is_copied_first {
            refresh().unwrap();
        }
        disk.rot(format!("{DATA}/t-0/00000000000000000000.log"), 70, 1).unwrap();
        for _ in 0..if is_copied_first { 0 } else { 3 } {
            assert!(matches!(refresh().unwrap_err().kind(), ErrorKind::Damaged { .. }));
        }
        assert!(!on(&disk).verify(COPY).unwrap().is_sound());
        assert!(Repair::from_checkpoint("/good").options(on(&disk)).execute(DATA).unwrap().is_complete());
        refresh().unwrap();
        let report = on(&disk).verify(COPY).unwrap();
        assert!(report.is_sound(), "{has_links} {is_compacted} {is_copied_first}: {report}");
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
    const HOUR: std::time::Duration = std::time::Duration::from_secs(3_600);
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

#[test]
fn a_checkpoint_that_ends_with_an_empty_segment_is_refreshed_after_a_power_cut() -> logstead::Result<()> {
    let disk = SimDisk::new(1);
    let store = on(&disk).open(DATA)?;
    let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT);
    let partition = store.create_topic("t", config)?.partition(0)?;
    partition.append([Record::to("t").key("a").value("v")], None, Acks::All)?;
    store.compact_now("t")?;
    store.checkpoint(COPY)?;
    assert_eq!(disk.read_file(format!("{COPY}/t-0/{:020}.log", 1))?, []);

    let disk = after_power_cut(&disk);
    let store = on(&disk).open(DATA)?;
    store.topic("t")?.partition(0)?.append([Record::to("t").key("b").value("v")], None, Acks::All)?;
    store.checkpoint(COPY)?;
    assert_eq!(on(&disk).open_read_only(COPY)?.topic("t")?.partition(0)?.last(10)?.len(), 2);
    Ok(())
}
