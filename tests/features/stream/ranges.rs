//! Ranges of a table are those of a sorted map, with every kind of key.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use logstead::Record;
use logstead::stream::{AppConfig, Builder, Hopping, Serde, Session, TestDriver, Tumbling, Windowed};

use super::{run, store};
use crate::common::{Random, seed};

fn compare<K: Serde + Ord + Clone + Debug>(key: impl Fn(u64) -> K) {
    let mut random = Random(seed());
    let keys: BTreeSet<K> = (0..40).map(|_| key(random.below(60))).collect();
    let store = store(&[("in", 3)]);
    let producer = store.producer().unwrap();
    for key in &keys {
        let mut bytes = Vec::new();
        key.encode(&mut bytes);
        producer.send(Record::to("in").key(&bytes).value("v")).unwrap();
    }
    producer.flush().unwrap();
    let app = Builder::new("app");
    app.table::<K, String>("in").named("rows");
    let running = run(app, &store, AppConfig::default());
    let table = running.table::<K, String>("rows").unwrap();
    for _ in 0..200 {
        let mut bound = || match random.below(5) {
            0 => Bound::Unbounded,
            1 | 2 => Bound::Included(key(random.below(60))),
            _ => Bound::Excluded(key(random.below(60))),
        };
        let (range, limit) = ((bound(), bound()), [0, 1, 5, usize::MAX][random.below(4) as usize]);
        let found: Vec<K> =
            table.range(range.clone(), limit).unwrap().into_iter().map(|row| row.key).collect();
        let expected: Vec<K> = keys.iter().filter(|key| range.contains(key)).take(limit).cloned().collect();
        assert_eq!(found, expected, "{range:?}, {limit}");
    }
}

#[test]
fn a_range_has_the_first_keys_of_all_partitions_in_their_order() {
    compare(|n| n.to_string());
    compare(|n| n * 100);
    compare(|n| n as i64 - 30);
    compare(|n| (n as u8 % 12, n as i8 / 12 - 2));
}

#[test]
fn windows_are_found_by_their_start_and_by_their_key() {
    let app = Builder::new("app");
    let grouped = app.stream::<String, ()>("in").group_by_key();
    let retention = Duration::from_millis(40);
    grouped.windowed_by(Tumbling::of_ms(10).grace_ms(0)).retention(retention).count().named("tumbling");
    grouped.by_session(Session::of_ms(1).grace_ms(0)).retention(retention).count().named("sessions");
    let mut driver = TestDriver::new(app).unwrap();
    for (key, time) in [("a", 0), ("b", 10), ("a", 20), ("b", 30), ("a", 40)] {
        driver.push("in", key.to_owned(), (), time).unwrap();
    }
    for name in ["tumbling", "sessions"] {
        let table = driver.table::<Windowed<String>, u64>(name).unwrap();
        let starts = |range: (Bound<i64>, Bound<i64>)| -> Vec<i64> {
            table.windows(range).unwrap().iter().map(|row| row.key.start).collect()
        };
        // The first window has expired.
        assert_eq!(starts((Bound::Included(-5), Bound::Unbounded)), [10, 20, 30, 40], "{name}");
        assert_eq!(starts((Bound::Excluded(10), Bound::Excluded(40))), [20, 30], "{name}");
        let of_a = |start| Windowed::new("a".to_owned(), start, start);
        let rows = table.range(of_a(0)..of_a(i64::MAX), 10).unwrap();
        assert_eq!(rows.iter().map(|row| row.key.start).collect::<Vec<_>>(), [20, 40], "{name}");
    }
}

#[test]
fn a_range_of_final_results_is_in_the_order_of_the_keys_and_not_of_their_bytes() {
    const MINUTE: i64 = 60_000;
    let app = Builder::new("app");
    let hopping = Hopping::of_minutes(2).every_minutes(1).grace_ms(0);
    let counts = app.stream::<i64, ()>("in").group_by_key().windowed_by(hopping).count();
    counts.suppress_until_window_closes().named("closed");
    let mut driver = TestDriver::new(app).unwrap();
    for (key, minute) in [(1_i64, 1), (-1, 1), (0, 3)] {
        driver.push("in", key, (), minute * MINUTE).unwrap();
    }
    let rows = driver.table::<Windowed<i64>, u64>("closed").unwrap().range(.., 3).unwrap();
    let found = Vec::from_iter(rows.iter().map(|row| (row.key.key, row.key.start)));
    assert_eq!(found, [(-1, 0), (-1, MINUTE), (1, 0)]);
}

#[test]
fn a_join_finds_a_session_by_both_its_ends_until_it_expires() {
    let app = Builder::new("app");
    let sessions =
        app.stream::<u64, ()>("in").group_by_key().by_session(Session::of_ms(5).grace_ms(0)).count();
    let asked = app.stream::<i64, i64>("ask").select_key(|start, end| Windowed::new(7_u64, *start, *end));
    asked.join_table(&sessions, |_, count| *count).select_key(|session, _| session.start).to("found");
    let mut driver = TestDriver::new(app).unwrap();
    let mut found_after = |time, (start, end): (i64, i64)| {
        driver.push("in", 7_u64, (), time).unwrap();
        driver.push("ask", start, end, time).unwrap();
        driver.read::<i64, u64>("found").unwrap().pop().map(|found| found.value)
    };
    assert_eq!(found_after(10, (10, 10)), Some(1));
    assert_eq!(found_after(12, (10, 10)), None, "the session has become longer");
    assert_eq!(found_after(13, (10, 13)), Some(3));
    assert_eq!(found_after(100, (10, 13)), None);
}
