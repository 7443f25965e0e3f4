//! Uses all features of one store under a steady load, with small segments and short retention. It prints what the
//! process and the store hold, and fails if that still grows at the end. It needs Linux with glibc.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml --bin endurance -- [MINUTES]
//! ```
//!
//! The default is 30 minutes. The files are written below the directory for temporary files.
//!
//! "live" is what Rust code has allocated and not freed. "heap" adds the caches of glibc's threads, and "anonymous"
//! also the stacks and the free memory in glibc's arenas.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(clippy::disallowed_methods, reason = "this program is not part of the library")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use logstead::archive::{ArchiveConfig, Directory};
use logstead::codec::Json;
use logstead::encryption::Key;
use logstead::events::{Event, Events, Expected, Query, ViewConfig};
use logstead::pool::PoolConfig;
use logstead::state::StateStorage;
use logstead::stream::{Builder, RunningApp, Tumbling};
use logstead::{CleanupPolicy, Record, Store, TopicConfig};

const SECOND: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);
const PERIODS: u32 = 15;
const COLUMNS: [&str; 7] =
    ["live KiB", "heap KiB", "anonymous KiB", "descriptors", "threads", "files", "disk KiB"];

static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The system's allocator, which also updates [`LIVE_BYTES`].
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: each call goes to the system's allocator with the same arguments.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.fetch_add(layout.size(), Ordering::Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.fetch_add(layout.size(), Ordering::Relaxed);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        LIVE_BYTES.fetch_add(new_size, Ordering::Relaxed);
        LIVE_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
        unsafe { System.realloc(block, layout, new_size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
        unsafe { System.dealloc(block, layout) }
    }
}

fn main() {
    let minutes = std::env::args().nth(1).map_or(30, |minutes| minutes.parse().unwrap());
    let dir = std::env::temp_dir().join(format!("logstead-endurance-{}", std::process::id()));
    // At this load, the indexes by key would grow for the whole run with their default limit.
    let options = Store::options().index_memory_bytes(2 << 20);
    let store = options.keyring(Key::random().unwrap()).open(dir.join("data")).unwrap();
    let (mut work, mut steps) = (service(&store, &dir), 0..);
    println!("the average in each period\n{}", COLUMNS.map(|name| format!("{name:>15}")).concat());
    let period = |_| {
        let (began, mut samples) = (Instant::now(), Vec::new());
        while began.elapsed() < 60 * minutes * SECOND / PERIODS {
            for step in steps.by_ref().take(20) {
                work(step);
                std::thread::sleep(PAUSE);
            }
            samples.push(usage(&dir.join("data")));
        }
        let average = average(&samples);
        println!("{}", average.map(|value| format!("{value:15}")).concat());
        average
    };
    let periods = Vec::from_iter((0..PERIODS).map(period));
    drop(work);
    store.close().unwrap();
    assert!(Store::verify(dir.join("data")).unwrap().is_sound());
    let thirds = Vec::from_iter(periods.chunks(periods.len() / 3).map(average));
    for (name, (middle, last)) in COLUMNS.iter().zip(thirds[1].iter().zip(thirds[2])) {
        assert!(
            last <= middle + middle / 10 + 2,
            "{name} still grows in {}: {middle}, then {last}",
            dir.display()
        );
    }
    std::fs::remove_dir_all(&dir).unwrap();
}

/// Starts everything that runs by itself, and returns one step of the load.
fn service(store: &Store, dir: &Path) -> impl FnMut(u64) {
    let small = TopicConfig::default()
        .segment_bytes(64 << 10)
        .retention(Duration::from_secs(20))
        .delete_retention(Duration::from_secs(20));
    store.create_topic("in", small.clone().partitions(8).index_keys(true).plain()).unwrap();
    store.create_topic("secret", small.clone().encrypted()).unwrap();
    store.create_topic("latest", small.clone().cleanup_policy(CleanupPolicy::COMPACT).plain()).unwrap();
    store.create_topic("sums", small.clone().plain()).unwrap();
    let (group, timers) =
        (store.group("copy").from_beginning(), store.timers_with("due", small.plain()).unwrap());
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["in"]).unwrap();
    let pool =
        group.run_transactional_with(consumer, PoolConfig::default().batch_records(100), |record, txn| {
            txn.send(Record::to("latest").key(record.key().unwrap()).value(record.value().unwrap()))?;
            Ok(())
        });
    let events = Events::open_with(store, "shop", TopicConfig::default().plain()).unwrap();
    let config = ViewConfig::<String, u64>::new(Json).storage(StateStorage::database(1 << 20));
    let view = events.view_with("last", Query::all(), config, |event, rows| {
        Ok(rows.put(event.stream(), &event.version())?)
    });
    let mut placed = events.subscribe("emails", Query::all()).unwrap();
    let config = ArchiveConfig::default().interval(5 * SECOND).keep(60 * SECOND);
    let archiver = store.archive_to(Directory::new(dir.join("archive")), config).unwrap();
    let (pool, view, app) = (pool.unwrap(), view.unwrap(), application(store));
    move |step| {
        let keys = Vec::from_iter((0..30).map(|number| ((step * 30 + number) % 500).to_string()));
        let producer = store.producer().unwrap();
        producer.send_all(keys.iter().map(|key| Record::to("in").key(key).value(&[b'x'; 100]))).unwrap();
        assert!(store.topic("in").unwrap().last_of(&keys[0]).unwrap().is_some());
        timers.send_after(&step.to_string(), SECOND, Record::to("in").key("timer").value("due")).unwrap();
        let aborted = producer.begin().unwrap();
        aborted.send(Record::to("secret").value("aborted")).unwrap().wait().unwrap();
        aborted.abort().unwrap();
        events.append(&keys[0], Expected::Any, [Event::new("placed", "")]).unwrap();
        placed
            .next_transactional(SECOND, |_, txn| txn.send(Record::to("secret").value("thanks")).map(drop))
            .unwrap();
        assert_eq!(view.rows().take(1).unwrap().len(), 1);
        if step % 300 == 299 {
            assert!(pool.wait_caught_up(60 * SECOND).unwrap() && app.wait_caught_up(60 * SECOND).unwrap());
            archiver.wait().unwrap();
            store.checkpoint(dir.join("copy")).unwrap();
        }
    }
}

fn application(store: &Store) -> RunningApp {
    let app = Builder::new("counts");
    let groups = app.stream::<String, String>("in").group_by(|key, _| key.len() as u64);
    let windows = groups.windowed_by(Tumbling::of_ms(5_000).grace_ms(0));
    let [one, other] = [(); 2].map(|()| windows.count().suppress_until_window_closes());
    one.join(&other, |one, other| one + other).to_stream().to("sums");
    groups.count().named("all");
    app.start(store).unwrap()
}

type Usage = [u64; COLUMNS.len()];

fn usage(store: &Path) -> Usage {
    let live_bytes = LIVE_BYTES.load(Ordering::Relaxed) as u64;
    // SAFETY: the call has no arguments, and returns a structure of integers.
    let heap = unsafe { libc::mallinfo2() };
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let field = |name| status.split_once(name).unwrap().1.split_whitespace().next().unwrap().parse().unwrap();
    let list = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    // An event store keeps all its events.
    let dirs = list(store).filter(|entry| entry.file_name() != "shop-0");
    let sizes = Vec::from_iter(
        dirs.flat_map(|dir| list(&dir.path())).filter_map(|file| Some(file.metadata().ok()?.len())),
    );
    let (heap, descriptors) =
        ((heap.uordblks + heap.hblkhd) as u64, list("/proc/self/fd".as_ref()).count() as u64);
    [
        live_bytes >> 10,
        heap >> 10,
        field("RssAnon:"),
        descriptors,
        field("Threads:"),
        sizes.len() as u64,
        sizes.iter().sum::<u64>() >> 10,
    ]
}

fn average(samples: &[Usage]) -> Usage {
    std::array::from_fn(|column| {
        samples.iter().map(|sample| sample[column]).sum::<u64>() / samples.len() as u64
    })
}
