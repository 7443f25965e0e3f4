//! Slow functions, pauses, failed commits and restarts do not change what an application computes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::pool::OnError;
use logstead::stream::{
    AppConfig, Builder, Every, JoinWithin, Output, Processor, Session, Sliding, Stream, Table, TestDriver,
    Tumbling, Windowed,
};
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Record, Store, TopicConfig};

use super::{DIR, PATIENCE, caught_up, count, counter, once, run, send, store, values, with_topics};
use crate::common::{Random, manual, seed};

const HOUR: Duration = Duration::from_secs(3_600);
const NOW: u64 = 1_800_000_000_000;

fn by_hand(clock: &ManualClock, topics: &[(&str, u32)]) -> Store {
    with_topics(manual(clock).disk(&SimDisk::new(1)).open(DIR).unwrap(), topics)
}

fn committed(store: &Store) -> i64 {
    store.group("app").committed().unwrap().iter().map(|(_, at)| at.offset).sum()
}

#[test]
fn a_function_that_takes_hours_gets_each_record_once_and_its_progress_is_committed() {
    for (exactly_once, threads) in [(false, 1), (true, 1), (true, 2)] {
        let clock = ManualClock::new(NOW);
        let store = by_hand(&clock, &[("in", 2), ("out", 1)]);
        let keys: Vec<String> = (0..40).map(|n| n.to_string()).collect();
        send(&store, "in", &keys.iter().map(|key| (&**key, "v", 1)).collect::<Vec<_>>());
        let (app, seen, inside) = (Builder::new("app"), Arc::new(Mutex::new(Vec::new())), store.clone());
        let positions = Arc::clone(&seen);
        let slow = move |_: &String, _: &String| {
            clock.advance(HOUR);
            inside.maintain().unwrap();
            positions.lock().unwrap().push(committed(&inside));
        };
        app.stream("in").peek(slow).to("out");
        run(app, &store, AppConfig::default().exactly_once(exactly_once).threads(threads)).stop().unwrap();
        let seen = seen.lock().unwrap();
        assert_eq!((seen.len(), values(&store, "out").into_values().flatten().count()), (40, 40));
        assert!(seen[39] >= 32, "it commits while records wait: {seen:?}");
    }
}

#[test]
fn positions_and_open_windows_outlast_a_pause_of_weeks() {
    let clock = ManualClock::new(NOW);
    let store = by_hand(&clock, &[]);
    store
        .create_topic("in", TopicConfig::default().retention(Duration::from_millis(365 * 86_400_000)))
        .unwrap();
    for round in 1..=3 {
        send(&store, "in", &[("a", "v", NOW as i64 - 30 * 86_400_000)]);
        let app = counter();
        app.stream::<String, String>("in")
            .group_by_key()
            .windowed_by(Tumbling::of_hours(1).grace_ms(0))
            .count()
            .named("hours");
        let running = run(app, &store, once());
        let hours = running.table::<Windowed<String>, u64>("hours").unwrap().rows().unwrap();
        assert_eq!((count(&running, "counts", "a"), hours[0].value), (Some(round), round));
        running.stop().unwrap();
        for _ in 0..3 {
            clock.advance(HOUR * 24 * 7);
            store.maintain().unwrap();
            store.run_retention_now().unwrap();
        }
    }
}

#[test]
fn records_that_retention_took_are_counted_and_the_application_goes_on() {
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("a", "v", 1); 2]);
    run(counter(), &store, once()).stop().unwrap();
    send(&store, "in", &[("a", "v", 1); 8]);
    store.delete_records("in", 0, 7).unwrap();
    let running = run(counter(), &store, once());
    assert_eq!(
        (count(&running, "counts", "a"), running.dropped().missed, running.skipped()),
        (Some(5), 5, 5)
    );
    running.stop().unwrap();
    assert_eq!(run(counter(), &store, once()).skipped(), 0, "a gap is reported once");
}

#[test]
fn a_commit_that_fails_stores_neither_offsets_nor_rows() {
    for room in [0, 300, 3_000, 30_000] {
        let (clock, disk) = (ManualClock::new(NOW), SimDisk::new(1));
        let store = with_topics(manual(&clock).disk(&disk).open(DIR).unwrap(), &[("in", 2)]);
        let keys: Vec<String> = (0..200).map(|n| format!("{n:0500}")).collect();
        send(&store, "in", &keys.iter().map(|key| (&**key, "v", 1)).collect::<Vec<_>>());
        // With these settings, only the stop commits.
        let running = run(counter(), &store, AppConfig::default().exactly_once(false));
        let used: usize =
            disk.files().iter().map(|file| disk.read_file(file).map_or(0, |bytes| bytes.len())).sum();
        disk.set_capacity(Some(used as u64 + room));
        assert!(running.stop().is_err());
        disk.set_capacity(None);
        let running = run(counter(), &store, AppConfig::default());
        let rows = running.table::<String, u64>("counts").unwrap().rows().unwrap();
        assert_eq!(rows.iter().map(|row| row.value).collect::<Vec<_>>(), [1; 200]);
    }
}

#[test]
fn after_an_aborted_transaction_the_application_starts_again_from_its_last_commit() {
    let store = by_hand(&ManualClock::new(NOW), &[("in", 1), ("out", 1), ("dead", 1)]);
    let large = "x".repeat(300_000);
    send(&store, "in", &[("a", "bad", 1), ("a", &large, 2), ("a", &large, 3), ("a", "last", 4)]);
    let (app, inside, aborted) = (counter(), store.clone(), Arc::new(AtomicBool::new(false)));
    let has_aborted = Arc::clone(&aborted);
    let abort = move |_: &String, value: &String| {
        assert!(value != "bad");
        if value == "last" && !has_aborted.load(SeqCst) {
            let open = inside.transactions().unwrap();
            has_aborted.store(inside.abort_transaction(&open[0].transactional_id).unwrap(), SeqCst);
        }
    };
    app.stream("in").peek(abort).to("out");
    let running = run(app, &store, once().on_error(OnError::dead_letter("dead")));
    assert!(aborted.load(SeqCst));
    assert_eq!((count(&running, "counts", "a"), running.dropped().failed), (Some(3), 1));
    assert_eq!(values(&store, "out")["a"].len(), 3);
    assert_eq!(values(&store, "dead")["a"], ["bad"]);
}

/// Emits the time of each call, and panics at the given one.
struct Ticks(Option<i64>);

impl Processor<String, String> for Ticks {
    type Key = String;
    type Value = String;

    fn process(&mut self, _: &String, _: &String, _: i64, _: &mut Output<'_, String, String>) {}

    fn punctuate(&mut self, now_ms: i64, output: &mut Output<'_, String, String>) {
        assert!(self.0 != Some(now_ms));
        output.send("tick".to_owned(), now_ms.to_string(), now_ms);
    }
}

/// Has each kind of step whose results depend on how far time has advanced.
fn timed() -> Builder {
    fn show(table: &Table<'_, Windowed<String>, u64>, name: &'static str) {
        let text =
            move |window: &Windowed<String>, count: &_| (name.to_owned(), format!("{window:?} {count:?}"));
        table.to_stream().map(text).to("out");
    }
    let app = Builder::new("app");
    let records: Stream<'_, String, String> = app.stream("in");
    let groups = records.group_by(|_, value| value.clone());
    let tumbling = || groups.windowed_by(Tumbling::of_ms(10).grace_ms(3));
    show(&tumbling().count(), "each");
    show(&tumbling().retention(Duration::from_millis(100)).emit_on_window_close().count(), "closed");
    show(&tumbling().count().suppress_until_window_closes(), "suppressed");
    show(&groups.windowed_by(Sliding::of_ms(6).grace_ms(2)).emit_on_window_close().count(), "sliding");
    show(&groups.by_session(Session::of_ms(4).grace_ms(0)).emit_on_window_close().count(), "sessions");
    let (left, right) = (records.filter(|_, value| value == "x"), records.filter(|_, value| value != "x"));
    left.outer_join(&right, JoinWithin::of_ms(3).grace_ms(0), |a, b| format!("{a:?} {b:?}")).to("out");
    records.process(Every::stream_ms(7), || Ticks(None)).to("out");
    app
}

#[test]
fn windows_joins_and_timers_give_the_same_results_with_a_restart_after_each_record() {
    let mut random = Random(seed());
    let mut pick = |words: [&'static str; 2]| words[random.below(2) as usize];
    let records: Vec<_> =
        (0..30).map(|n| (pick(["a", "b"]), pick(["x", "y"]), 3 * n + n * n % 5 * 4)).collect();
    let results = |at_once: usize| {
        let (store, mut late) = (store(&[("in", 1), ("out", 1)]), 0);
        for some in records.chunks(at_once) {
            send(&store, "in", some);
            let running = run(timed(), &store, AppConfig::default());
            late += running.dropped().late;
            running.stop().unwrap();
        }
        (values(&store, "out"), late)
    };
    let whole = results(records.len());
    assert!(whole.0.len() == 8 && whole.1 > 0, "{whole:?}");
    assert_eq!(results(1), whole, "LOGSTEAD_SEED={}", seed());
}

#[test]
fn a_daily_timer_fires_each_day_although_the_application_runs_for_hours_only() {
    let clock = ManualClock::new(0);
    let store = by_hand(&clock, &[("in", 1), ("out", 1)]);
    for pause in [17, 17, 17 + 72, 0] {
        let app = Builder::new("app");
        app.stream("in").process(Every::wall_clock(HOUR * 24), || Ticks(None)).to("out");
        let running = run(app, &store, AppConfig::default());
        clock.advance(HOUR * 8);
        caught_up(&running);
        running.stop().unwrap();
        clock.advance(HOUR * pause);
    }
    assert_eq!(
        values(&store, "out")["tick"],
        [25, 50, 147].map(|hours| (HOUR * hours).as_millis().to_string())
    );
}

#[test]
fn the_clock_of_the_test_driver_fires_only_the_timers_of_the_wall_clock() {
    let app = Builder::new("app");
    let records = app.stream("in");
    records.process(Every::wall_clock(HOUR), || Ticks(None)).to("wall");
    records.process(Every::stream_minutes(1), || Ticks(None)).to("stream");
    let mut driver = TestDriver::new(app).unwrap();
    for time in [0, 59_999, 60_000] {
        driver.push("in", "a".to_owned(), "v".to_owned(), time).unwrap();
        driver.advance(HOUR / 2).unwrap();
    }
    let mut ticks = |topic| {
        Vec::from_iter(driver.read::<String, String>(topic).unwrap().into_iter().map(|tick| tick.value))
    };
    assert_eq!(ticks("wall"), ["3600000"]);
    assert_eq!(ticks("stream"), ["0", "60000"]);
}

#[test]
fn a_timer_that_panics_is_counted_and_makes_no_record_a_dead_letter() {
    let clock = ManualClock::new(0);
    let store = by_hand(&clock, &[("in", 1), ("out", 1), ("dead", 1)]);
    send(&store, "in", &[("a", "v", 5), ("a", "v", 15)]);
    let app = Builder::new("app");
    let records = app.stream("in");
    records
        .process(Every::stream_ms(10), || Ticks(Some(5)))
        .repartition()
        .for_each(|_, _| panic!("after a timer"));
    records.process(Every::wall_clock(HOUR), || Ticks(Some(3_600_000))).to("out");
    let running = run(app, &store, once().on_error(OnError::dead_letter("dead")));
    for _ in 0..2 {
        clock.advance(HOUR);
        caught_up(&running);
    }
    assert_eq!((running.dropped().failed, values(&store, "dead").len()), (3, 0));
    assert_eq!(values(&store, "out")["tick"], ["7200000"]);
}

#[test]
fn a_failure_after_a_repartition_and_a_refused_result_make_the_input_record_one_dead_letter() {
    let store = store(&[("in", 2), ("dead", 1)]);
    store.create_topic("out", TopicConfig::keep_all().max_message_bytes(1_000)).unwrap();
    send(&store, "in", &[("a", "bad bad", 1), ("a", "long", 2), ("a", "good", 3)]);
    let app = || {
        let app = Builder::new("app");
        let words = app.stream::<String, String>("in").flat_map_values(|_, line| {
            line.split(' ').map(|word| word.repeat(if word == "long" { 500 } else { 1 })).collect::<Vec<_>>()
        });
        words.repartition().peek(|_, word| assert!(word != "bad")).to("out");
        app
    };
    let own = app().start_with(&store, once().on_error(OnError::dead_letter("in"))).err().unwrap();
    assert!(matches!(own.kind(), ErrorKind::InvalidConfig { name: "on_error", .. }), "{own}");
    assert_eq!(run(app(), &store, once().threads(2).on_error(OnError::dead_letter("dead"))).skipped(), 2);
    assert_eq!(values(&store, "dead")["a"], ["bad bad", "long"]);
    assert_eq!(values(&store, "out")["a"], ["good"]);
}

#[test]
fn a_table_answers_when_it_is_restored_and_fails_after_the_stop() {
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("a", "v", 1)]);
    run(counter(), &store, once()).stop().unwrap();
    let (gate, asked) = (Arc::new(Barrier::new(2)), AtomicU64::new(0));
    let opens = Arc::clone(&gate);
    let config = once().state_store(move |_, _| {
        opens.wait();
        Ok(super::changes::Database::default())
    });
    let running = counter().start_with(&store, config).unwrap();
    let table = running.table::<String, u64>("counts").unwrap();
    std::thread::scope(|scope| {
        let answer = scope.spawn(|| (asked.fetch_add(1, SeqCst), table.get(&"a".to_owned())).1);
        while asked.load(SeqCst) == 0 {
            std::thread::yield_now();
        }
        assert!(!running.wait_caught_up(Duration::ZERO).unwrap());
        gate.wait();
        assert_eq!(answer.join().unwrap().unwrap(), Some(1));
    });
    running.stop().unwrap();
    assert!(matches!(table.rows().unwrap_err().kind(), ErrorKind::AppStopped { .. }));
}

#[test]
fn no_timestamp_hangs_a_step() {
    for time in [i64::MAX, i64::MAX - 1, i64::MAX / 2 + 1, i64::MAX / 2] {
        let store = store(&[("in", 1), ("out", 1)]);
        send(&store, "in", &[("a", "x", time), ("a", "y", time), ("a", "x", 1)]);
        let running = run(timed(), &store, AppConfig::default().on_error(OnError::Skip));
        assert_eq!(running.dropped().failed, if time > i64::MAX / 2 { 2 } else { 0 });
        running.stop().unwrap();
    }
}

#[test]
fn a_record_from_the_far_future_is_handled_by_the_error_policy_or_its_effect_is_counted() {
    let clock = ManualClock::new(NOW);
    let (store, now) = (by_hand(&clock, &[("in", 2), ("dead", 1)]), clock.now_ms());
    let records = [(0, now), (0, now * 1_000), (0, now + 1), (1, now + 2), (1, now + 50_000)];
    let records =
        records.map(|(number, time)| Record::to("in").partition(number).value("v").timestamp_ms(time));
    store.producer().unwrap().send_all(records).unwrap();
    let app = |name| {
        let app = Builder::new(name);
        let all = app.stream::<(), String>("in").group_by(|_, value| value.clone());
        all.windowed_by(Tumbling::of_seconds(10).grace_ms(0))
            .retention(Duration::from_secs(100))
            .count()
            .named("windows");
        app
    };
    assert_eq!(run(app("bounded"), &store, once()).dropped().late, 0);
    assert_eq!(run(app("unlimited"), &store, once().max_future(Duration::MAX)).dropped().late, 1);

    let limited = once().max_future(Duration::from_secs(60));
    let error =
        app("stops").start_with(&store, limited.clone()).unwrap().wait_caught_up(PATIENCE).unwrap_err();
    assert!(error.to_string().contains("offset 1 of in-0"), "{error}");

    let running = run(app("app"), &store, limited.on_error(OnError::dead_letter("dead")));
    let rows = running.table::<Windowed<String>, u64>("windows").unwrap().rows().unwrap();
    assert_eq!(rows.iter().map(|row| row.value).collect::<Vec<_>>(), [3, 1]);
    assert_eq!((running.dropped().late, values(&store, "dead")["null"].len()), (0, 1));
}

#[test]
fn stores_with_the_same_options_run_applications_of_the_same_name() {
    let options = Store::options().disk(&SimDisk::new(1));
    let stores = ["/a", "/b"].map(|dir| with_topics(options.clone().open(dir).unwrap(), &[("in", 1)]));
    let both = stores.each_ref().map(|store| run(counter(), store, once()));
    send(&stores[0], "in", &[("a", "v", 1)]);
    both.iter().for_each(caught_up);
    assert_eq!(both.each_ref().map(|running| count(running, "counts", "a")), [Some(1), None]);
}

#[test]
fn a_shorter_interval_of_a_timer_counts_from_the_start() {
    let clock = ManualClock::new(0);
    let store = by_hand(&clock, &[("in", 1), ("out", 1)]);
    for hours in [24, 1] {
        let app = Builder::new("app");
        app.stream("in").process(Every::wall_clock(HOUR * hours), || Ticks(None)).to("out");
        let running = run(app, &store, AppConfig::default());
        clock.advance(HOUR * 2);
        caught_up(&running);
    }
    assert_eq!(values(&store, "out")["tick"], [(HOUR * 4).as_millis().to_string()]);
}

#[test]
fn a_join_of_windows_waits_for_the_side_that_lags_and_a_table_without_a_clock_is_late() {
    for (has_clock, retention, joined, late) in [(true, 10, 3, 0), (false, 10, 1, 2), (false, 200, 3, 0)] {
        let store = store(&[("x", 1), ("y", 1)]);
        let app = Builder::new("app");
        let [x, y] = ["x", "y"].map(|topic| {
            let groups = app.stream::<String, String>(topic).group_by_key();
            groups
                .windowed_by(Tumbling::of_ms(10).grace_ms(0))
                .retention(Duration::from_millis(retention))
                .count()
        });
        let y = if has_clock { y } else { y.to_stream().repartition().to_table() };
        x.join(&y, |x, y| x + y).named("both").retention(HOUR);
        let records = [("a", "v", 3), ("a", "v", 12), ("a", "v", 102)];
        send(&store, "x", &records);
        let running = run(app, &store, once());
        send(&store, "y", &records);
        caught_up(&running);
        let rows = running.table::<Windowed<String>, u64>("both").unwrap().rows().unwrap();
        assert_eq!((rows.len(), running.dropped().late), (joined, late));
    }
}

#[test]
fn by_default_an_application_commits_within_thirty_seconds() {
    let clock = ManualClock::new(NOW);
    let store = by_hand(&clock, &[("in", 1)]);
    let running = run(counter(), &store, AppConfig::default());
    // An application commits more often just after its start, so only the second round tests the default interval.
    for (end, seconds) in [(1, 50), (2, 30)] {
        send(&store, "in", &[("a", "v", 1)]);
        // A call of `wait_caught_up` would cause a commit.
        super::until(|| (count(&running, "counts", "a") == Some(end as u64)).then_some(()));
        clock.advance(Duration::from_secs(seconds));
        let deadline = std::time::Instant::now() + PATIENCE;
        while committed(&store) < end {
            assert!(std::time::Instant::now() < deadline, "nothing was committed");
            std::thread::yield_now();
        }
    }
}
