//! Group commit of transactions, in waves. The first thread of a wave leads it: it syncs the partitions of all
//! transactions of the wave ([`LogEnv::sync_together`]), and then decides them with one write and one sync. Meanwhile
//! the next wave syncs its partitions. The other threads of a wave are woken only once, when they have their outcome.
//!
//! If the journal can take all records of the wave, they and the decisions need only one frame.
//!
//! The system may write back a page at any time, so `PrepareCommit` must not be in its file before that frame is
//! durable. It gets a placeholder of zeros, which is overwritten after the sync. Other threads can append after the
//! placeholder meanwhile, but cannot sync the log. If the writer is killed in between, readers find the decision in the
//! journal.
//!
//! Invariants:
//! - A decision is written after everything that the transaction has written is durable, whatever the durability of
//!   its topics. Markers are written after the decision is synced.
//! - Each transaction of a wave gets an outcome, even if the leader panics.
//! - From the first decision of a wave until its markers are written, `decisions` is locked for reading. So a thread
//!   that locks it for writing finds each transaction either undecided or with all its markers.

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::slot::{COORDINATOR_EPOCH, TxnSlot};
use super::{Coordinator, StateValue};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Arc, Condvar, Mutex};
use crate::base::types::Offset;
use crate::format::record::ControlType;
use crate::log::{Log, LogEnv, LogId, Markers, SyncRequest, publish_commits};

/// The end of a decision in doubt, if it is not known where the decision ends in its log.
const UNKNOWN_END: Offset = Offset::MAX;

#[derive(Default)]
pub(super) struct CommitWaves {
    queue: Mutex<CommitQueue>,
    /// The leader of the next wave waits here.
    synced: Condvar,
}

#[derive(Default)]
struct CommitQueue {
    /// The transactions of the next wave.
    waiting: Vec<Arc<Commit>>,
    /// Whether a leader is syncing the partitions of its wave.
    is_syncing: bool,
}

/// A transaction that is to be committed, and the result.
struct Commit {
    slot: Arc<TxnSlot>,
    /// Its partitions.
    logs: Vec<Arc<Log>>,
    outcome: Mutex<Option<Result<()>>>,
    ended: Condvar,
}

/// How far the leader of a wave has come. It determines the cleanup after a panic.
enum WaveProgress {
    /// The partitions are being synced, and the next wave waits.
    Syncing,
    /// The partitions are synced, and no decision is written yet.
    Synced,
    /// The decisions are being written to the journal and to this log, and the next wave still waits.
    InJournal(Arc<Log>),
    /// Decisions may have been written to this log, and the next wave has been started.
    Deciding(Arc<Log>),
}

impl CommitWaves {
    /// Adds transactions to the next wave. If they are its first, the caller becomes the leader: this waits until the
    /// previous wave has synced its partitions, and returns all transactions of the wave. Returns `None` if another
    /// thread leads it.
    fn join(&self, commits: &[Arc<Commit>]) -> Option<Vec<Arc<Commit>>> {
        let mut queue = self.queue.lock();
        queue.waiting.extend_from_slice(commits);
        // If other transactions were waiting already, their thread leads the wave.
        if commits.is_empty() || queue.waiting.len() > commits.len() {
            return None;
        }
        while queue.is_syncing {
            self.synced.wait(&mut queue);
        }
        queue.is_syncing = true;
        Some(std::mem::take(&mut queue.waiting))
    }

    fn start_next_wave(&self) {
        self.queue.lock().is_syncing = false;
        self.synced.notify_all();
    }
}

impl Coordinator {
    /// Commits a transaction whose records are written. After an error it is aborted, unless the error is
    /// [`ErrorKind::TransactionInDoubt`].
    pub(crate) fn commit(&self, slot: &Arc<TxnSlot>) -> Result<()> {
        let Some(commit) = Commit::of(slot) else { return Ok(()) };
        self.join_wave(std::slice::from_ref(&commit));
        commit.wait()
    }

    /// Commits several transactions in one wave, each like [`Coordinator::commit`].
    pub(super) fn commit_all(&self, slots: &[Arc<TxnSlot>]) -> Vec<Result<()>> {
        let commits: Vec<_> = slots.iter().map(Commit::of).collect();
        self.join_wave(&commits.iter().flatten().cloned().collect::<Vec<_>>());
        let wait = |commit: Option<Arc<Commit>>| match commit {
            Some(commit) => commit.wait(),
            // The transaction was empty.
            None => Ok(()),
        };
        commits.into_iter().map(wait).collect()
    }

    /// Adds transactions to the next wave, and leads that wave if they are its first.
    fn join_wave(&self, commits: &[Arc<Commit>]) {
        if let Some(wave) = self.waves.join(commits) {
            let mut progress = WaveProgress::Syncing;
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| self.lead(&wave, &mut progress))) {
                self.end_after_panic(&wave, progress);
                resume_unwind(panic);
            }
        }
    }

    /// Commits a wave: with one frame of the journal if possible, and otherwise by syncing its partitions and then
    /// deciding. Every transaction gets its outcome. A partition that cannot be synced fails only the transactions that
    /// have written to it.
    fn lead(&self, wave: &[Arc<Commit>], progress: &mut WaveProgress) {
        let mut logs: Vec<Arc<Log>> = wave.iter().flat_map(|commit| &commit.logs).cloned().collect();
        logs.sort_by_key(|log| log.id());
        logs.dedup_by_key(|log| log.id());
        if self.env.journal.takes_frames() && self.decide_in_journal(wave, &logs, progress).is_some() {
            return;
        }
        // Account for the separate sync of the decisions, which a journal would save.
        self.env.journal.note_extra_syncs(&self.env, 1);
        let sync_request = SyncRequest::durable(logs);
        // Sync the partitions, without a deadline. The outcome of each log is stored in `sync_request`.
        self.env.sync_together(&sync_request, None);
        *progress = WaveProgress::Synced;
        // The next wave can sync its partitions while this one decides.
        self.waves.start_next_wave();
        let mut synced = Vec::with_capacity(wave.len());
        for commit in wave {
            match commit.logs.iter().find_map(|log| sync_request.failure_of(log)) {
                Some(error) => commit.fail(error.clone()),
                None => synced.push(commit),
            }
        }
        if !synced.is_empty() {
            self.decide(&synced, progress);
        }
    }

    /// After a panic of the leader, gives an outcome to the transactions of the wave that have none, so that their
    /// threads do not wait forever. They fail if the panic came before the write of the decisions began, and are in
    /// doubt if it came later.
    #[cold]
    fn end_after_panic(&self, wave: &[Arc<Commit>], progress: WaveProgress) {
        let error: Error = ErrorKind::Panicked { work: "committed transactions" }.into();
        let without_outcome = wave.iter().filter(|commit| commit.outcome.lock().is_none());
        // In these phases the next wave still waits for this one.
        if matches!(progress, WaveProgress::Syncing | WaveProgress::InJournal(_)) {
            self.waves.start_next_wave();
        }
        match progress {
            WaveProgress::Syncing | WaveProgress::Synced => {
                for commit in without_outcome {
                    commit.fail(error.clone());
                }
            }
            WaveProgress::InJournal(state_log) | WaveProgress::Deciding(state_log) => {
                // The next recovery of this log finds out which decisions it has.
                let error = state_log.poison(&error);
                for commit in without_outcome {
                    commit.set_in_doubt(&state_log, UNKNOWN_END, &error);
                }
            }
        }
    }

    /// Commits the whole wave with one frame of the journal, which holds the records and the decisions. If that frame
    /// fails, the transactions are in doubt. Returns `None`, and has decided nothing, if the journal cannot take the
    /// wave.
    fn decide_in_journal(
        &self,
        wave: &[Arc<Commit>],
        logs: &[Arc<Log>],
        progress: &mut WaveProgress,
    ) -> Option<()> {
        let state_log = self.states.log().ok()?;
        let commits = Vec::from_iter(wave);
        // Keeps `hold_decisions` waiting until the markers are written.
        let _deciding = self.decisions.read();
        let mut batches = self.states.seal(&self.decisions_of(&commits)).ok()?;
        // `progress` tells `end_after_panic` whether decisions may have been written.
        *progress = WaveProgress::InJournal(Arc::clone(&state_log));
        let Some(decided) = self.env.commit_in_journal_with(logs, &state_log, &mut batches) else {
            *progress = WaveProgress::Syncing;
            return None;
        };
        *progress = WaveProgress::Deciding(Arc::clone(&state_log));
        self.waves.start_next_wave();
        match decided {
            Ok(()) => write_commit_markers(&self.env, &commits),
            Err(error) => {
                for commit in &commits {
                    commit.set_in_doubt(&state_log, UNKNOWN_END, &error);
                }
                self.states.retry_later();
            }
        }
        Some(())
    }

    fn decisions_of<'c>(&self, commits: &[&'c Arc<Commit>]) -> Vec<(&'c str, StateValue)> {
        let now_ms = self.env.clock.now_ms();
        commits.iter().map(|commit| (commit.slot.id.as_str(), commit.slot.decision(now_ms))).collect()
    }

    /// Writes and syncs `PrepareCommit` for transactions whose records are durable, and then writes their markers. A
    /// transaction fails if its decision was certainly not written, and is in doubt if it may not be durable.
    fn decide(&self, commits: &[&Arc<Commit>], progress: &mut WaveProgress) {
        let state_log = match self.states.log() {
            Ok(state_log) => state_log,
            Err(error) => {
                for commit in commits {
                    commit.fail(error.clone());
                }
                return;
            }
        };
        // Keeps `hold_decisions` waiting until the markers are written.
        let _deciding = self.decisions.read();
        let decisions = self.decisions_of(commits);
        *progress = WaveProgress::Deciding(Arc::clone(&state_log));
        let written = self.states.write(&state_log, &decisions);
        // The write can succeed in part: the first `count` decisions are in the log.
        let (decided, unwritten) = commits.split_at(written.count);
        for commit in unwritten {
            let error = written.outcome.as_ref().err().cloned().unwrap_or_else(|| ErrorKind::Closed.into());
            match state_log.failure() {
                // A part of the write may have reached the device.
                Some(failure) => commit.set_in_doubt(&state_log, UNKNOWN_END, failure),
                None => commit.fail(error),
            }
        }
        if decided.is_empty() {
            return;
        }
        // Sync the decisions. Without a deadline, `Ok` means that they are durable.
        match state_log.wait_committed(written.end, None) {
            Ok(_) => write_commit_markers(&self.env, decided),
            Err(error) => {
                for commit in decided {
                    commit.set_in_doubt(&state_log, written.end, &error);
                }
            }
        }
    }
}

/// The ids and epochs of producers.
type Producers = Vec<(i64, i16)>;

/// Writes the markers of committed transactions, with one write per partition, publishes the outcomes to readers, and
/// wakes the threads that wait for the commits.
fn write_commit_markers(env: &LogEnv, commits: &[&Arc<Commit>]) {
    // Group the producers by log. A log that has failed or was closed is left out: `TxnSlot::committed` below
    // takes care of the markers that are missing.
    let mut by_log: BTreeMap<LogId, (Arc<Log>, Producers)> = BTreeMap::new();
    for commit in commits {
        let identity = &commit.slot.identity;
        for log in commit.logs.iter().filter(|log| log.is_in_use()) {
            let (_, producers) =
                by_log.entry(log.id()).or_insert_with(|| (Arc::clone(log), Producers::new()));
            producers.push((identity.id, identity.epoch));
        }
    }
    let written = by_log.into_values().filter_map(|(log, producers)| {
        Markers::write(&log, &producers, ControlType::Commit, COORDINATOR_EPOCH).ok()
    });
    let written: Vec<Markers> = written.collect();
    let producers = commits.iter().map(|commit| (commit.slot.identity.id, commit.slot.identity.epoch));
    publish_commits(env, producers, &written);
    // For each log: the offset after its markers.
    let mut marker_ends: HashMap<LogId, Offset> = HashMap::new();
    for Markers { log, end, .. } in &written {
        // Only the logs whose markers were written get an entry. For the others, `TxnSlot::advance` retries the write
        // later.
        if let Ok(end) = end {
            marker_ends.insert(log.id(), *end);
            log.ask_for_sync_within(super::MARKER_SYNC);
        }
    }
    for commit in commits {
        // The records are readable now also where no marker was written, and so no reader was woken.
        for log in commit.logs.iter().filter(|log| !marker_ends.contains_key(&log.id())) {
            log.waiters.notify();
        }
        commit.slot.committed(|log| marker_ends.get(&log.id()).copied());
        commit.end(Ok(()));
    }
}

impl Commit {
    /// Prepares the commit of the slot's transaction. If that has written nothing, ends it at once and returns `None`.
    fn of(slot: &Arc<TxnSlot>) -> Option<Arc<Commit>> {
        if slot.end_if_empty() {
            return None;
        }
        let logs = slot.logs();
        Some(Arc::new(Commit {
            slot: Arc::clone(slot),
            logs,
            outcome: Mutex::default(),
            ended: Condvar::new(),
        }))
    }

    fn wait(&self) -> Result<()> {
        let mut outcome = self.outcome.lock();
        loop {
            match outcome.clone() {
                Some(outcome) => return outcome,
                None => self.ended.wait(&mut outcome),
            }
        }
    }

    fn end(&self, outcome: Result<()>) {
        *self.outcome.lock() = Some(outcome);
        self.ended.notify_all();
    }

    /// Fails the commit. The owner then aborts the transaction.
    fn fail(&self, error: Error) {
        self.end(Err(error));
    }

    /// Ends the commit with [`ErrorKind::TransactionInDoubt`]. `end` is the offset after the decision in `state_log`,
    /// or `Offset::MAX` if that is unknown.
    fn set_in_doubt(&self, state_log: &Log, end: Offset, cause: &Error) {
        let transactional_id = self.slot.id.clone();
        let why = cause.to_string();
        let error = Error::caused_by(ErrorKind::TransactionInDoubt { transactional_id, why }, cause);
        self.slot.set_in_doubt(state_log, end, &error);
        self.end(Err(error));
    }
}
