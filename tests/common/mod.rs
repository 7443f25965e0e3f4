//! Code that the tests for crashes, faults, kills and damage share: values that can be verified, seeds, and a
//! check that a partition has all acknowledged records and none that was never sent.
//!
//! A value is `sequence number, seed, length, random bytes, CRC-32`, so a test can tell which record it
//! belongs to.

// Each test program uses only a part of this module.
#![allow(dead_code)]

#[path = "../../src/base/cases.rs"]
mod cases;
pub(crate) mod search;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use logstead::clock::ManualClock;
use logstead::pool::{HandlerError, PoolConfig, WorkerPool};
use logstead::testing::SimDisk;
use logstead::{
    Acks, Compression, Durability, Error, ErrorKind, Partition, ProducerConfig, Record, Result, Store,
    StoreOptions, TopicConfig,
};

pub(crate) use cases::*;

/// So small that a workload starts two new segments.
pub(crate) const SEGMENT_BYTES: u64 = 22 * 1024;

/// A small random number generator (splitmix64). The same seed gives the same numbers.
#[derive(Clone, Debug)]
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A random number below `n`.
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.next() % n.max(1)
    }

    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// The seed of this run: `LOGSTEAD_SEED`, or 1.
pub(crate) fn seed() -> u64 {
    let seed =
        std::env::var("LOGSTEAD_SEED").map_or(1, |text| text.parse().expect("LOGSTEAD_SEED: a number"));
    eprintln!("replay with LOGSTEAD_SEED={seed}");
    seed
}

/// Returns the first item, the last one, and one in `n` of the others, which the seed chooses. A plain `cargo test`
/// gets [`fewer`] of the others, or up to a quarter if less than six would remain. `LOGSTEAD_FULL` gets all.
pub(crate) fn sample<T>(items: impl IntoIterator<Item = T>, n: u64) -> Vec<T> {
    const SMALLEST_USEFUL_SAMPLE: u64 = 6;
    let items = Vec::from_iter(items);
    let useful_n = items.len() as u64 / SMALLEST_USEFUL_SAMPLE;
    let thinned_n = useful_n.clamp(n * plain_or(4, 1), n * u64::from(stride()));
    fixed_sample(items, thinned_n)
}

/// Like [`sample`], but as large in a plain `cargo test`. It is for a test that must reach some rare cases.
pub(crate) fn fixed_sample<T>(items: impl IntoIterator<Item = T>, n: u64) -> Vec<T> {
    let items = Vec::from_iter(items);
    let mut random = Random(seed());
    let last = items.len().saturating_sub(1);
    let n = cases(n, 1);
    let chosen = items.into_iter().enumerate().filter(|(i, _)| random.one_in(n) || [0, last].contains(i));
    chosen.map(|(_, item)| item).collect()
}

/// Returns every `n`th item in a plain `cargo test`, and all items with each larger size. The seed and `shift` choose
/// the first one, so tests that share a list cover all of it if they differ in `shift`.
pub(crate) fn every_nth<T>(items: impl IntoIterator<Item = T>, n: usize, shift: usize) -> Vec<T> {
    let step = plain_or(n, 1);
    let first = (seed() as usize).wrapping_add(shift) % step;
    items.into_iter().skip(first).step_by(step).collect()
}

/// The value with the number `seq`, with about `len` random bytes.
pub(crate) fn value(seed: u64, seq: u64, len: usize) -> Vec<u8> {
    let mut random = Random(seed ^ seq.wrapping_mul(0x9e37_79b9));
    let mut bytes = Vec::with_capacity(len + 24);
    bytes.extend(seq.to_le_bytes());
    bytes.extend(seed.to_le_bytes());
    bytes.extend(u32::try_from(len).unwrap().to_le_bytes());
    for _ in 0..len.div_ceil(8) {
        bytes.extend(random.next().to_le_bytes());
    }
    bytes.truncate(20 + len);
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// Checks a value and returns its number. Panics if the value is damaged.
pub(crate) fn prove(seed: u64, bytes: &[u8]) -> u64 {
    let (body, sum) = bytes.split_last_chunk::<4>().expect("a value is longer than its checksum");
    assert_eq!(u32::from_le_bytes(*sum), crc32fast::hash(body), "a value that nobody sent");
    assert_eq!(body[8..16], seed.to_le_bytes(), "a value of another run");
    u64::from_le_bytes(body[..8].try_into().unwrap())
}

/// The default settings. With `LOGSTEAD_JOURNAL=on` a store has a small journal from the start. With `ignored` it also
/// ignores that journal after a crash, so tests of crashes must fail. With `off` it never has one.
pub(crate) fn options() -> StoreOptions {
    match std::env::var("LOGSTEAD_JOURNAL").as_deref() {
        Ok(mode @ ("on" | "ignored")) => {
            Store::options().restart_interval_bytes(512).eager_journal(24 * 1024, mode == "on")
        }
        Ok("off") => Store::options().journal(false),
        Ok(other) => panic!("LOGSTEAD_JOURNAL must be `on`, `off` or `ignored`, not {other:?}"),
        Err(_) => Store::options(),
    }
}

/// A store without background threads, with a clock that only the test moves.
pub(crate) fn manual(clock: &ManualClock) -> StoreOptions {
    options().maintenance(logstead::admin::Maintenance::Manual).clock(clock.clone())
}

/// Like [`manual`], on this disk and with a clock that stands still.
pub(crate) fn manual_on(disk: &SimDisk) -> StoreOptions {
    manual(&ManualClock::new(1_700_000_000_000)).disk(disk)
}

/// Like [`manual`], with a keyring.
pub(crate) fn with_key(clock: &ManualClock) -> StoreOptions {
    manual(clock).keyring(logstead::encryption::Key::from_bytes([7; 32]))
}

/// Lets a store with a keyring accept settings that may or may not ask for encryption.
pub(crate) fn plain_by_default(config: logstead::TopicConfig) -> logstead::TopicConfig {
    if config.get_encrypted() { config } else { config.plain() }
}

/// The codecs of this build.
pub(crate) fn codecs() -> Vec<Compression> {
    let all =
        [Compression::None, Compression::Lz4, Compression::Zstd, Compression::Snappy, Compression::Gzip];
    all.into_iter().filter(|codec| codec.is_built()).collect()
}

/// A disk for crash tests. With `LOGSTEAD_WINDOWS` it has the rules of Windows.
pub(crate) fn crash_disk(seed: u64) -> SimDisk {
    if std::env::var_os("LOGSTEAD_WINDOWS").is_some() { SimDisk::windows(seed) } else { SimDisk::new(seed) }
}

/// Returns the disk after a power cut that has lost all that was not synced.
pub(crate) fn after_power_cut(disk: &SimDisk) -> SimDisk {
    disk.crash_points().last().unwrap().states(1, 1).next().unwrap()
}

/// The size of all files at one moment.
pub(crate) fn used(disk: &SimDisk) -> u64 {
    let disk = disk.kill();
    disk.files().iter().map(|file| disk.read_file(file).unwrap().len() as u64).sum()
}

/// Returns a message or a path with `/` between the names, on all systems.
pub(crate) fn with_slashes(text: impl std::fmt::Display) -> String {
    text.to_string().replace(std::path::MAIN_SEPARATOR, "/")
}

pub(crate) fn sorted(mut lines: Vec<String>) -> Vec<String> {
    lines.sort();
    lines
}

pub(crate) fn latest() -> logstead::ConsumerConfig {
    logstead::ConsumerConfig::default().auto_offset_reset(logstead::AutoOffsetReset::Latest)
}

pub(crate) fn topic_config(durability: Durability) -> TopicConfig {
    TopicConfig::default().durability(durability).segment_bytes(SEGMENT_BYTES).index_interval_bytes(1_024)
}

pub(crate) fn producer_config(acks: Acks) -> ProducerConfig {
    ProducerConfig::default()
        .acks(acks)
        .batch_size(1_200)
        .linger(Duration::from_secs(1))
        .compression(Compression::None)
}

/// Reads a partition from its start and checks that every record is the one that was sent for its offset.
/// Returns the number of records, which must equal the high watermark.
pub(crate) fn check(partition: &Partition, sent: &[Vec<u8>]) -> Result<usize> {
    let mut next = 0;
    assert_eq!(partition.try_log_start_offset().unwrap(), 0, "the log's start moved");
    loop {
        let records = partition.read(next as i64, 8 * 1024)?;
        let Some(after) = records.next_offset() else { break };
        for record in &records {
            assert_eq!(record.offset(), next as i64, "an offset is missing, or comes twice");
            let expected = sent.get(next).unwrap_or_else(|| panic!("offset {next} was never sent"));
            assert_eq!(record.value(), Some(expected.as_slice()), "another value at offset {next}");
            next += 1;
        }
        assert_eq!(after, next as i64, "a batch without its records");
    }
    assert_eq!(partition.try_high_watermark().unwrap(), next as i64);
    Ok(next)
}

/// Does the same as [`check`] through a consumer.
pub(crate) fn check_polled(store: &Store, topic: &str, sent: &[Vec<u8>]) -> Result<usize> {
    let mut consumer = store.consumer()?;
    consumer.assign([(topic, 0)])?;
    consumer.seek_to_beginning()?;
    let mut next = 0;
    loop {
        let records = consumer.poll(Duration::ZERO)?;
        if records.is_empty() {
            return Ok(next);
        }
        for record in &records {
            assert_eq!(record.offset(), next as i64, "an offset is missing, or comes twice");
            assert_eq!(record.value(), sent.get(next).map(Vec::as_slice), "another value at offset {next}");
            next += 1;
        }
    }
}

/// Appends one record, which must get the offset `end`, and reads it back.
pub(crate) fn append_one(store: &Store, topic: &str, end: usize, value: &[u8]) {
    let topic = store.topic(topic).unwrap();
    let partition = topic.partition(0).unwrap();
    let receipt = partition.append([Record::to(&topic).value(value)], Some(end as i64), Acks::All).unwrap();
    assert_eq!(receipt.offsets, end as i64..end as i64 + 1);
    let read = partition.get(end as i64).unwrap().unwrap();
    assert_eq!(read.record().value(), Some(value));
}

/// Calls `work` with the numbers `0..count`, on as many threads as there are cores. Stops at the first panic.
pub(crate) fn in_parallel(count: usize, work: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(0);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads.min(count) {
            scope.spawn(|| {
                loop {
                    let i = next.fetch_add(1, Ordering::Relaxed);
                    if i >= count {
                        break;
                    }
                    work(i);
                }
            });
        }
    });
}

/// The file in which Linux shows the state of a thread.
#[derive(Debug)]
pub(crate) struct ThreadState(PathBuf);

impl ThreadState {
    /// Returns `None` on other systems.
    pub(crate) fn of_this_thread() -> Option<ThreadState> {
        let own = std::fs::read_link("/proc/thread-self").ok()?;
        Some(ThreadState(Path::new("/proc").join(own).join("stat")))
    }

    /// Returns `None` if the thread has ended.
    pub(crate) fn is_asleep(&self) -> Option<bool> {
        let text = std::fs::read_to_string(&self.0).ok()?;
        Some(text.rsplit_once(") ")?.1.starts_with('S'))
    }
}

/// A blocking call in a thread of its own. A test with it fails, and does not hang, if the call never returns.
pub(crate) struct Caller<T>(mpsc::Receiver<T>);

impl<T: Send + 'static> Caller<T> {
    /// Starts the call, and returns when it waits or has ended. Only Linux shows that, so elsewhere it returns at once.
    pub(crate) fn start(call: impl FnOnce() -> T + Send + 'static) -> Caller<T> {
        let (tell_state, state) = mpsc::channel();
        let (tell_result, result) = mpsc::channel();
        std::thread::spawn(move || {
            tell_state.send(ThreadState::of_this_thread()).unwrap();
            // The test may have failed already.
            let _ = tell_result.send(call());
        });
        if let Some(state) = state.recv().unwrap() {
            while state.is_asleep() == Some(false) {
                std::thread::park_timeout(Duration::from_micros(200));
            }
        }
        Caller(result)
    }

    /// Waits for the result.
    #[track_caller]
    pub(crate) fn finish(self) -> T {
        self.0.recv_timeout(Duration::from_secs(120)).expect("the call has panicked, or is never woken")
    }
}

/// For each crash point, the numbers of the disk states that no earlier point with the same `kind` has. They
/// are found one after the other, so that the result depends only on the seed, not on the speed of threads.
pub(crate) fn different_states<K: std::hash::Hash + Eq>(
    points: &[logstead::testing::CrashPoint],
    limit: usize,
    seed: u64,
    kind: impl Fn(&logstead::testing::CrashPoint) -> K,
) -> Vec<std::collections::HashSet<usize>> {
    let mut seen = std::collections::HashSet::new();
    let mut of_point = |point: &logstead::testing::CrashPoint| {
        let states = point.states(limit, seed).enumerate();
        states.filter(|(_, disk)| seen.insert((disk.content_hash(), kind(point)))).map(|(n, _)| n).collect()
    };
    points.iter().map(&mut of_point).collect()
}

/// Runs one part of a test. If it panics, the panic message says which part it was.
pub(crate) fn telling<T>(which: impl FnOnce() -> String, work: impl FnOnce() -> T) -> T {
    match std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)) {
        Ok(done) => done,
        Err(_) => panic!("{}", which()),
    }
}

/// The child prints this before its own output, because the test harness prints text too.
pub(crate) const CHILD_BEGINS: &[u8] = b"\n\0";

/// The output of a child process, and whether it ended by itself.
pub(crate) struct Said {
    pub(crate) words: Vec<u8>,
    pub(crate) ended: bool,
}

/// A command that starts this test program again and runs only `test`, even if that is ignored.
pub(crate) fn only<T: Fn()>(_test: T) -> Command {
    let (_program, name) = std::any::type_name::<T>().split_once("::").unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([name, "--exact", "--include-ignored", "--nocapture", "--test-threads=1"]);
    command
}

/// For a test that measures or changes its whole process: runs `test` in a process of its own, checks that it
/// passed, and returns `true`. In that process it returns `false`, so the test goes on.
pub(crate) fn ran_alone(test: impl Fn()) -> bool {
    const ALONE: &str = "LOGSTEAD_TEST_ALONE";
    if std::env::var_os(ALONE).is_some() {
        return false;
    }
    let output = only(test).env(ALONE, "1").output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    println!("{said}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && said.contains(" 1 passed;"), "it failed in its own process");
    true
}

/// Runs the test `writer` in another process, with these environment variables. Kills it shortly after
/// it has written `bytes` bytes after [`CHILD_BEGINS`].
pub(crate) fn run_and_kill(
    writer: impl Fn(),
    variables: &[(&str, String)],
    bytes: usize,
    more: Duration,
) -> Said {
    run_and_kill_by(writer, variables, bytes, more, |child| child.kill().unwrap())
}

/// Like [`run_and_kill`], but `kill` ends the process.
pub(crate) fn run_and_kill_by(
    writer: impl Fn(),
    variables: &[(&str, String)],
    bytes: usize,
    more: Duration,
    kill: impl FnOnce(&mut Child),
) -> Said {
    let mut child = only(writer)
        .envs(variables.iter().map(|(name, value)| (name, value)))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut out = child.stdout.take().unwrap();
    let mut byte = [1];
    while byte[0] != 0 {
        out.read_exact(&mut byte).expect("the writer begins");
    }
    let mut words = Vec::new();
    out.by_ref().take(bytes as u64).read_to_end(&mut words).unwrap();
    let ended = words.len() < bytes;
    let until = Instant::now() + more;
    while Instant::now() < until {
        std::hint::spin_loop();
    }
    kill(&mut child);
    // The output from before the kill is still in the pipe.
    out.read_to_end(&mut words).unwrap();
    let ended = child.wait().unwrap().success() || ended;
    Said { words, ended }
}

/// Copies a directory with its content.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Starts a pool with the default settings.
pub(crate) fn start_pool<'t>(
    group: &logstead::Group,
    topics: impl IntoIterator<Item = &'t str>,
    threads: usize,
    handler: impl Fn(logstead::RecordRef<'_>) -> Result<(), HandlerError> + Send + Sync + 'static,
) -> logstead::Result<WorkerPool> {
    let mut consumer = group.consumer()?;
    consumer.subscribe(topics)?;
    group.run_with(consumer, PoolConfig::default().threads(threads), handler)
}

pub(crate) fn is_poisoned(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Poisoned { .. })
}
