//! One stop after another. A program is killed at each operation of a change. The next run relies on what it finds,
//! or is stopped in its recovery, and then the power fails. The power also fails right after a close.
//!
//! After each chain, a read-only store, a writable one, their statistics and `verify` must agree with the model.
//!
//! - `sweep` walks the chains of a workload, and `workloads` has those with several steps
//! - `files` says which files a power cut must leave as they are
//! - `exchange`, `order` and `recovery` aim at moments that a sample of the sweep would rarely meet
//! - `archives`, `checkpoints` and `topics` do the same for backups and for changes of topics
//! - `synced_only` keeps only what is synced, at each operation of such workloads

mod archives;
mod checkpoints;
mod exchange;
mod files;
mod order;
mod recovery;
mod sweep;
mod synced_only;
mod topics;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logstead::admin::RecoveryEvent;
use logstead::clock::ManualClock;
use logstead::testing::{CrashPoint, FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, CleanupPolicy, Durability, IsolationLevel, Producer, ProducerConfig, Record, Result, Store,
    StoreOptions, TopicConfig,
};

use self::sweep::Run;
use crate::common::{cases, crash_disk, fewer, manual, seed, telling};

const DIR: &str = "/data";

const START_MS: u64 = 1_700_000_000_000;

/// The timestamp that [`append_dated`] gives to the offset 0.
const DATED_FROM_MS: i64 = START_MS.cast_signed() + 600_000;

/// The values of the named producer begin with this word.
const NAMED: &str = "named";

/// The values of a transaction begin with this word, and are equal.
const COMMIT: &str = "commit";

/// A topic whose settings alone are longer than 64 KiB. With it, a change adds a line to the catalog.
const LONG_TOPIC: &str = "long";

fn options(disk: &SimDisk) -> StoreOptions {
    manual(&ManualClock::new(START_MS)).disk(disk)
}

#[derive(Clone, Debug, Hash, PartialEq)]
struct Log {
    is_on_disk: bool,
    start: i64,
    end: i64,
    values: BTreeMap<i64, String>,
}

/// The logs of a store, by topic and partition.
type Logs = BTreeMap<(String, i32), Log>;

fn read_logs(store: &Store) -> Result<Logs> {
    let mut logs = Logs::new();
    for topic in store.topics() {
        if topic.name().starts_with("__") || topic.name() == LONG_TOPIC {
            continue;
        }
        for number in 0..topic.partitions().cast_signed() {
            let partition = topic.partition(number)?.isolation_level(IsolationLevel::ReadCommitted);
            let start = partition.try_log_start_offset()?;
            let is_on_disk = topic.config().get_durability() == Durability::Disk;
            let mut log =
                Log { is_on_disk, start, end: partition.try_high_watermark()?, values: BTreeMap::new() };
            for records in partition.scan(start) {
                for record in &records? {
                    let value = String::from_utf8_lossy(record.value().unwrap());
                    log.values.insert(record.offset(), value.trim_end().to_owned());
                }
            }
            logs.insert((topic.name().to_owned(), number), log);
        }
    }
    Ok(logs)
}

/// What a store had before a change, and what it has after it. Each partition must lie between the two.
#[derive(Clone, Default, Hash)]
struct Model {
    before: Logs,
    /// The unsynced logs between `before` and `after`.
    unsynced: Logs,
    after: Logs,
    /// The last acknowledged offset of the named producer, also if that record was deleted since.
    named: BTreeMap<(String, i32), i64>,
}

impl Model {
    fn check(&self, found: &Logs) {
        let names = |logs: &Logs| BTreeSet::from_iter(logs.keys().cloned());
        assert!([names(&self.before), names(&self.after)].contains(&names(found)), "{:?}", names(found));
        for (name, log) in found {
            let before = self.before.get(name).or(self.after.get(name)).unwrap();
            let after = self.after.get(name).unwrap_or(before);
            assert!([before.start, after.start].contains(&log.start), "{name:?}: {log:?}");
            assert!([before.is_on_disk, after.is_on_disk].contains(&log.is_on_disk), "{name:?}: {log:?}");
            assert!((before.end..=after.end).contains(&log.end), "{name:?}: {log:?}");
            for (offset, value) in &log.values {
                let mut versions = [after, before].into_iter().chain(self.unsynced.get(name));
                let sent = versions.find_map(|log| log.values.get(offset));
                assert_eq!(Some(value), sent, "{name:?} at {offset}");
            }
            for offset in before.values.keys().filter(|offset| after.values.contains_key(offset)) {
                assert!(log.values.contains_key(offset), "{name:?} has lost offset {offset}");
            }
        }
        let all_commits = commit_sizes(&self.after);
        for (commit, size) in commit_sizes(found) {
            assert_eq!(Some(&size), all_commits.get(commit), "{commit} is not whole: {found:?}");
        }
    }

    /// Notes that a reader has shown these logs. The records of a `Disk` topic must stay from now on.
    fn keep_shown(&mut self, shown: Logs) {
        for (name, log) in shown {
            if let Some(before) =
                self.before.get_mut(&name).filter(|before| before.is_on_disk && log.is_on_disk)
            {
                before.end = log.end;
                before.values.extend(log.values);
            }
        }
    }

    /// Notes that the store has exactly these logs, durably.
    fn settle(&mut self, logs: Logs) {
        for (name, log) in &logs {
            if let Some(offset) = last_named(log) {
                self.named.insert(name.clone(), offset);
            }
        }
        self.before = logs.clone();
        self.unsynced.clear();
        self.after = logs;
    }
}

/// Returns the number of records of each transaction.
fn commit_sizes(logs: &Logs) -> BTreeMap<&String, usize> {
    let mut sizes = BTreeMap::new();
    for value in logs.values().flat_map(|log| log.values.values()).filter(|value| value.starts_with(COMMIT)) {
        *sizes.entry(value).or_default() += 1;
    }
    sizes
}

fn last_named(log: &Log) -> Option<i64> {
    let last = log.values.iter().rfind(|(_, value)| value.starts_with(NAMED));
    last.map(|(offset, _)| *offset)
}

fn named_producer(store: &Store) -> Result<Producer> {
    store.producer_with(ProducerConfig::default().producer_name("import"))
}

/// Two such values do not fit into a segment of [`small`].
fn padded(value: &str) -> String {
    format!("{value:600}")
}

fn small() -> TopicConfig {
    TopicConfig::keep_all().segment_bytes(1_000)
}

fn send_named(store: &Store, topic: &str, partition: i32) -> Result<()> {
    let value = padded(NAMED);
    let record = Record::to(topic).partition(partition).key(NAMED).value(&value);
    named_producer(store)?.send(record)?.wait().map(drop)
}

fn append(store: &Store, key: &str, value: &str) -> Result<()> {
    let record = Record::to("t").key(key).value(value);
    store.topic("t")?.partition(0)?.append([record], None, Acks::All).map(drop)
}

/// Appends one batch to `t`. Its timestamp grows with its offset, and is later than that of any marker.
fn append_dated(store: &Store, key: &str, value_bytes: usize) -> Result<()> {
    let partition = store.topic("t")?.partition(0)?;
    let offset = partition.try_log_end_offset()?;
    let value = format!("{offset:<value_bytes$}");
    let record = Record::to("t").key(key).value(&value).timestamp_ms(DATED_FROM_MS + offset);
    partition.append([record], None, Acks::All).map(drop)
}

/// Commits a transaction with one record for each partition of `t`.
fn commit_to_all(store: &Store, number: u32) -> Result<()> {
    let producer = store.producer()?;
    let transaction = producer.begin()?;
    let value = format!("{COMMIT} {number}");
    for partition in store.topic("t")?.iter_partitions() {
        transaction.send(Record::to("t").partition(partition.number()).value(&value))?;
    }
    transaction.commit()
}

/// Aborts a transaction whose only record is written to `t-0`.
fn abort_one(store: &Store) -> Result<()> {
    let producer = store.producer()?;
    let transaction = producer.begin()?;
    transaction.send(Record::to("t").partition(0).value("aborted"))?.wait()?;
    transaction.abort()
}

/// Each batch but the first has entries in the indexes, and a segment takes three batches of [`FILLING`] bytes.
fn indexed() -> TopicConfig {
    small().index_interval_bytes(100)
}

const FILLING: usize = 250;

fn fill(store: &Store, batches: usize) -> Result<()> {
    (0..batches).try_for_each(|number| append_dated(store, &(number % 2).to_string(), FILLING))
}

/// The first file of the journal.
const FRAMES: &str = "/data/logstead-journal/frames-0";

/// The position up to which a file of the journal takes frames.
const FRAMES_END: usize = 8 * 1024;

/// A store that has a journal from its open on. A file of the journal takes a few small frames.
fn journaled(disk: &SimDisk, clock: &ManualClock) -> StoreOptions {
    options(disk).clock(clock.clone()).eager_journal(FRAMES_END, true).flush_threads(1)
}

fn send_to_all(store: &Store) -> Result<()> {
    let partitions = 0..store.topic("t")?.partitions().cast_signed();
    store.producer()?.send_all(partitions.map(|to| Record::to("t").partition(to).value("sent"))).map(drop)
}

/// Lets the frames of the journal become so old that their file is emptied.
fn turn_over(store: &Store, clock: &ManualClock) -> Result<()> {
    clock.advance(Duration::from_secs(5));
    store.maintain().map(drop)
}

fn compacted() -> TopicConfig {
    indexed().cleanup_policy(CleanupPolicy::COMPACT)
}

/// Returns a new disk, and an open store on it with the topic `t`.
fn store_with(config: TopicConfig) -> Result<(SimDisk, Store)> {
    store_with_clock(&ManualClock::new(START_MS), config)
}

fn store_with_clock(clock: &ManualClock, config: TopicConfig) -> Result<(SimDisk, Store)> {
    let disk = crash_disk(seed());
    let store = options(&disk).clock(clock.clone()).open(DIR)?;
    store.create_topic("t", config)?;
    Ok((disk, store))
}

/// Like [`store_with`], with a journal and two partitions.
fn journaled_store(clock: &ManualClock) -> Result<(SimDisk, Store)> {
    let disk = crash_disk(seed());
    let store = journaled(&disk, clock).open(DIR)?;
    store.create_topic("t", small().partitions(2))?;
    Ok((disk, store))
}

/// Returns the moments before each operation of `work`, and the one after it.
fn points_of<T>(disk: &SimDisk, work: impl FnOnce() -> Result<T>) -> Result<Vec<CrashPoint>> {
    disk.record_states(true);
    let _kept_until_the_end = work()?;
    let points = disk.crash_points();
    disk.record_states(false);
    Ok(points)
}

/// Only a sync takes possible states away. After any other change, a power cut can still leave each earlier one.
fn has_all_states_of(next: &CrashPoint, point: &CrashPoint) -> bool {
    next.killed(1).content_hash() != point.killed(1).content_hash()
}

/// Calls `check` with each different disk that a power cut can leave at consecutive moments, up to `limit` for each.
fn check_states(points: &[CrashPoint], limit: usize, check: impl Fn(&SimDisk)) {
    let mut seen = BTreeSet::new();
    for (index, point) in points.iter().enumerate() {
        if points.get(index + 1).is_some_and(|next| has_all_states_of(next, point)) {
            continue;
        }
        for (number, disk) in point.states(cases(limit, 200), seed()).enumerate() {
            if seen.insert(disk.content_hash()) {
                telling(|| format!("power cut {number} at operation {}", point.op()), || check(&disk));
            }
        }
    }
}

/// Checks that one step is durable (`is_complete`) at the first moment at which the next one shows (`has_begun`).
#[track_caller]
fn check_order(
    points: &[CrashPoint],
    is_complete: impl Fn(&SimDisk) -> bool,
    has_begun: impl Fn(&SimDisk) -> bool,
) {
    let first = points.iter().find(|point| has_begun(&point.killed(1))).expect("the next step begins");
    let synced = only_synced(first);
    assert!(is_complete(&synced), "at operation {}, only these are synced: {:?}", first.op(), synced.files());
}

/// Returns the path of a file of a segment of `t-0`.
fn segment_file(base: i64, suffix: &str) -> String {
    format!("{DIR}/t-0/{base:020}.{suffix}")
}

/// Searches each record by its offset, and those of [`append_dated`] also by their time.
fn check_searches(store: &Store, logs: &Logs) -> Result<()> {
    for ((topic, number), log) in logs {
        let partition = store.topic(topic)?.partition(*number)?;
        for (&offset, value) in &log.values {
            let found = partition.get(offset)?.unwrap();
            assert_eq!(found.record().value().unwrap().trim_ascii_end(), value.as_bytes(), "at {offset}");
            let time = DATED_FROM_MS + offset;
            if found.record().timestamp_ms() == time {
                assert_eq!(partition.offset_for_time(time)?, Some((offset, time)));
            }
        }
    }
    Ok(())
}

fn check_verify(disk: &SimDisk) -> Result<()> {
    let report = options(disk).verify(DIR)?;
    assert!(report.is_sound(), "{report}");
    Ok(())
}

fn check_report(store: &Store) {
    let report = store.recovery_report();
    let mut events = report.partitions.iter().flat_map(|partition| &partition.events);
    let has_damage = events.any(|it| matches!(it, RecoveryEvent::Rot { .. } | RecoveryEvent::Damaged { .. }));
    assert!(!has_damage && report.unreadable_files.is_empty(), "{report}");
}

/// Returns the logs of a store, and compares them with the model and with the statistics from before they were opened.
fn check_store(store: &Store, model: &Model, knows_ends: bool) -> Result<Logs> {
    check_report(store);
    let stats = store.stats();
    let logs = read_logs(store)?;
    model.check(&logs);
    for ((topic, number), log) in &logs {
        let told = &stats.topic(topic).unwrap().partitions[*number as usize];
        assert_eq!(told.log_start, log.start, "{topic}-{number}");
        // Only reading finds a gap that a power cut has left in the page cache's records before a later segment.
        let may_have_gap = !log.is_on_disk && told.figures.segments > 1;
        assert!(
            told.log_end == log.end || !knows_ends && (told.log_end < log.end || may_have_gap),
            "{stats}"
        );
    }
    Ok(logs)
}

/// Asks everyone who reads a store. This changes the disk.
fn check_all(disk: &SimDisk, model: &Model) -> Result<()> {
    check_verify(disk)?;
    let reader = options(disk).open_read_only(DIR)?;
    // After a crash, only reading a log finds the records behind its last mark.
    let shown = check_store(&reader, model, reader.recovery_report().clean)?;
    reader.close()?;
    let store = options(disk).open(DIR)?;
    let logs = check_store(&store, model, true)?;
    check_searches(&store, &logs)?;
    // The recovery adds the marker of a transaction that was open, and completes a compaction that has begun.
    let markers = i64::from(store.topic("__transaction_state").is_ok());
    for (name, log) in &shown {
        let recovered = &logs[name];
        assert_eq!(log.start, recovered.start, "{name:?}");
        for offset in model.after.get(name).into_iter().flat_map(|after| after.values.keys()) {
            assert_eq!(log.values.get(offset), recovered.values.get(offset), "{name:?} at {offset}");
        }
        assert!((log.end..=log.end + markers).contains(&recovered.end), "{name:?}: {log:?}, {recovered:?}");
    }
    let producer = named_producer(&store)?;
    for (name, log) in &logs {
        let last = last_named(log).max(model.named.get(name).copied());
        assert_eq!(producer.last_offset(&name.0, name.1)?, last, "the named producer in {name:?}");
    }
    store.close()?;
    check_verify(disk)
}

fn now(disk: &SimDisk) -> CrashPoint {
    disk.crash_points().pop().unwrap()
}

/// Returns the disk after a power cut that has lost all that was not synced.
fn only_synced(point: &CrashPoint) -> SimDisk {
    point.states(1, seed()).next().unwrap()
}

/// Cuts the power. The first state has lost all that was not synced, and the others a part of it.
fn check_power_cuts(point: &CrashPoint, count: usize, model: &Model) {
    const ALL_KEPT: usize = 1;
    for (number, disk) in point.states(count + 1, seed()).enumerate() {
        if number != ALL_KEPT {
            telling(|| format!("power cut {number}"), || check_all(&disk, model).unwrap());
        }
    }
}

/// Cuts the power after a close. At worst, the mark of the clean stop is the only unsynced write that is kept.
fn check_power_cuts_after_close(disk: &SimDisk, model: &Model) -> Result<()> {
    const CLEAN_MARK: &str = "/data/.kafka_cleanshutdown";
    let only_mark = only_synced(&now(disk));
    only_mark.write_file(CLEAN_MARK, disk.read_file(CLEAN_MARK)?)?;
    telling(|| "only the mark is kept".to_owned(), || check_all(&only_mark, model).unwrap());
    check_power_cuts(&now(disk), fewer(12), model);
    Ok(())
}

/// Makes a store in one run, changes it in the next, and walks all chains that begin with that change.
fn walk(prepare: fn(&Store) -> Result<()>, change: fn(&Store) -> Result<()>) -> Result<()> {
    let disk = crash_disk(seed());
    let store = options(&disk).open(DIR)?;
    prepare(&store)?;
    let mut model = Model::default();
    model.settle(read_logs(&store)?);
    store.close()?;
    check_power_cuts_after_close(&disk, &model)?;

    let mut run = Run::open(&disk, options(&disk), model)?;
    run.step(change)?;
    run.sweep();
    let mut model = run.close()?;
    check_power_cuts_after_close(&disk, &model)?;
    // A later run that uses another topic is killed.
    let store = options(&disk).open(DIR)?;
    store.create_topic("other", small())?;
    model.settle(read_logs(&store)?);
    check_all(&disk.kill(), &model)
}

fn with_long_catalog(store: &Store) -> Result<()> {
    let groups = Vec::from_iter((0..280).map(|number| format!("{number:0>240}")));
    let config = TopicConfig::keep_all().hold_for(groups.iter().map(String::as_str)).hold_max_bytes(1 << 30);
    store.create_topic(LONG_TOPIC, config)?;
    store.create_topic("t", small())?;
    send_named(store, "t", 0)
}

#[test]
fn a_partition_that_is_added_to_a_long_catalog_keeps_its_records() -> Result<()> {
    walk(with_long_catalog, |store| store.update_topic("t", TopicConfig::default().partitions(2)).map(drop))
}

#[test]
fn a_topic_that_is_added_to_a_long_catalog_keeps_its_records() -> Result<()> {
    walk(with_long_catalog, |store| store.create_topic("new", small()).map(drop))
}

#[test]
fn a_topic_that_is_deleted_from_a_long_catalog_is_whole_or_gone() -> Result<()> {
    walk(with_long_catalog, |store| store.delete_topic("t"))
}

fn with_two_writers(store: &Store) -> Result<()> {
    store.create_topic("t", small())?;
    send_named(store, "t", 0)?;
    append(store, "a", &padded("a"))
}

#[test]
fn appends_that_begin_segments_are_kept() -> Result<()> {
    walk(with_two_writers, |store| {
        send_named(store, "t", 0)?;
        append(store, "b", &padded("b"))
    })
}

#[test]
fn a_named_producer_outlives_its_deleted_records() -> Result<()> {
    walk(with_two_writers, |store| store.delete_records("t", 0, 2).map(drop))
}

#[test]
fn a_named_producer_outlives_a_segment_that_is_closed_after_all_its_records_were_deleted() -> Result<()> {
    let prepare = |store: &Store| {
        store.create_topic("t", small())?;
        send_named(store, "t", 0)
    };
    walk(prepare, |store| {
        store.delete_records("t", 0, 1)?;
        append(store, "a", &padded("a"))?;
        store.run_retention_now().map(drop)
    })
}

#[test]
fn a_named_producer_outlives_a_compaction_before_the_close() -> Result<()> {
    let prepare = |store: &Store| {
        store.create_topic("t", small().cleanup_policy(CleanupPolicy::COMPACT))?;
        send_named(store, "t", 0)?;
        append(store, "a", &padded("a"))?;
        store.compact_now("t").map(drop)
    };
    walk(prepare, |store| append(store, "b", "b"))
}

fn with_compacted_segment(store: &Store) -> Result<()> {
    store.create_topic("t", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT_DELETE))?;
    append(store, "a", "1")?;
    append(store, "a", "2")?;
    store.compact_now("t")?;
    append(store, "a", "3")?;
    append(store, "a", "4")
}

/// The new segment has the length of the old one.
#[test]
fn an_interrupted_compaction_is_no_damage() -> Result<()> {
    walk(with_compacted_segment, |store| store.compact_now("t").map(drop))
}

#[test]
fn an_interrupted_deletion_of_a_compacted_segment_is_no_damage() -> Result<()> {
    walk(with_compacted_segment, |store| store.delete_records("t", 0, 3).map(drop))
}

#[test]
fn an_index_by_key_that_a_close_has_not_synced_is_no_damage() -> Result<()> {
    let prepare = |store: &Store| {
        let topic = store.create_topic("t", small().index_keys(true))?;
        append(store, "a", "1")?;
        topic.last_of("a").map(drop)
    };
    walk(prepare, |store| {
        append(store, "a", "2")?;
        store.topic("t")?.last_of("a").map(drop)
    })
}

/// The compaction gives the log a new last segment, and leaves its end as it is.
#[test]
fn the_last_stop_of_a_page_cache_topic_is_no_damage_if_it_was_not_synced() -> Result<()> {
    let prepare = |store: &Store| {
        let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT);
        store.create_topic("t", config.durability(Durability::PageCache))?;
        append(store, "a", "1")?;
        append(store, "a", "2")
    };
    let disk = crash_disk(seed());
    let store = options(&disk).open(DIR)?;
    prepare(&store)?;
    store.close()?;
    // The system writes everything back between the runs.
    let disk = now(&disk).states(2, seed()).last().unwrap();
    let store = options(&disk).open(DIR)?;
    store.compact_now("t")?;
    let mut model = Model::default();
    model.settle(read_logs(&store)?);
    store.close()?;
    check_power_cuts_after_close(&disk, &model)?;
    walk(prepare, |store| store.compact_now("t").map(drop))
}

#[test]
fn a_segment_that_is_closed_at_the_recovery_point_may_lack_its_indexes() -> Result<()> {
    let disk = crash_disk(seed());
    let store = options(&disk).open(DIR)?;
    let partition = store.create_topic("t", small().index_interval_bytes(100))?.partition(0)?;
    for second in 0..6 {
        let record = Record::to("t").value("1").timestamp_ms(1_700_000_000_000 + 1_000 * second);
        partition.append([record], None, Acks::All)?;
    }
    let mut model = Model::default();
    model.settle(read_logs(&store)?);
    store.close()?;
    let store = options(&disk).open(DIR)?;
    disk.record_states(true);
    append(&store, "a", &padded("a"))?;
    model.after = read_logs(&store)?;
    for point in disk.crash_points() {
        let killed = point.killed(1);
        killed.record_states(true);
        // The recovery cuts the time index of that segment, and then completes it again.
        let _store = options(&killed).open(DIR)?;
        for second in killed.crash_points() {
            let place = || format!("kills at the operations {} and {}", point.op(), second.op());
            telling(place, || check_verify(&second.killed(1)).unwrap());
        }
        check_all(&point.killed(1), &model)?;
    }
    Ok(())
}

/// One write or sync of a run fails, or all from then on. The next run finds in the cache what the device has refused.
/// It closes the store, and then the power fails.
fn walk_errors(prepare: fn(&Store) -> Result<()>, change: fn(&Store) -> Result<()>) -> Result<()> {
    let closed = crash_disk(seed());
    let store = options(&closed).open(DIR)?;
    prepare(&store)?;
    let mut model = Model::default();
    model.settle(read_logs(&store)?);
    store.close()?;
    let run = |disk: &SimDisk| {
        let store = options(disk).open(DIR)?;
        let changed = change(&store);
        store.close().and(changed)
    };
    let probe = closed.kill();
    run(&probe)?;
    let counts = probe.counts();
    for (op, count) in [(FaultOp::SyncData, counts.syncs), (FaultOp::Write, counts.writes)] {
        for nth in 1..=count {
            let disk = closed.kill();
            disk.fail_nth(op, nth, FaultKind::Io, op == FaultOp::Write);
            let _may_have_failed = run(&disk);
            disk.clear_faults();
            telling(
                || format!("{op:?} {nth} fails"),
                || close_then_power_cut(&disk.kill(), model.clone()).unwrap(),
            );
        }
    }
    Ok(())
}

fn close_then_power_cut(disk: &SimDisk, mut model: Model) -> Result<()> {
    check_verify(disk)?;
    let shown = options(disk).open_read_only(DIR)?.topic("t")?.config();
    let store = options(disk).open(DIR)?;
    check_report(&store);
    assert_eq!(store.topic("t")?.config(), shown);
    model.settle(read_logs(&store)?);
    store.close()?;
    check_power_cuts(&now(disk), 1, &model);
    Ok(())
}

#[test]
fn an_index_that_the_device_has_refused_is_written_again() -> Result<()> {
    let prepare = |store: &Store| {
        store.create_topic("t", TopicConfig::keep_all().index_interval_bytes(100))?;
        append(store, "a", "1")
    };
    walk_errors(prepare, |store| {
        for _ in 0..4 {
            append(store, "a", &padded("a"))?;
        }
        Ok(())
    })
}

#[test]
fn the_only_entry_of_a_time_index_is_written_again_if_the_device_has_refused_it() -> Result<()> {
    let prepare = |store: &Store| {
        store.create_topic("t", TopicConfig::keep_all())?;
        commit_to_all(store, 1)
    };
    walk_errors(prepare, |store| commit_to_all(store, 2))
}

#[test]
fn a_stop_that_could_not_be_written_is_no_damage() -> Result<()> {
    let prepare = |store: &Store| {
        store.create_topic("t", small().durability(Durability::PageCache))?;
        append(store, "a", &padded("a"))
    };
    walk_errors(prepare, |store| append(store, "b", &padded("b")))
}

#[test]
fn a_line_of_a_long_catalog_that_the_device_has_refused_is_shown_to_nobody() -> Result<()> {
    walk_errors(with_long_catalog, |store| {
        store.update_topic("t", TopicConfig::default().partitions(2)).map(drop)
    })
}

fn with_deleted_records(store: &Store) -> Result<()> {
    with_two_writers(store)?;
    send_named(store, "t", 0)
}

fn delete_and_skip(store: &Store) -> Result<()> {
    store.delete_records("t", 0, -1)?;
    store.topic("t")?.partition(0)?.skip_to(1 << 40)
}

#[test]
fn a_partition_that_skips_is_at_its_old_offset_or_at_the_new_one() -> Result<()> {
    let prepare = |store: &Store| store.create_topic("t", small()).map(drop);
    walk(prepare, |store| store.topic("t")?.partition(0)?.skip_to(1_000))
}

#[test]
fn a_skip_that_fails_leaves_no_damage() -> Result<()> {
    walk_errors(with_deleted_records, delete_and_skip)
}

#[test]
fn a_named_producer_outlives_a_skip() -> Result<()> {
    let disk = crash_disk(seed());
    let store = options(&disk).open(DIR)?;
    with_deleted_records(&store)?;
    let mut model = Model::default();
    model.settle(read_logs(&store)?);
    store.delete_records("t", 0, -1)?;
    model.settle(read_logs(&store)?);
    disk.record_states(true);
    delete_and_skip(&store)?;
    model.after = read_logs(&store)?;
    for point in disk.crash_points() {
        telling(
            || format!("operation {}", point.op()),
            || {
                check_all(&point.killed(1), &model).unwrap();
                check_power_cuts(&point, 2, &model);
            },
        );
    }
    model.settle(model.after.clone());
    check_power_cuts(&now(&disk), 2, &model);
    store.close()?;
    check_power_cuts_after_close(&disk, &model)
}

#[test]
fn a_reader_shows_no_record_whose_sync_has_failed_just_before_a_kill() -> Result<()> {
    let disk = crash_disk(seed());
    let store = options(&disk).open(DIR)?;
    store.create_topic("t", TopicConfig::keep_all())?;
    append(&store, "a", "1")?;
    disk.record_states(true);
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    assert!(append(&store, "a", "2").is_err());
    for point in disk.crash_points() {
        let killed = point.killed(1);
        let mut model = Model::default();
        model.settle(read_logs(&options(&killed).open_read_only(DIR)?)?);
        telling(
            || format!("kill at operation {}", point.op()),
            || check_power_cuts(&now(&killed), 1, &model),
        );
    }
    Ok(())
}

/// A power cut can take `logstead-committed`, which is not synced, together with the end of a segment.
#[test]
fn unsynced_records_that_lack_before_a_later_segment_are_no_damage() -> Result<()> {
    let first = "/data/t-0/00000000000000000000.log";
    for has_old_content in [false, true] {
        let disk = SimDisk::new(1);
        let store = options(&disk).open(DIR)?;
        let partition =
            store.create_topic("t", TopicConfig::keep_all().segment_bytes(1_000))?.partition(0)?;
        for acks in [Acks::All, Acks::Leader, Acks::Leader] {
            partition.append([Record::to("t").value(&[7; 400])], None, acks)?;
        }
        let disk = disk.kill();
        let batch_bytes = partition.try_size_bytes().unwrap() as usize / 3;
        let first_batch = &disk.read_file(first)?[..batch_bytes];
        disk.write_file(first, first_batch.repeat(if has_old_content { 2 } else { 1 }))?;
        disk.delete_file("/data/t-0/logstead-committed")?;
        check_verify(&disk)?;
        let store = options(&disk).open(DIR)?;
        assert_eq!(store.topic("t")?.partition(0)?.try_log_end_offset()?, 1);
    }
    Ok(())
}
