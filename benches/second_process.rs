//! Measures calls of a large read-only store, and compares them with the same calls in the writer and a smaller store.
//!
//! Both stores are in this process, and share nothing but their files. All rates are per second of its processor time,
//! so waits for the disk and for other programs do not count. `LOGSTEAD_BENCH_DIR=/dev/shm` shortens the preparation.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::time::Duration;

use logstead::{Acks, Consumer, ConsumerConfig, IsolationLevel, Record, Store, TopicConfig};
use support::{Bench, Side, TOPIC, print_ratios, rate, wants};

const VALUE: [u8; 100] = [7; 100];
const GROUP: &str = "g";
const LEVELS: [IsolationLevel; 2] = [IsolationLevel::ReadUncommitted, IsolationLevel::ReadCommitted];

/// The backlog of each topic.
const RECORDS_PER_TOPIC: usize = 1_000;

/// The records that are sent and polled one by one in a run.
const SINGLE_RECORDS: usize = 1_000;

/// How long a consumer is polled before it counts as idle, and how long it is then measured.
const SETTLING_TIME: Duration = Duration::from_millis(1_500);
const IDLE_TIME: Duration = Duration::from_secs(3);

/// The pause of a program that has a loop of its own, and never waits in `poll`.
const LOOP_PAUSE: Duration = Duration::from_millis(100);

#[cfg(unix)]
fn processor_time() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime)).unwrap()
}

/// The elapsed time stands in for it.
#[cfg(not(unix))]
fn processor_time() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap()
}

fn processor_time_of(work: impl FnOnce()) -> Duration {
    let before = processor_time();
    work();
    processor_time() - before
}

fn per_second(count: usize, work: impl FnOnce()) -> f64 {
    rate(count as u64, processor_time_of(work))
}

fn name_of(row: &str) -> String {
    format!("second-process/{row}")
}

fn compare(row: &str, unit: &str, ours: impl FnMut() -> f64, base_name: &str, base: impl FnMut() -> f64) {
    print_ratios(&name_of(row), unit, 1e3, vec![Side::new("logstead", ours), Side::new(base_name, base)]);
}

fn reader(bench: &Bench) -> Store {
    Store::open_read_only(bench.path()).unwrap()
}

fn consumer(store: &Store, topics: &[String], level: IsolationLevel) -> Consumer {
    let mut consumer = store.consumer_with(ConsumerConfig::default().isolation_level(level)).unwrap();
    consumer.assign_all(topics.iter().map(String::as_str)).unwrap();
    consumer
}

/// Returns a consumer at the end of the benchmark's topic.
fn tailing(store: &Store, level: IsolationLevel) -> Consumer {
    let mut consumer = consumer(store, &[TOPIC.to_owned()], level);
    consumer.seek_to_end().unwrap();
    consumer
}

fn with_segments(count: usize) -> Bench {
    let bench = Bench::new(TopicConfig::default().segment_bytes(16_384));
    let partition = bench.topic.partition(0).unwrap();
    for _ in 0..count {
        partition.append([Record::to(TOPIC).value(&[7; 10_000])], None, Acks::All).unwrap();
    }
    bench
}

fn with_partitions(count: u32) -> Bench {
    let bench = Bench::new(TopicConfig::default().partitions(count));
    let records =
        (0..count.cast_signed()).map(|partition| Record::to(TOPIC).partition(partition).value(&VALUE));
    bench.store.producer().unwrap().send_all(records).unwrap();
    bench
}

/// Returns a store whose topics each have a backlog for [`GROUP`], and their names.
fn with_topics(count: usize) -> (Bench, Vec<String>) {
    let bench = Bench::new(TopicConfig::default());
    let names = Vec::from_iter((0..count).map(|number| format!("t{number}")));
    let producer = bench.store.producer().unwrap();
    for name in &names {
        let topic = bench.store.create_topic(name, TopicConfig::keep_all()).unwrap();
        producer.send_all((0..RECORDS_PER_TOPIC).map(|_| Record::to(&topic).value(&VALUE))).unwrap();
    }
    bench.store.group(GROUP).commit_offsets(names.iter().map(|name| (name.as_str(), 0, 0))).unwrap();
    (bench, names)
}

fn verifying(bench: &Bench, parts: usize) -> f64 {
    per_second(parts, || assert!(Store::verify(bench.path()).unwrap().damaged.is_empty()))
}

fn lag(store: &Store, topics: &[String]) {
    assert_eq!(store.group(GROUP).lag().unwrap().partitions.len(), topics.len());
}

fn drain(store: &Store, topics: &[String], level: IsolationLevel) {
    let mut consumer = consumer(store, topics, level);
    consumer.seek_to_beginning().unwrap();
    let mut records = 0;
    while records < topics.len() * RECORDS_PER_TOPIC {
        records += consumer.poll(Duration::ZERO).unwrap().iter().filter(|it| it.value().is_some()).count();
    }
}

fn measure_topics() {
    let (few, few_names) = with_topics(100);
    let (many, names) = with_topics(1_000);
    let unit = "k topics/s";
    compare("topics/verify", unit, || verifying(&many, 1_000), "100 topics", || verifying(&few, 100));
    let open_and_lag = |bench, names: &[String]| per_second(names.len(), || lag(&reader(bench), names));
    let of_few = || open_and_lag(&few, &few_names);
    compare("topics/open-and-lag", unit, || open_and_lag(&many, &names), "100 topics", of_few);

    let outside = reader(&many);
    lag(&outside, &names);
    let lag_in = |store| per_second(names.len(), || lag(store, &names));
    compare("topics/lag", unit, || lag_in(&outside), "the writer", || lag_in(&many.store));
    let records = names.len() * RECORDS_PER_TOPIC;
    for level in LEVELS {
        let drain_in = |store| per_second(records, || drain(store, &names, level));
        let row = format!("topics/drain/{level:?}");
        compare(&row, "k records/s", || drain_in(&outside), "the writer", || drain_in(&many.store));
    }
    drop(outside);

    many.store.clone().close().unwrap();
    let open_and_drain = |open: &dyn Fn() -> Store| {
        let mut store = None;
        per_second(records, || drain(store.insert(open()), &names, IsolationLevel::ReadCommitted))
    };
    let in_writer = || open_and_drain(&|| Store::open(many.path()).unwrap());
    compare(
        "topics/open-and-drain",
        "k records/s",
        || open_and_drain(&|| reader(&many)),
        "the writer",
        in_writer,
    );
}

/// Prints the share of a core that the process takes while `spend` passes the given time with a consumer.
fn print_idle(row: &str, bench: &Bench, spend: fn(&mut Consumer, Duration)) {
    if !wants(&name_of(row)) {
        return;
    }
    let [outside, inside] = [reader(bench), bench.store.clone()].map(|store| {
        let mut consumer = tailing(&store, IsolationLevel::ReadCommitted);
        spend(&mut consumer, SETTLING_TIME);
        100.0 * processor_time_of(|| spend(&mut consumer, IDLE_TIME)).div_duration_f64(IDLE_TIME)
    });
    println!("idle {} = {outside:.2} % of a core (the writer: {inside:.2} %)", name_of(row));
}

fn wait_in_poll(consumer: &mut Consumer, time: Duration) {
    assert!(consumer.poll(time).unwrap().is_empty());
}

fn poll_without_waiting(consumer: &mut Consumer, time: Duration) {
    for _ in 0..time.as_millis() / LOOP_PAUSE.as_millis() {
        wait_in_poll(consumer, Duration::ZERO);
        std::thread::sleep(LOOP_PAUSE);
    }
}

/// Each record is appended to the first partition, and polled at once.
fn following(bench: &Bench, store: &Store, level: IsolationLevel) -> f64 {
    let partition = bench.topic.partition(0).unwrap();
    let mut consumer = tailing(store, level);
    let mut append_and_poll = || {
        partition.append([Record::to(TOPIC).value(&VALUE)], None, Acks::All).unwrap();
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
    };
    // The first polls find out which partitions are idle.
    (0..100).for_each(|_| append_and_poll());
    per_second(SINGLE_RECORDS, || (0..SINGLE_RECORDS).for_each(|_| append_and_poll()))
}

fn measure_partitions() {
    let (few, many) = (with_partitions(20), with_partitions(2_000));
    print_idle("partitions/waiting", &many, wait_in_poll);
    print_idle("partitions/polling", &many, poll_without_waiting);
    let (outside_few, outside) = (reader(&few), reader(&many));
    for level in LEVELS {
        let sides = vec![
            Side::new("logstead", || following(&many, &outside, level)),
            Side::new("20 partitions", || following(&few, &outside_few, level)),
            Side::new("the writer", || following(&many, &many.store, level)),
        ];
        print_ratios(&name_of(&format!("partitions/one-record/{level:?}")), "k records/s", 1e3, sides);
    }
}

fn measure_segments() {
    let (few, many) = (with_segments(300), with_segments(3_000));
    compare(
        "segments/verify",
        "k segments/s",
        || verifying(&many, 3_000),
        "300 segments",
        || verifying(&few, 300),
    );
    print_idle("segments/waiting", &many, wait_in_poll);
}

fn main() {
    let groups: [(&str, fn()); 3] =
        [("topics", measure_topics), ("partitions", measure_partitions), ("segments", measure_segments)];
    for (group, measure) in groups {
        // The stores take long to make, so a filter has to match the name of the group.
        if wants(&name_of(group)) {
            measure();
        }
    }
}
