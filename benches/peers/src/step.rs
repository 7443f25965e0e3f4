//! A step measures one workload with one side, such as logstead or SQLite, in a process of its own.

use std::path::Path;
use std::time::{Duration, Instant};

/// The amount of work in a step.
#[derive(Clone, Copy)]
pub struct Size {
    /// The payload bytes of a log.
    pub bytes: u64,
    /// A loop of appends or reads stops after this time.
    pub time: Duration,
    /// The input records of a stream application, and the events of a replay.
    pub records: u64,
}

pub const FULL: Size = Size { bytes: 256_000_000, time: Duration::from_millis(600), records: 1_000_000 };
pub const QUICK: Size = Size { bytes: 64_000_000, time: Duration::from_millis(250), records: 250_000 };

pub struct Step<'a> {
    pub side: &'a str,
    /// The directory of this side. It keeps its files until the end of the group.
    pub dir: &'a Path,
    pub size: Size,
}

pub struct Workload {
    pub id: &'static str,
    pub sides: fn() -> Vec<&'static str>,
    /// Calls [`report`] for each of its figures.
    pub run: fn(&Step<'_>),
}

/// Workloads that use the same files. They run one after the other, so that reads find these in the page cache.
pub struct Group {
    pub workloads: &'static [Workload],
    /// Writes the files in another process, if none of the workloads does.
    pub before: Option<fn(&Step<'_>)>,
    pub cache: Cache,
    /// With `--ext4-image`, the workloads run there too.
    pub is_for_image: bool,
}

/// How the caches are prepared before a step.
#[derive(Clone, Copy, PartialEq)]
pub enum Cache {
    /// Free memory is used once, so that the host of a virtual machine has provided its pages.
    Touched,
    /// The same, and the files are removed from the caches of the host. Otherwise reads from the device can be three
    /// times faster, depending on the host.
    Evicted,
    /// Nothing, for steps that bring little into the cache.
    AsIs,
}

impl Group {
    pub const fn of(workloads: &'static [Workload]) -> Group {
        Group { workloads, before: None, cache: Cache::Touched, is_for_image: false }
    }

    pub const fn after(self, before: fn(&Step<'_>)) -> Group {
        Group { before: Some(before), ..self }
    }

    pub const fn with(self, cache: Cache) -> Group {
        Group { cache, ..self }
    }

    pub const fn also_on_image(self) -> Group {
        Group { is_for_image: true, ..self }
    }
}

/// Passes a figure to the process that has started this step.
pub fn report(figure: &str, value: f64) {
    println!("result {figure} {value}");
}

/// Returns the calls per second of several threads. `start` gets the number of a thread and returns the function that
/// it calls, which gets the number of its earlier calls.
pub fn rate_in_threads<F: FnMut(u64)>(
    threads: usize,
    time: Duration,
    start: impl Fn(usize) -> F + Sync,
) -> f64 {
    let begin = Instant::now();
    let work = |thread| {
        let (mut call, mut count) = (start(thread), 0);
        while begin.elapsed() < time {
            call(count);
            count += 1;
        }
        count
    };
    let count: u64 = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|thread| scope.spawn(move || work(thread))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    count as f64 / begin.elapsed().as_secs_f64()
}

/// Returns the items per second of a call that handles `count` of them.
pub fn rate_of(count: u64, call: impl FnOnce()) -> f64 {
    let start = Instant::now();
    call();
    count as f64 / start.elapsed().as_secs_f64()
}

/// Returns a number that looks random. Different arguments give different results.
pub fn scatter(number: u64) -> u64 {
    let number = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    number ^ (number >> 32)
}

/// Random values that together stay in the CPU cache.
pub fn values(bytes: usize) -> Vec<Vec<u8>> {
    let value = |number| (number * bytes..).take(bytes).map(|at| scatter(at as u64) as u8).collect();
    (0..1000).map(value).collect()
}
