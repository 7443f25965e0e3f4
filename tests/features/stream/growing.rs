//! A window that is closed stays closed when its topic grows, and the partitions keep their own times.

use std::collections::BTreeMap;

use logstead::stream::{
    Builder, Hopping, JoinWithin, RunningApp, Session, Sliding, Stream, Table, Tumbling, Windowed,
};
use logstead::{Record, Store, TopicConfig};

use super::{DIR, caught_up, old, once, run, store, values};
use crate::common::{in_parallel, sample, telling};

type Steps = fn(&Stream<'_, String, String>);

fn emit(counts: &Table<'_, Windowed<String>, u64>) {
    let changes = counts.to_stream();
    changes
        .map(|window, count| (window.key.clone(), format!("{}..{}: {count:?}", window.start, window.end)))
        .to("out");
}

const TUMBLING: Steps = |input| emit(&input.group_by_key().windowed_by(Tumbling::of_ms(10)).count());

const KINDS: [(&str, Steps); 8] = [
    ("tumbling", TUMBLING),
    ("hopping", |input| {
        emit(&input.group_by_key().windowed_by(Hopping::of_ms(20).every_ms(5).grace_ms(3)).count())
    }),
    ("sliding", |input| emit(&input.group_by_key().windowed_by(Sliding::of_ms(10)).count())),
    ("sessions", |input| emit(&input.group_by_key().by_session(Session::of_ms(10)).count())),
    ("join", |input| {
        input.join(input, JoinWithin::of_ms(10), |one, other| format!("{one} {other}")).to("out")
    }),
    ("left join", |input| {
        input.left_join(input, JoinWithin::of_ms(10), |one, other| format!("{one} {other:?}")).to("out");
    }),
    ("on close, beside other windows", |input| {
        emit(&input.group_by_key().windowed_by(Tumbling::of_ms(20)).emit_on_window_close().count());
        TUMBLING(input);
    }),
    ("suppressed, beside other windows", |input| {
        emit(&input.group_by_key().windowed_by(Tumbling::of_ms(20)).count().suppress_until_window_closes());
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
    /// The keys have rows during the growth. Their windows close later, and then the application starts again.
    ClosedAfter,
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
    if story != Story::ClosedAfter {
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
    let mut late_time = 57;
    if story == Story::ClosedAfter {
        send_moved(155);
        caught_up(&running);
        send(&store, &busy, None, 300);
        caught_up(&running);
        running.stop().unwrap();
        running = start(steps, &store, threads);
        late_time = 157;
    }
    send(&store, &behind, chosen(1), 26);
    caught_up(&running);
    for time in [late_time, late_time + 1] {
        send_moved(time);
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
        for story in [Story::ClosedBefore, Story::Stopped, Story::StartedLater, Story::ClosedAfter] {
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
    app.stream::<String, ()>("in").group_by_key().windowed_by(Tumbling::of_ms(10)).count().named("counts");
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
