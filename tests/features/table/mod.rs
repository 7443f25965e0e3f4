//! The key-value table, `typed::Table`.

mod model;

use std::ops::Bound;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::{Json, Key, Plain};
use logstead::encryption::{self, SubjectKeys};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::typed::Table;
use logstead::{CleanupPolicy, Durability, ErrorKind, Record, Result, Store, TopicConfig};

use crate::common::{self, manual};

fn open<K: Key + 'static>(store: &Store) -> Table<K, u32> {
    Table::open(store, "t", Plain, TopicConfig::default()).unwrap()
}

fn keys<K, V>(rows: impl Iterator<Item = Result<(K, V)>>) -> Vec<K> {
    rows.map(|row| row.unwrap().0).collect()
}

fn clock() -> ManualClock {
    ManualClock::new(1_800_000_000_000)
}

#[test]
fn rows_come_in_the_order_of_their_keys_from_both_ends() {
    let table = open::<i64>(&Store::in_memory().unwrap());
    [10, -1, 256, 9, i64::MIN].iter().for_each(|key| table.put(key, &0).unwrap());
    assert_eq!(keys(table.range(..)), [i64::MIN, -1, 9, 10, 256]);
    assert_eq!(keys(table.range(-1..10).rev()), [9, -1]);
    for empty in [(Bound::Included(10), Bound::Included(9)), (Bound::Excluded(9), Bound::Excluded(9))] {
        assert_eq!(table.range(empty).count() + table.range(empty).rev().count(), 0);
    }
    let mut rows = table.range(9..=10);
    assert_eq!(
        keys([rows.next_back(), rows.next(), rows.next(), rows.next_back()].into_iter().flatten()),
        [10, 9]
    );
}

#[test]
fn a_prefix_may_be_empty_or_end_with_the_greatest_byte() {
    let table = open::<Vec<u8>>(&Store::in_memory().unwrap());
    let all = [&[][..], &[1], &[1, 255], &[1, 255, 255], &[2], &[255, 0]];
    all.iter().for_each(|key| table.put(*key, &0).unwrap());
    assert_eq!(keys(table.prefix([])), all);
    assert_eq!(keys(table.prefix([1, 255])), all[2..4]);
    assert_eq!(keys(table.prefix([255])), all[5..]);
}

#[test]
fn an_empty_value_is_a_row() {
    let table =
        Table::<String, String>::open(&Store::in_memory().unwrap(), "t", Plain, TopicConfig::default());
    let table = table.unwrap();
    table.put("", &String::new()).unwrap();
    assert_eq!((table.get("").unwrap(), table.range(..).count()), (Some(String::new()), 1));
}

#[test]
fn a_topic_with_a_history_does_not_become_a_table() {
    let store = Store::in_memory().unwrap();
    let orders = store.declare_topic("orders", TopicConfig::default()).unwrap();
    let error = Table::<String, u32>::open(&store, "orders", Plain, TopicConfig::default()).unwrap_err();
    assert!(error.to_string().contains("it is no table"), "{error}");
    assert_eq!(orders.config(), TopicConfig::default());
}

#[test]
fn a_compacted_topic_of_other_writers_is_a_table_whose_bad_rows_are_errors() {
    let store = Store::in_memory().unwrap();
    store
        .declare_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).partitions(3))
        .unwrap();
    let rows = [("a", "1.5"), ("b", "{"), ("c", "2")];
    store
        .producer()
        .unwrap()
        .send_all(rows.map(|(key, value)| Record::to("t").key(key).value(value)))
        .unwrap();
    let table = Table::<String, f64>::open(&store, "t", Json, TopicConfig::default()).unwrap();
    assert!(matches!(table.get("b").unwrap_err().kind(), ErrorKind::Undecodable { .. }));
    assert_eq!(Vec::from_iter(table.range(..).map(|row| Some(row.ok()?.1))), [Some(1.5), None, Some(2.0)]);
    assert!(matches!(table.put("b", &f64::NAN).unwrap_err().kind(), ErrorKind::Unencodable { .. }));
    table.delete("b").unwrap();
    assert_eq!(keys(table.range(..)), ["a", "c"]);
}

#[test]
fn a_read_only_store_refuses_writes_and_a_deleted_table_ends_its_iteration() {
    let options = manual(&clock()).disk(&SimDisk::new(1));
    let store = options.clone().open("/s").unwrap();
    let reader = options.open_read_only("/s").unwrap();
    let unknown = Table::<u8, u32>::open(&reader, "t", Plain, TopicConfig::default()).unwrap_err();
    assert!(matches!(unknown.kind(), ErrorKind::UnknownTopic { .. }), "{unknown}");
    let table = open::<u8>(&store);
    table.put(&1, &1).unwrap();
    for refused in [open::<u8>(&reader).put(&1, &2), open::<u8>(&reader).delete(&1)] {
        assert!(matches!(refused.unwrap_err().kind(), ErrorKind::ReadOnly { .. }));
    }
    store.delete_topic("t").unwrap();
    let [Err(error)] = &Vec::from_iter(table.range(..).take(2))[..] else { panic!() };
    assert!(matches!(error.kind(), ErrorKind::TopicDeleted { .. }), "{error}");
}

#[test]
fn a_row_may_be_as_large_as_the_topic_allows() {
    let config = TopicConfig::default().max_message_bytes(3 << 20);
    let table = Table::<u8, Vec<u8>>::open(&Store::in_memory().unwrap(), "t", Plain, config).unwrap();
    table.put(&1, &vec![1; 2 << 20]).unwrap();
    assert!(matches!(table.put(&1, &vec![2; 3 << 20]).unwrap_err().kind(), ErrorKind::RecordTooLarge { .. }));
    assert_eq!(table.get(&1).unwrap().unwrap().len(), 2 << 20);
}

#[test]
fn an_open_and_a_get_read_few_of_the_rows() {
    let disk = SimDisk::new(1);
    let options = manual(&clock()).disk(&disk);
    let open =
        |store: &Store| Table::<u32, Vec<u8>>::open(store, "t", Plain, TopicConfig::default()).unwrap();
    let store = options.clone().open("/s").unwrap();
    let table = open(&store);
    (0..400).for_each(|key| table.put(&key, &vec![7; 10_000]).unwrap());
    table.get(&0).unwrap();
    store.close().unwrap();
    // A read of all rows would fail at this one.
    let segment =
        disk.files().into_iter().find(|file| file.ends_with("t-0/00000000000000000000.log")).unwrap();
    disk.rot(segment, 2_000_000, 1).unwrap();
    let table = open(&options.open("/s").unwrap());
    assert!(table.get(&0).unwrap().is_some() && table.get(&399).unwrap().is_some());
    assert!(matches!(table.range(..).next().unwrap().unwrap_err().kind(), ErrorKind::Corrupt { .. }));
}

#[test]
fn a_recovery_takes_back_the_puts_and_deletions_that_it_drops() {
    let disk = SimDisk::new(1);
    let store = manual(&clock()).disk(&disk).journal(false).open("/s").unwrap();
    let config = TopicConfig::default().durability(Durability::PageCache);
    let table = Table::<u8, u32>::open(&store, "t", Plain, config).unwrap();
    table.put(&1, &1).unwrap();
    store.sync().unwrap();
    table.delete(&1).unwrap();
    table.put(&2, &2).unwrap();
    assert_eq!(keys(table.range(..)), [2]);
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    store.topic("t").unwrap().sync().unwrap_err();
    store.recover("t", 0).unwrap();
    (3..6).for_each(|key| table.put(&key, &0).unwrap());
    assert_eq!(keys(table.range(..)), [1, 3, 4, 5]);
}

#[test]
fn rows_that_are_forgotten_erased_or_expired_are_gone() {
    let options = || Store::options().disk(&SimDisk::in_memory());
    let vault = options().keyring(encryption::Key::from_bytes([1; 32])).open("/vault").unwrap();
    let subjects = SubjectKeys::open(&vault).unwrap();
    let store = options().keyring(subjects.clone()).open("/s").unwrap();
    let config = TopicConfig::default().encrypted().cleanup_policy(CleanupPolicy::COMPACT_DELETE);
    let table = Table::<String, u32>::open(&store, "t", Plain, config).unwrap();
    ["a", "b", "c", "d"].iter().for_each(|key| table.put(*key, &0).unwrap());
    assert_eq!(table.range(..).count(), 4);
    subjects.forget("b").unwrap();
    assert_eq!((table.get("b").unwrap(), table.range(..).count()), (None, 3));
    store.erase_records("t", |record| record.key() == Some(b"c")).unwrap();
    store.delete_records("t", 0, 1).unwrap();
    assert_eq!(keys(table.range(..)), ["d"]);
}

#[test]
fn an_iteration_misses_no_lasting_row_beside_writers_and_compactions() {
    let store = Store::in_memory().unwrap();
    let config = TopicConfig::default().segment_bytes(2_000).delete_retention(Duration::ZERO);
    let table = Table::<u32, u32>::open(&store, "t", Plain, config).unwrap();
    (0..20).for_each(|key| table.put(&(2 * key), &0).unwrap());
    let write = |round: u32| {
        let transaction = store.producer().unwrap().begin().unwrap();
        table.delete_in(&transaction, &(round % 20 * 2)).unwrap();
        table.put(&(round % 40), &round).unwrap();
        table.delete(&((round % 40) | 1)).unwrap();
        transaction.abort().unwrap();
        if round.is_multiple_of(8) {
            store.compact_now("t").unwrap();
        }
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (0..common::cases(200, 5_000)).for_each(write));
        common::in_parallel(2, |_| {
            while !writer.is_finished() {
                let even = keys(table.range(..)).into_iter().filter(|key| key % 2 == 0);
                assert_eq!(Vec::from_iter(even), Vec::from_iter((0..40).step_by(2)));
            }
        });
    });
}

#[test]
fn the_tombstones_of_an_empty_table_do_not_fill_its_store() {
    let clock = clock();
    let store = manual(&clock).disk(&SimDisk::new(1)).max_store_bytes(1 << 20).open("/s").unwrap();
    let config = TopicConfig::default().delete_retention(Duration::from_secs(60));
    let table = Table::<String, u32>::open(&store, "t", Plain, config).unwrap();
    // In five hours, the keys alone take three times the limit.
    for minute in 0..300 {
        let key = format!("{minute:010000}");
        table.put(&key, &0).unwrap();
        table.delete(&key).unwrap();
        clock.advance(Duration::from_secs(60));
        store.maintain().unwrap();
    }
}

#[test]
fn a_table_with_an_age_limit_loses_its_old_rows() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let clock = clock();
    let store = manual(&clock).disk(&SimDisk::new(1)).open("/s").unwrap();
    let sessions =
        Table::<i64, u32>::open(&store, "t", Plain, TopicConfig::default().retention(HOUR)).unwrap();
    sessions.put(&1, &0).unwrap();
    clock.advance(10 * HOUR);
    store.run_retention_now().unwrap();
    assert_eq!(sessions.get(&1).unwrap(), None);
}

#[test]
fn a_size_limit_that_would_delete_live_rows_is_refused() {
    for config in [TopicConfig::default().retention_bytes(2_000_000), TopicConfig::buffer_for("g", 1_000_000)]
    {
        let refusal = Table::<i64, u32>::open(&Store::in_memory().unwrap(), "t", Plain, config).unwrap_err();
        assert!(refusal.to_string().contains("replaced rows"), "{refusal}");
    }
}
