//! What a compaction keeps and removes so that a deleted key stays deleted, and nothing else is.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::inbox::Inbox;
use logstead::testing::SimDisk;
use logstead::{CleanupPolicy, Consumer, ConsumerConfig, Record, Store, TopicConfig};

use crate::common::manual;

const DAY: Duration = Duration::from_secs(86_400);

/// The hash puts this key into the second of two partitions.
const MOVING_KEY: &str = "device-6";

fn compacted() -> TopicConfig {
    TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)
}

fn open(disk: &SimDisk, config: TopicConfig) -> (Store, ManualClock) {
    let clock = ManualClock::new(1_800_000_000_000);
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

#[test]
fn a_tombstone_stays_until_each_group_that_has_begun_has_read_it() {
    let (store, clock) = open(&SimDisk::new(1), compacted());
    send(&store, row("k").value("v"));
    store.group("slow").commit_offsets([("t", 0, 1)]).unwrap();
    store.group("not begun").commit_offsets([("t", 0, 0)]).unwrap();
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
    store.compact_now("t").unwrap();
    assert_eq!(tombstones(&store, 0), 0);
}

#[test]
fn a_tombstone_stays_for_a_member_that_reads_the_value_again_before_its_committed_offset() {
    let (store, clock) = open(&SimDisk::new(1), compacted());
    send(&store, row("k").value("v"));
    send(&store, row("k"));
    store.group("g").commit_offsets([("t", 0, 2)]).unwrap();
    let mut member = member(&store);
    member.seek_to_beginning().unwrap();
    assert_eq!(member.poll(Duration::ZERO).unwrap().iter().count(), 1);
    compact_for_days(&store, &clock);
    assert_eq!(tombstones(&store, 0), 1);
    drop(member);
    store.compact_now("t").unwrap();
    assert_eq!(tombstones(&store, 0), 0);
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
        clock.advance(DAY);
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
