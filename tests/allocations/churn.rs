//! Memory stays flat while groups, topics and dead letters come and go.

use std::sync::PoisonError;

use logstead::admin::Maintenance;
use logstead::encryption::Key;
use logstead::{Acks, CleanupPolicy, Durability, Record, Store, TopicConfig};

use super::peaks::add_letters;
use super::{ALONE, live_bytes, peak_of};

/// Calls `round` with 0, 1, 2 and so on, and returns the bytes that each of the last `rounds` calls has left behind.
/// As many calls before them fill the buffers.
fn kept_by_each(rounds: usize, mut round: impl FnMut(usize)) -> usize {
    (0..rounds).for_each(&mut round);
    let before = live_bytes();
    (rounds..2 * rounds).for_each(&mut round);
    live_bytes().saturating_sub(before) / rounds
}

#[test]
fn asking_for_the_lag_of_a_group_does_not_keep_it() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let monitor = Store::open_read_only(dir.path()).unwrap();
    for store in [&store, &monitor] {
        let kept = kept_by_each(1_024, |number| drop(store.group(&format!("g{number}")).lag().unwrap()));
        assert!(kept < 50, "{kept} bytes");
    }
}

#[test]
fn deleted_topics_and_their_groups_are_forgotten() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let options = Store::options().maintenance(Maintenance::Manual).keyring(Key::from_bytes([7; 32]));
    let store = options.open(dir.path()).unwrap();
    let producer = store.producer().unwrap();
    // A producer keeps a place for about 65 deleted topics, until their numbers are used again.
    let kept = kept_by_each(70, |number| {
        // The name is long, so that each copy of it shows.
        let name = format!("{number:0200}");
        let config = TopicConfig::queue_for(&name, 1 << 20).encrypted();
        store.create_topic(&name, config).unwrap();
        producer.send(Record::to(&name).value("v")).unwrap().wait().unwrap();
        store.group(&name).commit_offsets([(name.as_str(), 0, 1)]).unwrap();
        store.delete_topic(&name).unwrap();
        store.run_retention_now().unwrap();
        store.maintain().unwrap();
    });
    assert!(kept < 200, "{kept} bytes");
}

#[test]
fn a_group_with_a_member_forgets_deleted_topics() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    let mut consumer = store.group("router").consumer().unwrap();
    consumer.subscribe_matching(|topic| topic.starts_with('0')).unwrap();
    // Once the name is new each time, and once it is used again.
    for names in [usize::MAX, 1] {
        let kept = kept_by_each(32, |number| {
            let name = format!("{:0200}", number % names);
            let partition = store.create_topic(&name, TopicConfig::keep_all()).unwrap().partition(0).unwrap();
            partition.append([Record::to(&name).value("v")], None, Acks::All).unwrap();
            assert_eq!(consumer.poll(std::time::Duration::ZERO).unwrap().len(), 1);
            consumer.commit().unwrap();
            store.delete_topic(&name).unwrap();
            store.maintain().unwrap();
        });
        assert!(kept < 150, "{kept} bytes");
    }
}

#[test]
fn a_compaction_frees_the_sizes_of_the_rows_of_a_full_table() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let options = || Store::options().maintenance(Maintenance::Manual);
    let config =
        TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).durability(Durability::PageCache);
    let store = options().max_store_bytes(2 << 20).open(dir.path()).unwrap();
    let partition = store.create_topic("t", config).unwrap().partition(0).unwrap();
    let put = |first: usize| {
        let keys = Vec::from_iter((first..first + 20).map(|number| number.to_string()));
        partition.append(keys.iter().map(|key| Record::to("t").key(key).value(&[7; 300])), None, Acks::All)
    };
    let refused = (0..).step_by(20).find_map(|first| put(first).err()).unwrap();
    assert!(refused.is_full(), "{refused}");
    partition.append([Record::to("t").key("0")], None, Acks::All).unwrap();
    // To decide whether the deletion is worth a compaction, the store lists the sizes of the rows.
    assert!(put(1 << 20).is_err());
    let before = live_bytes();
    store.compact_now("t").unwrap();
    let freed = before.saturating_sub(live_bytes());
    assert!(freed > 100_000, "{freed} bytes");
}

#[test]
fn letters_that_were_sent_back_and_deleted_take_no_memory() {
    const LETTERS: usize = 1_000;
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let dead = store.create_topic("dead", TopicConfig::keep_all()).unwrap();
    let letters = store.dead_letters("dead").unwrap();
    let mut peaks = Vec::new();
    for end in [LETTERS, 2 * LETTERS, 3 * LETTERS] {
        add_letters(&store, &dead, end - LETTERS..end, "v");
        assert_eq!(letters.send_back().unwrap().sent, LETTERS as u64);
        store.delete_records("dead", 0, end as i64).unwrap();
        peaks.push(peak_of(|| assert_eq!(letters.list().unwrap().count(), 0)));
    }
    // Where the journal is not mapped, a step of its scan is a copy, with about twenty bytes for each letter.
    assert!(peaks[2] < peaks[0] + 2 * LETTERS * 25, "{peaks:?}");
}
