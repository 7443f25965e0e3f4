//! Joins by a foreign key, when one input record changes the rows of both tables several times.

use std::collections::BTreeMap;

use logstead::stream::{AppConfig, Builder};

use super::{run, send, store};

/// A change of the left row has its new value, and one of the right row says whether the row exists.
#[derive(Clone, Copy, Debug)]
enum Change {
    Left(Option<u64>),
    Right(bool),
}

/// The tens of a left value select the right row: none, the one that changes, or one that never exists.
const CHANGES: [Change; 9] = [
    Change::Left(None),
    Change::Left(Some(0)),
    Change::Left(Some(1)),
    Change::Left(Some(10)),
    Change::Left(Some(11)),
    Change::Left(Some(20)),
    Change::Left(Some(21)),
    Change::Right(false),
    Change::Right(true),
];
const STEPS: u32 = 3;

/// The first record of a case makes a joined row. The second one has the changes that the case's number selects.
fn changes(case: u64, is_first: bool) -> Vec<Change> {
    let change = |step| CHANGES[case as usize / CHANGES.len().pow(step) % CHANGES.len()];
    if is_first {
        vec![Change::Right(true), Change::Left(Some(10))]
    } else {
        (0..STEPS).map(change).collect()
    }
}

fn application() -> Builder {
    let app = Builder::new("app");
    let all = app.stream::<String, String>("in").flat_map_values(|case, record| {
        let case: u64 = case.parse().unwrap();
        changes(case, record == "first").into_iter().map(move |change| match change {
            Change::Left(value) => (case * 10, value.map(|value| case * 100 + value)),
            Change::Right(exists) => (case * 10 + 1, exists.then_some(0)),
        })
    });
    let all = all.map(|_, row| *row);
    let [left, right] = [0, 1].map(|side| all.filter(move |key, _| key % 10 == side).to_table());
    let select = |value: &u64| (value % 100 >= 10).then_some(value / 10);
    left.join_foreign(&right, select, |value, _| value % 100).named("inner");
    left.left_join_foreign(&right, select, |value, row| row.map_or(99, |_| value % 100)).named("left");
    app
}

#[test]
fn a_join_has_the_rows_of_a_plain_lookup_after_any_changes_by_one_record() {
    let cases = 0..CHANGES.len().pow(STEPS) as u64;
    let keys = Vec::from_iter(cases.clone().map(|case| case.to_string()));
    let records = Vec::from_iter(keys.iter().flat_map(|key| [(&key[..], "first", 0), (key, "second", 1)]));
    for (partitions, threads) in [(1, 1), (3, 2)] {
        let store = store(&[("in", partitions)]);
        send(&store, "in", &records);
        let running = run(application(), &store, AppConfig::default().threads(threads));
        let tables = ["inner", "left"].map(|name| {
            let rows = running.table::<u64, u64>(name).unwrap().rows().unwrap();
            BTreeMap::from_iter(rows.into_iter().map(|row| (row.key / 10, row.value)))
        });
        for case in cases.clone() {
            let (mut left, mut right) = (Some(10), true);
            for change in changes(case, false) {
                match change {
                    Change::Left(value) => left = value,
                    Change::Right(exists) => right = exists,
                }
            }
            let inner = left.filter(|value| value / 10 == 1 && right);
            let found = tables.each_ref().map(|rows| rows.get(&case).copied());
            assert_eq!(found, [inner, left.map(|_| inner.unwrap_or(99))], "{:?}", changes(case, false));
        }
    }
}
