//! Results over all keys: totals, windows without a key, and the best rows of a window.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use logstead::encryption::Key;
use logstead::stream::{AppConfig, Builder, Hopping, Ranking, Session, TestDriver, Tumbling, Windowed};
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Store, TopicConfig};

use super::{DIR, run, send};
use crate::common::{Random, cases, seed};

/// Sums can fall, and a sum of 0 deletes its row.
fn scores(count: usize) -> Builder {
    let app = Builder::new("app");
    let points = app.stream::<String, String>("in").filter_map_values(|_, text| text.parse::<i64>().ok());
    let hopping = Hopping::of_ms(100).every_ms(50).grace_ms(0);
    let sums = points
        .group_by_key()
        .windowed_by(hopping)
        .retention(Duration::from_secs(1_000))
        .reduce(|sum, more| sum + more);
    sums.named("sums").filter(|_, sum| *sum != 0).top(count, |_, sum| *sum).named("top");
    points.group_all().count().named("total");
    points
        .group_all()
        .windowed_by(Tumbling::of_ms(100).grace_ms(0))
        .retention(Duration::from_secs(1_000))
        .count()
        .named("by-window");
    app
}

#[test]
fn rankings_and_totals_are_those_of_a_plain_loop_after_restarts_and_with_another_length() {
    for case in 0..cases(2, 40) as u64 {
        let mut random = Random(seed() + case);
        let options = Store::options().disk(&SimDisk::new(1)).keyring(Key::from_bytes([7; 32]));
        let store = options.open(DIR).unwrap();
        let config = TopicConfig::keep_all().partitions(3);
        store
            .create_topic(
                "in",
                crate::common::plain_by_default(if case % 2 == 0 { config } else { config.encrypted() }),
            )
            .unwrap();
        let (mut sums, mut by_window) = (BTreeMap::<i64, BTreeMap<String, i64>>::new(), BTreeMap::new());
        let mut time = 0;
        for count in [3, 3, 1, 1, 9] {
            let mut records = vec![("a".to_owned(), "no number".to_owned(), time)];
            for _ in 0..60 {
                time += random.below(5) as i64;
                let (key, points) = (random.below(6).to_string(), random.below(7) as i64 - 3);
                for start in (0..=time).step_by(50).filter(|start| time < start + 100) {
                    *sums.entry(start).or_default().entry(key.clone()).or_default() += points;
                }
                *by_window.entry(time / 100 * 100).or_default() += 1;
                records.push((key, points.to_string(), time));
            }
            send(
                &store,
                "in",
                &records.iter().map(|(key, value, time)| (&key[..], &value[..], *time)).collect::<Vec<_>>(),
            );

            let running =
                run(scores(count), &store, AppConfig::default().threads(1 + random.below(2) as usize));
            let expected = sums.iter().filter_map(|(start, sums)| {
                let mut rows: Vec<_> = sums.clone().into_iter().filter(|(_, sum)| *sum != 0).collect();
                rows.sort_by_key(|(_, sum)| Reverse(*sum));
                rows.truncate(count);
                (!rows.is_empty()).then_some((*start, rows))
            });
            let top =
                running.table::<Windowed<()>, Ranking<String, i64>>("top").unwrap().windows(..).unwrap();
            let top: Vec<_> = top.into_iter().map(|row| (row.key.start, row.value.rows)).collect();
            assert_eq!(top, expected.collect::<Vec<_>>(), "LOGSTEAD_SEED={}, case {case}", seed());
            let counts = running.table::<Windowed<()>, u64>("by-window").unwrap().windows(..).unwrap();
            assert_eq!(
                counts.iter().map(|row| (row.key.start, row.value)).collect::<BTreeMap<_, _>>(),
                by_window
            );
            assert_eq!(
                running.table::<(), u64>("total").unwrap().get(&()).unwrap(),
                Some(by_window.values().sum())
            );
            assert_eq!(running.skipped(), 0);
            running.stop().unwrap();
        }
    }
}

#[test]
fn an_encrypted_ranking_has_each_key_once_after_its_length_has_changed() {
    let options = Store::options().disk(&SimDisk::new(1)).keyring(Key::from_bytes([7; 32]));
    let store = options.open(DIR).unwrap();
    store.create_topic("in", TopicConfig::keep_all().encrypted()).unwrap();
    send(&store, "in", &[("a", "1", 0), ("b", "2", 1)]);
    for count in [1, 9, 9] {
        let running = run(scores(count), &store, AppConfig::default());
        let top = running.table::<Windowed<()>, Ranking<String, i64>>("top").unwrap().windows(..).unwrap();
        assert_eq!(top[0].value.rows, [("b".to_owned(), 2), ("a".to_owned(), 1)][..count.min(2)]);
        running.stop().unwrap();
    }
}

#[test]
fn a_suppressed_ranking_is_emitted_once_when_its_window_closes() {
    let app = Builder::new("app");
    let counts =
        app.stream::<String, ()>("in").group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(0)).count();
    counts.top(1, |_, count| *count).suppress_until_window_closes().to_stream().to("out");
    let mut driver = TestDriver::new(app).unwrap();
    for (key, time) in [("a", 0), ("b", 1), ("b", 9), ("a", 10), ("c", 9), ("c", 500)] {
        driver.push("in", key.to_owned(), (), time).unwrap();
    }
    let results = driver.read::<Windowed<()>, Ranking<String, u64>>("out").unwrap();
    let results: Vec<_> = results.into_iter().map(|result| (result.key.start, result.value.rows)).collect();
    assert_eq!(results, [(0, vec![("b".to_owned(), 2)]), (10, vec![("a".to_owned(), 1)])]);
}

#[test]
fn a_ranking_of_sessions_or_of_no_rows_is_refused() {
    for (is_of_sessions, words) in [(true, "tumbling or hopping"), (false, "0 rows")] {
        let app = Builder::new("app");
        let grouped = app.stream::<String, ()>("in").group_by_key();
        match is_of_sessions {
            true => grouped.by_session(Session::of_ms(5).grace_ms(0)).count().top(1, |_, count| *count),
            false => grouped.windowed_by(Tumbling::of_ms(5).grace_ms(0)).count().top(0, |_, count| *count),
        };
        let error = TestDriver::new(app).map(drop).unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::InvalidTopology { why, .. } if why.contains(words)),
            "{error}"
        );
    }
}
