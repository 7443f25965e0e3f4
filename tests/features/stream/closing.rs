//! Each window has one final result, with all its records, whichever task has it.

use std::collections::BTreeMap;

use logstead::stream::{
    Builder, Hopping, JoinWithin, Session, Sliding, Table, TestDriver, TimeWindows, Tumbling, Windowed,
};

use super::{once, run, send, store, values};
use crate::common::{Random, cases, seed};

const SIZE: i64 = 10;
const KINDS: [&str; 4] = ["tumbling", "hopping", "sliding", "session"];

/// Writes the final counts of the values of `in` to `out`, with the window in the key.
fn finals(app: &Builder, kind: &'static str, suppresses: bool) {
    let groups = app.stream::<String, String>("in").group_by(|_, value| value.clone());
    let size = SIZE.unsigned_abs();
    let counts: Table<'_, Windowed<String>, u64> = if kind == "session" {
        let sessions = groups.by_session(Session::of_ms(size).grace_ms(0));
        if suppresses { sessions.count() } else { sessions.emit_on_window_close().count() }
    } else {
        let windows = match kind {
            "tumbling" => groups.windowed_by(Tumbling::of_ms(size).grace_ms(0)),
            "hopping" => groups.windowed_by(Hopping::of_ms(size).every_ms(size / 2).grace_ms(0)),
            _ => groups.windowed_by(Sliding::of_ms(size).grace_ms(0)),
        };
        if suppresses { windows.count() } else { windows.emit_on_window_close().count() }
    };
    let counts = if suppresses { counts.suppress_until_window_closes() } else { counts };
    let show = move |window: &Windowed<String>, count: &u64| {
        (format!("{kind} {suppresses} {} {}..{}", window.key, window.start, window.end), count.to_string())
    };
    counts.to_stream().flatten().map(show).to("out");
}

/// The final results of one kind of windows in the test driver, after a last record that closes them all.
fn driven(kind: &'static str, suppresses: bool, input: &[(&str, i64)]) -> Vec<String> {
    let app = Builder::new("app");
    finals(&app, kind, suppresses);
    let mut driver = TestDriver::new(app).unwrap();
    for (value, time) in input.iter().chain(&[("end", 1_000_000)]) {
        driver.push("in", String::new(), (*value).to_owned(), *time).unwrap();
    }
    let results = driver.read::<String, String>("out").unwrap();
    results
        .iter()
        .map(|result| format!("{}: {}", result.key.splitn(3, ' ').last().unwrap(), result.value))
        .collect()
}

#[test]
fn a_sliding_window_is_open_during_its_last_millisecond() {
    for suppresses in [false, true] {
        assert_eq!(driven("sliding", suppresses, &[("a", 40), ("a", 40)]), ["a 30..40: 2"]);
    }
}

#[test]
fn a_session_goes_on_after_exactly_one_gap_whatever_other_keys_do() {
    for suppresses in [false, true] {
        let results = driven("session", suppresses, &[("a", 40), ("b", 50), ("a", 50)]);
        assert_eq!(results, ["a 40..50: 2", "b 50..50: 1"]);
    }
}

#[test]
fn a_window_is_emitted_after_a_pause_that_is_longer_than_its_retention() {
    assert_eq!(driven("tumbling", false, &[("a", 1), ("a", 500)]), ["a 0..10: 1", "a 500..510: 1"]);
}

#[test]
fn a_join_finds_partners_in_the_last_millisecond() {
    let app = Builder::new("app");
    let (left, right) = (app.stream::<String, u8>("left"), app.stream::<String, u8>("right"));
    left.join(&right, JoinWithin::of_ms(0).grace_ms(0), |a, b| a + b).to("out");
    let mut driver = TestDriver::new(app).unwrap();
    driver.push("left", "a".to_owned(), 1_u8, 5).unwrap();
    driver.push("right", "a".to_owned(), 2_u8, 5).unwrap();
    assert_eq!(driver.read::<String, u8>("out").unwrap()[0].value, 3);
}

#[test]
fn a_task_without_new_records_emits_what_it_holds_when_the_others_go_on() {
    let store = store(&[("in", 4), ("others", 4), ("out", 1)]);
    let busy = "a";
    let partition = |key: &str| store.topic("in").unwrap().partition_for_key(key);
    let quiet = ["b", "c", "d", "e", "f"].into_iter().find(|key| partition(key) != partition(busy)).unwrap();
    let app = || {
        let app = Builder::new("app");
        finals(&app, "tumbling", true);
        let records = app.stream::<String, String>("in");
        records
            .to_table()
            .suppress_for_ms(100, 10)
            .to_stream()
            .map_values(|_, _| "latest".to_owned())
            .to("out");
        let others = app.stream::<String, String>("others");
        records.left_join(&others, JoinWithin::of_ms(200).grace_ms(0), |_, _| "alone".to_owned()).to("out");
        app
    };
    send(&store, "in", &[(quiet, quiet, 1)]);
    for (time, results) in [(100, 0), (101, 1), (201, 1), (202, 2)] {
        send(&store, "in", &[(busy, busy, time)]);
        run(app(), &store, once().threads(2)).stop().unwrap();
        let out = values(&store, "out");
        assert_eq!(out[&format!("tumbling true {quiet} 0..10")], ["1"]);
        assert_eq!(out.get(quiet).cloned().unwrap_or_default(), ["latest", "alone"][..results]);
    }
}

/// The first and the last millisecond of the windows of a key with records at these times.
fn windows(kind: &str, times: &[i64]) -> Vec<(i64, i64)> {
    let every =
        |step: i64| (0..times[times.len() - 1] / step + 1).map(move |n| (n * step, n * step + SIZE - 1));
    match kind {
        "tumbling" => every(SIZE).collect(),
        "hopping" => every(SIZE / 2).collect(),
        "sliding" => {
            times.iter().flat_map(|time| [(time - SIZE, *time), (time + 1, time + 1 + SIZE)]).collect()
        }
        _ => times.chunk_by(|a, b| b - a <= SIZE).map(|times| (times[0], times[times.len() - 1])).collect(),
    }
}

#[test]
fn final_results_are_those_of_a_plain_loop_with_any_partitions_and_threads() {
    for seed in (seed()..).take(cases(1, 40)) {
        let (mut random, mut time) = (Random(seed), 100);
        let record = |_| {
            time += [0, 0, 1, 1, SIZE - 1, SIZE, SIZE, SIZE + 1, 5 * SIZE][random.below(9) as usize];
            ("", ["a", "a", "a", "b", "b", "c", "d"][random.below(7) as usize], time)
        };
        let input: Vec<_> = (0..cases(60, 200)).map(record).collect();
        let mut expected = BTreeMap::new();
        for (kind, key) in KINDS.into_iter().flat_map(|kind| ["a", "b", "c", "d"].map(|key| (kind, key))) {
            let times: Vec<i64> =
                input.iter().filter(|record| record.1 == key).map(|record| record.2).collect();
            for (start, last) in if times.is_empty() { Vec::new() } else { windows(kind, &times) } {
                let count = times.iter().filter(|time| (start..=last).contains(time)).count();
                let end = last + i64::from(matches!(kind, "tumbling" | "hopping"));
                for suppresses in [false, true].into_iter().filter(|_| count > 0) {
                    expected
                        .insert(format!("{kind} {suppresses} {key} {start}..{end}"), vec![count.to_string()]);
                }
            }
        }
        for (partitions, threads) in [(1, 1), (4, 1), (3, 2)] {
            let store = store(&[("in", partitions), ("out", 1)]);
            for part in input.chunks(cases(60, 70)).chain([&[("", "end", 1_000_000)][..]]) {
                send(&store, "in", part);
                let app = Builder::new("app");
                KINDS
                    .into_iter()
                    .for_each(|kind| [false, true].into_iter().for_each(|how| finals(&app, kind, how)));
                assert_eq!(run(app, &store, once().threads(threads)).skipped(), 0);
            }
            let out = values(&store, "out");
            let wrong = |key: &&String| out.get(*key) != expected.get(*key);
            let wrong: Vec<_> =
                out.keys().chain(expected.keys()).filter(wrong).map(|key| (key, out.get(key))).collect();
            assert_eq!(wrong, [], "LOGSTEAD_SEED={seed}, {partitions} partitions");
        }
    }
}

#[test]
fn windows_are_read_from_a_topic_as_they_were_written() {
    let mut random = Random(seed());
    for kind in KINDS {
        let (app, size) = (Builder::new("app"), SIZE.unsigned_abs());
        let groups = app.stream::<String, ()>("in").group_by_key();
        let windows: Option<TimeWindows> = match kind {
            "tumbling" => Some(Tumbling::of_ms(size).grace_ms(0).into()),
            "hopping" => Some(Hopping::of_ms(size).every_ms(size / 2).grace_ms(0).into()),
            "sliding" => Some(Sliding::of_ms(size).grace_ms(0).into()),
            _ => None,
        };
        let (counts, read) = match windows {
            Some(windows) => (groups.windowed_by(windows).count(), app.stream_of_windows("between", windows)),
            None => (
                groups.by_session(Session::of_ms(size).grace_ms(0)).count(),
                app.stream_of_sessions("between"),
            ),
        };
        let written = counts.to_stream();
        written.to("between");
        for (stream, topic) in [(written, "written"), (read, "read")] {
            stream.map_values(|window, count| format!("{window:?} {count:?}")).to(topic);
        }
        let mut driver = TestDriver::new(app).unwrap();
        for step in 0..20 {
            driver.push("in", random.below(3).to_string(), (), 100 + 4 * step).unwrap();
        }
        let [written, read] = ["written", "read"].map(|topic| {
            Vec::from_iter(driver.read::<(), String>(topic).unwrap().into_iter().map(|record| record.value))
        });
        assert!(written.len() >= 20);
        assert_eq!(read, written, "{kind}");
    }
}

#[test]
fn windows_find_their_partners_with_any_number_of_partitions() {
    let results = |partitions| {
        let store = store(&[("in", partitions), ("between", partitions), ("out", 1)]);
        let keys = Vec::from_iter((0..12).map(|key| key.to_string()));
        send(&store, "in", &Vec::from_iter(keys.iter().map(|key| (key.as_str(), "v", 1))));
        let (app, windows) = (Builder::new("app"), Tumbling::of_ms(10).grace_ms(0));
        let input = app.stream::<String, String>("in");
        let counts = input.group_by_key().windowed_by(windows).count();
        counts.to_stream().to("between");
        let (read, by_hand) = (
            app.stream_of_windows::<String, u64>("between", windows),
            input.select_key(|key, _| Windowed::new(key.clone(), 0, 10)),
        );
        let all = input.count_by(|_, _| 1_u64);
        let joins = [
            read.join_table(&counts, |_, _| Some(0_u8)),
            by_hand.join(&read, JoinWithin::of_ms(5).grace_ms(0), |_, _| Some(1)),
            by_hand.to_table().join(&counts, |_, _| 2).to_stream(),
            counts.join_foreign(&all, |count| *count, |_, _| 3).to_stream(),
        ];
        for joined in joins {
            joined.flatten().map(|window, join| (format!("{join} {}", window.key), String::new())).to("out");
        }
        run(app, &store, once()).stop().unwrap();
        values(&store, "out").len()
    };
    assert_eq!([1, 4].map(results), [4 * 12; 2]);
}

#[test]
fn a_table_is_built_again_if_its_input_is_read_with_other_windows() {
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("k\0\0\0\0\0\0\0\0", "v", 1)]);
    for size in [10, 20] {
        let app = Builder::new("app");
        app.stream_of_windows::<String, String>("in", Tumbling::of_ms(size).grace_ms(0))
            .to_table()
            .named("t");
        let rows = run(app, &store, once()).table::<Windowed<String>, String>("t").unwrap().rows().unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.key.end.unsigned_abs())), [size]);
    }
}
