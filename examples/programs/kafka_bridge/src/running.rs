//! The threads of a bridge that was started: they try again after temporary errors, count, and stop.

use std::collections::HashMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rdkafka::error::KafkaError;

use crate::error::{Error, Result, cannot};
use crate::resume::Route;
use crate::{Bridge, from_kafka, to_kafka};

/// How long a transaction collects records while there are more. When there are none, it is committed at once.
pub(crate) const TRANSACTION: Duration = Duration::from_secs(1);
/// How long to wait for the next record before looking at anything else.
pub(crate) const WAIT: Duration = Duration::from_millis(200);
/// The time between two attempts after a temporary error.
const RETRY: Duration = Duration::from_secs(2);

/// The way in which a topic is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the store to Kafka.
    ToKafka,
    /// From Kafka to the store.
    FromKafka,
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Direction::ToKafka => "to Kafka",
            Direction::FromKafka => "from Kafka",
        })
    }
}

/// What one direction has done since the bridge was started.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// The direction.
    pub direction: Direction,
    /// Its topics.
    pub topics: Vec<String>,
    /// The records that the target has committed.
    pub records: u64,
    /// The size of their keys and values.
    pub bytes: u64,
    /// The time from the first of these records to the last commit.
    pub took: Duration,
    /// The number of offsets that are not copied yet. `None` if it is not known, because the cluster does not answer.
    pub behind: Option<u64>,
    /// The temporary error that keeps the bridge from copying now.
    pub problem: Option<String>,
}

/// A bridge that copies. Dropping it stops it, and ignores errors.
pub struct Running {
    bridge: Bridge,
    jobs: Vec<Job>,
    ended: Receiver<Result<()>>,
    /// The number of threads whose results were not received yet.
    left: usize,
    failure: Option<Error>,
}

struct Job {
    direction: Direction,
    topics: Vec<String>,
    status: Arc<Status>,
    thread: Option<JoinHandle<()>>,
}

/// What the thread of a direction shares with others.
#[derive(Default)]
pub(crate) struct Status {
    /// Both directions have the same one.
    stops: Arc<AtomicBool>,
    stops_at_end: AtomicBool,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    records: u64,
    bytes: u64,
    /// When the first transaction with records began, and when the last one was committed.
    times: Option<(Instant, Instant)>,
    /// The committed positions, by topic and partition.
    next: Option<HashMap<String, Vec<i64>>>,
    behind_kafka: Option<u64>,
    problem: Option<String>,
}

/// The records of one transaction.
pub(crate) struct Tally {
    pub(crate) began: Instant,
    records: u64,
    bytes: u64,
}

/// Why a direction has returned.
pub(crate) enum Copied {
    All,
    /// A topic has more partitions or other records than it had, so the copying has to begin with new checks.
    UntilChange,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Running {
    pub(crate) fn start(bridge: &Bridge) -> Running {
        let ((tell, ended), stops) = (mpsc::channel(), Arc::<AtomicBool>::default());
        let both = [(Direction::ToKafka, &bridge.to_kafka), (Direction::FromKafka, &bridge.from_kafka)];
        let start = |(direction, topics): (Direction, &Vec<String>)| {
            let status = Arc::new(Status { stops: Arc::clone(&stops), ..Status::default() });
            let bridge = bridge.clone();
            let own = Arc::clone(&status);
            let tell = tell.clone();
            let thread = thread::spawn(move || {
                let result = catch_unwind(AssertUnwindSafe(|| run(&bridge, direction, &own)));
                let result = result.unwrap_or(Err(Error::Panicked));
                if let Err(error) = &result {
                    lock(&own.counts).problem = Some(error.to_string());
                    own.stops.store(true, Ordering::SeqCst);
                }
                // The receiver is dropped only after this thread has ended.
                let _ = tell.send(result);
            });
            Job { direction, topics: topics.clone(), status, thread: Some(thread) }
        };
        let jobs: Vec<Job> = both.into_iter().filter(|(_, topics)| !topics.is_empty()).map(start).collect();
        Running { bridge: bridge.clone(), left: jobs.len(), jobs, ended, failure: None }
    }

    /// Returns the progress of each direction that has topics.
    pub fn progress(&self) -> Vec<Progress> {
        let of = |job: &Job| {
            let counts = lock(&job.status.counts);
            let behind = match job.direction {
                Direction::ToKafka => {
                    counts.next.as_ref().and_then(|next| to_kafka::behind(&self.bridge, next).ok())
                }
                Direction::FromKafka if counts.problem.is_some() => None,
                Direction::FromKafka => counts.behind_kafka,
            };
            Progress {
                direction: job.direction,
                topics: job.topics.clone(),
                records: counts.records,
                bytes: counts.bytes,
                took: counts.times.map_or(Duration::ZERO, |(began, ended)| ended - began),
                behind,
                problem: counts.problem.clone(),
            }
        };
        self.jobs.iter().map(of).collect()
    }

    /// Makes each direction end when it has copied all committed records. This does not wait.
    pub fn stop_at_end(&self) {
        for job in &self.jobs {
            job.status.stops_at_end.store(true, Ordering::SeqCst);
        }
    }

    /// Waits until the bridge has ended, at most for `timeout`. Returns whether it has. Call this from time to time, or
    /// on a thread of its own: a bridge that has ended with an error copies nothing, in either direction.
    ///
    /// # Errors
    /// Returns the error that has ended the bridge. Temporary errors do not end it.
    pub fn wait(&mut self, timeout: Duration) -> Result<bool> {
        let began = Instant::now();
        while self.left > 0 && self.failure.is_none() {
            let Ok(result) = self.ended.recv_timeout(timeout.saturating_sub(began.elapsed())) else {
                return Ok(false);
            };
            self.left -= 1;
            self.failure = result.err();
        }
        match &self.failure {
            Some(error) => Err(error.clone()),
            None => Ok(true),
        }
    }

    /// Waits until all committed records are copied, also through an outage of the cluster. Then the bridge ends.
    ///
    /// # Errors
    /// Returns those of [`Running::wait`].
    pub fn finish(mut self) -> Result<Vec<Progress>> {
        self.stop_at_end();
        self.wait(Duration::MAX)?;
        Ok(self.progress())
    }

    /// Ends the bridge without copying the rest. That takes some seconds if the cluster does not answer.
    ///
    /// # Errors
    /// Returns the error that has ended the bridge before.
    pub fn stop(mut self) -> Result<()> {
        self.join();
        self.wait(Duration::ZERO).map(drop)
    }

    fn join(&mut self) {
        for job in &mut self.jobs {
            job.status.stops.store(true, Ordering::SeqCst);
            if let Some(thread) = job.thread.take() {
                thread.thread().unpark();
                // The thread sends a panic as its result.
                let _ = thread.join();
            }
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.join();
    }
}

impl fmt::Debug for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running").field("bridge", &self.bridge).finish_non_exhaustive()
    }
}

fn run(bridge: &Bridge, direction: Direction, status: &Status) -> Result<()> {
    let copy = match direction {
        Direction::ToKafka => to_kafka::copy,
        Direction::FromKafka => from_kafka::copy,
    };
    while status.check_running().is_ok() {
        match copy(bridge, status) {
            Ok(Copied::All) => break,
            Ok(Copied::UntilChange) => {}
            Err(Error::Kafka { cause: KafkaError::Canceled, .. }) => {}
            Err(error) if error.is_of_position() => thread::park_timeout(WAIT),
            Err(error) if error.may_pass() => {
                status.set_problem(bridge, error.to_string());
                thread::park_timeout(RETRY);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl Status {
    /// Returns an error that only unwinds the work, if the bridge was told to stop.
    pub(crate) fn check_running(&self) -> Result<()> {
        if self.stops.load(Ordering::SeqCst) { Err(cannot("go on")(KafkaError::Canceled)) } else { Ok(()) }
    }

    /// Ask this before looking for the end, so that the end is not older than the request.
    pub(crate) fn stops_at_end(&self) -> bool {
        self.stops_at_end.load(Ordering::SeqCst)
    }

    pub(crate) fn set_problem(&self, bridge: &Bridge, problem: String) {
        let before = lock(&self.counts).problem.replace(problem.clone());
        if before.as_ref() != Some(&problem) {
            (bridge.notify)(&format!("{problem}. The bridge tries again."));
        }
    }

    /// Notes a commit, or that there is nothing to commit.
    pub(crate) fn committed(&self, tally: &Tally, routes: &[Route<'_>]) {
        let next =
            |route: &Route<'_>| (route.name().to_owned(), route.positions.iter().map(|at| at.next).collect());
        let mut counts = lock(&self.counts);
        counts.next = Some(routes.iter().map(next).collect());
        counts.problem = None;
        if tally.records > 0 {
            counts.records += tally.records;
            counts.bytes += tally.bytes;
            counts.times = Some((counts.times.map_or(tally.began, |(began, _)| began), Instant::now()));
        }
    }

    pub(crate) fn set_behind_kafka(&self, offsets: u64) {
        let mut counts = lock(&self.counts);
        counts.behind_kafka = Some(offsets);
        counts.problem = None;
    }
}

impl Tally {
    pub(crate) fn new() -> Tally {
        Tally { began: Instant::now(), records: 0, bytes: 0 }
    }

    pub(crate) fn add(&mut self, key: Option<&[u8]>, value: Option<&[u8]>) {
        self.records += 1;
        self.bytes += (key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len)) as u64;
    }
}
