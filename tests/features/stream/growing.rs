//! A window that has closed before a growth stays closed, and later windows follow the time of their own partition.

use std::collections::BTreeMap;

use logstead::stream::{
    Builder, Hopping, JoinWithin, RunningApp, Session, Sliding, Stream, Table, Tumbling, Windowed,
};
use logstead::{Record, Store, TopicConfig};

use super::{DIR, caught_up, old, once, run, store, values};
use crate::common::{Random, cases, fewer, in_parallel, sample, seed, telling};

type Steps = fn(&Stream<'_, String, String>);

fn emit(counts: &Table<'_, Windowed<String>, u64>) {
    let changes = counts.to_stream();
    changes
        .map(|window, count| (window.key.clone(), format!("{}..{}: {count:?}", window.start, window.end)))
        .to("out");
}

const TUMBLING: Steps =
    |input| emit(&input.group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(0)).count());

const KINDS: [(&str, Steps); 8] = [
    ("tumbling", TUMBLING),
    ("hopping", |input| {
        emit(&input.group_by_key().windowed_by(Hopping::of_ms(20).every_ms(5).grace_ms(3)).count())
    }),
    ("sliding", |input| emit(&input.group_by_key().windowed_by(Sliding::of_ms(10).grace_ms(0)).count())),
    ("sessions", |input| emit(&input.group_by_key().by_session(Session::of_ms(10).grace_ms(0)).count())),
    ("join", |input| {
        input.join(input, JoinWithin::of_ms(10).grace_ms(0), |one, other| format!("{one} {other}")).to("out")
    }),
    ("left join", |input| {
        input
            .left_join(input, JoinWithin::of_ms(10).grace_ms(0), |one, other| format!("{one} {other:?}"))
            .to("out");
    }),
    ("on close, beside other windows", |input| {
        emit(
            &input.group_by_key().windowed_by(Tumbling::of_ms(20).grace_ms(0)).emit_on_window_close().count(),
        );
        TUMBLING(input);
    }),
    ("suppressed, beside other windows", |input| {
        emit(
            &input
                .group_by_key()
                .windowed_by(Tumbling::of_ms(20).grace_ms(0))
                .count()
                .suppress_until_window_closes(),
        );
        TUMBLING(input);
    }),
];

fn start(steps: Steps, store: &Store, threads: usize) -> RunningApp {
    let app = Builder::new("app");
    steps(&app.stream("in"));
    run(app, store, once().threads(threads))
}

fn grow(store: &Store, partitions: u32) {
    store.update_topic("in", TopicConfig::default().partitions(partitions)).unwrap();
}

/// Returns the keys whose hashes choose this one of two partitions.
fn keys_of(partition: i32) -> Vec<String> {
    let topic = store(&[("in", 2)]).topic("in").unwrap();
    (0..20)
        .map(|number| format!("k{number}"))
        .filter(|key| topic.partition_for_key(key) == partition)
        .collect()
}

/// Sends a record for each key, to the partition of its hash unless one is given.
fn send(store: &Store, keys: &[String], partition: Option<i32>, time: i64) {
    let value = time.to_string();
    let records = keys.iter().map(|key| {
        let record = Record::to("in").key(key).value(&value).timestamp_ms(time);
        partition.map_or(record, |partition| record.partition(partition))
    });
    store.producer().unwrap().send_all(records).unwrap();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Story {
    /// The windows close before the growth.
    ClosedBefore,
    /// The application is stopped during the growth.
    Stopped,
    /// The application starts for the first time after the growth.
    StartedLater,
    /// The keys have open windows during the growth, and keep sending. No record is late.
    StillOpen,
}

/// Returns the results and the number of late records. Partition 0 is far ahead of partition 1.
fn results(
    steps: Steps,
    story: Story,
    is_by_hash: bool,
    partitions: u32,
) -> (BTreeMap<String, Vec<String>>, u64) {
    let store = store(&[("in", 2), ("out", 1)]);
    let ahead = keys_of(if is_by_hash { 0 } else { 1 });
    let behind = keys_of(if is_by_hash { 1 } else { 0 });
    // Its hash chooses partition 0 of two, three and four.
    let twelve = super::store(&[("in", 12)]).topic("in").unwrap();
    let busy = [(0..).map(|n| format!("busy{n}")).find(|key| twelve.partition_for_key(key) == 0).unwrap()];
    let chosen = |partition| if is_by_hash { None } else { Some(partition) };
    let send_moved = |time| {
        for (number, key) in (0..).zip(&ahead) {
            let moved_to = if partitions == 2 { 0 } else { number % partitions as i32 };
            send(&store, std::slice::from_ref(key), chosen(moved_to), time);
        }
    };
    let threads = partitions as usize - 1;

    send(&store, &behind, chosen(1), 25);
    send(&store, &ahead, chosen(0), 55);
    send(&store, &ahead, chosen(0), 56);
    if story != Story::StillOpen {
        send(&store, &busy, None, 300);
    }
    let mut running = None;
    if story != Story::StartedLater {
        running = Some(start(steps, &store, threads));
    }
    if story == Story::Stopped {
        running.take().unwrap().stop().unwrap();
    }
    grow(&store, partitions);
    let mut running = running.unwrap_or_else(|| start(steps, &store, threads));
    send(&store, &behind, chosen(1), 26);
    caught_up(&running);
    for time in [57, 58] {
        send_moved(time);
        caught_up(&running);
    }
    if story == Story::StillOpen {
        running.stop().unwrap();
        running = start(steps, &store, threads);
        send_moved(155);
        caught_up(&running);
        send(&store, &busy, None, 300);
        caught_up(&running);
    }
    let late = running.dropped().late;
    running.stop().unwrap();
    (values(&store, "out"), late)
}

#[test]
fn late_records_of_keys_that_a_growth_has_moved_have_the_results_that_they_have_without_it() {
    let mut cases = Vec::new();
    for kind in KINDS {
        for story in [Story::ClosedBefore, Story::Stopped, Story::StartedLater, Story::StillOpen] {
            cases.extend([(kind, story, true), (kind, story, false)]);
        }
    }
    let cases = sample(cases, 3);
    in_parallel(cases.len(), |number| {
        let ((name, steps), story, is_by_hash) = cases[number];
        let expected = results(steps, story, is_by_hash, 2);
        for partitions in [3, 4] {
            let which = || format!("{name}, {story:?}, by hash: {is_by_hash}, {partitions} partitions");
            telling(which, || assert_eq!(results(steps, story, is_by_hash, partitions), expected));
        }
    });
}

#[test]
fn a_partition_that_lags_loses_no_record_for_a_window_that_no_former_task_can_have_had() {
    let store = store(&[("in", 2), ("out", 1)]);
    let ahead = keys_of(0);
    send(&store, &ahead, None, 55);
    send(&store, &ahead[..1], None, 300);
    let running = start(TUMBLING, &store, 1);
    grow(&store, 4);
    let topic = store.topic("in").unwrap();
    let (staying, moved): (Vec<_>, Vec<_>) =
        ahead.into_iter().partition(|key| topic.partition_for_key(key) == 0);
    send(&store, &staying, None, 900);
    caught_up(&running);
    running.stop().unwrap();
    let running = start(TUMBLING, &store, 1);
    send(&store, &moved, None, 500);
    caught_up(&running);
    assert!(!moved.is_empty());
    assert_eq!(running.dropped().late, 0);
}

#[test]
fn a_moved_key_has_the_sliding_windows_that_begin_after_its_last_record_from_before_the_growth() {
    let store = store(&[("in", 1), ("out", 1)]);
    let moved = &keys_of(1)[..1];
    send(&store, moved, None, 100);
    send(&store, &keys_of(0)[..1], None, 300);
    let running = start(
        |input| emit(&input.group_by_key().windowed_by(Sliding::of_ms(10).grace_ms(0)).count()),
        &store,
        1,
    );
    grow(&store, 2);
    for time in [111, 112, 113] {
        send(&store, moved, None, time);
    }
    caught_up(&running);
    assert_eq!(running.dropped().late, 0);
    running.stop().unwrap();
    assert!(values(&store, "out")[&moved[0]].contains(&"103..113: Some(3)".to_owned()));
}

#[test]
fn a_moved_key_loses_no_record_for_a_window_that_cannot_have_its_earlier_ones() {
    let store = store(&[("in", 2), ("out", 1)]);
    let ahead = keys_of(0);
    let (known, new) = ahead.split_at(ahead.len() / 2);
    send(&store, known, None, 55);
    send(&store, &known[..1], None, 300);
    send(&store, &keys_of(1), None, 5);
    let running = start(TUMBLING, &store, 1);
    grow(&store, 4);
    let topic = store.topic("in").unwrap();
    let moved = |keys: &[String]| {
        Vec::from_iter(keys.iter().filter(|key| topic.partition_for_key(key) != 0).cloned())
    };
    assert!(!moved(new).is_empty() && !moved(&known[1..]).is_empty());
    send(&store, &moved(new), None, 56);
    send(&store, &moved(&known[1..]), None, 100);
    caught_up(&running);
    assert_eq!(running.dropped().late, 0);
}

#[test]
fn a_new_partition_may_lag_behind_all_others() {
    let store = store(&[("in", 1), ("out", 1)]);
    let added = keys_of(1);
    let (known, new) = added.split_at(1);
    send(&store, known, None, 5);
    send(&store, &keys_of(0), None, 300);
    let running = start(TUMBLING, &store, 1);
    grow(&store, 2);
    send(&store, new, None, 6);
    caught_up(&running);
    assert_eq!(running.dropped().late, 0);
    send(&store, known, None, 7);
    caught_up(&running);
    assert_eq!(running.dropped().late, 1, "its window had closed with a result for this key");
}

#[test]
fn neither_the_growth_of_a_joined_table_nor_a_new_input_makes_a_record_late() {
    let store = store(&[("in", 2), ("names", 1), ("more-names", 3), ("out", 1)]);
    let start_with = |tables: &[&str]| {
        let app = Builder::new("app");
        let input = app.stream::<String, String>("in");
        input.group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(0)).count().named("counts");
        for table in tables {
            let names = app.table::<String, String>(table).named(table);
            input.join_table(&names, |_, _| ()).for_each(|_, _| ());
        }
        run(app, &store, once())
    };
    let everybody = [keys_of(0), keys_of(1)].concat();
    let running = start_with(&["names"]);
    send(&store, &everybody, None, 5);
    send(&store, &keys_of(0), None, 300);
    caught_up(&running);
    store.update_topic("names", TopicConfig::default().partitions(4)).unwrap();
    send(&store, &keys_of(1), None, 6);
    caught_up(&running);
    assert_eq!(running.dropped().late, 0);
    running.stop().unwrap();
    let running = start_with(&["names", "more-names"]);
    send(&store, &keys_of(1), None, 7);
    caught_up(&running);
    assert_eq!(running.dropped().late, 0);
}

/// No record before the growth of [`later_windows`] has a later timestamp.
const GROWTH_TIME: i64 = 200;

/// Runs a random program, in which the partitions lag behind each other. The topic has `to` partitions in the end, and
/// `from` until the growth. Returns the results of the windows that begin after the growth.
fn later_windows(steps: Steps, seed: u64, from: u32, to: u32) -> BTreeMap<String, Vec<String>> {
    let mut random = Random(seed);
    let grown = store(&[("in", to)]).topic("in").unwrap();
    let store = store(&[("in", from), ("out", 1)]);
    let keys = Vec::from_iter((0..12).map(|number| format!("k{number}")));
    let threads = 1 + random.below(2) as usize;
    let mut running = start(steps, &store, threads);
    let mut clocks = Vec::from_iter((0..to).map(|_| 100 + random.below(90) as i64));
    for step in 0..90 {
        let is_before_growth = step < 25;
        if step == 25 {
            let is_stopped = random.one_in(2);
            if is_stopped {
                running.stop().unwrap();
                grow(&store, to);
                running = start(steps, &store, threads);
            } else {
                grow(&store, to);
            }
        } else if random.one_in(20) {
            running.stop().unwrap();
            running = start(steps, &store, threads);
        }
        let key = random.below(keys.len() as u64) as usize;
        let clock = &mut clocks[grown.partition_for_key(&keys[key]) as usize];
        let step_max = if random.one_in(15) { 150 } else { 8 };
        *clock += random.below(step_max) as i64;
        let delay_max = if random.one_in(6) { 30 } else { 3 };
        let mut time = *clock - random.below(delay_max) as i64;
        if is_before_growth {
            *clock = GROWTH_TIME.min(*clock);
            time = GROWTH_TIME.min(time);
        } else if time > GROWTH_TIME {
            // The pause keeps a session or a sliding window after the growth from depending on a record before it.
            time += 30;
        }
        send(&store, &keys[key..=key], None, time);
        caught_up(&running);
    }
    running.stop().unwrap();
    let mut results = values(&store, "out");
    for of_key in results.values_mut() {
        // A result begins with the start of its window, or with the timestamp of a joined record.
        of_key.retain(|result| {
            let first: i64 = result.split(['.', ' ']).next().unwrap().parse().unwrap();
            first > GROWTH_TIME + 1
        });
    }
    results.retain(|_, of_key| !of_key.is_empty());
    results
}

#[test]
fn windows_that_begin_after_a_growth_are_those_of_a_topic_that_always_had_the_new_partitions() {
    let first = seed();
    in_parallel(fewer(cases(32_usize, 400)), |number| {
        let seed = first + number as u64;
        let (name, steps) = KINDS[seed as usize % KINDS.len()];
        let mut random = Random(seed);
        let from = 1 + random.below(3) as u32;
        let to = from + 1 + random.below(2) as u32;
        telling(
            || format!("{name}, from {from} to {to} partitions: replay with LOGSTEAD_SEED={seed}"),
            || assert_eq!(later_windows(steps, seed, from, to), later_windows(steps, seed, to, to)),
        );
    });
}

#[test]
fn sites_with_partitions_of_their_own_keep_their_times_when_another_one_is_added() {
    let store = store(&[("in", 2), ("out", 1)]);
    let keys = |site: i32, name: &str| Vec::from_iter((0..8).map(|number| format!("{site}/{name}{number}")));
    send(&store, &keys(0, "old"), Some(0), 300);
    send(&store, &keys(1, "old"), Some(1), 25);
    let running = start(TUMBLING, &store, 2);
    grow(&store, 3);
    for site in [1, 2] {
        send(&store, &keys(site, "new"), Some(site), 55);
    }
    caught_up(&running);
    assert_eq!(running.dropped().late, 0);
}

#[test]
fn windows_that_an_earlier_version_has_closed_before_a_growth_stay_closed() {
    // Partition 0 had reached 300 and partition 1 had reached 5, when the third one was added.
    let store = Store::options().disk(&old::disk_of_e0f0cd3e()).open(DIR).unwrap();
    let app = Builder::new("app");
    app.stream::<String, ()>("in")
        .group_by_key()
        .windowed_by(Tumbling::of_ms(10).grace_ms(0))
        .count()
        .named("counts");
    let running = run(app, &store, once());
    send(&store, &keys_of(1), None, 6);
    caught_up(&running);
    send(&store, &keys_of(0), None, 56);
    caught_up(&running);
    assert_eq!(running.dropped().late, keys_of(0).len() as u64);
    let counts = running.table::<Windowed<String>, u64>("counts").unwrap();
    for key in keys_of(1) {
        assert_eq!(counts.get(&Windowed::new(key, 0, 10)).unwrap(), Some(2));
    }
}

#[test]
fn a_moved_key_that_finds_its_partner_after_the_growth_is_not_also_emitted_alone() {
    let store = store(&[("in", 1), ("out", 1)]);
    let moved = &keys_of(1)[..2];
    let steps: Steps = |input| {
        let early = input.filter(|_, time| time == "1");
        let late = input.filter(|_, time| time != "1");
        early
            .left_join(&late, JoinWithin::of_ms(10).grace_ms(0), |one, other| format!("{one} {other:?}"))
            .to("out");
    };
    send(&store, moved, None, 1);
    let running = start(steps, &store, 1);
    grow(&store, 2);
    send(&store, &moved[..1], None, 2);
    caught_up(&running);
    send(&store, &keys_of(0), None, 100);
    caught_up(&running);
    running.stop().unwrap();
    let out = values(&store, "out");
    assert_eq!(out[&moved[0]], [r#"1 Some("2")"#]);
    assert_eq!(out[&moved[1]], ["1 None"]);
}
