//! Partitions as write-ahead logs: `release_before`, `skip_to`, `live_bytes` and `Store::sync`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logstead::archive::{Archive, ArchiveConfig, Directory, Repair, Restore};
use logstead::clock::ManualClock;
use logstead::retention::RetentionDecision;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, AutoOffsetReset, CleanupPolicy, ConsumerConfig, Durability, ErrorKind, Partition, Record, Result,
    Store, StoreOptions, TopicConfig,
};

use crate::common::{Random, cases, crash_disk, manual, seed, telling};

const DIR: &str = "/data";
const TOPIC: &str = "wal";
const NOW_MS: u64 = 1_700_000_000_000;

fn options(disk: &SimDisk) -> StoreOptions {
    manual(&ManualClock::new(NOW_MS)).disk(disk)
}

fn append(shard: &Partition, bytes: usize) -> Result<i64> {
    let value = vec![7; bytes];
    let receipt = shard.append([Record::to(TOPIC).value(&value)], None, Acks::Leader)?;
    Ok(receipt.offsets.start)
}

fn offsets(shard: &Partition) -> Result<Vec<i64>> {
    let mut offsets = Vec::new();
    for records in shard.scan(shard.try_log_start_offset()?) {
        offsets.extend(records?.iter().map(|record| record.offset()));
    }
    Ok(offsets)
}

/// What a program knows of one of its logs.
#[derive(Clone, Debug, Default)]
struct Shard {
    /// The sizes of the batches that were not deleted for certain, by offset.
    sizes: BTreeMap<i64, u64>,
    /// The log starts here or later.
    deleted_to: i64,
    /// The log starts here or earlier.
    ever_released_to: i64,
    /// What was released since the log was opened.
    released_to: i64,
    durable_end: i64,
    end: i64,
}

impl Shard {
    /// Compares a log whose records are all committed.
    fn check(&self, shard: &Partition) -> Result<()> {
        let start = shard.try_log_start_offset()?;
        let latest_start = self.deleted_to.max(self.ever_released_to);
        assert!((self.deleted_to..=latest_start).contains(&start), "{start} in {self:?}");
        assert_eq!(offsets(shard)?, Vec::from_iter(start..self.end));
        let live: u64 = self.sizes.range(start.max(self.released_to)..).map(|(_, size)| size).sum();
        assert_eq!(shard.live_bytes()?, live, "{self:?}");
        Ok(())
    }

    /// Takes over the end that a crash has left.
    fn recover(&mut self, shard: &Partition) -> Result<()> {
        let end = shard.try_log_end_offset()?;
        assert!((self.durable_end..=self.end).contains(&end), "{end} in {self:?}");
        self.sizes.retain(|offset, _| *offset < end);
        self.end = end;
        self.durable_end = end;
        self.released_to = 0;
        self.check(shard)?;
        self.deleted_to = shard.try_log_start_offset()?;
        self.ever_released_to = self.deleted_to;
        Ok(())
    }
}

fn step(store: &Store, model: &mut [Shard], random: &mut Random) -> Result<()> {
    let topic = store.topic(TOPIC)?;
    let number = random.below(model.len() as u64) as i32;
    let shard = topic.partition(number)?;
    let known = &mut model[number as usize];
    match random.below(10) {
        0..5 => {
            let before = shard.try_size_bytes().unwrap();
            assert_eq!(append(&shard, random.below(400) as usize)?, known.end);
            known.sizes.insert(known.end, shard.try_size_bytes().unwrap() - before);
            known.end += 1;
        }
        5 | 6 => {
            let before = (known.end - random.below(4) as i64).max(0);
            shard.release_before(before)?;
            known.released_to = known.released_to.max(before);
            known.ever_released_to = known.ever_released_to.max(before);
        }
        7 => drop(store.run_retention_now()?),
        8 => {
            shard.wait_committed(known.end, None)?;
            store.delete_records(TOPIC, number, -1)?;
            let to = known.end + (1 << random.below(40));
            shard.skip_to(to)?;
            *known = Shard { deleted_to: to, durable_end: to, end: to, ..Shard::default() };
        }
        _ => {
            store.sync()?;
            for (shard, known) in topic.iter_partitions().zip(model) {
                known.durable_end = known.end;
                known.check(&shard)?;
            }
        }
    }
    Ok(())
}

fn live(seed: u64) -> Result<()> {
    let mut random = Random(seed);
    let mut disk = crash_disk(seed);
    let durability = if random.one_in(2) { Durability::Disk } else { Durability::PageCache };
    let config = TopicConfig::keep_all().partitions(3).segment_bytes(1_000).durability(durability);
    let mut model = vec![Shard::default(); 3];
    for _run in 0..6 {
        let store = options(&disk).open(DIR)?;
        let topic = store.open_topic(TOPIC, config.clone())?;
        for (shard, known) in topic.iter_partitions().zip(&mut model) {
            known.recover(&shard)?;
        }
        for _ in 0..random.below(60) {
            step(&store, &mut model, &mut random)?;
        }
        if random.one_in(4) {
            store.close()?;
        }
        disk = if random.one_in(2) { disk.kill() } else { disk.crash(random.next()) };
        let report = options(&disk).verify(DIR)?;
        assert!(report.is_sound(), "{report}");
    }
    Ok(())
}

#[test]
fn logs_that_are_released_skipped_and_synced_agree_with_the_model_after_crashes() {
    for case in 0..crate::common::plain_or(3, cases(12, 200)) as u64 {
        let seed = seed().wrapping_mul(1_000).wrapping_add(case);
        telling(|| format!("case {case}"), || live(seed).unwrap());
    }
}

#[test]
fn a_release_touches_no_file_and_one_sync_serves_a_hundred_logs() -> Result<()> {
    const ROUNDS: i64 = 12;
    for durability in [Durability::Disk, Durability::PageCache] {
        let disk = SimDisk::new(1);
        let store = options(&disk).journal(true).open(DIR)?;
        let config = TopicConfig::keep_all().partitions(100).durability(durability);
        let topic = store.create_topic(TOPIC, config)?;
        let mut syncs = 0;
        // A store makes its journal when that would have saved some syncs.
        for _round in 0..ROUNDS {
            store.maintain()?;
            for shard in topic.iter_partitions() {
                append(&shard, 100)?;
            }
            let before = disk.counts().syncs;
            store.sync()?;
            syncs = disk.counts().syncs - before;
        }
        assert_eq!(syncs, 1, "{durability:?}");
        let before = disk.op_count();
        for shard in topic.iter_partitions() {
            shard.release_before(3)?;
        }
        store.sync()?;
        assert_eq!(disk.op_count(), before);
        let recovered = options(&disk.crash(1)).open(DIR)?;
        for shard in recovered.topic(TOPIC)?.iter_partitions() {
            assert_eq!(offsets(&shard)?, Vec::from_iter(0..ROUNDS));
        }
    }
    Ok(())
}

#[test]
fn a_sync_of_the_store_returns_the_failure_of_a_partition_each_time() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = options(&disk).journal(false).open(DIR)?;
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all())?.partition(0)?;
    append(&shard, 100)?;
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    for _ in 0..2 {
        assert!(matches!(store.sync().unwrap_err().kind(), ErrorKind::Poisoned { .. }));
    }
    Ok(())
}

#[test]
fn released_records_are_deleted_without_a_further_call_and_without_a_segment_size() -> Result<()> {
    const RECORD_BYTES: usize = 100_000;
    let clock = ManualClock::new(NOW_MS);
    let store = manual(&clock).disk(&SimDisk::new(1)).open(DIR)?;
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all())?.partition(0)?;
    for _ in 0..100 {
        let offset = append(&shard, RECORD_BYTES)?;
        store.sync()?;
        shard.release_before(offset)?;
        clock.advance(Duration::from_secs(1));
        store.maintain()?;
        assert!(shard.try_size_bytes().unwrap() < 3 << 20, "{} bytes", shard.try_size_bytes().unwrap());
    }
    shard.release_before(100)?;
    clock.advance(Duration::from_secs(300));
    store.maintain()?;
    assert_eq!(shard.try_size_bytes().unwrap(), 0);
    assert_eq!(append(&shard, 1)?, 100);
    Ok(())
}

#[test]
fn a_hold_keeps_released_records_until_its_group_has_read_them() -> Result<()> {
    let store = options(&SimDisk::new(1)).open(DIR)?;
    let config = TopicConfig::keep_all().hold_for(["export"]).hold_max_bytes(1 << 20);
    let shard = store.create_topic(TOPIC, config)?.partition(0)?;
    append(&shard, 100)?;
    store.sync()?;
    shard.release_before(1)?;
    store.run_retention_now()?;
    assert_eq!(offsets(&shard)?, [0]);
    store.group("export").commit_offsets([(TOPIC, 0, 1)])?;
    let explained = store.explain_retention(TOPIC)?;
    assert_eq!(explained.partitions[0].segments[0].fate, RetentionDecision::Released);
    store.run_retention_now()?;
    assert_eq!(shard.try_log_start_offset()?, 1);
    Ok(())
}

#[test]
fn releases_and_skips_that_would_lose_records_are_refused() -> Result<()> {
    let store = options(&SimDisk::new(1)).open(DIR)?;
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all())?.partition(0)?;
    append(&shard, 100)?;
    let is_out_of_range =
        |result: Result<()>| matches!(result.unwrap_err().kind(), ErrorKind::OffsetOutOfRange { .. });
    assert!(is_out_of_range(shard.release_before(2)));
    assert!(is_out_of_range(shard.release_before(-1)));
    assert!(is_out_of_range(shard.skip_to(0)));
    assert!(is_out_of_range(shard.skip_to(i64::MAX)));
    assert!(shard.skip_to(10).unwrap_err().to_string().contains("delete_records"));
    assert_eq!(append(&shard, 100)?, 1);

    let producer = store.producer()?;
    let transaction = producer.begin()?;
    transaction.send(Record::to(TOPIC).value("open"))?.wait()?;
    store.sync()?;
    store.delete_records(TOPIC, 0, -1)?;
    assert!(shard.skip_to(10).unwrap_err().to_string().contains("transaction"));
    transaction.commit()?;

    let fixed = TopicConfig::keep_all().append_only();
    let compacted = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT);
    for (name, config) in [("fixed", fixed), ("compacted", compacted)] {
        let partition = store.create_topic(name, config)?.partition(0)?;
        let expected = store.delete_records(name, 0, 0).unwrap_err().to_string();
        assert_eq!(partition.release_before(0).unwrap_err().to_string(), expected);
        assert_eq!(partition.skip_to(10).unwrap_err().to_string(), expected);
    }
    Ok(())
}

#[test]
fn readers_producers_and_checkpoints_follow_a_skip_without_a_gap() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = options(&disk).open(DIR)?;
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all().index_keys(true))?.partition(0)?;
    let producer = store.producer()?;
    let send = || producer.send(Record::to(TOPIC).key("k").value("v"))?.wait();
    send()?;
    store.checkpoint("/copy")?;
    let reader = options(&disk).open_read_only(DIR)?;
    let mut consumers = Vec::new();
    for store in [&store, &reader] {
        let mut consumer =
            store.consumer_with(ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest))?;
        consumer.assign([(TOPIC, 0)])?;
        assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
        consumers.push(consumer);
    }
    store.delete_records(TOPIC, 0, -1)?;
    shard.skip_to(1 << 40)?;
    assert_eq!(send()?.offset, 1 << 40);
    for consumer in &mut consumers {
        let records = consumer.poll(Duration::from_secs(60))?;
        assert_eq!(Vec::from_iter(records.iter().map(|record| record.offset())), [1 << 40]);
        assert!(consumer.take_gaps().is_empty());
    }
    assert_eq!(shard.last_of("k")?.map(|last| last.offset()), Some(1 << 40));
    store.checkpoint("/copy")?;
    let copy = options(&disk).open("/copy")?;
    assert_eq!(offsets(&copy.topic(TOPIC)?.partition(0)?)?, [1 << 40]);
    Ok(())
}

#[test]
fn a_skip_disturbs_neither_a_consumer_nor_a_sync_in_another_thread() -> Result<()> {
    let store = options(&SimDisk::new(1)).open(DIR)?;
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all())?.partition(0)?;
    let mut consumer =
        store.consumer_with(ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest))?;
    consumer.assign([(TOPIC, 0)])?;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let other = scope.spawn(|| -> Result<()> {
            while !is_over.load(Ordering::Relaxed) {
                assert!(consumer.poll(Duration::ZERO)?.is_empty());
                store.sync()?;
            }
            Ok(())
        });
        let skipped = (1..200).try_for_each(|step| shard.skip_to(step * 10));
        is_over.store(true, Ordering::Relaxed);
        other.join().unwrap().and(skipped)
    })
}

/// Returns the offsets that a group at `position` reads, and how many records it is told that it has missed.
fn read_from(store: &Store, position: i64, reset: AutoOffsetReset) -> Result<(Vec<i64>, u64)> {
    let mut consumer = store.consumer_with(ConsumerConfig::default().auto_offset_reset(reset))?;
    consumer.assign([(TOPIC, 0)])?;
    consumer.seek(TOPIC, 0, position)?;
    let offsets = consumer.poll(Duration::ZERO)?.iter().map(|record| record.offset()).collect();
    Ok((offsets, consumer.take_gaps().iter().map(|gap| gap.count()).sum()))
}

fn commit_one(store: &Store) -> Result<()> {
    let producer = store.producer()?;
    let transaction = producer.begin()?;
    transaction.send(Record::to(TOPIC).value("v"))?;
    transaction.commit()
}

#[test]
fn copies_and_repairs_keep_that_the_offsets_before_the_start_had_no_records() -> Result<()> {
    for skips in [true, false] {
        let disk = SimDisk::new(1);
        disk.set_hard_links(false);
        let store = options(&disk).open(DIR)?;
        let shard = store.create_topic(TOPIC, TopicConfig::keep_all())?.partition(0)?;
        commit_one(&store)?;
        store.sync()?;
        store.checkpoint("/refreshed")?;
        store.delete_records(TOPIC, 0, -1)?;
        if skips {
            shard.skip_to(5_000)?;
        }
        let next = append(&shard, 100)?;
        store.checkpoint("/refreshed")?;
        options(&disk).open_read_only(DIR)?.checkpoint("/first")?;
        let objects = || Directory::with_options("/archive", options(&disk));
        store.archive_to(objects(), ArchiveConfig::default())?.stop()?;
        store.close()?;
        let archive = Archive::new(objects());
        archive.restore("/restored", Restore::latest().options(options(&disk)))?;

        // A reader that has read the only record is at offset 1, before the marker.
        let check = |dir: &str| -> Result<()> {
            let store = options(&disk).open_read_only(dir)?;
            assert_eq!(read_from(&store, 1, AutoOffsetReset::Latest)?, (vec![next], 0), "{dir}, {skips}");
            Ok(())
        };
        for dir in [DIR, "/refreshed", "/first", "/restored"] {
            check(dir)?;
        }
        let last_segment = format!("{:020}.log", if skips { next } else { 0 });
        for damaged in [last_segment.as_str(), "logstead-start"] {
            disk.rot(format!("{DIR}/{TOPIC}-0/{damaged}"), 20, 1)?;
            Repair::from_archive(&archive).options(options(&disk)).execute(DIR)?;
            check(DIR)?;
        }
    }
    Ok(())
}

#[test]
fn a_skip_passes_an_uncommitted_marker_and_names_the_sync_that_uncommitted_records_need() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = options(&disk).open(DIR)?;
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all())?.partition(0)?;
    commit_one(&store)?;
    assert!(store.delete_records(TOPIC, 0, -1)? < shard.try_log_end_offset()?);
    shard.skip_to(100)?;
    let recovered = options(&disk.crash(1)).open(DIR)?;
    assert_eq!(recovered.topic(TOPIC)?.partition(0)?.last_stable_offset()?, 100);

    assert_eq!(append(&shard, 100)?, 100);
    store.delete_records(TOPIC, 0, -1)?;
    assert!(shard.skip_to(200).unwrap_err().to_string().contains("Store::sync"));
    store.sync()?;
    assert_eq!(offsets(&shard)?, [100]);
    store.delete_records(TOPIC, 0, -1)?;
    shard.skip_to(200)
}

#[test]
fn skipped_offsets_do_not_count_as_missed_records() -> Result<()> {
    let store = options(&SimDisk::new(1)).open(DIR)?;
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all())?.partition(0)?;
    for _ in 0..5 {
        append(&shard, 10)?;
    }
    store.sync()?;
    store.delete_records(TOPIC, 0, -1)?;
    shard.skip_to(1 << 40)?;
    append(&shard, 10)?;
    store.sync()?;
    assert_eq!(read_from(&store, 3, AutoOffsetReset::Earliest)?, (vec![1 << 40], 2));
    assert_eq!(read_from(&store, 3, AutoOffsetReset::Latest)?, (vec![], 3));
    assert_eq!(store.stats().total().missed, 5);
    Ok(())
}

#[test]
fn live_bytes_leave_out_released_batches_before_they_are_committed() -> Result<()> {
    let store = options(&SimDisk::new(1)).open(DIR)?;
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all())?.partition(0)?;
    append(&shard, 1_000)?;
    let batch_bytes = shard.try_size_bytes().unwrap();
    store.sync()?;
    for _ in 1..20 {
        append(&shard, 1_000)?;
    }
    for released in 0..=20 {
        shard.release_before(released)?;
        assert_eq!(shard.live_bytes()?, batch_bytes * (20 - released.cast_unsigned()));
    }
    assert_eq!(shard.try_high_watermark()?, 1);
    Ok(())
}

#[test]
fn a_release_ends_when_its_topic_becomes_append_only() -> Result<()> {
    let store = options(&SimDisk::new(1)).open(DIR)?;
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all())?.partition(0)?;
    append(&shard, 100)?;
    store.sync()?;
    shard.release_before(1)?;
    store.update_topic(TOPIC, TopicConfig::default().append_only())?;
    store.run_retention_now()?;
    assert_eq!(offsets(&shard)?, [0]);
    assert_eq!(shard.live_bytes()?, shard.try_size_bytes().unwrap());
    Ok(())
}

#[test]
fn a_skip_to_the_end_of_the_log_changes_no_file() {
    let disk = SimDisk::new(1);
    let store = options(&disk).open(DIR).unwrap();
    let shard = store.create_topic(TOPIC, TopicConfig::keep_all()).unwrap().partition(0).unwrap();
    shard.skip_to(50).unwrap();
    let before = disk.op_count();
    shard.skip_to(50).unwrap();
    assert_eq!(disk.op_count(), before);
    assert_eq!(append(&shard, 1).unwrap(), 50);
}
