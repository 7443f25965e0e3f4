//! One group of rows at one size: its directory, its stores, and the timing of its rows.

use std::collections::HashMap;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use logstead::encryption::{Key, SubjectKeys};
use logstead::{Store, TopicConfig};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A time limit that no row reaches.
pub const LONG: Duration = Duration::from_secs(100);

/// A row that can be repeated counts with the best of so many rounds.
const ROUNDS: usize = 3;

#[derive(Clone, Copy, PartialEq)]
pub enum Cipher {
    None,
    OneKey,
    /// Each sender of parcels has a key.
    Subjects,
}

pub enum Sizes {
    Small,
    /// With the processor time of each row at the small size.
    Large {
        small: HashMap<String, f64>,
    },
}

pub struct Run {
    group: &'static str,
    pub size: usize,
    cipher: Cipher,
    prefixes: Vec<String>,
    sizes: Sizes,
    times: HashMap<String, f64>,
    pub subjects: Option<SubjectKeys>,
    dir: TempDir,
}

/// Microseconds.
#[derive(Clone, Copy)]
struct Times {
    elapsed: f64,
    processor: f64,
}

pub fn print_heading() {
    println!(
        "{:<38} {:>10} {:>10} {:>9} {:>7} {:>6}",
        "row, µs for one item", "elapsed", "processor", "floor", "ratio", "growth"
    );
}

impl Run {
    pub fn new(group: &'static str, size: usize, cipher: Cipher, prefixes: &[String], sizes: Sizes) -> Run {
        let prefixes = prefixes.to_vec();
        let dir = crate::support::temp_dir();
        Run { group, size, cipher, prefixes, sizes, times: HashMap::new(), subjects: None, dir }
    }

    pub fn into_times(self) -> HashMap<String, f64> {
        self.times
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Opens the store in the directory `data`.
    pub fn store(&mut self) -> Result<Store> {
        let key = Key::from_bytes([7; 32]);
        if self.cipher == Cipher::Subjects && self.subjects.is_none() {
            let vault = Store::options().keyring(key.clone()).open(self.path("vault"))?;
            let sender_of = |_: &str, key: Option<&[u8]>| {
                key.unwrap_or_default().split(|byte| *byte == b'/').next().unwrap_or_default().to_owned()
            };
            self.subjects = Some(SubjectKeys::open_by(&vault, sender_of)?);
        }
        let options = match &self.subjects {
            Some(subjects) => Store::options().keyring(subjects.clone()),
            None if self.cipher == Cipher::None => Store::options(),
            None => Store::options().keyring(key),
        };
        Ok(options.open(self.path("data"))?)
    }

    /// Adds the encryption of this run to `config`.
    pub fn config(&self, config: TopicConfig) -> TopicConfig {
        if self.cipher == Cipher::None { config } else { config.encrypted() }
    }

    /// Times work that can be repeated.
    pub fn row(
        &mut self,
        name: &str,
        items: usize,
        mut ours: impl FnMut() -> Result,
        mut floor: impl FnMut() -> Result,
    ) -> Result {
        if self.is_chosen(name) { self.measure(name, items, ROUNDS, &mut ours, &mut floor) } else { Ok(()) }
    }

    /// Times work that changes the store. Later rows can depend on it, so it runs even if it is not chosen.
    pub fn once(
        &mut self,
        name: &str,
        items: usize,
        mut ours: impl FnMut() -> Result,
        mut floor: impl FnMut() -> Result,
    ) -> Result {
        if self.is_chosen(name) { self.measure(name, items, 1, &mut ours, &mut floor) } else { ours() }
    }

    fn is_chosen(&self, name: &str) -> bool {
        let row = format!("{}.{name}", self.group);
        self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| row.starts_with(prefix))
    }

    fn measure(
        &mut self,
        name: &str,
        items: usize,
        rounds: usize,
        ours: &mut dyn FnMut() -> Result,
        floor: &mut dyn FnMut() -> Result,
    ) -> Result {
        let row = format!("{}.{name}", self.group);
        let mut least_floor = time(items, floor)?.processor;
        let mut best = Times { elapsed: f64::MAX, processor: f64::MAX };
        for _ in 0..rounds {
            let times = time(items, ours).map_err(|error| format!("{row}: {error}"))?;
            best.elapsed = best.elapsed.min(times.elapsed);
            best.processor = best.processor.min(times.processor);
            least_floor = least_floor.min(time(items, floor)?.processor);
        }
        let Times { elapsed, processor } = best;
        self.times.insert(name.to_owned(), processor);
        if let Sizes::Large { small } = &self.sizes {
            let ratio = processor / least_floor;
            let growth = processor / small[name];
            println!(
                "{row:<38} {elapsed:>10.3} {processor:>10.3} {least_floor:>9.3} {ratio:>7.1} {growth:>6.1}"
            );
        }
        Ok(())
    }
}

/// Returns the times for one of the items of `work`.
fn time(items: usize, work: &mut dyn FnMut() -> Result) -> Result<Times> {
    let processor_before = processor_time();
    let began = Instant::now();
    work()?;
    let elapsed = began.elapsed();
    let processor = processor_time() - processor_before;
    let for_one = |time: Duration| time.as_secs_f64() * 1e6 / items as f64;
    Ok(Times { elapsed: for_one(elapsed), processor: for_one(processor) })
}

/// Returns the processor time of this process, and of the children that have ended.
fn processor_time() -> Duration {
    let own = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap();
    let children = getrusage(UsageWho::RUSAGE_CHILDREN).unwrap();
    let micros = (children.user_time() + children.system_time()).num_microseconds();
    own + Duration::from_micros(micros.unsigned_abs())
}

/// Returns a name that no other call returns.
pub fn new_name() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("name-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Runs a future on this thread.
pub fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}
