//! Applications that are interrupted at random operations of a simulated disk. With `exactly_once`, their
//! results must equal those of a run without interruptions.
//!
//! `LOGSTEAD_SOAK=1` tries more schedules.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use logstead::stream::{AppConfig, Builder, JoinWithin, RunningApp, Tumbling, Windowed};
use logstead::{IsolationLevel, Record, Store, TopicConfig};

use crate::common::{Random, crash_disk, in_parallel, seed, soak, telling};

const PATIENCE: Duration = Duration::from_secs(20);
const DIR: &str = "/data";
const RECORDS: i64 = 120;

/// Counts in windows and in total, and joins two streams. All go through an internal topic.
fn app() -> Builder {
    let app = Builder::new("app");
    let left = app.stream::<(), String>("left").select_key(|_, value| value.clone());
    let counts = left.group_by_key().windowed_by(Tumbling::of_ms(20).grace_ms(1_000)).count().named("counts");
    counts
        .to_stream()
        .flatten()
        .map(|window, count| (window.key.clone(), format!("{} {count}", window.start)))
        .to("counts");
    let right = app.stream::<(), String>("right").select_key(|_, value| value.clone());
    right.count_by(|word, _| word.clone()).named("totals");
    left.join(&right, JoinWithin::of_ms(3).grace(Duration::from_secs(1)), |a, _| a.clone()).to("pairs");
    app
}

fn start(store: &Store) -> RunningApp {
    let config = AppConfig::default().exactly_once(true).commit_interval(Duration::from_millis(1));
    app().start_with(store, config).unwrap()
}

/// The results of both steps, sorted, and the rows of the tables. Totals have the start -1.
type Outcome = (Vec<(String, String)>, Vec<(String, String)>, BTreeMap<(String, i64), u64>);

fn outcome(store: &Store, running: &RunningApp) -> Outcome {
    let read = |topic: &str| {
        let topic = store.topic(topic).unwrap();
        let text = |bytes: Option<&[u8]>| String::from_utf8(bytes.unwrap().to_vec()).unwrap();
        let mut results = Vec::new();
        for number in 0..topic.partitions() as i32 {
            let partition = topic.partition(number).unwrap().isolation_level(IsolationLevel::ReadCommitted);
            for records in partition.scan(0) {
                results
                    .extend(records.unwrap().iter().map(|record| (text(record.key()), text(record.value()))));
            }
        }
        results.sort();
        results
    };
    let rows = running.table::<Windowed<String>, u64>("counts").unwrap().rows().unwrap();
    let rows = rows.into_iter().map(|row| ((row.key.key, row.key.start), row.value));
    let totals = running.table::<String, u64>("totals").unwrap().rows().unwrap();
    let totals = totals.into_iter().map(|row| ((row.key, -1), row.value));
    (read("counts"), read("pairs"), rows.chain(totals).collect())
}

/// Describes what the application still has to read.
fn left(store: &Store) -> String {
    let mut left = format!("{:?}", store.transactions());
    for topic in store.topics() {
        for number in 0..topic.partitions() as i32 {
            let partition = topic.partition(number).unwrap();
            let (start, end) =
                (partition.try_log_start_offset().unwrap(), partition.try_log_end_offset().unwrap());
            let stable = partition.last_stable_offset().unwrap();
            if end > 0 && !topic.name().starts_with("__") {
                left += &format!("\n{}-{number}: {start}..{end}, stable up to {stable}", topic.name());
            }
        }
    }
    left + &format!("\n{:?}", store.group("app").committed())
}

/// Runs the application on a new disk. It is interrupted after each of these numbers of operations. Also returns
/// how many operations the last start needed.
fn run(seed: u64, interruptions: &[u64]) -> (Outcome, u64) {
    let mut random = Random(seed);
    let mut disk = crash_disk(seed);
    let mut store = crate::common::options().disk(&disk).open(DIR).unwrap();
    for topic in ["left", "right", "counts", "pairs"] {
        store.create_topic(topic, TopicConfig::keep_all().partitions(2)).unwrap();
    }
    let words: Vec<String> = (0..RECORDS).map(|n| format!("w{}", n * n % 7)).collect();
    let records = words.iter().enumerate().flat_map(|(n, word)| {
        ["left", "right"].map(|topic| Record::to(topic).partition(0).value(word).timestamp_ms(n as i64))
    });
    store.producer().unwrap().send_all(records).unwrap();

    for after in interruptions {
        let until = disk.op_count() + after;
        let running = start(&store);
        let given_up = Instant::now() + PATIENCE;
        while disk.op_count() < until && !running.wait_caught_up(Duration::ZERO).unwrap() {
            assert!(Instant::now() < given_up, "the application was too slow");
            std::thread::yield_now();
        }
        let next = if random.one_in(2) { disk.kill() } else { disk.crash(random.next()) };
        // What the application still does on the old disk does not matter any more.
        running.stop().unwrap();
        (store, disk) = (crate::common::options().disk(&next).open(DIR).unwrap(), next);
    }
    let before = disk.op_count();
    let running = start(&store);
    assert!(running.wait_caught_up(PATIENCE).unwrap(), "the application was too slow: {}", left(&store));
    let outcome = outcome(&store, &running);
    running.stop().unwrap();
    (outcome, disk.op_count() - before)
}

#[test]
fn after_any_crash_the_results_are_those_of_a_run_without_crashes() {
    let (expected, operations) = run(0, &[]);
    assert_eq!(expected.0.len(), RECORDS as usize);
    assert_eq!(expected.2.values().sum::<u64>(), 2 * RECORDS as u64);
    let first = seed();
    in_parallel(if soak() { 2_000 } else { crate::common::fewer(20) }, |schedule| {
        let seed = first + schedule as u64;
        let mut random = Random(seed);
        let interruptions: Vec<u64> =
            (0..1 + random.below(3)).map(|_| 1 + random.below(operations)).collect();
        let which = || format!("LOGSTEAD_SEED={seed} {interruptions:?}");
        assert_eq!(telling(which, || run(seed, &interruptions).0), expected, "{}", which());
    });
}
