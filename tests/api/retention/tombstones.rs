//! What a compaction keeps and removes so that a deleted key stays deleted, and nothing else is.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::inbox::Inbox;
use logstead::pool::PoolConfig;
use logstead::testing::SimDisk;
use logstead::{
    CleanupPolicy, Consumer, ConsumerConfig, ErrorKind, Record, RecordRef, Result, Store, TopicConfig,
};

use crate::common::{Random, cases, manual, seed, telling};
use crate::waiting::PATIENCE;

const DAY: Duration = Duration::from_secs(86_400);
const START_MS: u64 = 1_800_000_000_000;

/// The hash puts this key into the second of two partitions.
const MOVING_KEY: &str = "device-6";

fn compacted() -> TopicConfig {
    TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)
}

fn open(disk: &SimDisk, config: TopicConfig) -> (Store, ManualClock) {
    let clock = ManualClock::new(START_MS);
    let store = manual(&clock).disk(disk).open("/s").unwrap();
    store.create_topic("t", config).unwrap();
    (store, clock)
}

fn send(store: &Store, record: Record<'_>) {
    store.producer().unwrap().send(record).unwrap().wait().unwrap();
}

fn row(key: &str) -> Record<'_> {
    Record::to("t").key(key)
}

/// Returns how many records of a partition have no value.
fn tombstones(store: &Store, partition: i32) -> usize {
    let records = store.topic("t").unwrap().partition(partition).unwrap().last(9_999).unwrap();
    records.iter().filter(|record| record.value().is_none()).count()
}

fn has_value(store: &Store, value: &str) -> bool {
    let records = store.topic("t").unwrap().partition(0).unwrap().last(99).unwrap();
    records.iter().any(|record| record.value() == Some(value.as_bytes()))
}

fn compact_for_days(store: &Store, clock: &ManualClock) {
    for _ in 0..3 {
        clock.advance(DAY);
        store.compact_now("t").unwrap();
    }
}

/// Lets so much time pass that the tombstones of the second partition do not wait for any group.
fn expire_tombstones(store: &Store, clock: &ManualClock) {
    for _ in 0..24 {
        compact_for_days(store, clock);
        store.maintain().unwrap();
    }
    assert_eq!(tombstones(store, 1), 0);
}

#[test]
fn a_tombstone_stays_until_each_group_has_committed_past_it() {
    let (store, clock) = open(&SimDisk::new(1), compacted());
    send(&store, row("k").value("v"));
    store.group("slow").commit_offsets([("t", 0, 1)]).unwrap();
    send(&store, row("k"));
    compact_for_days(&store, &clock);
    assert_eq!(tombstones(&store, 0), 1);
    let report = store.explain_retention("t").unwrap();
    assert_eq!(report.partitions[0].tombstones_kept_for.as_deref(), Some("slow"));
    assert!(report.to_string().contains("until group \"slow\" has read them"), "{report}");

    store.group("slow").commit_offsets([("t", 0, 2)]).unwrap();
    store.compact_now("t").unwrap();
    assert_eq!(tombstones(&store, 0), 0);
    assert_eq!(store.explain_retention("t").unwrap().partitions[0].tombstones_kept_for, None);
}

/// Polls until a member has read all records, and returns how many these were.
fn read_all(member: &mut Consumer) -> usize {
    let counts = std::iter::repeat_with(|| member.poll(Duration::ZERO).unwrap().iter().count());
    counts.take_while(|count| *count > 0).sum()
}

fn member(store: &Store) -> Consumer {
    let mut member =
        store.consumer_with(ConsumerConfig::default().group_id("g").max_poll_records(1)).unwrap();
    member.subscribe(["t"]).unwrap();
    member
}

#[test]
fn a_tombstone_stays_for_a_member_that_has_read_the_value_and_committed_nothing() {
    let (store, clock) = open(&SimDisk::new(1), compacted());
    send(&store, row("k").value("v"));
    let mut member = member(&store);
    assert_eq!(member.poll(Duration::ZERO).unwrap().iter().count(), 1);
    send(&store, row("k"));
    compact_for_days(&store, &clock);
    let report = store.explain_retention("t").unwrap();
    assert_eq!(report.partitions[0].tombstones_kept_for.as_deref(), Some("g"));
    assert_eq!(read_all(&mut member), 1);
    member.commit().unwrap();
    store.compact_now("t").unwrap();
    assert_eq!(tombstones(&store, 0), 0);
}

#[test]
fn a_tombstone_stays_for_a_group_that_was_reset() {
    let (store, clock) = open(&SimDisk::new(1), compacted());
    send(&store, row("k").value("v"));
    store.group("g").commit_offsets([("t", 0, 0)]).unwrap();
    send(&store, row("k"));
    compact_for_days(&store, &clock);
    assert_eq!(tombstones(&store, 0), 1);
}

#[test]
fn a_tombstone_waits_for_a_pool_however_long_its_handler_hangs() {
    let (store, clock) = open(&SimDisk::new(1), compacted());
    store.producer().unwrap().send_all([row("k").value("v"), row("k")]).unwrap();
    let group = store.group("g");
    let (handle, handled) = crossbeam_channel::bounded(0);
    let (resume, resumed) = crossbeam_channel::bounded::<()>(0);
    let handler = move |record: RecordRef<'_>| {
        handle.send(record.value().is_some())?;
        let _ = resumed.recv();
        Ok(())
    };
    let pool = group.run_with(group.consume(["t"]).unwrap(), PoolConfig::default(), handler).unwrap();
    assert_eq!(handled.recv_timeout(PATIENCE), Ok(true));
    (0..24).for_each(|_| compact_for_days(&store, &clock));
    drop(resume);
    assert_eq!(handled.recv_timeout(PATIENCE), Ok(false));
    pool.stop().unwrap();
}

#[test]
fn neither_a_member_that_never_commits_nor_a_pool_that_has_left_the_topic_keeps_a_tombstone_for_ever() {
    let (store, clock) = open(&SimDisk::new(1), compacted());
    store.create_topic("other", TopicConfig::default()).unwrap();
    send(&store, row("k"));
    let moved = store.group("moved");
    moved.commit_offsets([("t", 0, 0)]).unwrap();
    let pool = moved.run_with(moved.consume(["other"]).unwrap(), PoolConfig::default(), |_| Ok(())).unwrap();
    let config = ConsumerConfig::default().max_poll_interval(7 * DAY);
    let mut member = store.group("g").consumer_with(config).unwrap();
    member.subscribe(["t"]).unwrap();
    for _ in 0..12 {
        read_all(&mut member);
        compact_for_days(&store, &clock);
    }
    assert_eq!(tombstones(&store, 0), 0);
    pool.stop().unwrap();
}

#[test]
fn a_tombstone_waits_until_both_it_and_the_offset_of_the_group_are_thirty_days_old() {
    // The days from the commit to the tombstone, and those on which the group commits a record before it.
    for (quiet_days, last_commit_day) in [(60, 0), (0, 20)] {
        let (store, clock) = open(&SimDisk::new(1), compacted());
        store.producer().unwrap().send_all(["a", "b", "k"].map(|key| row(key).value("v"))).unwrap();
        store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
        clock.advance(DAY * quiet_days);
        send(&store, row("k"));
        let last_day = (0..100).find(|day| {
            if *day > 0 && *day == last_commit_day {
                store.group("g").commit_offsets([("t", 0, 2)]).unwrap();
            }
            store.compact_now("t").unwrap();
            clock.advance(DAY);
            tombstones(&store, 0) == 0
        });
        assert_eq!(last_day, Some(last_commit_day + 30));
    }
}

#[track_caller]
fn assert_missed<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::MissedTombstones { position: 1, .. }), "{error}");
    assert!(
        error.to_string().contains("t-0") && error.to_string().contains("seek to the beginning"),
        "{error}"
    );
}

#[test]
fn a_group_that_has_missed_a_tombstone_gets_an_error_until_it_seeks() {
    let disk = SimDisk::new(1);
    let (store, clock) = open(&disk, compacted());
    send(&store, row("k").value("v"));
    store.group("g").catch_up(["t"], |_| Ok(())).unwrap();
    send(&store, row("k"));
    (0..12).for_each(|_| compact_for_days(&store, &clock));
    store.close().unwrap();

    let store = manual(&clock).disk(&disk).open("/s").unwrap();
    let group = store.group("g");
    assert_missed(group.catch_up(["t"], |_| Ok(())));
    let pool = group.run_with(group.consume(["t"]).unwrap(), Default::default(), |_| Ok(())).unwrap();
    assert_missed(pool.join());
    let mut in_other_process =
        manual(&clock).disk(&disk).open_read_only("/s").unwrap().group("g").consumer().unwrap();
    in_other_process.assign_all(["t"]).unwrap();
    assert_missed(in_other_process.poll(Duration::ZERO));
    for _ in 0..2 {
        let mut consumer = group.consumer().unwrap();
        consumer.assign_all(["t"]).unwrap();
        assert!(!consumer.is_caught_up().unwrap());
        assert_missed(consumer.poll(Duration::ZERO));
        assert_missed(consumer.position("t", 0));
        // This must not make the offset look recent.
        consumer.commit().unwrap();
    }
    let mut member = member(&store);
    member.seek_to_beginning().unwrap();
    assert_eq!(read_all(&mut member), 0);
    member.commit().unwrap();
    drop(member);
    assert_eq!(group.catch_up(["t"], |_| Ok(())).unwrap(), 0);
}

#[test]
fn a_group_learns_of_a_missed_tombstone_also_after_a_restore_and_with_a_clock_that_is_behind() {
    let disk = SimDisk::new(1);
    let (store, clock) = open(&disk, compacted());
    send(&store, row("k").value("v"));
    store.group("g").catch_up(["t"], |_| Ok(())).unwrap();
    send(&store, row("k"));
    (0..12).for_each(|_| compact_for_days(&store, &clock));
    store.checkpoint("/copy").unwrap();
    store.delete_topic("t").unwrap();
    store.restore_topic("t", &manual(&clock).disk(&disk).open_read_only("/copy").unwrap()).unwrap();
    assert_missed(store.group("g").catch_up(["t"], |_| Ok(())));
    store.close().unwrap();

    for boot_ms in [0, 1_750_000_000_000] {
        let store = manual(&ManualClock::new(boot_ms)).disk(&disk.kill()).open("/s").unwrap();
        assert_missed(store.group("g").catch_up(["t"], |_| Ok(())));
    }
}

/// A program that copies the keys of `t`.
struct KeyCopy {
    /// The name of its group or its file. Without either it keeps its consumer.
    group: Option<&'static str>,
    file: Option<&'static str>,
    consumer: Option<Consumer>,
    keys: BTreeSet<Vec<u8>>,
    /// The day of its last poll.
    polled_on: u32,
}

impl KeyCopy {
    fn begin(&self, store: &Store) -> Consumer {
        let config = ConsumerConfig::default().max_poll_records(3);
        let config = self.group.into_iter().fold(config, ConsumerConfig::group_id);
        let mut consumer = store.consumer_with(config).unwrap();
        consumer.assign_all(["t"]).unwrap();
        match (self.group, self.file) {
            (None, None) => consumer.seek_to_beginning().unwrap(),
            (_, Some(file)) => drop(consumer.load_positions(file).unwrap()),
            (Some(_), None) => {}
        }
        consumer
    }

    /// Takes one poll. Returns whether the copy has caught up, and whether it had to begin again.
    fn poll(&mut self, store: &Store) -> (bool, bool) {
        let mut consumer = self.consumer.take().unwrap_or_else(|| self.begin(store));
        let polled = consumer.poll(Duration::ZERO);
        if let Err(error) = &polled {
            assert!(matches!(error.kind(), ErrorKind::MissedTombstones { .. }), "{error}");
            self.keys.clear();
            consumer.seek_to_beginning().unwrap();
        }
        for record in polled.iter().flatten() {
            let key = record.key().unwrap().to_vec();
            _ = if record.value().is_some() { self.keys.insert(key) } else { self.keys.remove(&key) };
        }
        let is_caught_up = consumer.is_caught_up().unwrap();
        match (self.group, self.file) {
            (None, None) => self.consumer = Some(consumer),
            (_, Some(file)) => consumer.save_positions(file).unwrap(),
            (Some(_), None) => consumer.commit().unwrap(),
        }
        (is_caught_up, polled.is_err())
    }
}

#[test]
fn a_reader_that_pauses_at_random_ends_with_the_live_keys_or_gets_an_error() {
    let mut seeds = Random(seed());
    for _ in 0..cases(3, 60) {
        let seed = seeds.next();
        telling(|| format!("the history with the seed {seed}"), || copy_with_pauses(Random(seed)));
    }
}

fn copy_with_pauses(mut random: Random) {
    let (store, clock) = open(&SimDisk::in_memory(), compacted());
    let mut copies = [(Some("g"), None), (None, Some("/positions")), (None, None)]
        .map(|(group, file)| KeyCopy { group, file, consumer: None, keys: BTreeSet::new(), polled_on: 0 });
    let mut live = BTreeSet::new();
    let mut day = 0;
    for _ in 0..50 {
        for _ in 0..random.below(4) {
            let key = random.below(12).to_string();
            if live.remove(key.as_bytes()) {
                send(&store, row(&key));
            } else {
                send(&store, row(&key).value("v"));
                live.insert(key.into_bytes());
            }
        }
        let days = [0, 1, 2, 16][random.below(4) as usize];
        day += days;
        clock.advance(DAY * days);
        store.compact_now("t").unwrap();
        let copy = &mut copies[random.below(3) as usize];
        for _ in 0..[1, 50][random.below(2) as usize] {
            let (is_caught_up, has_begun_again) = copy.poll(&store);
            let least_pause = if copy.group.is_some() { 30 } else { 0 };
            assert!(!has_begun_again || day - copy.polled_on >= least_pause);
            copy.polled_on = day;
            if is_caught_up {
                assert_eq!(copy.keys, live);
                break;
            }
        }
    }
    // Groups that have stopped reading keep no tombstones.
    (0..12).for_each(|_| compact_for_days(&store, &clock));
    assert_eq!(tombstones(&store, 0), 0);
}

#[test]
fn a_reader_in_its_first_pass_gets_no_error_for_tombstones_that_delete_nothing_of_its_copy() {
    for (group, file) in [(Some("g"), None), (None, Some("/positions")), (None, None)] {
        let (store, clock) = open(&SimDisk::in_memory(), compacted());
        let keys = Vec::from_iter((0..30).map(|key| key.to_string()));
        store.producer().unwrap().send_all(keys.iter().map(|key| row(key).value("v"))).unwrap();
        send(&store, row("0"));
        compact_for_days(&store, &clock);
        send(&store, row("1"));
        store.compact_now("t").unwrap();
        let mut copy = KeyCopy { group, file, consumer: None, keys: BTreeSet::new(), polled_on: 0 };
        for _ in 0..10 {
            let (_, has_begun_again) = copy.poll(&store);
            assert!(!has_begun_again);
            compact_for_days(&store, &clock);
        }
        assert_eq!(copy.keys.len(), 28);
    }
}

#[test]
fn a_deleted_value_leaves_a_table_with_few_changes_unless_the_program_has_lifted_the_lag() {
    for (config, stays) in [(compacted(), false), (compacted().max_compaction_lag(Duration::MAX), true)] {
        let (store, clock) = open(&SimDisk::in_memory(), config);
        let keys = Vec::from_iter((0..90).map(|key| key.to_string()));
        store.producer().unwrap().send_all(keys.iter().map(|key| row(key).value("v"))).unwrap();
        send(&store, row("k").value("secret"));
        store.compact_now("t").unwrap();
        send(&store, row("k"));
        for day in 0..40 {
            assert!(day > 29 || has_value(&store, "secret"));
            clock.advance(DAY);
            for _ in 0..3 {
                store.maintain().unwrap();
            }
        }
        assert_eq!(has_value(&store, "secret"), stays);
    }
}

#[test]
fn no_group_delays_the_removal_of_a_tombstone_whose_time_the_program_has_set() {
    let (store, clock) = open(&SimDisk::new(1), compacted().delete_retention(DAY));
    send(&store, row("k").value("v"));
    store.group("slow").commit_offsets([("t", 0, 1)]).unwrap();
    send(&store, row("k"));
    compact_for_days(&store, &clock);
    assert_eq!(tombstones(&store, 0), 0);
}

#[test]
fn a_tombstone_in_an_added_partition_stays_for_a_group_that_has_read_the_value_in_another() {
    let (store, clock) = open(&SimDisk::new(1), compacted());
    send(&store, row(MOVING_KEY).value("v"));
    store.group("slow").commit_offsets([("t", 0, 1)]).unwrap();
    store.update_topic("t", TopicConfig::default().partitions(2)).unwrap();
    send(&store, row(MOVING_KEY));
    compact_for_days(&store, &clock);
    assert_eq!(tombstones(&store, 1), 1);
}

#[test]
fn all_tombstones_stay_while_the_offsets_are_corrupt() {
    let disk = SimDisk::new(1);
    let (store, clock) = open(&disk, compacted());
    send(&store, row("k").value("v"));
    store.group("slow").commit_offsets([("t", 0, 1)]).unwrap();
    store.group("other").commit_offsets([("t", 0, 0)]).unwrap();
    send(&store, row("k"));
    store.close().unwrap();
    disk.rot("/s/__consumer_offsets-0/00000000000000000000.log", 70, 1).unwrap();
    let store = manual(&clock).disk(&disk).open("/s").unwrap();
    compact_for_days(&store, &clock);
    assert_eq!(tombstones(&store, 0), 1);
}

#[test]
fn a_full_store_names_the_group_for_which_it_keeps_tombstones() {
    let clock = ManualClock::new(1_800_000_000_000);
    let store = manual(&clock).disk(&SimDisk::new(1)).max_store_bytes(1 << 20).open("/s").unwrap();
    store.create_topic("t", compacted()).unwrap();
    send(&store, row("k").value("v"));
    store.group("forgotten").commit_offsets([("t", 0, 1)]).unwrap();
    let producer = store.producer().unwrap();
    let error = (0..100).find_map(|number| {
        let key = format!("{number:020000}");
        clock.advance(DAY / 4);
        let sent = producer.send_all([row(&key).value("v"), row(&key)]);
        drop(store.compact_now("t"));
        sent.err()
    });
    assert!(
        error.as_ref().is_some_and(|error| error.to_string().contains("group \"forgotten\"")),
        "{error:?}"
    );
}

#[test]
fn a_compaction_keeps_the_records_without_a_key() {
    let (store, clock) = open(&SimDisk::new(1), TopicConfig::default());
    send(&store, Record::to("t").value("a note"));
    send(&store, Record::to("t"));
    send(&store, row("k").value("old"));
    send(&store, row("k").value("new"));
    store.update_topic("t", compacted()).unwrap();
    compact_for_days(&store, &clock);
    assert_eq!(
        (has_value(&store, "a note"), tombstones(&store, 0), has_value(&store, "old")),
        (true, 1, false)
    );
}

#[test]
fn a_value_from_before_a_growth_expires_with_its_tombstone_under_a_later_retention() {
    for config in [TopicConfig::default(), compacted()] {
        let (store, clock) = open(&SimDisk::new(1), config.clone());
        send(&store, row(MOVING_KEY).value("secret"));
        store.update_topic("t", TopicConfig::default().partitions(2)).unwrap();
        // A record that names its partition ends the compaction across partitions.
        send(&store, row(MOVING_KEY).partition(1));
        clock.advance(DAY / 2);
        send(&store, row("later").partition(0).value("v"));
        if config == compacted() {
            store.compact_now("t").unwrap();
        }
        store.update_topic("t", TopicConfig::keep_all().retention(DAY)).unwrap();
        clock.advance(DAY * 3 / 4);
        store.run_retention_now().unwrap();
        assert_eq!(
            (tombstones(&store, 1), has_value(&store, "secret"), has_value(&store, "v")),
            (0, false, true)
        );
    }
}

#[test]
fn only_a_record_that_names_its_partition_in_the_inbox_ends_the_compaction_across_partitions() {
    for names_partition in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::options().inbox(true).open(dir.path()).unwrap();
        store.create_topic("t", compacted()).unwrap();
        send(&store, row(MOVING_KEY).value("old"));
        store.update_topic("t", TopicConfig::default().partitions(2)).unwrap();
        let new = row(MOVING_KEY).value("new");
        let new = if names_partition { new.partition(1) } else { new };
        Inbox::open(dir.path()).unwrap().send_all([new, row("device-1").value("v")]).unwrap();
        store.compact_now("t").unwrap();
        assert_eq!(has_value(&store, "old"), names_partition);
    }
}

#[test]
fn each_pool_is_told_of_a_missed_tombstone_although_an_earlier_one_has_committed_in_another_partition() {
    for clock_is_behind in [false, true] {
        let disk = SimDisk::new(1);
        let (store, clock) = open(&disk, compacted());
        send(&store, row(MOVING_KEY).value("v"));
        store.group("idle").catch_up(["t"], |_| Ok(())).unwrap();
        store.update_topic("t", TopicConfig::default().partitions(2)).unwrap();
        send(&store, row(MOVING_KEY));
        expire_tombstones(&store, &clock);
        store.close().unwrap();

        let clock =
            if clock_is_behind { ManualClock::new(START_MS - 28 * DAY.as_millis() as u64) } else { clock };
        let store = manual(&clock).disk(&disk).open("/s").unwrap();
        let group = store.group("idle");
        for run in 0..3 {
            send(&store, row("other").partition(0).value("v"));
            let pool =
                group.run_with(group.consume(["t"]).unwrap(), PoolConfig::default(), |_| Ok(())).unwrap();
            let error = pool.wait_caught_up(PATIENCE).expect_err(&format!("run {run}"));
            assert!(matches!(error.kind(), ErrorKind::MissedTombstones { partition: 1, .. }), "{error}");
            pool.stop().unwrap_err();
            group.commit_offsets([("t", 0, run + 2)]).unwrap();
        }
    }
}

#[test]
fn each_reader_is_told_of_a_tombstone_that_it_has_missed_in_an_added_partition() {
    for grows_first in [false, true] {
        let (store, clock) = open(&SimDisk::new(1), compacted());
        let grow = || store.update_topic("t", TopicConfig::default().partitions(2)).unwrap();
        let from_file = |file: &str| {
            let mut consumer = store.consumer().unwrap();
            consumer.assign_all(["t"]).unwrap();
            consumer.load_positions(file).unwrap();
            consumer
        };
        send(&store, row(MOVING_KEY).value("v"));
        if grows_first {
            grow();
        }
        let mut kept = from_file("/positions");
        assert_eq!(read_all(&mut kept), 1);
        kept.save_positions("/positions").unwrap();
        assert_eq!(store.group("idle").catch_up(["t"], |_| Ok(())).unwrap(), 1);
        if !grows_first {
            grow();
        }
        send(&store, row(MOVING_KEY));
        expire_tombstones(&store, &clock);

        let read = |consumer: &mut Consumer| {
            (0..3).try_for_each(|_| consumer.poll(Duration::ZERO).map(|records| _ = records.len()))
        };
        // A commit of the first partition must not make the group trust its start in the second.
        let mut member = store.group("idle").consume(["t"]).unwrap();
        read(&mut member).unwrap_err();
        member.commit().unwrap();
        member.close().unwrap();
        let of_group = || store.group("idle").catch_up(["t"], |_| Ok(())).map(drop);
        for result in [read(&mut kept), read(&mut from_file("/positions")), of_group(), of_group()] {
            assert!(matches!(result.unwrap_err().kind(), ErrorKind::MissedTombstones { partition: 1, .. }));
        }
        read(&mut from_file("/new")).unwrap();
        store.group("new").catch_up(["t"], |_| Ok(())).unwrap();
        kept.seek_to_beginning().unwrap();
        read(&mut kept).unwrap();
        let mut member = store.group("idle").consume(["t"]).unwrap();
        read(&mut member).unwrap_err();
        member.seek_to_beginning().unwrap();
        member.commit().unwrap();
        member.close().unwrap();
        of_group().unwrap();
    }
}
