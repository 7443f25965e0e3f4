//! Measures a write-ahead log for each of 100 shards, beside mrecordlog and raft-engine.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml --bin shards
//! ```
//!
//! In each round, every shard appends one entry and trims all but its last ten. Then one call syncs all shards. That
//! call of mrecordlog only hands its buffer to the operating system, so its newest file is synced here.
//!
//! All run in turn, five times. The files are below `LOGSTEAD_BENCH_DIR`, or the directory for temporary files.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(clippy::disallowed_methods, reason = "this program is not part of the library")]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use logstead::{Acks, Partition, Record, Store, TopicConfig};
use protobuf::well_known_types::BytesValue;

const SHARDS: usize = 100;
const KEPT_ENTRIES: u64 = 10;
const ENTRY: &[u8] = &[7; 300];
const REPEATS: usize = 5;

/// These rounds are not measured. logstead makes its journal during them.
const FIRST_ROUNDS: u64 = 50;
const MEASURED_ROUNDS: u64 = 500;

trait Shards {
    fn append(&mut self, shard: usize, index: u64);
    /// The entries before this index are no longer needed.
    fn trim(&mut self, shard: usize, index: u64);
    fn sync(&mut self);
}

struct Logstead {
    store: Store,
    shards: Vec<Partition>,
}

fn logstead(dir: &Path) -> Box<dyn Shards> {
    let store = Store::open(dir).unwrap();
    let topic = store.create_topic("wal", TopicConfig::keep_all().partitions(SHARDS as u32)).unwrap();
    let shards = topic.iter_partitions().collect();
    Box::new(Logstead { store, shards })
}

impl Shards for Logstead {
    fn append(&mut self, shard: usize, _index: u64) {
        self.shards[shard].append([Record::without_topic().value(ENTRY)], None, Acks::Leader).unwrap();
    }

    fn trim(&mut self, shard: usize, index: u64) {
        self.shards[shard].release_before(index.cast_signed()).unwrap();
    }

    fn sync(&mut self) {
        self.store.sync().unwrap();
    }
}

struct MRecordLog {
    runtime: tokio::runtime::Runtime,
    log: mrecordlog::MultiRecordLog,
    queues: Vec<String>,
    dir: PathBuf,
}

fn mrecordlog(dir: &Path) -> Box<dyn Shards> {
    std::fs::create_dir_all(dir).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let policy = mrecordlog::SyncPolicy::OnDelay(Duration::from_secs(3_600));
    let mut log = runtime.block_on(mrecordlog::MultiRecordLog::open_with_prefs(dir, policy)).unwrap();
    let queues: Vec<String> = (0..SHARDS).map(|shard| shard.to_string()).collect();
    for queue in &queues {
        runtime.block_on(log.create_queue(queue)).unwrap();
    }
    Box::new(MRecordLog { runtime, log, queues, dir: dir.to_owned() })
}

impl Shards for MRecordLog {
    fn append(&mut self, shard: usize, _index: u64) {
        self.runtime.block_on(self.log.append_record(&self.queues[shard], None, ENTRY)).unwrap();
    }

    fn trim(&mut self, shard: usize, index: u64) {
        self.runtime.block_on(self.log.truncate(&self.queues[shard], index - 1)).unwrap();
    }

    fn sync(&mut self) {
        self.runtime.block_on(self.log.sync()).unwrap();
        let files = std::fs::read_dir(&self.dir).unwrap();
        let newest = files.map(|file| file.unwrap().path()).max().unwrap();
        std::fs::File::open(newest).unwrap().sync_data().unwrap();
    }
}

/// The index of an entry is in its first eight bytes.
struct Entries;

impl raft_engine::MessageExt for Entries {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        u64::from_le_bytes(*entry.value.first_chunk().unwrap())
    }
}

fn raft_engine(dir: &Path) -> Box<dyn Shards> {
    let config = raft_engine::Config {
        dir: dir.to_str().unwrap().to_owned(),
        batch_compression_threshold: raft_engine::ReadableSize(0),
        ..Default::default()
    };
    Box::new(raft_engine::Engine::open(config).unwrap())
}

impl Shards for raft_engine::Engine {
    fn append(&mut self, shard: usize, index: u64) {
        let mut entry = BytesValue::new();
        entry.set_value([&index.to_le_bytes(), ENTRY].concat());
        let mut batch = raft_engine::LogBatch::with_capacity(1);
        batch.add_entries::<Entries>(shard as u64, &[entry]).unwrap();
        self.write(&mut batch, false).unwrap();
    }

    fn trim(&mut self, shard: usize, index: u64) {
        self.compact_to(shard as u64, index);
    }

    fn sync(&mut self) {
        // Its own `sync` writes an empty batch, for which it returns at once.
        let mut batch = raft_engine::LogBatch::with_capacity(1);
        batch.put(SHARDS as u64, b"synced".to_vec(), Vec::new()).unwrap();
        self.write(&mut batch, true).unwrap();
    }
}

/// The time of each part of the rounds.
#[derive(Clone, Copy, Default)]
struct Times {
    append: Duration,
    trim: Duration,
    sync: Duration,
}

impl Times {
    fn total(&self) -> Duration {
        self.append + self.trim + self.sync
    }
}

fn round(shards: &mut dyn Shards, index: u64, times: &mut Times) {
    let began = Instant::now();
    for shard in 0..SHARDS {
        shards.append(shard, index);
    }
    let appended = Instant::now();
    if index > KEPT_ENTRIES {
        for shard in 0..SHARDS {
            shards.trim(shard, index - KEPT_ENTRIES);
        }
    }
    let trimmed = Instant::now();
    shards.sync();
    times.append += appended - began;
    times.trim += trimmed - appended;
    times.sync += trimmed.elapsed();
}

fn measure(open: Open, dir: &Path) -> Times {
    let mut shards = open(dir);
    for index in 0..FIRST_ROUNDS {
        round(shards.as_mut(), index, &mut Times::default());
    }
    let mut times = Times::default();
    for index in FIRST_ROUNDS..FIRST_ROUNDS + MEASURED_ROUNDS {
        round(shards.as_mut(), index, &mut times);
    }
    drop(shards);
    std::fs::remove_dir_all(dir).unwrap();
    times
}

type Open = fn(&Path) -> Box<dyn Shards>;

const PEERS: [(&str, Open); 3] =
    [("logstead", logstead), ("mrecordlog", mrecordlog), ("raft-engine", raft_engine)];

fn main() {
    let root = std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = root.join(format!("logstead-shards-{}", std::process::id()));
    let mut results = PEERS.map(|_| Vec::new());
    for _ in 0..REPEATS {
        for ((_, open), runs) in PEERS.iter().zip(&mut results) {
            runs.push(measure(*open, &dir));
        }
    }
    println!("| µs for {SHARDS} shards | append | trim | sync | round |\n|---|---:|---:|---:|---:|");
    for ((name, _), runs) in PEERS.iter().zip(&mut results) {
        runs.sort_by_key(Times::total);
        let median = runs[REPEATS / 2];
        let parts = [median.append, median.trim, median.sync, median.total()];
        let cells = parts.map(|time| (time.as_micros() / u128::from(MEASURED_ROUNDS)).to_string());
        println!("| {name} | {} |", cells.join(" | "));
    }
}
