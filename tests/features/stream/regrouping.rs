//! The result of a grouped table describes its current rows, however these were computed.

use std::time::Duration;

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
    for seed in (seed()..).take(crate::common::fewer(cases(3, 50))) {
        let app = Builder::new("app");
        let groups = app.stream::<u64, ()>("in").group_by_key();
        let tumbling = groups.windowed_by(Tumbling::of_ms(10).grace_ms(5)).retention(Duration::from_secs(10));
        total(groups.aggregate(|| 5_u64, |_, (), sum| sum + 2), "aggregate");
        total(groups.count().suppress_for_ms(10, 2), "limited");
        total(tumbling.count(), "tumbling");
        total(tumbling.count().suppress_until_window_closes(), "final");
        total(
            groups.windowed_by(Sliding::of_ms(10).grace_ms(5)).retention(Duration::from_secs(10)).count(),
            "sliding",
        );
        total(
            groups.by_session(Session::of_ms(3).grace_ms(5)).retention(Duration::from_secs(10)).count(),
            "sessions",
        );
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

#[test]
fn a_join_has_the_rows_that_its_tables_have_emitted() {
    type Side = for<'b> fn(&Table<'b, u64, u64>) -> Table<'b, u64, u64>;
    let sides: [Side; 4] = [
        |table| table.clone(),
        |table| table.filter(|_, value| value % 3 > 0),
        |table| table.map_values(|_, value| value * 10).to_stream().to_table(),
        |table| table.suppress_for_ms(5, 2),
    ];
    let mut random = Random(seed());
    for case in 0..32 {
        let app = Builder::new("app");
        let tables = ["0", "1"].map(|topic| app.table::<u64, u64>(topic));
        let (left, right) = (sides[case % 4](&tables[0]), sides[case / 4 % 4](&tables[case / 16]));
        left.to_stream().to_table().named("left");
        right.to_stream().to_table().named("right");
        total(left.join(&right, |a, b| a * 100 + b), "inner");
        total(left.outer_join(&right, |a, b| a.unwrap_or(&0) * 100 + b.unwrap_or(&0)), "outer");
        let mut driver = TestDriver::new(app).unwrap();
        for time in 0..40 {
            let value = Some(random.below(6)).filter(|value| *value > 0);
            driver.push(&random.below(2).to_string(), random.below(3), value, time).unwrap();
            for key in 0..3 {
                let row = |name| driver.table::<u64, u64>(name).unwrap().get(&key).unwrap();
                let (a, b) = (row("left"), row("right"));
                let sum = a.unwrap_or(0) * 100 + b.unwrap_or(0);
                assert_eq!(
                    [row("inner"), row("outer")],
                    [a.and(b), a.or(b)].map(|any| any.map(|_| sum)),
                    "{case}"
                );
            }
            ["inner", "outer"].iter().for_each(|name| check::<u64>(&driver, name));
        }
    }
}

#[test]
fn final_results_of_windows_are_joined_once_however_late_one_side_closes() {
    for (on_close, delay) in [(false, 0), (false, 20), (true, 0), (true, 20)] {
        let app = Builder::new("app");
        let [early, late] = ["early", "late"].map(|topic| {
            let windows =
                app.stream::<u64, ()>(topic).group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(0));
            if on_close {
                windows.emit_on_window_close().count()
            } else {
                windows.count().suppress_until_window_closes()
            }
        });
        let joined = early.join(&late, |a, b| a + b);
        joined.to_stream().select_key(|window, _| window.start).to("out");
        let asked =
            app.stream::<i64, ()>("ask").select_key(|start, _| Windowed::new(7_u64, *start, start + 10));
        asked.join_table(&joined, |(), sum| *sum).select_key(|window, _| window.start).to("kept");
        let mut driver = TestDriver::new(app).unwrap();
        for window in 0..=100 + delay {
            driver.push("early", 7_u64, (), window * 10).unwrap();
            if window >= delay {
                driver.push("late", 7_u64, (), (window - delay) * 10).unwrap();
            }
        }
        [0_i64, 990].into_iter().for_each(|start| driver.push("ask", start, (), 1_000).unwrap());
        let mut read = |topic| {
            Vec::from_iter(
                driver.read::<i64, u64>(topic).unwrap().iter().map(|record| (record.key, record.value)),
            )
        };
        assert_eq!(read("out"), Vec::from_iter((0..100).map(|window| (window * 10, 2))));
        assert_eq!(read("kept"), [(990, 2)], "old windows leave the state of the join");
    }
}
