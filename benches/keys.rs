//! Finding records by key: 10 million records of one million keys, or a tenth of that with `--quick`.
//!
//! It prints a line for each figure, with the limit that the project has set for it. Searches are measured warm, as
//! medians over random keys. A scan of the log is the alternative to an index, so its time is printed too.
//!
//! - `first search`: how long the first search takes after many records were appended
//! - `single`: each record was appended in a batch of its own
//! - `batched`: the records are in batches of 16 KiB
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]
#![allow(clippy::disallowed_methods, reason = "it reads the sizes of files")]

mod support;

use std::path::Path;
use std::time::{Duration, Instant};

use logstead::{Acks, Partition, Record, Store, Topic, TopicConfig};
use support::{Random, TOPIC, is_quick, page_cache, plain, temp_dir, wants};

const VALUE: [u8; 80] = [b'v'; 80];

/// Every `STREAM`th record belongs to one of a few streams that have 100 records each in any part of the log.
const STREAM_RECORDS: u64 = 100;

fn key(number: u64) -> String {
    format!("key-{number:08}")
}

fn stream(number: u64) -> String {
    format!("stream-{number:05}")
}

struct Sizes {
    records: u64,
    keys: u64,
    streams: u64,
}

fn sizes() -> Sizes {
    match is_quick() {
        true => Sizes { records: 1_000_000, keys: 100_000, streams: 200 },
        false => Sizes { records: 10_000_000, keys: 1_000_000, streams: 2_000 },
    }
}

/// The key of a record. The streams are spread over the whole log.
fn key_of(sizes: &Sizes, record: u64, random: &mut Random) -> String {
    let step = sizes.records / (sizes.streams * STREAM_RECORDS);
    if record.is_multiple_of(step) {
        stream(record / step % sizes.streams)
    } else {
        key(random.below(sizes.keys))
    }
}

fn fill(store: &Store, sizes: &Sizes, batched: bool) -> Topic {
    let topic = store.create_topic(TOPIC, config()).unwrap();
    let mut random = Random::new(3);
    if batched {
        let producer = store.producer_with(plain(Acks::Leader).batch_size(16 << 10)).unwrap();
        for i in 0..sizes.records {
            let key = key_of(sizes, i, &mut random);
            producer.send(Record::to(&topic).key(&key).value(&VALUE)).unwrap();
        }
        producer.flush().unwrap();
    } else {
        let partition = topic.partition(0).unwrap();
        for i in 0..sizes.records {
            let key = key_of(sizes, i, &mut random);
            partition.append([Record::to(&topic).key(&key).value(&VALUE)], None, Acks::Leader).unwrap();
        }
    }
    topic
}

fn config() -> TopicConfig {
    page_cache().retention(None).index_keys(true)
}

/// The median time of a search for each of `count` keys, after each was searched once.
fn median_of(count: u64, mut search: impl FnMut(u64)) -> Duration {
    (0..count).for_each(&mut search);
    let mut times: Vec<Duration> = (0..count)
        .map(|i| {
            let start = Instant::now();
            search(i);
            start.elapsed()
        })
        .collect();
    times.sort_unstable();
    times[times.len() / 2]
}

fn print(name: &str, found: f64, unit: &str, limit: f64) {
    let verdict = if found <= limit { "holds" } else { "does NOT hold" };
    println!("keys/{name}: {found:.1} {unit}, at most {limit:.0} {unit}: {verdict}");
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

fn index_bytes(store: &Path) -> u64 {
    let files = std::fs::read_dir(store.join(format!("{TOPIC}-0"))).unwrap().map(Result::unwrap);
    let files = files.filter(|file| file.file_name().to_string_lossy().starts_with("keys-"));
    files.map(|file| file.metadata().unwrap().len()).sum()
}

fn searches(partition: &Partition, sizes: &Sizes, name: &str, stream_limit: f64) {
    let mut random = Random::new(9);
    let keys: Vec<String> = (0..2_000).map(|_| key(random.below(sizes.keys))).collect();
    let last = median_of(2_000, |i| assert!(partition.last_of(&keys[i as usize]).unwrap().is_some()));
    print(&format!("{name}/last record of a key"), micros(last), "us", 20.0);
    let none = median_of(2_000, |i| assert!(partition.last_of(&format!("none-{i}")).unwrap().is_none()));
    print(&format!("{name}/a key that does not exist"), micros(none), "us", 20.0);
    let all = median_of(sizes.streams.min(500), |i| {
        let found = partition.of_key(&stream(i), ..).unwrap();
        assert_eq!(found.inspect(|record| assert!(record.is_ok())).count() as u64, STREAM_RECORDS);
    });
    print(&format!("{name}/100 records of a key"), micros(all), "us", stream_limit);
}

fn measure(name: &str, batched: bool, stream_limit: f64) {
    if !wants(&format!("keys/{name}")) {
        return;
    }
    let (sizes, dir) = (sizes(), temp_dir());
    let path = dir.path().join("store");
    let store = Store::open(&path).unwrap();
    let topic = fill(&store, &sizes, batched);
    let partition = topic.partition(0).unwrap();
    let start = Instant::now();
    partition.last_of("none").unwrap();
    print(
        &format!("{name}/first search after {} records", sizes.records),
        micros(start.elapsed()) / 1e3,
        "ms",
        100.0,
    );
    searches(&partition, &sizes, name, stream_limit);
    let start = Instant::now();
    let found = partition.scan(0).flat_map(|records| {
        let records = records.unwrap();
        records
            .iter()
            .filter(|record| record.key() == Some(b"none"))
            .map(|record| record.offset())
            .collect::<Vec<_>>()
    });
    assert_eq!(found.count(), 0);
    println!("keys/{name}/a scan instead: {:.0} us", micros(start.elapsed()));
    // The files are merged in the background, one after the other.
    let files = || std::fs::read_dir(path.join(format!("{TOPIC}-0"))).unwrap().count();
    let mut before = (files(), Instant::now());
    while before.1.elapsed() < Duration::from_secs(2) {
        std::thread::sleep(Duration::from_millis(50));
        if files() != before.0 {
            before = (files(), Instant::now());
        }
    }
    searches(&partition, &sizes, &format!("{name}/merged"), stream_limit);
    let stats = store.stats().total();
    print(&format!("{name}/memory"), stats.index_memory_bytes as f64 / 1e6, "MB", 33.6);
    drop((topic, partition));
    store.close().unwrap();
    print(
        &format!("{name}/bytes per entry"),
        index_bytes(&path) as f64 / sizes.records as f64,
        "bytes",
        13.0,
    );
    let start = Instant::now();
    let store = Store::open(&path).unwrap();
    assert!(store.topic(TOPIC).unwrap().last_of(&stream(1)).unwrap().is_some());
    print(&format!("{name}/open and search"), micros(start.elapsed()) / 1e3, "ms", 50.0);
}

/// The first search after 5 million records that no search has asked for. A background thread has indexed most of
/// them meanwhile. If the index was switched on only then, all of them are left to the search.
fn first_search() {
    if !wants("keys/first search") {
        return;
    }
    let records = if is_quick() { 500_000 } else { 5_000_000 };
    for is_on in [true, false] {
        let dir = temp_dir();
        let store = Store::open(dir.path().join("store")).unwrap();
        let topic = store.create_topic(TOPIC, config().index_keys(is_on)).unwrap();
        let producer = store.producer_with(plain(Acks::Leader).batch_size(16 << 10)).unwrap();
        let mut random = Random::new(5);
        for _ in 0..records {
            producer.send(Record::to(&topic).key(&key(random.below(records))).value(&VALUE)).unwrap();
        }
        producer.flush().unwrap();
        store.update_topic(TOPIC, config()).unwrap();
        let start = Instant::now();
        assert!(topic.last_of("none").unwrap().is_none());
        let took = micros(start.elapsed()) / 1e3;
        match is_on {
            true => print(&format!("first search after {records} records"), took, "ms", 100.0),
            false => println!("keys/first search after the index was switched on: {took:.1} ms"),
        }
    }
}

fn main() {
    first_search();
    measure("single", false, 200.0);
    measure("batched", true, 600.0);
}
