//! The rows of the table: the public calls that read, check, copy or sync.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};
use logstead::groups::ResetTo;
use logstead::reading::SharedRecord;
use logstead::testing::SimDisk;
use logstead::{
    Acks, AutoOffsetReset, Consumer, ConsumerConfig, IsolationLevel, Partition, Record, Records, Result,
    Store,
};

use super::world::{Caller, DIR, FIRST_MS, GROUP, KEPT, RECORDS, Side, TOPIC};

pub(super) type Facts = BTreeSet<String>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// Facts of one moment. Only a compaction changes them in several steps.
    Whole(Facts),
    /// Facts that are collected in several steps, each of which is before or after the event.
    Parts(Facts),
    /// A size, which each removed or replaced segment changes.
    Size(u64),
    /// The call has reported damage.
    Damage(String),
}

pub(super) struct Call {
    pub(super) name: &'static str,
    pub(super) sides: &'static [Side],
    pub(super) make: fn(&Caller) -> Result<Answer>,
}

impl Call {
    pub(super) fn has_threads(&self) -> bool {
        self.name == "archive"
    }

    /// Returns true if the caller names an offset that an event deletes.
    pub(super) fn names_offset(&self) -> bool {
        ["read", "read what stays", "read_stored", "get", "scan", "range", "range from both ends"]
            .contains(&self.name)
    }
}

const ALL: &[Side] = &[Side::Writer, Side::NewReader, Side::OpenReader, Side::LateReader];
const WRITER: &[Side] = &[Side::Writer];
const OUTSIDE: &[Side] = &[Side::NewReader];

const fn call(name: &'static str, sides: &'static [Side], make: fn(&Caller) -> Result<Answer>) -> Call {
    Call { name, sides, make }
}

const LATE_MS: i64 = FIRST_MS + 3;
const BOTH: [(&str, i32); 2] = [(TOPIC, 0), (TOPIC, 1)];

pub(super) const CALLS: &[Call] = &[
    call("read", ALL, |caller| read(&caller.partition()?, 0).map(Answer::Parts)),
    call("read what stays", ALL, read_what_stays),
    call("read_stored", ALL, |caller| done(caller.partition()?.read_stored(0..KEPT, 1 << 20))),
    call("get", ALL, |caller| value(caller.partition()?.get(1)?.map(|found| found.offset()))),
    call("scan", ALL, |caller| scan(&caller.partition()?, 0).map(Answer::Whole)),
    call("range", ALL, |caller| found(caller.partition()?.range(0..)?)),
    call("range backwards", ALL, |caller| found(caller.partition()?.range(..)?.rev())),
    call("range from both ends", ALL, range_from_both_ends),
    call("last", ALL, |caller| Ok(Answer::Whole(offsets(&caller.partition()?.last(RECORDS + 2)?)))),
    call("offset_for_time", ALL, |caller| value(caller.partition()?.offset_for_time(LATE_MS)?)),
    call("last_of", ALL, |caller| value(caller.partition()?.last_of("c")?.map(|found| found.offset()))),
    call("of_key", ALL, |caller| found(caller.partition()?.of_key("a", ..)?)),
    call("Topic::last_of", ALL, |caller| value(caller.topic()?.last_of("c")?.map(|found| found.offset()))),
    call("Topic::of_key", ALL, |caller| found(caller.topic()?.of_key("a", ..)?)),
    call("log start", ALL, |caller| value(caller.partition()?.try_log_start_offset()?)),
    call("high watermark", ALL, |caller| value(caller.partition()?.try_high_watermark()?)),
    call("last_stable_offset", ALL, |caller| value(caller.partition()?.last_stable_offset()?)),
    call("wait_committed", ALL, |caller| value(caller.partition()?.wait_committed(KEPT, None)?)),
    call("try_size_bytes", ALL, |caller| done(caller.partition()?.try_size_bytes())),
    call("live_bytes", ALL, |caller| caller.partition()?.live_bytes().map(Answer::Size)),
    call("poll", ALL, |caller| poll(consumer(caller, IsolationLevel::ReadUncommitted)?)),
    call("poll committed", ALL, |caller| poll(committed(caller)?)),
    call("poll in a group", WRITER, poll_in_group),
    call("consume", WRITER, consume),
    call("catch_up", WRITER, catch_up),
    call("seek_to_end", ALL, |caller| position_after(caller, Consumer::seek_to_end)),
    call("seek_to_time", ALL, |caller| position_after(caller, |consumer| consumer.seek_to_time(LATE_MS))),
    call("end_offsets", ALL, |caller| value(committed(caller)?.end_offsets(BOTH)?)),
    call("offsets_for_times", ALL, |caller| {
        value(committed(caller)?.offsets_for_times([(TOPIC, 0, LATE_MS)])?)
    }),
    call("is_caught_up", ALL, |caller| value(committed(caller)?.is_caught_up()?)),
    call("save_positions", ALL, save_and_load_positions),
    call("lag", ALL, lag),
    call("unread_bytes", ALL, |caller| caller.store()?.group(GROUP).unread_bytes(TOPIC).map(Answer::Size)),
    call("committed", ALL, |caller| value(caller.store()?.group(GROUP).committed()?.len())),
    call("plan_reset", ALL, plan_reset),
    call("describe_producers", ALL, |caller| done(caller.store()?.describe_producers(TOPIC, 0))),
    call("transactions", ALL, |caller| value(caller.store()?.transactions()?.len())),
    call("explain_retention", ALL, |caller| done(caller.store()?.explain_retention(TOPIC))),
    call("used_bytes", ALL, |caller| done(caller.store()?.used_bytes())),
    call("stats", ALL, stats),
    call("topic_names", ALL, |caller| value(caller.store()?.topic_names())),
    call("maintain", ALL, |caller| done(caller.store()?.maintain())),
    call("recovery_report", OUTSIDE, recovery_report),
    call("verify", OUTSIDE, verify),
    call("checkpoint", ALL, checkpoint),
    call("archive", ALL, archive),
    call("restore_topic", ALL, restore_topic),
    call("hand_to_broker", WRITER, hand_to_broker),
    call("Topic::sync", WRITER, |caller| sync(caller, |caller| caller.topic()?.sync())),
    call("Store::sync", WRITER, |caller| sync(caller, |caller| caller.store()?.sync())),
    call("run_retention_now", WRITER, run_retention_now),
    call("compact_now", WRITER, |caller| done(caller.store()?.compact_now(TOPIC))),
    call("delete_records", WRITER, |caller| done(caller.store()?.delete_records(TOPIC, 0, 1))),
    call("release_before", WRITER, |caller| done(caller.partition()?.release_before(1))),
];

fn done<T>(result: Result<T>) -> Result<Answer> {
    result.map(|_| Answer::Whole(Facts::new()))
}

fn value(value: impl Debug) -> Result<Answer> {
    Ok(Answer::Whole(Facts::from([format!("{value:?}")])))
}

fn offsets(records: &Records) -> Facts {
    records.iter().map(|record| format!("{}@{}", record.partition(), record.offset())).collect()
}

fn found(records: impl Iterator<Item = Result<SharedRecord>>) -> Result<Answer> {
    records.map(|record| Ok(record?.offset().to_string())).collect::<Result<_>>().map(Answer::Parts)
}

fn read(partition: &Partition, mut from: i64) -> Result<Facts> {
    let mut facts = Facts::new();
    loop {
        let records = partition.read(from, 1 << 20)?;
        let Some(next) = records.next_offset() else { return Ok(facts) };
        facts.extend(offsets(&records));
        from = next;
    }
}

fn read_what_stays(caller: &Caller) -> Result<Answer> {
    read(&caller.partition()?, KEPT).map(Answer::Whole)
}

fn scan(partition: &Partition, from: i64) -> Result<Facts> {
    let mut facts = Facts::new();
    for records in partition.scan(from) {
        facts.extend(offsets(&records?));
    }
    Ok(facts)
}

fn range_from_both_ends(caller: &Caller) -> Result<Answer> {
    let mut range = caller.partition()?.range(0..)?;
    let in_turn = (0..).map_while(|turn| if turn % 2 == 0 { range.next_back() } else { range.next() });
    found(in_turn)
}

/// The polls of a member pass over a deleted topic, which `is_caught_up` reports.
fn consume(caller: &Caller) -> Result<Answer> {
    let mut consumer = caller.store()?.group("new").consume([TOPIC])?;
    let mut facts = Facts::new();
    while !consumer.is_caught_up()? {
        facts.extend(offsets(&consumer.poll(Duration::ZERO)?));
    }
    Ok(Answer::Parts(facts))
}

/// Each call has a group of its own, so that it gets all records.
fn catch_up(caller: &Caller) -> Result<Answer> {
    static GROUPS: AtomicUsize = AtomicUsize::new(0);
    let group = caller.store()?.group(&format!("new{:08}", GROUPS.fetch_add(1, Ordering::Relaxed)));
    let mut facts = Facts::new();
    group.catch_up([TOPIC], |record| {
        facts.insert(format!("{}@{}", record.partition(), record.offset()));
        Ok(())
    })?;
    Ok(Answer::Parts(facts))
}

fn consumer(caller: &Caller, level: IsolationLevel) -> Result<Consumer> {
    let config =
        ConsumerConfig::default().isolation_level(level).auto_offset_reset(AutoOffsetReset::Earliest);
    let mut consumer = caller.store()?.consumer_with(config)?;
    consumer.assign(BOTH)?;
    Ok(consumer)
}

fn committed(caller: &Caller) -> Result<Consumer> {
    consumer(caller, IsolationLevel::ReadCommitted)
}

/// A poll that meets a change may return nothing, so this polls until two in a row have.
fn poll(mut consumer: Consumer) -> Result<Answer> {
    let mut facts = Facts::new();
    let mut empty_polls = 0;
    while empty_polls < 2 {
        let records = consumer.poll(Duration::ZERO)?;
        empty_polls = if records.is_empty() { empty_polls + 1 } else { 0 };
        facts.extend(offsets(&records));
    }
    Ok(Answer::Parts(facts))
}

fn poll_in_group(caller: &Caller) -> Result<Answer> {
    let config = ConsumerConfig::default().enable_auto_commit(false);
    let mut consumer = caller.store()?.group(GROUP).consumer_with(config)?;
    consumer.subscribe([TOPIC])?;
    poll(consumer)
}

fn position_after(caller: &Caller, seek: fn(&mut Consumer) -> Result<()>) -> Result<Answer> {
    let mut consumer = committed(caller)?;
    seek(&mut consumer)?;
    value(consumer.position(TOPIC, 0)?)
}

fn save_and_load_positions(caller: &Caller) -> Result<Answer> {
    let mut consumer = committed(caller)?;
    consumer.seek(TOPIC, 0, KEPT)?;
    consumer.save_positions("/positions")?;
    value(consumer.load_positions("/positions")?)
}

fn lag(caller: &Caller) -> Result<Answer> {
    let lag = caller.store()?.group(GROUP).lag()?;
    let facts =
        lag.partitions.iter().map(|one| format!("{} {} {:?}", one.partition, one.lag, one.unavailable));
    Ok(Answer::Parts(facts.collect()))
}

fn plan_reset(caller: &Caller) -> Result<Answer> {
    let plan = caller.store()?.group(GROUP).plan_reset(TOPIC, ResetTo::Time(LATE_MS))?;
    value(Vec::from_iter(plan.moves.iter().map(|one| one.to)))
}

fn stats(caller: &Caller) -> Result<Answer> {
    let stats = caller.store()?.stats();
    let partitions = stats.topics.iter().flat_map(|topic| &topic.partitions);
    let failures = partitions.filter_map(|partition| partition.failure.clone());
    match failures.chain(stats.failures.iter().map(|failure| failure.error.clone())).next() {
        Some(failure) => Ok(Answer::Damage(failure.to_string())),
        None => done(Ok(())),
    }
}

fn recovery_report(caller: &Caller) -> Result<Answer> {
    let store = caller.store()?;
    let report = store.recovery_report();
    if report.partitions.is_empty() && report.unreadable_files.is_empty() {
        return done(Ok(()));
    }
    Ok(Answer::Damage(format!("{report:?}")))
}

fn verify(caller: &Caller) -> Result<Answer> {
    let report = caller.options().verify(DIR)?;
    if report.is_sound() { done(Ok(())) } else { Ok(Answer::Damage(format!("{:?}", report.damaged))) }
}

/// Verifies a copy, and returns its records.
fn content(caller: &Caller, disk: &SimDisk, dir: &str) -> Result<Answer> {
    let report = caller.options_on(disk).verify(dir)?;
    if !report.is_sound() {
        return Ok(Answer::Damage(format!("in the copy: {:?}", report.damaged)));
    }
    records_of(&caller.options_on(disk).open_read_only(dir)?).map(Answer::Whole)
}

fn records_of(store: &Store) -> Result<Facts> {
    let mut facts = Facts::new();
    for topic in store.topics().iter().filter(|topic| topic.name() == TOPIC) {
        for partition in topic.iter_partitions() {
            let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
            facts.extend(scan(&partition, partition.try_log_start_offset()?)?);
        }
    }
    Ok(facts)
}

fn checkpoint(caller: &Caller) -> Result<Answer> {
    caller.store()?.checkpoint("/copy")?;
    content(caller, &caller.disk.kill(), "/copy")
}

fn archive(caller: &Caller) -> Result<Answer> {
    let disk = SimDisk::in_memory();
    let objects = || Directory::with_options("/archive", caller.options_on(&disk));
    let config = ArchiveConfig::default().interval(None).without_pauses();
    caller.store()?.archive_to(objects(), config)?.stop()?;
    let restore = Restore::latest().options(caller.options_on(&disk));
    Archive::new(objects()).restore("/restored", restore)?;
    content(caller, &disk, "/restored")
}

fn restore_topic(caller: &Caller) -> Result<Answer> {
    let other = caller.options_on(&SimDisk::in_memory()).open("/other")?;
    other.restore_topic(TOPIC, &caller.store()?)?;
    records_of(&other).map(Answer::Whole)
}

fn hand_to_broker(caller: &Caller) -> Result<Answer> {
    static BROKERS: AtomicUsize = AtomicUsize::new(0);
    let broker = format!("/broker{}", BROKERS.fetch_add(1, Ordering::Relaxed));
    caller.disk.write_file(format!("{broker}/meta.properties"), "version=1\ncluster.id=c\nnode.id=1\n")?;
    for partition in 0..2 {
        let metadata = "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAg";
        caller.disk.write_file(format!("{broker}/{TOPIC}-{partition}/partition.metadata"), metadata)?;
    }
    caller.store()?.hand_to_broker(TOPIC, &broker)?;
    records_of(&caller.options_on(&caller.disk.kill()).open_read_only(&broker)?).map(Answer::Whole)
}

/// Syncs a record of the partition that the event leaves alone.
fn sync(caller: &Caller, sync: fn(&Caller) -> Result<()>) -> Result<Answer> {
    let other = caller.topic()?.partition(1)?;
    let end = other.append([Record::without_topic().key("k").value("v")], None, Acks::Leader)?.offsets.end;
    sync(caller)?;
    value(other.wait_committed(end, Some(Duration::ZERO))?)
}

fn run_retention_now(caller: &Caller) -> Result<Answer> {
    // The release gives retention something to do, unless the event has come first.
    let _ = caller.partition().and_then(|partition| partition.release_before(KEPT - 1));
    done(caller.store()?.run_retention_now())
}
