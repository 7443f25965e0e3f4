//! An archive in a directory on the same device as the store.
//!
//! - `puts`: the puts and the time of a round in a store with 1,000 partitions, if none or one of them has changed.
//! - `daily`: the longest `wait` during the daily full round of 500 partitions, if a put takes 30 ms.
//! - `cron`: the requests of a call that adds one record and prunes, after a month of such calls every five minutes.
//! - `appends`: durable appends of 100 bytes beside an archiver with the default settings, and without one.
//! - `restore`: a restore, compared with copying and syncing the files of the store. Both read from the page cache.
//! - `memory`: the most memory that a first round and a restore add, for two sizes of the store. It needs Linux.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the baseline accesses files directly"
)]

#[path = "support/heap.rs"]
mod heap;
mod support;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io};

use logstead::archive::{Archive, ArchiveConfig, Directory, Objects, Restore};
use logstead::clock::ManualClock;
use logstead::{Acks, Record, Store, TopicConfig};
use support::{Bench, MIB, Payload, Side, page_cache, plain, rate};

#[global_allocator]
static HEAP: heap::Counting = heap::Counting;

/// Counts requests, and makes each put slower by a time.
struct Counted {
    place: Directory,
    put_time: Duration,
    puts: AtomicU64,
    others: AtomicU64,
}

impl Counted {
    fn new(dir: &Path, put_time: Duration) -> Arc<Counted> {
        let (puts, others) = Default::default();
        Arc::new(Counted { place: Directory::new(dir), put_time, puts, others })
    }

    fn other(&self) -> &Directory {
        self.others.fetch_add(1, Ordering::Relaxed);
        &self.place
    }
}

impl Objects for Counted {
    fn location(&self) -> String {
        self.place.location()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.puts.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(self.put_time);
        self.place.put_new(name, bytes)
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        self.other().get(name, range)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.other().list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.other().delete(name)
    }
}

fn append(bench: &Bench, partition: i32) {
    let record = Record::to(&bench.topic).value(&[7; 100]);
    bench.topic.partition(partition).unwrap().append([record], None, Acks::All).unwrap();
}

fn puts() {
    let bench = Bench::new(TopicConfig::default().partitions(1_000));
    let objects = Counted::new(&bench.beside("archive"), Duration::ZERO);
    let archiver =
        bench.store.archive_to(Arc::clone(&objects), ArchiveConfig::default().interval(None)).unwrap();
    archiver.wait().unwrap();
    for changed in [0, 1] {
        let (before, mut times) = (objects.puts.load(Ordering::Relaxed), Vec::new());
        for partition in 0..9 {
            (0..changed).for_each(|_| append(&bench, partition));
            let start = Instant::now();
            archiver.wait().unwrap();
            times.push(start.elapsed().as_secs_f64() * 1e3);
        }
        let puts = (objects.puts.load(Ordering::Relaxed) - before) as f64 / times.len() as f64;
        let ms = support::median(times).median;
        println!(
            "archive/puts: {changed} of 1,000 partitions changed: {puts} puts and {ms:.1} ms for a round"
        );
    }
}

/// Returns a store with the topic `t`, and its clock.
fn with_clock(dir: &Path, partitions: u32) -> (Store, ManualClock) {
    let clock = ManualClock::new(1_800_000_000_000);
    let store = Store::options().clock(clock.clone()).open(dir.join("data")).unwrap();
    store.create_topic("t", TopicConfig::keep_all().partitions(partitions)).unwrap();
    (store, clock)
}

fn append_to(store: &Store, partition: i32) {
    let partition = store.topic("t").unwrap().partition(partition).unwrap();
    partition.append([Record::to("t").value(&[7; 100])], None, Acks::All).unwrap();
}

fn daily() {
    let dir = support::temp_dir();
    let (store, clock) = with_clock(dir.path(), 500);
    let objects = Counted::new(&dir.path().join("archive"), Duration::from_millis(30));
    let archiver = store.archive_to(Arc::clone(&objects), ArchiveConfig::default().interval(None)).unwrap();
    archiver.wait().unwrap();
    (0..500).for_each(|partition| append_to(&store, partition));
    archiver.wait().unwrap();
    let timed = || {
        append_to(&store, 0);
        let start = Instant::now();
        archiver.wait().unwrap();
        start.elapsed().as_secs_f64() * 1e3
    };
    let usual = support::median((0..9).map(|_| timed()).collect()).median;
    clock.advance(Duration::from_secs(86_400));
    let times: Vec<f64> = std::thread::scope(|scope| {
        let full = scope.spawn(|| archiver.prune().unwrap());
        std::iter::from_fn(|| (!full.is_finished()).then(timed)).collect()
    });
    let (count, longest) = (times.len(), times.iter().copied().fold(0.0, f64::max));
    let median = support::median(times).median;
    println!(
        "archive/daily: a wait takes {usual:.0} ms; during the full round {count} take {median:.0} ms, and at most \
         {longest:.0} ms"
    );
}

fn cron() {
    let dir = support::temp_dir();
    let (store, clock) = with_clock(dir.path(), 1);
    let (place, config) = (dir.path().join("archive"), ArchiveConfig::default().interval(None));
    let change = || {
        clock.advance(Duration::from_secs(300));
        append_to(&store, 0);
    };
    // One archiver makes the same rounds in less time.
    let archiver = store.archive_to(Directory::new(&place), config.clone()).unwrap();
    for call in 0..=31 * 288 {
        change();
        if call % 288 == 0 { archiver.prune() } else { archiver.wait() }.unwrap();
    }
    archiver.stop().unwrap();
    let call = |_| {
        change();
        let objects = Counted::new(&place, Duration::ZERO);
        let archiver = store.archive_to(Arc::clone(&objects), config.clone()).unwrap();
        archiver.prune().and(archiver.stop()).unwrap();
        (objects.puts.load(Ordering::Relaxed) + objects.others.load(Ordering::Relaxed)) as f64
    };
    let requests: Vec<f64> = (0..if support::is_quick() { 20 } else { 300 }).map(call).collect();
    let (calls, most) = (requests.len(), requests.iter().copied().fold(0.0, f64::max));
    let median = support::median(requests).median;
    println!("archive/cron: each of {calls} calls makes {median} requests, and at most {most}");
}

fn appends() {
    // Each run has at least one round with its bytes.
    let time = Duration::from_millis(if support::is_quick() { 1_100 } else { 2_100 });
    let run = |is_archived: bool| {
        let bench = Bench::new(TopicConfig::default());
        let start_archiver =
            || bench.store.archive_to(Directory::new(bench.beside("archive")), ArchiveConfig::default());
        let _archiver = is_archived.then(|| start_archiver().unwrap());
        let (start, mut count) = (Instant::now(), 0);
        while start.elapsed() < time {
            append(&bench, 0);
            count += 1;
        }
        rate(count, start.elapsed())
    };
    let sides =
        vec![Side::new("beside an archiver", || run(true)), Side::new("the same without one", || run(false))];
    support::print_ratios("archive/appends", "appends/s", 1.0, sides);
}

/// Returns the bytes in the heap, and the resident bytes without a file. The heap lacks the buffers of a round, which
/// are anonymous maps. The second number does not grow while the allocator reuses freed memory.
fn memory() -> [usize; 2] {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let (_, rest) = status.split_once("RssAnon:").unwrap();
    [heap::held(), rest.split_whitespace().next().unwrap().parse::<usize>().unwrap() * 1024]
}

/// Runs some work, and returns the most MiB that it has added to either number of [`memory`].
fn peak_mib(work: impl FnOnce()) -> f64 {
    let (before, is_done) = (memory(), AtomicBool::new(false));
    let sample = || {
        let mut most = 0;
        while !is_done.load(Ordering::Relaxed) {
            let added = memory().into_iter().zip(before).map(|(now, before)| now.saturating_sub(before));
            most = added.fold(most, usize::max);
            std::thread::sleep(Duration::from_micros(100));
        }
        most as f64 / MIB as f64
    };
    std::thread::scope(|scope| {
        let sampler = scope.spawn(sample);
        work();
        is_done.store(true, Ordering::Relaxed);
        sampler.join().unwrap()
    })
}

fn copy_and_sync(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_and_sync(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
            fs::OpenOptions::new().write(true).open(&target).unwrap().sync_data().unwrap();
        }
    }
}

/// Archives a store of this size and restores it.
fn restore(bytes: u64, is_timed: bool) {
    let config = page_cache().segment_bytes(64 * MIB);
    let bench = Bench::filled(config, plain(Acks::Leader), &Payload::incompressible(1_024), bytes);
    let (place, target) = (Directory::new(bench.beside("archive")), bench.beside("restored"));
    let archiver = bench.store.archive_to(place.clone(), ArchiveConfig::default().interval(None)).unwrap();
    let restore = || drop(Archive::new(place.clone()).restore(&target, Restore::latest()).unwrap());
    if Path::new("/proc/self/status").exists() {
        let (round, restoring) = (peak_mib(|| assert!(archiver.wait().is_ok())), peak_mib(restore));
        println!(
            "archive/memory: {} MiB of records: {round:.1} MiB for the round, {restoring:.1} MiB for the restore",
            bytes / MIB
        );
    } else {
        assert!(archiver.wait().is_ok());
        restore();
        println!("archive/memory: measured only on Linux");
    }
    let timed = |work: &dyn Fn()| {
        fs::remove_dir_all(&target).unwrap();
        let start = Instant::now();
        work();
        rate(bytes, start.elapsed())
    };
    if is_timed {
        let sides = vec![
            Side::new("ours", || timed(&restore)),
            Side::new("copying and syncing the files", || timed(&|| copy_and_sync(&bench.path(), &target))),
        ];
        support::print_ratios("archive/restore", "MiB/s", MIB as f64, sides);
    }
}

fn main() {
    if support::wants("archive/puts") {
        puts();
    }
    if support::wants("archive/daily") {
        daily();
    }
    if support::wants("archive/cron") {
        cron();
    }
    appends();
    if support::wants("archive/memory") {
        restore(64 * MIB, false);
    }
    if support::wants("archive/memory") || support::wants("archive/restore") {
        restore(if support::is_quick() { 128 } else { 512 } * MIB, true);
    }
}
