//! Code that the benchmarks share: payloads, runs of a fixed size, and `ratio` lines that compare with the
//! limits of the machine.
//!
//! A benchmark prints two kinds of figures:
//! - those of criterion, for comparing two commits on one machine;
//! - lines that begin with `ratio`, for comparing logstead with what the machine can do at all. Both sides of
//!   a ratio run in turn, five times each, with a fixed number of bytes. The line shows the ratio of the
//!   medians. Absolute figures of a shared machine mean little, and differences below 15 % are noise.
//!
//! `LOGSTEAD_BENCH_DIR` is a directory on the disk to measure. The default is the directory for temporary
//! files. With `LOGSTEAD_FULL=1` the benchmarks use 4 to 20 times as much data.
#![allow(dead_code, unreachable_pub, reason = "each benchmark uses only a part of this module")]
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the baselines access files directly"
)]

pub mod limits;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use criterion::measurement::WallTime;
use criterion::{Bencher, BenchmarkGroup, Criterion, SamplingMode};
use logstead::{
    Acks, Compression, Durability, Producer, ProducerConfig, Record, Store, StoreOptions, Topic, TopicConfig,
};
use tempfile::TempDir;

pub const MIB: u64 = 1 << 20;
pub const TOPIC: &str = "bench";

/// Criterion reports a smaller change as noise.
const NOISE: f64 = 0.15;

/// The criterion settings of all groups. A benchmark takes about two seconds with them.
pub fn criterion() -> Criterion {
    Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1))
        // With the default of 100,000, drawing the plots would take longer than the measurement.
        .nresamples(10_000)
        .noise_threshold(NOISE)
        .output_directory(&criterion_home())
        .configure_from_args()
}

/// The directory of criterion's baselines and reports.
fn criterion_home() -> PathBuf {
    let in_target = || Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("criterion");
    std::env::var_os("CRITERION_HOME").map_or_else(in_target, PathBuf::from)
}

/// Writes the index of the HTML report, and says where it is.
pub fn finish(criterion: Criterion) {
    criterion.final_summary();
    let index = criterion_home().join("report/index.html");
    if is_measured() && index.exists() {
        println!("{} is done. The report is {}", env!("CARGO_CRATE_NAME"), index.display());
    }
}

/// A group for long iterations. Its 20 samples have the same number of them, and take `time` with their preparation.
pub fn long_group<'c>(
    criterion: &'c mut Criterion,
    name: &str,
    time: Duration,
) -> BenchmarkGroup<'c, WallTime> {
    let mut group = criterion.benchmark_group(name);
    group.sampling_mode(SamplingMode::Flat).sample_size(20).warm_up_time(time / 10).measurement_time(time);
    group
}

/// Measures an iteration that prepares its own input, checks its result, and returns the time of the work between.
///
/// Criterion chooses the number of iterations by their whole time. So make an input that they share before this call.
pub fn iterate(bencher: &mut Bencher<'_>, mut iteration: impl FnMut() -> Duration) {
    bencher.iter_custom(|count| (0..count).map(|_| iteration()).sum());
}

/// A new directory on the disk that is measured.
pub fn temp_dir() -> TempDir {
    let root = std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    TempDir::with_prefix_in("logstead-bench-", root).unwrap()
}

fn has_flag(flag: &str) -> bool {
    std::env::args().any(|arg| arg == flag)
}

/// The arguments that are neither options of criterion nor their values.
pub fn operands() -> Vec<String> {
    const WITH_VALUE: &str = "-b -c -s --baseline --baseline-lenient --color --confidence-level --format \
        --load-baseline --measurement-time --noise-threshold --nresamples --output-format --plotting-backend \
        --profile-time --sample-size --save-baseline --significance-level --warm-up-time";
    let args = Vec::from_iter(std::env::args());
    let has_value = |option: &str| WITH_VALUE.split(' ').any(|known| known == option);
    let operands = args.windows(2).filter(|pair| !has_value(&pair[0]) && !pair[1].starts_with('-'));
    operands.map(|pair| pair[1].clone()).collect()
}

/// Whether criterion measures, and does not only list the benchmarks or run each of them once.
fn is_measured() -> bool {
    has_flag("--bench") && !has_flag("--test") && !has_flag("--list")
}

/// Whether to use the small sizes. `LOGSTEAD_FULL` chooses the large ones.
pub fn is_quick() -> bool {
    has_flag("--quick") || std::env::var_os("LOGSTEAD_FULL").is_none()
}

/// Chooses the size of an input: `once` if each benchmark only runs once, and otherwise `measured`.
pub fn size(once: u64, measured: u64) -> u64 {
    if is_measured() { measured } else { once }
}

/// The payload bytes of one run of a ratio.
pub fn run_bytes() -> u64 {
    size(MIB, if is_quick() { 64 * MIB } else { 256 * MIB })
}

/// Whether to measure the ratio with this name. Criterion's filter applies, and nothing is measured with
/// `--test` or `--list`.
pub fn wants(name: &str) -> bool {
    let is_chosen = |filter: &String| {
        if has_flag("--exact") { name == filter } else { regex::Regex::new(filter).unwrap().is_match(name) }
    };
    is_measured() && !has_flag("--profile-time") && operands().iter().all(is_chosen)
}

// ───────── payloads

/// Record values that repeat after a few thousand, so that they stay in the CPU cache.
pub struct Payload {
    pub name: String,
    values: Vec<Vec<u8>>,
    pub mean_bytes: f64,
}

impl Payload {
    fn new(name: String, values: Vec<Vec<u8>>) -> Self {
        let mean_bytes = values.iter().map(Vec::len).sum::<usize>() as f64 / values.len() as f64;
        Payload { name, values, mean_bytes }
    }

    /// Random bytes, which cannot be compressed.
    pub fn incompressible(bytes: usize) -> Self {
        let mut random = Random::new(7);
        let value = || (0..bytes).map(|_| random.next() as u8).collect();
        Payload::new(
            format!("{}/incompressible", size_name(bytes)),
            std::iter::repeat_with(value).take(1024).collect(),
        )
    }

    /// JSON objects whose names repeat and whose numbers do not.
    pub fn json(bytes: usize) -> Self {
        let mut random = Random::new(8);
        let value = || {
            let mut text = String::from("{");
            while text.len() < bytes {
                let number = random.next();
                text.push_str(&format!(
                    "\"user_id\":{},\"event\":\"page_view\",\"amount\":{}.{:02},\"ok\":true,",
                    number % 1_000_000,
                    number >> 32 & 0xff,
                    number >> 48 & 0x3f
                ));
            }
            text.truncate(bytes - 1);
            text.push('}');
            text.into_bytes()
        };
        Payload::new(
            format!("{}/json-like", size_name(bytes)),
            std::iter::repeat_with(value).take(1024).collect(),
        )
    }

    /// The rows of the flight data in `examples/data`.
    pub fn flights() -> Self {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/data/flights-sample.csv");
        let text = std::fs::read_to_string(path).unwrap();
        let rows: Vec<_> = text.lines().skip(1).map(|row| row.as_bytes().to_vec()).collect();
        Payload::new("row/flights".to_owned(), rows)
    }

    /// The values in order, repeated for ever.
    pub fn values(&self) -> impl Iterator<Item = &[u8]> {
        self.values.iter().map(Vec::as_slice).cycle()
    }

    /// The number of records with `bytes` in total.
    pub fn records_in(&self, bytes: u64) -> u64 {
        (bytes as f64 / self.mean_bytes) as u64
    }
}

fn size_name(bytes: usize) -> String {
    if bytes.is_multiple_of(1024) { format!("{}KiB", bytes / 1024) } else { format!("{bytes}B") }
}

/// The payloads for measuring appends.
pub fn payloads() -> Vec<Payload> {
    vec![
        Payload::incompressible(100),
        Payload::json(100),
        Payload::flights(),
        Payload::incompressible(1024),
        Payload::json(1024),
    ]
}

/// A random number generator (xorshift64) that returns the same numbers in every run.
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    pub fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }
}

// ───────── stores

/// A store with one topic of one partition. Its temporary directory is deleted with it.
pub struct Bench {
    pub topic: Topic,
    pub store: Store,
    dir: TempDir,
}

impl Bench {
    pub fn new(config: TopicConfig) -> Self {
        Bench::with(Store::options(), config)
    }

    pub fn with(options: StoreOptions, config: TopicConfig) -> Self {
        let dir = temp_dir();
        let store = options.open(dir.path().join("store")).unwrap();
        // The generated timestamps can be old, and retention must not delete these records.
        let topic = store.create_topic(TOPIC, config.retention(None)).unwrap();
        Bench { topic, store, dir }
    }

    /// A store with `bytes` of payload that was closed and opened again.
    pub fn filled(config: TopicConfig, producer: ProducerConfig, payload: &Payload, bytes: u64) -> Self {
        let bench = Bench::new(config);
        send(&bench.producer(producer), &bench.topic, payload, payload.records_in(bytes));
        bench.reopen()
    }

    /// Closes the store, and opens it with the default options.
    pub fn reopen(self) -> Self {
        self.reopen_with(Store::options())
    }

    pub fn reopen_with(self, options: StoreOptions) -> Self {
        let Bench { store, dir, topic } = self;
        drop(topic);
        store.close().unwrap();
        let store = options.open(dir.path().join("store")).unwrap();
        let topic = store.topic(TOPIC).unwrap();
        Bench { topic, store, dir }
    }

    pub fn producer(&self, config: ProducerConfig) -> Producer {
        self.store.producer_with(config).unwrap()
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join("store")
    }

    /// The paths of its segments, in order.
    pub fn segments(&self) -> Vec<PathBuf> {
        segments(&self.path())
    }

    /// A path next to the store.
    pub fn beside(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

pub fn segments(store: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = std::fs::read_dir(store.join(format!("{TOPIC}-0")))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    paths.sort();
    paths
}

pub fn page_cache() -> TopicConfig {
    TopicConfig::default().durability(Durability::PageCache)
}

pub fn plain(acks: Acks) -> ProducerConfig {
    ProducerConfig::default().acks(acks).compression(Compression::None)
}

/// The offsets that all partitions of a topic have used.
pub fn appended(topic: &Topic) -> u64 {
    topic.iter_partitions().map(|partition| partition.try_log_end_offset().unwrap() as u64).sum()
}

/// Sends `count` records one by one and flushes. Returns the time, including the flush.
pub fn send(producer: &Producer, topic: &Topic, payload: &Payload, count: u64) -> Duration {
    let before = appended(topic);
    let mut values = payload.values();
    let start = Instant::now();
    for _ in 0..count {
        let value = values.next().unwrap_or_default();
        producer.send(Record::to(topic).value(value)).unwrap();
    }
    producer.flush().unwrap();
    let time = start.elapsed();
    assert_eq!(appended(topic) - before, count);
    time
}

/// Reads everything through a new consumer and looks at each record. Returns the number of records, their
/// bytes, and the time.
pub fn scan(store: &Store) -> (u64, u64, Duration) {
    let start = Instant::now();
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all([TOPIC]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let (mut count, mut bytes, mut next) = (0, 0, 0);
    loop {
        let records = consumer.poll(Duration::ZERO).unwrap();
        if records.is_empty() {
            break;
        }
        for record in &records {
            assert_eq!(record.offset(), next);
            next += 1;
            let value = record.value().unwrap_or_default();
            bytes += value.len() as u64;
            count += u64::from(std::hint::black_box(value).last().is_some());
        }
    }
    (count, bytes, start.elapsed())
}

// ───────── ratios

/// One side of a ratio. Each run returns its rate.
pub struct Side<'a> {
    pub name: &'a str,
    run: Box<dyn FnMut() -> f64 + 'a>,
}

impl<'a> Side<'a> {
    /// A side whose runs return a rate, where more is better.
    pub fn new(name: &'a str, run: impl FnMut() -> f64 + 'a) -> Self {
        Side { name, run: Box::new(run) }
    }
}

/// The median of the runs of one side, with the lowest and the highest.
#[derive(Clone, Copy)]
pub struct Median {
    pub median: f64,
    pub low: f64,
    pub high: f64,
}

/// Runs all sides in turn, five times.
pub fn in_turn(sides: &mut [Side<'_>]) -> Vec<Median> {
    let rounds = 5;
    let mut rates = vec![Vec::new(); sides.len()];
    for _ in 0..rounds {
        for (side, rates) in sides.iter_mut().zip(&mut rates) {
            rates.push((side.run)());
        }
    }
    rates.into_iter().map(median).collect()
}

pub fn median(mut rates: Vec<f64>) -> Median {
    rates.sort_by(f64::total_cmp);
    Median { median: rates[rates.len() / 2], low: rates[0], high: rates[rates.len() - 1] }
}

/// Runs logstead (the first side) and its baselines in turn, and prints a line for each baseline.
pub fn print_ratios(what: &str, unit: &str, scale: f64, mut sides: Vec<Side<'_>>) {
    if !wants(what) {
        return;
    }
    let medians = in_turn(&mut sides);
    let ours = medians[0];
    for (side, base) in sides.iter().zip(&medians).skip(1) {
        println!(
            "ratio {what} = {:.3} of {} ({:.2} to {:.2} {unit}; spread {:.2}, {:.2}; median of 5)",
            ours.median / base.median,
            side.name,
            ours.median / scale,
            base.median / scale,
            ours.high / ours.low,
            base.high / base.low,
        );
    }
}

pub fn rate(amount: u64, time: Duration) -> f64 {
    amount as f64 / time.as_secs_f64()
}
