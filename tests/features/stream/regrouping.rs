//! The result of a grouped table describes its current rows, however these were computed.

use logstead::stream::{Builder, Session, Sliding, Stored, Table, TestDriver, Tumbling, Windowed};

use crate::common::{Random, cases, seed};

/// Names a table, and keeps the number of its rows and their sum in the table `<name>-total`.
fn total<K: Stored>(table: Table<'_, K, u64>, name: &str) {
    let all = table.named(name).group_by(|_, value| ((), *value as i64));
    let (add, remove) =
        (|value: &i64, (n, sum)| (n + 1, sum + value), |value: &i64, (n, sum)| (n - 1, sum - value));
    all.aggregate(|| (0_i64, 0_i64), add, remove).named(&format!("{name}-total"));
}

fn check<K: Stored>(driver: &TestDriver, name: &str) {
    let rows = driver.table::<K, u64>(name).unwrap().rows().unwrap();
    let total = driver.table::<(), (i64, i64)>(&format!("{name}-total")).unwrap().get(&()).unwrap();
    let expected = (rows.len() as i64, rows.iter().map(|row| row.value as i64).sum());
    assert_eq!(total.unwrap_or_default(), expected, "{name}");
}

#[test]
fn a_new_row_of_a_count_removes_nothing_from_its_group() {
    let app = Builder::new("app");
    let counts = app.stream::<String, ()>("in").group_by_key().count();
    counts.group_by(|_, count| ((), *count)).count().named("keys");
    let mut driver = TestDriver::new(app).unwrap();
    for key in ["a", "b", "c", "a"] {
        driver.push("in", key.to_owned(), (), 0).unwrap();
    }
    assert_eq!(driver.table::<(), u64>("keys").unwrap().get(&()).unwrap(), Some(3));
}

#[test]
fn a_total_is_that_of_the_rows_after_each_kind_of_table() {
    for seed in (seed()..).take(cases(3, 50)) {
        let app = Builder::new("app");
        let groups = app.stream::<u64, ()>("in").group_by_key();
        let tumbling = groups.windowed_by(Tumbling::of_ms(10).grace_ms(5)).retention_ms(10_000);
        total(groups.aggregate(|| 5_u64, |_, (), sum| sum + 2), "aggregate");
        total(groups.count().suppress_for_ms(10, 2), "limited");
        total(tumbling.count(), "tumbling");
        total(tumbling.count().suppress_until_window_closes(), "final");
        total(groups.windowed_by(Sliding::of_ms(10).grace_ms(5)).retention_ms(10_000).count(), "sliding");
        total(groups.by_session(Session::of_ms(3).grace_ms(5)).retention_ms(10_000).count(), "sessions");
        let (mut driver, mut random) = (TestDriver::new(app).unwrap(), Random(seed));
        for time in 0..80 {
            driver.push("in", random.below(4), (), time + random.below(4) as i64).unwrap();
            ["aggregate", "limited"].iter().for_each(|name| check::<u64>(&driver, name));
            for name in ["tumbling", "final", "sliding", "sessions"] {
                check::<Windowed<u64>>(&driver, name);
            }
        }
    }
}
