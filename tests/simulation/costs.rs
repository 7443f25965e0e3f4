//! Measures everyday steps on the simulated disk. Each stays within its budget, and costs at most twice as much in
//! a store with ten times the records, segments or partitions. `docs/reference.md` lists the exceptions.

use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::events::{Event, Events};
use logstead::testing::{OpCounts, SimDisk};
use logstead::{
    Acks, ConsumerConfig, IsolationLevel, ProducerConfig, Record, Result, Store, StoreOptions, TopicConfig,
};

const DIR: &str = "/data";

fn options(disk: &SimDisk) -> StoreOptions {
    Store::options().maintenance(Maintenance::Manual).clock(ManualClock::new(1_700_000_000_000)).disk(disk)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Axis {
    Records,
    Segments,
    Partitions,
}

/// Returns the disks of a store with the topic `t`: after a close, and after a kill.
fn stored(axis: Axis, times: u32) -> Result<(SimDisk, SimDisk)> {
    let disk = SimDisk::new(1);
    let store = options(&disk).open(DIR)?;
    let (config, batches, bytes) = match axis {
        // Both sizes end at about the same distance from a restart point.
        Axis::Records => (TopicConfig::keep_all(), 32 * times + 1, 128 << 10),
        Axis::Segments => (TopicConfig::keep_all().segment_bytes(8_192), 10 * times, 5_000),
        Axis::Partitions => (TopicConfig::keep_all(), 1, 100),
    };
    store.create_topic("t", config)?;
    let idle = store.create_topic(
        "idle",
        TopicConfig::keep_all().partitions(if axis == Axis::Partitions { 70 * times } else { 1 }),
    )?;
    for partition in (0..idle.partitions().cast_signed()).step_by(2) {
        idle.partition(partition)?.append([Record::to(&idle).value("v")], None, Acks::Leader)?;
    }
    event(&store)?;
    readme(&store)?;
    store.close()?;
    let store = options(&disk).open(DIR)?;
    let (partition, value) = (store.topic("t")?.partition(0)?, vec![7; bytes]);
    for _ in 0..batches {
        partition.append([Record::to("t").value(&value)], None, Acks::All)?;
    }
    transaction(&store)?;
    store.group("g").commit_offsets([("t", 0, partition.try_log_end_offset()?)])?;
    let killed = disk.kill();
    store.close()?;
    Ok((disk, killed))
}

fn send(store: &Store, topic: &str) -> Result<()> {
    store.producer()?.send_all([Record::to(topic).value("v")]).map(drop)
}

fn transaction(store: &Store) -> Result<()> {
    let producer = store.producer()?;
    let txn = producer.begin()?;
    txn.send(Record::to("t").value("v"))?;
    txn.commit()
}

fn readme(store: &Store) -> Result<()> {
    store.open_topic("t", TopicConfig::keep_all())?;
    let mut consumer = store.group("g").from_beginning().consumer()?;
    consumer.subscribe(["t"])?;
    send(store, "t")?;
    assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
    consumer.commit()
}

fn event(store: &Store) -> Result<()> {
    let events = Events::open(store, "e")?;
    events.append("s", events.version("s")?, [Event::new("k", "v")]).map(drop)
}

/// Returns the committed values among the last offsets.
fn read_last(store: &Store, offsets: i64) -> Result<Vec<Vec<u8>>> {
    let mut consumer =
        store.consumer_with(ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted))?;
    consumer.assign([("t", 0)])?;
    consumer.seek("t", 0, store.topic("t")?.partition(0)?.try_high_watermark()? - offsets)?;
    Ok(consumer.poll(Duration::ZERO)?.iter().map(|record| record.value().unwrap().to_vec()).collect())
}

fn read(store: &Store) -> Result<()> {
    read_last(store, 2).map(|values| assert_eq!(values, [b"v"]))
}

fn brief_topic(store: &Store) -> Result<()> {
    store.create_topic("brief", TopicConfig::keep_all())?;
    send(store, "brief")?;
    store.delete_topic("brief")
}

fn trim(store: &Store) -> Result<()> {
    send(store, "t")?;
    store.delete_records("t", 0, -1).map(drop)
}

fn release(store: &Store) -> Result<()> {
    let partition = store.topic("t")?.partition(0)?;
    partition.release_before(partition.try_log_end_offset()?)
}

fn sync_store(store: &Store) -> Result<()> {
    store.topic("t")?.partition(0)?.append([Record::to("t").value("v")], None, Acks::Leader)?;
    store.sync()
}

/// Chooses the steps that are counted besides the work.
#[derive(Clone, Copy, PartialEq)]
enum With {
    OpenAndClose,
    OpenAfterKill,
    /// The store is open, and has done the same work before.
    Nothing,
}

struct Step {
    name: &'static str,
    with: With,
    work: fn(&Store) -> Result<()>,
    /// The syncs, other calls, and KiB that are read or written.
    budget: [u64; 3],
    /// The calls and bytes may grow with these. The syncs never do.
    grows_with: &'static [Axis],
}

const OPENING: &[Axis] = &[Axis::Segments, Axis::Partitions];

#[rustfmt::skip]
const STEPS: &[Step] = &[
    Step { name: "read", with: With::OpenAndClose, work: read, budget: [0, 100, 24], grows_with: OPENING },
    Step { name: "README", with: With::OpenAndClose, work: readme, budget: [12, 170, 24], grows_with: OPENING },
    Step { name: "event", with: With::OpenAndClose, work: event, budget: [7, 170, 24], grows_with: &[Axis::Partitions] },
    Step { name: "first send", with: With::OpenAfterKill, work: |s| send(s, "t"), budget: [22, 260, 600], grows_with: OPENING },
    // 8 of the syncs are for the second copy of the settings, which the event store needs.
    Step { name: "brief topic", with: With::Nothing, work: brief_topic, budget: [24, 70, 40], grows_with: &[] },
    Step { name: "trim", with: With::Nothing, work: trim, budget: [5, 14, 1], grows_with: &[] },
    Step { name: "send", with: With::Nothing, work: |s| send(s, "t"), budget: [1, 2, 1], grows_with: &[] },
    Step { name: "release", with: With::Nothing, work: release, budget: [0, 0, 0], grows_with: &[] },
    Step { name: "Store::sync", with: With::Nothing, work: sync_store, budget: [1, 2, 1], grows_with: &[] },
    Step { name: "idle", with: With::Nothing, work: |s| s.maintain().map(drop), budget: [0, 0, 0], grows_with: &[] },
];

fn totals(it: OpCounts) -> [u64; 3] {
    let calls =
        it.creates + it.opens + it.reads + it.writes + it.set_lens + it.renames + it.removes + it.lists;
    [it.syncs + it.dir_syncs, calls, it.bytes_read + it.bytes_written]
}

fn cost(step: &Step, (closed, killed): &(SimDisk, SimDisk)) -> Result<[u64; 3]> {
    let disk = if step.with == With::OpenAfterKill { killed } else { closed }.kill();
    let mut before = totals(disk.counts());
    let store = options(&disk).clock(ManualClock::new(1_700_000_001_000)).open(DIR)?;
    if step.with == With::Nothing {
        (0..12).try_for_each(|_| (step.work)(&store))?;
        before = totals(disk.counts());
    }
    (step.work)(&store)?;
    if step.with == With::OpenAndClose {
        store.clone().close()?;
    }
    let [syncs, calls, bytes] = totals(disk.counts());
    Ok([syncs - before[0], calls - before[1], (bytes - before[2]).div_ceil(1_024)])
}

#[test]
fn each_step_stays_within_its_budget_in_a_store_of_any_size() {
    let mut faults = Vec::new();
    for axis in crate::common::every_nth([Axis::Records, Axis::Segments, Axis::Partitions], 3, 0) {
        let stores = [1, 10].map(|times| stored(axis, times).unwrap());
        for step in STEPS {
            let [small, large] = stores.each_ref().map(|store| cost(step, store).unwrap());
            let line = format!("{} by {axis:?}: {small:?}, then {large:?}", step.name);
            println!("{line}");
            let flat = if step.grows_with.contains(&axis) { 1 } else { 3 };
            if (0..3).any(|i| small[i] > step.budget[i])
                || (0..flat).any(|i| large[i] > step.budget[i].min(2 * small[i]))
            {
                faults.push(line);
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn the_first_run_of_the_readme_stays_within_its_budget() {
    let (first, empty) = (Step { budget: [39, 130, 16], ..STEPS[1] }, SimDisk::new(1));
    let cost = cost(&first, &(empty.clone(), empty)).unwrap();
    assert!((0..3).all(|i| cost[i] <= first.budget[i]), "{cost:?}");
}

/// The simulated disk has no maps for committed ends, so each is a call here. `process::commits` counts the real ones.
#[test]
fn a_commit_in_the_journal_has_one_sync_and_stays_within_its_calls() -> Result<()> {
    // The partitions, whether it is a transaction, whether that has an offset, and the calls.
    for (partitions, is_transaction, has_offset, budget) in [
        (16, false, false, 33),
        (64, false, false, 129),
        (2, true, false, 11),
        (1, true, true, 12),
        (16, true, true, 57),
    ] {
        let disk = SimDisk::new(1);
        let store = options(&disk).restart_interval_bytes(512).eager_journal(1 << 20, true).open(DIR)?;
        store.create_topic("t", TopicConfig::keep_all().partitions(partitions))?;
        let (producer, mut consumer) = (store.producer()?, store.group("g").from_beginning().consumer()?);
        consumer.subscribe(["t"])?;
        let records = || (0..partitions.cast_signed()).map(|to| Record::to("t").partition(to).value("v"));
        let mut before = [0; 3];
        for _ in 0..8 {
            consumer.poll(Duration::ZERO)?.iter().for_each(drop);
            before = totals(disk.counts());
            if !is_transaction {
                producer.send_all(records())?;
                continue;
            }
            let txn = producer.begin()?;
            records().try_for_each(|record| txn.send(record).map(drop))?;
            if has_offset {
                txn.commit_offsets(&consumer)?;
            }
            txn.commit()?;
        }
        let [syncs, calls, _] = totals(disk.counts());
        assert_eq!([syncs - before[0], calls - before[1]], [1, budget], "{partitions} partitions");
    }
    Ok(())
}

/// At `batch.size` each, only 50 batches would fit into the memory.
#[test]
fn records_for_many_partitions_need_few_writes_and_a_poll_reads_only_one() -> Result<()> {
    const RECORDS_EACH: u64 = 10;
    const MEMORY: usize = 50 * 16_384;
    for partitions in [16, 160] {
        let disk = SimDisk::new(1);
        let store = options(&disk).open(DIR)?;
        let config = TopicConfig::keep_all().durability(logstead::Durability::PageCache);
        store.create_topic("t", config.partitions(partitions))?;
        let producer = store.producer_with(ProducerConfig::default().buffer_memory(MEMORY))?;
        let send_to_each = |records| {
            for _ in 0..records {
                for partition in 0..partitions.cast_signed() {
                    producer.send(Record::to("t").partition(partition).value(&[7; 100]))?;
                }
            }
            producer.flush()
        };
        send_to_each(1)?;
        let before = disk.counts();
        send_to_each(RECORDS_EACH)?;
        assert_eq!(disk.counts().writes - before.writes, u64::from(partitions));
        assert_eq!(disk.counts().syncs, before.syncs);

        let mut consumer = store.consumer()?;
        consumer.assign_all(["t"])?;
        consumer.seek_to_end()?;
        let mut before = disk.counts();
        for _ in 0..50 {
            before = disk.counts();
            producer.send(Record::to("t").partition(0).value("v"))?.wait()?;
            assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
        }
        let [syncs, calls, _] = totals(disk.counts());
        assert_eq!(syncs, totals(before)[0]);
        assert_eq!(calls - totals(before)[1], 3, "{partitions} partitions");
    }
    Ok(())
}

#[test]
fn partitions_beyond_half_of_the_open_files_cost_at_most_one_sync_for_each_write() -> Result<()> {
    const OPEN_FILES: usize = 64;
    for partitions in [32, 320] {
        let disk = SimDisk::new(1);
        let store = options(&disk).max_open_files(OPEN_FILES).open(DIR)?;
        let config = TopicConfig::keep_all().durability(logstead::Durability::PageCache);
        let topic = store.create_topic("t", config.partitions(partitions))?;
        let mut syncs = 0;
        for _round in 0..3 {
            let before = disk.counts().syncs;
            for partition in topic.iter_partitions() {
                partition.append([Record::to("t").value("v")], None, Acks::Leader)?;
            }
            syncs = disk.counts().syncs - before;
        }
        let allowed = if partitions as usize > OPEN_FILES / 2 { partitions + 2 } else { 0 };
        assert!(syncs <= u64::from(allowed), "{syncs} syncs for {partitions} partitions");
    }
    Ok(())
}

#[test]
fn an_append_that_begins_a_segment_has_two_syncs() -> Result<()> {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_700_000_000_000));
    let store = options(&disk).clock(clock.clone()).open(DIR)?;
    let partition = store.create_topic("t", TopicConfig::keep_all().segment_bytes(32 << 10))?.partition(0)?;
    let mut with_two = 0;
    for _ in 0..100 {
        let before = totals(disk.counts())[0];
        partition.append([Record::to("t").value(&[7; 1_000])], None, Acks::All)?;
        let syncs = totals(disk.counts())[0] - before;
        assert!(syncs <= 2, "{syncs}");
        with_two += syncs - 1;
        clock.advance(Duration::from_millis(100));
        store.maintain()?;
    }
    assert_eq!(with_two, 3);
    Ok(())
}

#[test]
fn a_run_that_only_reads_changes_no_file_and_needs_no_recovery() -> Result<()> {
    let (disk, _) = stored(Axis::Segments, 1)?;
    let changes = |it: OpCounts| [it.writes, it.set_lens, it.renames, it.removes, it.syncs, it.dir_syncs];
    let before = (changes(disk.counts()), disk.content_hash());
    let store = options(&disk).maintenance(Maintenance::Threads).open(DIR)?;
    read(&store)?;
    assert_eq!((Events::open(&store, "e")?.version("s")?, store.group("g").committed()?.len()), (1, 1));
    assert!(options(&disk.kill()).open(DIR)?.recovery_report().clean);
    store.close()?;
    assert_eq!((changes(disk.counts()), disk.content_hash()), before);
    Ok(())
}

#[test]
fn a_large_store_recovers_exactly_the_partitions_that_have_changed() -> Result<()> {
    let (disk, _) = stored(Axis::Partitions, 1)?;
    let store = options(&disk).open(DIR)?;
    let producer = store.producer()?;
    let txn = producer.begin()?;
    for partition in [0, 1] {
        txn.send(Record::to("idle").partition(partition).value("open"))?.wait()?;
    }
    store.delete_records("idle", 2, 1)?;
    store.topic("idle")?.partition(4)?.read(0, 100)?;
    for (seed, disk) in [disk.kill(), disk.crash(1), disk.crash(2)].into_iter().enumerate() {
        let store = options(&disk).open(DIR)?;
        let stats = store.stats();
        let idle = &stats.topic("idle").unwrap().partitions;
        let opened = Vec::from_iter(idle.iter().filter(|it| it.opened).map(|it| it.partition));
        // A power cut can take the checksums of the others.
        assert!(opened.starts_with(&[0, 1, 2]) && (seed > 0 || opened.len() == 3), "{opened:?}");
        assert!(
            idle.iter().all(|it| it.last_stable_offset == it.log_end) && idle[2].log_start == 1,
            "{stats}"
        );
        store.close()?;
        assert!(options(&disk).verify(DIR)?.is_sound());
    }
    Ok(())
}

#[test]
fn the_restart_point_is_near_the_end_after_one_large_sync() -> Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path())?;
    let topic =
        store.create_topic("t", TopicConfig::keep_all().durability(logstead::Durability::PageCache))?;
    let value = vec![7; 512 << 10];
    for _ in 0..26 {
        topic.partition(0)?.append([Record::to("t").value(&value)], None, Acks::Leader)?;
    }
    topic.sync()?;
    let point = std::fs::read(dir.path().join("t-0/logstead-restart")).unwrap();
    assert!(i64::from_be_bytes(point[6..14].try_into().unwrap()) >= 24);
    topic.partition(0)?.append([Record::to("t").value("v")], None, Acks::Leader)?;
    topic.sync()?;
    let index = std::fs::read(dir.path().join("t-0/00000000000000000000.index")).unwrap();
    assert!(index.len() >= 24 * 8);
    Ok(())
}

#[test]
fn a_restart_point_gives_the_answers_of_the_log_also_if_files_are_damaged() -> Result<()> {
    let (disk, _) = stored(Axis::Records, 1)?;
    let named = || ProducerConfig::default().producer_name("p");
    let store = options(&disk).open(DIR)?;
    let producer = store.producer_with(named())?;
    let last = producer.send(Record::to("t").value("kept"))?.wait()?.offset;
    let txn = producer.begin()?;
    txn.send(Record::to("t").value("aborted"))?.wait()?;
    txn.abort()?;
    store.close()?;
    let (point, aborted) = ("/data/t-0/logstead-restart", "/data/t-0/00000000000000000000.txnindex");
    for (file, position) in
        [(None, 0), (Some(point), 11), (Some(point), 40), (Some(aborted), 9), (Some(aborted), 17)]
    {
        for has_crashed in [false, true] {
            let disk = disk.kill();
            file.map_or(Ok(()), |file| disk.rot(file, position, 1))?;
            if has_crashed {
                disk.delete_file("/data/.kafka_cleanshutdown")?;
            }
            let store = options(&disk).open(DIR)?;
            assert_eq!(read_last(&store, 3)?, [b"kept"], "{file:?} at {position}");
            assert_eq!(store.producer_with(named())?.last_offset("t", 0)?, Some(last));
        }
    }
    Ok(())
}

#[test]
fn a_full_buffer_costs_at_most_five_syncs_for_each_megabyte() -> Result<()> {
    const RECORD_BYTES: usize = 100_000;
    const MEGABYTES: u64 = 40;
    let disk = SimDisk::in_memory();
    let store = options(&disk).open(DIR)?;
    let config = TopicConfig::buffer_for("g", 20_000_000).durability(logstead::Durability::PageCache);
    let partition = store.create_topic("t", config)?.partition(0)?;
    let value = vec![7; RECORD_BYTES];
    let write = |megabytes: u64| -> Result<u64> {
        let before = totals(disk.counts())[0];
        for _ in 0..megabytes * 1_000_000 / RECORD_BYTES as u64 {
            partition.append([Record::to("t").value(&value)], None, Acks::Leader)?;
            store.maintain()?;
        }
        Ok(totals(disk.counts())[0] - before)
    };
    write(MEGABYTES)?;
    let syncs = write(MEGABYTES)?;
    assert!((MEGABYTES..=5 * MEGABYTES).contains(&syncs), "{syncs}");
    // With maintenance after each append, the oldest segment is deleted as soon as the hold is complete without it.
    assert!((16_000_000..=18_200_000).contains(&store.stats().total().bytes));
    Ok(())
}
