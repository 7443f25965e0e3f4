//! Rounds of syncs for threads that wait for several logs. One thread syncs the logs of all waiters, each log once,
//! through the journal or in parallel. Threads that arrive meanwhile wait for the next wave. So many threads that
//! write to the same partitions need about as many syncs as one.
//!
//! A thread that waits for one log needs no wave, because the log lets one thread sync for all
//! ([`Log::wait_committed`]).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::gather::gather;
use crate::base::error::{Error, Result};
use crate::base::sync::{Arc, Condvar, Mutex, OnceLock};
use crate::base::types::Offset;
use crate::log::{Log, LogId};

#[derive(Debug, Default)]
pub(crate) struct SyncWaves {
    queue: Mutex<WaveQueue>,
    moved: Condvar,
}

#[derive(Debug, Default)]
struct WaveQueue {
    waiting: Vec<Arc<SyncRequest>>,
    /// Whether a leader is syncing the logs of a wave.
    is_syncing: bool,
    /// How many requests the next wave can expect: those that were waiting when the last one ended, and those of its
    /// participants that may return soon.
    expected: usize,
    /// How long the last wave took.
    took: Duration,
}

/// The records for which a thread waits.
#[derive(Debug)]
pub(crate) struct SyncRequest {
    targets: Vec<SyncTarget>,
    /// Set once the request is met, or has failed.
    sync_errors: OnceLock<Arc<SyncErrors>>,
}

/// The records of a log up to an offset.
#[derive(Clone, Debug)]
struct SyncTarget {
    log: Arc<Log>,
    end: Offset,
    /// They must be synced even if their topic does not require it.
    durable: bool,
}

/// The errors of logs that could not be synced.
type SyncErrors = BTreeMap<LogId, Error>;

impl SyncRequest {
    /// Creates a request to sync everything that was written to these logs so far, whatever the durability of the
    /// topics.
    pub(crate) fn durable(logs: impl IntoIterator<Item = Arc<Log>>) -> Arc<SyncRequest> {
        SyncRequest::new(
            logs.into_iter().map(|log| SyncTarget { end: log.log_end(), log, durable: true }).collect(),
        )
    }

    /// Creates a request to commit each log up to the given offset.
    pub(crate) fn committed(ends: impl IntoIterator<Item = (Arc<Log>, Offset)>) -> Arc<SyncRequest> {
        SyncRequest::new(ends.into_iter().map(|(log, end)| SyncTarget { log, end, durable: false }).collect())
    }

    fn new(targets: Vec<SyncTarget>) -> Arc<SyncRequest> {
        Arc::new(SyncRequest { targets, sync_errors: OnceLock::new() })
    }

    /// Returns true if the request is met or has failed. Once true, the result never changes.
    pub(in crate::log) fn is_over(&self) -> bool {
        if self.sync_errors.get().is_none() && self.targets.iter().all(SyncTarget::is_reached) {
            // An empty set of errors marks the request as met.
            let _ = self.sync_errors.set(Arc::default());
        }
        self.sync_errors.get().is_some()
    }

    /// Returns the error if this log could not be synced.
    pub(crate) fn failure_of(&self, log: &Log) -> Option<&Error> {
        self.sync_errors.get()?.get(&log.id())
    }
}

impl SyncTarget {
    fn is_reached(&self) -> bool {
        if self.durable {
            self.log.is_durable(self.end) && self.log.failure().is_none()
        } else {
            self.log.high_watermark() >= self.end
        }
    }

    /// Commits the log up to `end` through its own files, without the journal. If the target is `durable`, the records
    /// are synced even if their topic does not require that.
    fn reach(&self) -> Result<()> {
        // A commit is what a target without `durable` asks for. In a `Disk` topic (`is_on_disk`) it is also a sync.
        if !self.durable || self.log.is_on_disk() {
            // `commit_alone` bypasses the journal, because the wave has already tried the journal, and has counted the
            // syncs that a journal would save.
            self.log.wait_committed_by(self.end, None, |lead| lead.commit_alone())?;
        }
        match self.log.failure() {
            Some(failure) if self.durable => Err(failure.clone()),
            // The records can be committed and still unsynced: the topic does not require a sync, or did not when they
            // were written.
            _ if self.durable && !self.log.is_durable(self.end) => self.log.sync_all(),
            _ => Ok(()),
        }
    }

    fn include(&mut self, other: &SyncTarget) {
        self.end = self.end.max(other.end);
        self.durable |= other.durable;
    }
}

impl SyncWaves {
    /// Waits until all logs of the request are committed or synced as it asks, or until it has failed. If no wave is
    /// running, this thread leads one for all waiters. Returns false if the deadline passed first.
    pub(in crate::log) fn sync(&self, request: &Arc<SyncRequest>, deadline: Option<Instant>) -> bool {
        if request.is_over() {
            return true;
        }
        // A request needs no wave if it has a single log and asks only for a commit, not for a sync regardless of the
        // topic's durability (`durable`). An error is stored in the request, which then counts as over.
        if let [target] = request.targets.as_slice()
            && !target.durable
        {
            return match target.log.wait_committed(target.end, deadline) {
                Ok(in_time) => in_time,
                Err(error) => {
                    let errors = BTreeMap::from([(target.log.id(), error)]);
                    request.sync_errors.set(Arc::new(errors)).is_ok()
                }
            };
        }
        let mut queue = self.queue.lock();
        queue.waiting.push(Arc::clone(request));
        while queue.is_syncing {
            let in_time = self.moved.wait_until(&mut queue, deadline);
            // The wave that has just ended may have included this request, or synced the same records.
            let is_over = request.is_over();
            if is_over || !in_time {
                queue.waiting.retain(|other| !Arc::ptr_eq(other, request));
                return is_over;
            }
        }
        // Lead the next wave. The last wave has estimated how many requests will come. Wait for that many, for at
        // most a fraction of the time that the last wave took, and then take all that are queued.
        queue.is_syncing = true;
        let expected = queue.expected;
        let last_wave = queue.took;
        drop(queue);
        gather(last_wave, || self.queue.lock().waiting.len() >= expected);
        let requests = std::mem::take(&mut self.queue.lock().waiting);
        let wave = SyncWave { waves: self, leader: request, requests, began: Instant::now() };
        let sync_errors = Arc::new(sync_all_of(&wave.requests));
        for request in &wave.requests {
            // If the request is over already, it keeps its outcome, and `set` fails.
            let _ = request.sync_errors.set(Arc::clone(&sync_errors));
        }
        true
    }
}

/// A wave that is being synced. Dropping it lets the next one begin.
struct SyncWave<'r> {
    waves: &'r SyncWaves,
    leader: &'r Arc<SyncRequest>,
    requests: Vec<Arc<SyncRequest>>,
    began: Instant,
}

impl Drop for SyncWave<'_> {
    fn drop(&mut self) {
        // Estimate how many threads of this wave will soon make another request, so that the next leader can wait for
        // them. A request with `durable` targets is not counted: it comes from a sync of the whole store, or from a
        // transaction, whose thread has something else to sync first.
        let may_come_again = self
            .requests
            .iter()
            .filter(|request| !request.targets.iter().any(|target| target.durable))
            .count();
        let mut queue = self.waves.queue.lock();
        queue.is_syncing = false;
        queue.expected = may_come_again + queue.waiting.len();
        queue.took = self.began.elapsed();
        // If the leader has panicked, its unfinished requests are queued again, and one of their threads leads.
        let is_unfinished = |request: &&Arc<SyncRequest>| {
            request.sync_errors.get().is_none() && !Arc::ptr_eq(request, self.leader)
        };
        queue.waiting.extend(self.requests.iter().filter(is_unfinished).cloned());
        self.waves.moved.notify_all();
    }
}

/// Syncs the logs of these requests, each log once: with one frame of the journal as far as possible, and the remaining
/// logs in their own files, in parallel.
fn sync_all_of(wave: &[Arc<SyncRequest>]) -> SyncErrors {
    // A closure, so that the second call leaves out the targets that the journal has reached in between.
    let unreached_targets =
        || wave.iter().flat_map(|request| &request.targets).filter(|target| !target.is_reached());
    let mut logs = Vec::from_iter(unreached_targets().map(|target| Arc::clone(&target.log)));
    // One request names each log once.
    if wave.len() > 1 {
        logs.sort_by_key(|log| log.id());
        logs.dedup_by_key(|log| log.id());
    }
    let Some(env) = logs.first().map(|log| &log.env) else { return SyncErrors::new() };
    // A frame replaces the syncs of all these logs by one. If it would often do so, the store gets a journal.
    env.journal.note_extra_syncs(env, logs.len() - 1);
    if logs.len() >= 2 && env.journal.takes_frames() {
        env.commit_in_journal(&logs);
    }
    let mut remaining: BTreeMap<LogId, SyncTarget> = BTreeMap::new();
    for target in unreached_targets() {
        remaining.entry(target.log.id()).or_insert_with(|| target.clone()).include(target);
    }
    let remaining = remaining.into_values().collect();
    let sync_errors: Arc<Mutex<SyncErrors>> = Arc::default();
    let errors = Arc::clone(&sync_errors);
    // The result is not needed, because each error is collected under the id of its log.
    let _ = env.pool.for_each(remaining, move |target: &SyncTarget| {
        target.reach().inspect_err(|error| drop(errors.lock().insert(target.log.id(), error.clone())))
    });
    std::mem::take(&mut *sync_errors.lock())
}

#[cfg(test)]
impl SyncWaves {
    pub(in crate::log) fn is_syncing(&self) -> bool {
        self.queue.lock().is_syncing
    }

    /// Returns how many threads wait for the next wave.
    pub(in crate::log) fn waiting(&self) -> usize {
        self.queue.lock().waiting.len()
    }
}
