//! Workloads for logs, and for key-value stores that are used as logs.

pub mod blocking;
#[cfg(feature = "krabka-log")]
mod krabka;
mod kv;
mod ours;
pub mod peer;
mod raw;
mod tokio_logs;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::figures::median;
use crate::step::{Cache, Group, Size, Step, Workload, rate_in_threads, report, values};
use peer::{About, Mode};

/// Measures one figure with each log that `can` accepts.
macro_rules! workload {
    ($id:literal, $can:expr, $run:expr) => {
        Workload {
            id: $id,
            sides: || sides($can),
            run: |step: &Step<'_>| {
                let run: fn(&About, &Path, Size) -> f64 = $run;
                report($id, run(&peer::find(step.side).unwrap(), step.dir, step.size));
            },
        }
    };
}

pub const GROUPS: &[Group] = &[
    Group::of(&[
        workload!("append-100", any, |peer, dir, size| append(peer, &log(dir), 100, 100, size, End::Close)),
        // seglog allocates a fixed size when it is created.
        workload!("bytes-on-disk", |peer| peer.name != "seglog", |_, dir, _| {
            disk_bytes(&log(dir)) as f64 / count_of(&log(dir)) as f64
        }),
        workload!("scan-100", scans, scan),
        workload!("get", |peer| peer.can.get.is_ok(), random),
    ]),
    Group::of(&[
        workload!("append-1024", any, |peer, dir, size| append(peer, &log(dir), 1024, 100, size, End::Close)),
        workload!("scan-1024", scans, scan),
    ]),
    Group::of(&[workload!("append-single", any, |peer, dir, size| {
        append(peer, &log(dir), 100, 1, size, End::Close)
    })]),
    Group::of(&[workload!("durable-1", syncs, |peer, dir, size| durables(peer, dir, 1, size))])
        .with(Cache::AsIs)
        .also_on_image(),
    Group::of(&[workload!("durable-8", syncs, |peer, dir, size| durables(peer, dir, 8, size))])
        .with(Cache::AsIs)
        .also_on_image(),
    Group::of(&[workload!("durable-64", syncs, |peer, dir, size| durables(peer, dir, 64, size))])
        .with(Cache::AsIs)
        .also_on_image(),
    Group::of(&[workload!("tail-delay", follows, |peer, dir, size| tail(peer, dir, PACE, size).0)]),
    Group::of(&[workload!("tail-rate", follows, |peer, dir, size| tail(peer, dir, Duration::ZERO, size).1)]),
    Group::of(&[workload!("open-closed", any, open_time)]).after(|step| leave(step, End::Close)),
    Group::of(&[workload!("open-killed", any, open_time)])
        .after(|step| leave(step, End::Kill))
        .with(Cache::Evicted),
];

fn sides(can: fn(&About) -> bool) -> Vec<&'static str> {
    peer::all().into_iter().filter(can).map(|peer| peer.name).collect()
}

fn any(_: &About) -> bool {
    true
}

fn syncs(peer: &About) -> bool {
    peer.can.durable.is_ok()
}

fn scans(peer: &About) -> bool {
    peer.can.scan.is_ok()
}

fn follows(peer: &About) -> bool {
    peer.can.follow.is_ok()
}

/// Writes the log that is opened next. It is written completely, since the time to open a log depends on its size.
fn leave(step: &Step<'_>, end: End) {
    let size = Size { bytes: step.size.bytes / 4, time: Duration::MAX, ..step.size };
    append(&peer::find(step.side).unwrap(), &log(step.dir), 100, 100, size, end);
}

fn log(dir: &Path) -> PathBuf {
    dir.join("log")
}

/// The number of records that an earlier step wrote.
fn count_of(dir: &Path) -> u64 {
    std::fs::read_to_string(dir.with_extension("count")).unwrap().parse().unwrap()
}

enum End {
    Close,
    Kill,
}

fn append(peer: &About, dir: &Path, bytes: usize, batch: usize, size: Size, end: End) -> f64 {
    std::fs::create_dir_all(dir).unwrap();
    let log = (peer.open)(dir, Mode::Relaxed);
    let values = values(bytes);
    let batches: Vec<Vec<&[u8]>> =
        values.chunks(batch).map(|chunk| chunk.iter().map(Vec::as_slice).collect()).collect();
    let wanted = size.bytes / bytes as u64;
    let start = Instant::now();
    let mut count = 0;
    'all: loop {
        for batch in &batches {
            log.append(batch);
            count += batch.len() as u64;
            // Reading the clock takes as long as the fastest appends, so this is not done for every record.
            if count >= wanted || (batch.len() > 1 || count.is_multiple_of(64)) && start.elapsed() > size.time
            {
                break 'all;
            }
        }
    }
    log.hand_over();
    let time = start.elapsed();
    log.settle();
    std::fs::write(dir.with_extension("count"), count.to_string()).unwrap();
    match end {
        End::Close => log.close(),
        End::Kill => std::process::abort(),
    }
    count as f64 / time.as_secs_f64()
}

fn durables(peer: &About, dir: &Path, threads: usize, size: Size) -> f64 {
    let dir = log(dir);
    std::fs::create_dir_all(&dir).unwrap();
    let log = (peer.open)(&dir, Mode::Durable);
    let value = values(100).swap_remove(0);
    log.append_durable(&value);
    let rate = rate_in_threads(threads, size.time, |_| |_| log.append_durable(&value));
    log.close();
    rate
}

/// The median of several scans if one is short. Each opens the log again.
fn scan(peer: &About, dir: &Path, size: Size) -> f64 {
    let dir = &log(dir);
    let count = count_of(dir);
    let mut rates = Vec::new();
    let begin = Instant::now();
    while rates.is_empty() || begin.elapsed() < size.time {
        let log = (peer.open)(dir, Mode::Relaxed);
        let start = Instant::now();
        let found = log.scan();
        rates.push(count as f64 / start.elapsed().as_secs_f64());
        assert_eq!(found, count, "{} returns not what was written", peer.name);
        log.close();
    }
    median(&rates)
}

fn random(peer: &About, dir: &Path, size: Size) -> f64 {
    let dir = log(dir);
    let end = count_of(&dir);
    let log = (peer.open)(&dir, Mode::Relaxed);
    log.prepare_reads();
    let (mut seed, mut reads) = (1_u64, 0);
    let start = Instant::now();
    while start.elapsed() < size.time {
        // Reading the clock takes as long as the fastest reads, so it is read after up to 64 of them. For
        // slow logs, few reads are enough.
        for _ in 0..(reads + 1).min(64) {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            assert_eq!(log.get((seed >> 16) % end), 100);
            reads += 1;
        }
    }
    let rate = reads as f64 / start.elapsed().as_secs_f64();
    log.close();
    rate
}

/// The time between two records of `tail-delay`.
const PACE: Duration = Duration::from_micros(10);

/// One thread appends records one by one while another polls without a pause. Returns the median time from before
/// the append to when the reader has the record, in microseconds, and the number of records per second.
fn tail(peer: &About, dir: &Path, pace: Duration, size: Size) -> (f64, f64) {
    let dir = log(dir);
    std::fs::create_dir_all(&dir).unwrap();
    let log = (peer.open)(&dir, Mode::Relaxed);
    let mut value = values(100).swap_remove(0);
    let done = AtomicU64::new(u64::MAX);
    let start = Instant::now();
    let delays: Vec<f64> = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut follower = log.follow();
            let mut delays = Vec::new();
            while (delays.len() as u64) < done.load(Ordering::Acquire) {
                follower(&mut |value| {
                    let sent = u64::from_le_bytes(*value.first_chunk().unwrap());
                    delays.push((start.elapsed().as_nanos() as u64 - sent) as f64 / 1e3);
                });
                std::hint::spin_loop();
            }
            delays
        });
        let mut count = 0;
        while start.elapsed() < size.time {
            while start.elapsed() < pace * count as u32 {
                std::hint::spin_loop();
            }
            value[..8].copy_from_slice(&(start.elapsed().as_nanos() as u64).to_le_bytes());
            log.append(&[&value]);
            log.hand_over();
            count += 1;
        }
        done.store(count, Ordering::Release);
        reader.join().unwrap()
    });
    let rate = delays.len() as f64 / start.elapsed().as_secs_f64();
    log.close();
    (median(&delays), rate)
}

/// Measures an open. Afterwards, outside the measured time, checks that all records exist.
fn open_time(peer: &About, dir: &Path, _: Size) -> f64 {
    let (dir, start) = (&log(dir), Instant::now());
    let log = (peer.open)(dir, Mode::Relaxed);
    let ms = start.elapsed().as_secs_f64() * 1e3;
    assert!(log.holds(count_of(dir)), "{} opened something else than was written", peer.name);
    log.close();
    ms
}

fn disk_bytes(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| {
            let entry = entry.unwrap();
            let meta = entry.metadata().unwrap();
            if meta.is_dir() { disk_bytes(&entry.path()) } else { meta.blocks() * 512 }
        })
        .sum()
}
