//! Stores whose parts are damaged or were copied at different times: what groups read, and that they skip no
//! record.

#![allow(clippy::disallowed_methods, reason = "copies and damages files from outside")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::clock::ManualClock;
use crate::groups::ResetTo;
use crate::{
    Acks, AutoOffsetReset, Consumer, ConsumerConfig, Durability, ErrorKind, Record, Result, Store,
    TopicConfig,
};

const LOG: &str = "00000000000000000000.log";

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name())),
            false => drop(fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

fn append(store: &Store, count: usize) {
    let topic = store.topic("t").unwrap();
    let records = (0..count).map(|_| Record::to(&topic).value("v"));
    topic.partition(0).unwrap().append(records, None, Acks::All).unwrap();
}

fn member(store: &Store) -> Consumer {
    let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest);
    let mut consumer = store.group("g").consumer_with(config).unwrap();
    consumer.subscribe(["t"]).unwrap();
    consumer
}

/// The offsets of all records that a consumer reads.
fn read(consumer: &mut Consumer) -> Vec<i64> {
    let mut offsets = Vec::new();
    loop {
        let records = consumer.poll(Duration::ZERO).unwrap();
        if records.is_empty() {
            return offsets;
        }
        offsets.extend(records.iter().map(|record| record.offset()));
    }
}

fn committed(store: &Store) -> Result<Vec<i64>> {
    Ok(store.group("g").committed()?.into_iter().map(|(_, told)| told.offset).collect())
}

/// A store with five records that the group has read, and a copy of the partition from when it had one
/// record.
fn with_older_partition(home: &Path, durability: Durability) -> Store {
    let store = Store::open(home.join("data")).unwrap();
    store.create_topic("t", TopicConfig::default().durability(durability)).unwrap();
    append(&store, 1);
    store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
    store.close().unwrap();
    copy(&home.join("data/t-0"), &home.join("older"));
    let store = Store::open(home.join("data")).unwrap();
    append(&store, 4);
    store.group("g").commit_offsets([("t", 0, 5)]).unwrap();
    store
}

#[test]
fn a_group_skips_no_record_after_a_partition_was_restored_from_an_older_copy() {
    for durability in [Durability::Disk, Durability::PageCache] {
        for clean in [true, false] {
            let home = tempfile::tempdir().unwrap();
            let store = with_older_partition(home.path(), durability);
            let dir = match clean {
                true => {
                    store.close().unwrap();
                    home.path().join("data")
                }
                false => {
                    copy(&home.path().join("data"), &home.path().join("killed"));
                    home.path().join("killed")
                }
            };
            copy(&home.path().join("older"), &dir.join("t-0"));
            let what = format!("{durability:?}, clean: {clean}");

            // A read-only store limits the offsets, but cannot change them.
            let reader = Store::open_read_only(&dir).unwrap();
            let end = reader.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
            assert_eq!(committed(&reader).unwrap(), [end.min(5)], "{what}");
            drop(reader);

            // Others append, and the group is not used before the next start.
            let store = Store::open(&dir).unwrap();
            let end = store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
            append(&store, 6);
            copy(&dir, &home.path().join("next"));
            drop(store);
            let store = Store::open(home.path().join("next")).unwrap();
            assert_eq!(committed(&store).unwrap(), [end], "{what}");
            append(&store, 3);
            assert_eq!(read(&mut member(&store)), (end..end + 9).collect::<Vec<_>>(), "{what}");
        }
    }
}

#[test]
fn a_partition_restored_later_is_compared_with_the_committed_offsets() {
    let home = tempfile::tempdir().unwrap();
    with_older_partition(home.path(), Durability::Disk).close().unwrap();
    let (data, older) = (home.path().join("data"), home.path().join("older"));
    fs::remove_dir_all(data.join("t-0")).unwrap();
    let store = Store::open(&data).unwrap();
    let lag = store.group("g").lag().unwrap();
    assert!(lag.partitions[0].unavailable.as_ref().is_some_and(|why| why.contains("missing")), "{lag}");
    assert_eq!(lag.partitions[0].committed, Some(5));
    copy(&older, &data.join("t-0"));
    store.recover("t", 0).unwrap();
    let end = store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
    append(&store, 2);
    assert_eq!(committed(&store).unwrap(), [end]);
    assert_eq!(member(&store).poll(Duration::ZERO).unwrap().len(), 2);
}

#[test]
fn offsets_restored_later_are_compared_with_the_ends_found_before() {
    let home = tempfile::tempdir().unwrap();
    with_older_partition(home.path(), Durability::Disk).close().unwrap();
    let (data, offsets) = (home.path().join("data"), home.path().join("offsets"));
    copy(&home.path().join("older"), &data.join("t-0"));
    fs::rename(data.join("__consumer_offsets-0"), &offsets).unwrap();
    let store = Store::open(&data).unwrap();
    let end = store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
    append(&store, 9);
    fs::rename(&offsets, data.join("__consumer_offsets-0")).unwrap();
    store.recover("__consumer_offsets", 0).unwrap();
    assert_eq!(committed(&store).unwrap(), [end]);
}

#[test]
fn offsets_that_may_be_lost_are_an_error_until_the_group_commits_again() {
    let home = tempfile::tempdir().unwrap();
    let whole = home.path().join("whole");
    let store = Store::open(&whole).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    append(&store, 9);
    store.group("g").commit_offsets([("t", 0, 6)]).unwrap();
    store.close().unwrap();
    let all = ["removed", "emptied", "flipped"].into_iter().flat_map(|how| [(how, true), (how, false)]);
    for (damage, clean) in all {
        let dir = home.path().join(format!("{damage} {clean}"));
        copy(&whole, &dir);
        if !clean {
            fs::remove_file(dir.join(".kafka_cleanshutdown")).unwrap();
        }
        let log = dir.join("__consumer_offsets-0").join(LOG);
        match damage {
            "removed" => fs::remove_file(&log).unwrap(),
            "emptied" => fs::write(&log, b"").unwrap(),
            _ => {
                let mut bytes = fs::read(&log).unwrap();
                bytes[70] ^= 1;
                fs::write(&log, bytes).unwrap();
            }
        }
        assert!(!Store::verify(&dir).unwrap().damaged.is_empty(), "{damage}");
        let store = Store::open(&dir).unwrap();
        let report = store.recovery_report().to_string();
        assert!(report.contains("__consumer_offsets-0"), "{damage}: {report}");
        let group = store.group("g");
        let mut consumer = member(&store);
        let told = [
            group.committed().map(drop),
            group.lag().map(drop),
            group.describe().map(drop),
            consumer.committed([("t", 0)]).map(drop),
            consumer.poll(Duration::ZERO).map(drop),
        ];
        for (at, told) in told.into_iter().enumerate() {
            let error = told.expect_err(&format!("{damage}: {at}"));
            assert!(matches!(error.kind(), ErrorKind::OffsetsDamaged { .. }), "{damage}: {error}");
        }
        drop(consumer);
        // After the group commits again or is reset, everything works, also after a restart.
        match damage {
            "removed" => group.plan_reset("t", ResetTo::Offset(6)).unwrap().apply().unwrap(),
            _ => group.commit_offsets([("t", 0, 6)]).unwrap(),
        }
        drop(group);
        for store in [store, Store::open_read_only(&dir).unwrap()] {
            assert_eq!(committed(&store).unwrap(), [6], "{damage}");
            assert_eq!(store.group("g").lag().unwrap().total, 3);
            store.group("g").describe().unwrap();
        }
        let store = Store::open(&dir).unwrap();
        assert_eq!(member(&store).poll(Duration::ZERO).unwrap().len(), 3, "{damage}");
    }
}

#[test]
fn offsets_do_not_expire_if_the_clock_starts_in_1970() {
    const TODAY_MS: u64 = 1_790_000_000_000;
    let day = Duration::from_secs(86_400);
    for jumps in [true, false] {
        let home = tempfile::tempdir().unwrap();
        let open = |clock: &ManualClock| {
            let options =
                Store::options().maintenance(crate::admin::Maintenance::Manual).clock(clock.clone());
            options.offsets_retention(7 * day).open(home.path()).unwrap()
        };
        let clock = ManualClock::new(60_000);
        let store = open(&clock);
        store.create_topic("t", TopicConfig::default()).unwrap();
        append(&store, 9);
        store.group("g").commit_offsets([("t", 0, 6)]).unwrap();
        if jumps {
            clock.jump(TODAY_MS as i64);
            clock.advance(Duration::from_secs(700));
            store.maintain().unwrap();
        }
        store.close().unwrap();
        // At the next start the clock is right.
        let clock = ManualClock::new(TODAY_MS + 3_600_000);
        let store = open(&clock);
        let later = |by: Duration| {
            clock.advance(by);
            store.maintain().unwrap();
            committed(&store).unwrap()
        };
        assert_eq!(later(Duration::from_secs(700)), [6], "jumps: {jumps}");
        assert_eq!(later(6 * day), [6], "jumps: {jumps}");
        assert!(later(2 * day).is_empty(), "it is kept for as long as any other");
    }
}

#[test]
fn offsets_removed_by_compaction_do_not_count_as_damaged() {
    let home = tempfile::tempdir().unwrap();
    let store = Store::open(home.path()).unwrap();
    store.create_topic("__consumer_offsets", TopicConfig::default().segment_bytes(1_000)).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    append(&store, 50);
    (0..50).for_each(|offset| store.group("g").commit_offsets([("t", 0, offset)]).unwrap());
    store.compact_now("__consumer_offsets").unwrap();
    store.close().unwrap();
    let store = Store::open(home.path()).unwrap();
    assert!(store.recovery_report().partitions.is_empty(), "{}", store.recovery_report());
    assert_eq!(committed(&store).unwrap(), [49]);
    assert_eq!(store.group("another").committed().unwrap(), []);
    store.group("another").describe().unwrap();
}

#[test]
fn a_group_skips_no_record_of_a_partition_restored_after_a_clean_shutdown() {
    let all = [Durability::Disk, Durability::PageCache].into_iter();
    for (durability, checkpoint) in all.flat_map(|durability| [(durability, true), (durability, false)]) {
        // An empty partition, one segment, and several segments.
        for (before, segment_bytes) in [(0, 1 << 20), (3, 1 << 20), (30, 300)] {
            let what = format!("{durability:?}, checkpoint: {checkpoint}, {before} records");
            let home = tempfile::tempdir().unwrap();
            let (data, older) = (home.path().join("data"), home.path().join("older"));
            let store = Store::open(&data).unwrap();
            let config = TopicConfig::default().durability(durability).segment_bytes(segment_bytes);
            store.create_topic("t", config).unwrap();
            // A partition that was never opened has no record of its end.
            store.topic("t").unwrap().partition(0).unwrap();
            (0..before).for_each(|_| append(&store, 1));
            let store = if checkpoint {
                store.checkpoint(&older).unwrap();
                store
            } else {
                store.close().unwrap();
                copy(&data, &older);
                Store::open(&data).unwrap()
            };
            (0..4).for_each(|_| append(&store, 1));
            store.group("g").commit_offsets([("t", 0, before + 2)]).unwrap();
            store.close().unwrap();
            copy(&older.join("t-0"), &data.join("t-0"));

            // Only the mark of a clean stop can lower the end, so here the later records are reported as lost.
            if checkpoint {
                assert!(!Store::verify(&data).unwrap().is_sound(), "{what}");
                let store = Store::open(&data).unwrap();
                let end = store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
                assert_eq!((end, committed(&store).unwrap()), (before + 4, vec![before + 2]), "{what}");
                continue;
            }
            let reader = Store::open_read_only(&data).unwrap();
            assert_eq!(
                reader.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap(),
                before,
                "{what}"
            );
            drop(reader);
            // The second restore uses what the first one left.
            for end in [before, before + 2] {
                let store = Store::open(&data).unwrap();
                let mut consumer = member(&store);
                append(&store, 2);
                assert_eq!(read(&mut consumer), [end, end + 1], "{what}");
                consumer.commit().unwrap();
                drop(consumer);
                store.close().unwrap();
            }
            assert!(Store::verify(&data).unwrap().is_sound(), "{what}");
        }
    }
}
