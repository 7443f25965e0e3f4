//! One transactional id and its current transaction.
//!
//! Invariants:
//! - A partition is part of the transaction, and listed in `__transaction_state`, before a record is written to it.
//! - Either the owner ends the transaction, or another thread aborts it. While the owner commits, only the owner can
//!   abort it.
//! - No transaction begins in a slot that is closed.
//! - Markers of an abort have a higher epoch than the records. So a partition refuses records of the transaction that
//!   arrive after them.
//! - A marker that cannot be written is retried. The outcome does not change any more.
//! - A slot keeps its id until its markers are synced, and writes them again if a partition loses them. Without an
//!   abort marker, the next commit under this id would also commit the records of the aborted transaction.
//! - `CompleteCommit` is written only when every marker is synced. If it came earlier, the sync of the next commit
//!   could make it durable first, and a power loss would lose a committed transaction. The id takes its next
//!   transaction only when that record is synced, so that recovery cannot mistake records of the next transaction for
//!   those of the committed one.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::codec::{StateValue, Status, by_topic};
use super::states::{StateCache, States};
use crate::base::error::{Error, ErrorKind, Result, each};
use crate::base::sync::{Arc, AtomicBool, Condvar, Mutex, OnceLock, Ordering, Rank, callback};
use crate::base::types::Offset;
use crate::format::record::ControlType;
use crate::log::{Identity, Log, LogPosition, LogVersion, Markers};
use crate::topic::Topics;

/// The largest `transaction.timeout.ms`, which means no limit.
const NO_TIMEOUT: Duration = Duration::from_millis(i32::MAX as u64);

/// The marker end of a partition that needs no further marker. Offset 0 counts as synced at once.
const NO_MARKER_NEEDED: Offset = 0;

/// The coordinator epoch in the markers of this process's transactions.
pub(super) const COORDINATOR_EPOCH: i32 = 0;

/// A log and the offset after a marker in it.
pub(crate) type MarkerEnd = (Arc<Log>, Offset);

/// A callback that gets the markers when the transaction has ended. Before that, it is called with an error if the
/// transaction is in doubt, or if a commit marker cannot be written.
pub(crate) type OnEnd = Arc<dyn Fn(Result<&[MarkerEnd]>) + Send + Sync>;

pub(crate) struct TxnSlot {
    states: Arc<States>,
    pub(crate) id: String,
    pub(crate) identity: Identity,
    /// The name and the identity of the producer to which the transactions belong.
    pub(crate) owner: Option<(Arc<str>, Identity)>,
    timeout: Duration,
    /// Why the last transaction was aborted. The slot takes no transaction after an abort.
    aborted: OnceLock<Error>,
    /// Set when the owner has dropped the slot, so no other transaction will begin.
    released: AtomicBool,
    state: Mutex<SlotState>,
    changed: Condvar,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The id can take its next transaction.
    Free,
    Open,
    /// The owner is committing, so other threads cannot abort.
    Committing,
    /// The decision could not be synced. It ends at this position of `__transaction_state`.
    InDoubt(LogPosition),
    /// The outcome is final. Markers are being written, or synced.
    Committed,
    Aborted,
    /// `CompleteCommit` was written. It ends at this position of `__transaction_state`.
    Complete(LogPosition),
    /// The last transaction was aborted, and its markers and `CompleteAbort` are written. They may not be synced yet.
    AbortComplete,
}

/// A transactional id can be reused only after the markers of its last commit and then its `CompleteCommit` record are
/// synced. This value says which of the two syncs is due next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaits {
    /// The markers of the last transaction. Some may not be written yet.
    Markers,
    /// The record `CompleteCommit`.
    Completion,
    Nothing,
}

struct SlotState {
    phase: Phase,
    /// The epoch for the markers.
    epoch: i16,
    /// When the first partition was added, on the monotonic clock and in milliseconds since 1970.
    started: Option<(Duration, i64)>,
    partitions: Vec<TxnPartition>,
    /// `PrepareAbort` is written.
    has_prepare_abort: bool,
    /// A thread is writing markers.
    is_writing_markers: bool,
    /// The store is being closed.
    is_closed: bool,
    on_end: Vec<OnEnd>,
}

/// What a thread does if it has to write markers while another thread is writing them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IfBusy {
    Return,
    Wait,
}

/// The caller of an abort. Only the owner of a transaction may abort it in the phase `Committing`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AbortedBy {
    Owner,
    AnyThread,
}

/// A partition of the transaction.
#[derive(Clone)]
struct TxnPartition {
    log: Arc<Log>,
    /// The offset after its marker, 0 if it needs none, or `None` if the marker is not written yet.
    marker: Option<Offset>,
}

/// A transaction as the list of transactions shows it.
pub(super) struct TxnSummary {
    pub(super) state: StateValue,
    /// How long the transaction has been open.
    pub(super) age: Option<Duration>,
}

impl TxnSlot {
    pub(super) fn new(
        states: &Arc<States>,
        id: String,
        identity: Identity,
        owner: Option<(Arc<str>, Identity)>,
        timeout: Duration,
    ) -> TxnSlot {
        let state = SlotState {
            phase: Phase::Free,
            epoch: identity.epoch,
            started: None,
            partitions: Vec::new(),
            has_prepare_abort: false,
            is_writing_markers: false,
            is_closed: false,
            on_end: Vec::new(),
        };
        TxnSlot {
            states: Arc::clone(states),
            id,
            identity,
            owner,
            timeout,
            aborted: OnceLock::new(),
            released: AtomicBool::new(false),
            state: Mutex::ranked(Rank::Transaction, state),
            changed: Condvar::new(),
        }
    }

    /// Returns the reason if the transaction was aborted. Takes no lock.
    #[inline]
    pub(crate) fn aborted(&self) -> Option<&Error> {
        self.aborted.get()
    }

    fn refusal(&self) -> Error {
        self.aborted().cloned().unwrap_or_else(|| ErrorKind::Closed.into())
    }

    /// Declares that no other transaction will begin. Aborts the last one if its owner did not end it, which happens
    /// only after a panic.
    pub(crate) fn release(&self) {
        let _ = self.abort_as_owner(&ErrorKind::Closed.into());
        self.released.store(true, Ordering::Release);
    }

    pub(super) fn is_released(&self) -> bool {
        self.released.load(Ordering::Acquire)
    }

    /// Refuses further transactions. An open one stays open.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
    }

    // ───────── the owner

    /// Begins a transaction. [`TxnSlot::prepare_next`] must have returned [`Awaits::Nothing`].
    pub(crate) fn begin(&self) -> Result<()> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(ErrorKind::Closed.into());
        }
        debug_assert_eq!(state.phase, Phase::Free);
        state.phase = Phase::Open;
        state.started = None;
        Ok(())
    }

    /// Adds partitions to the transaction, before anything is written to them. If any are new, appends an `Ongoing`
    /// record that lists all its partitions. The first call starts the timeout.
    pub(crate) fn enlist(&self, logs: &[Arc<Log>]) -> Result<()> {
        let are_enlisted = {
            let state = self.state.lock();
            state.takes_records() && logs.iter().all(|log| state.has(log))
        };
        if are_enlisted {
            return Ok(());
        }
        let state_log = self.states.log()?;
        let clock = &self.states.env.clock;
        // The monotonic time starts the timeout, and the wall-clock time goes into the state record.
        let now = clock.monotonic();
        let now_ms = clock.now_ms();
        let is_first_write = self.with_state_locked(&state_log, |state| {
            if !state.takes_records() {
                return Err(self.refusal());
            }
            let previous_len = state.partitions.len();
            let is_first_write = state.started.is_none();
            for log in logs {
                if !state.has(log) {
                    state.partitions.push(TxnPartition { log: Arc::clone(log), marker: None });
                }
            }
            state.started.get_or_insert((now, now_ms));
            let value = self.state_record(state, Status::Ongoing, now_ms);
            let written = self.states.write_without_notifying(&state_log, &self.id, &value);
            // Roll back: a partition counts as enlisted only once the record lists it.
            if written.is_err() {
                state.partitions.truncate(previous_len);
                if is_first_write {
                    state.started = None;
                }
            }
            written?;
            Ok(is_first_write)
        })?;
        // Make sure that maintenance wakes up for the timeout.
        if is_first_write {
            self.states.env.flush.timer.wake_by(now, now + self.timeout);
        }
        Ok(())
    }

    /// Starts the commit of the open transaction. Afterwards only the owner can abort it. Fails if it was aborted
    /// already.
    pub(crate) fn begin_commit(&self) -> Result<()> {
        let mut state = self.state.lock();
        if state.phase != Phase::Open {
            return Err(self.refusal());
        }
        state.phase = Phase::Committing;
        Ok(())
    }

    /// Registers a callback for the end of the transaction. Called by the thread that commits.
    pub(crate) fn when_ended(&self, call: OnEnd) {
        self.state.lock().on_end.push(call);
    }

    /// Ends a transaction that has written nothing. Returns false if there is something to decide.
    pub(super) fn end_if_empty(&self) -> bool {
        let mut state = self.state.lock();
        let is_empty = state.partitions.is_empty();
        if is_empty {
            state.phase = Phase::Free;
            self.changed.notify_all();
        }
        is_empty
    }

    // ───────── the thread that decides

    pub(super) fn logs(&self) -> Vec<Arc<Log>> {
        self.state.lock().partitions.iter().map(|partition| Arc::clone(&partition.log)).collect()
    }

    /// Returns the `PrepareCommit` record of the transaction, with its first offset in each partition. Call it only
    /// after all records of the transaction have been appended.
    pub(super) fn decision(&self, now_ms: i64) -> StateValue {
        let first_offset = |log: Arc<Log>| {
            const NO_RECORD: Offset = -1;
            let first = log.producers.first_of_transaction(self.identity.id).ok().flatten();
            ((log.topic().to_owned(), log.partition()), first.unwrap_or(NO_RECORD))
        };
        // The sorted map gives the order in which the record lists the partitions.
        let first_offsets: BTreeMap<(String, i32), Offset> =
            self.logs().into_iter().map(first_offset).collect();
        let value = self.state_record(&self.state.lock(), Status::PrepareCommit, now_ms);
        StateValue { first_offsets: first_offsets.into_values().collect(), ..value }
    }

    /// Records that the transaction is durably committed, and writes the markers that are still missing. `marker`
    /// returns the offset after the marker in a log, if the caller has written it.
    pub(super) fn committed(&self, marker: impl Fn(&Arc<Log>) -> Option<Offset>) {
        {
            let mut state = self.state.lock();
            state.phase = Phase::Committed;
            for partition in &mut state.partitions {
                partition.marker = marker(&partition.log);
            }
            self.changed.notify_all();
        }
        // If this fails, the transaction is committed nevertheless, and maintenance tries again.
        let _ = self.advance();
    }

    /// Records that the decision, which ends at `end` in `log`, was written but may not be durable. Reports `why` to
    /// the callbacks, which stay registered.
    pub(super) fn set_in_doubt(&self, log: &Log, end: Offset, why: &Error) {
        let on_end = {
            let mut state = self.state.lock();
            state.phase = Phase::InDoubt(LogPosition::new(log, end));
            self.changed.notify_all();
            state.on_end.clone()
        };
        for call in &on_end {
            call(Err(why.clone()));
        }
    }

    // ───────── any thread

    /// Aborts the transaction if it is open. Does nothing if it has ended, or while its owner commits it.
    pub(crate) fn abort_if_open(&self, why: &Error) -> Result<()> {
        self.abort(why, AbortedBy::AnyThread)
    }

    /// Aborts the transaction on behalf of its owner, even if its commit has begun.
    pub(crate) fn abort_as_owner(&self, why: &Error) -> Result<()> {
        self.abort(why, AbortedBy::Owner)
    }

    /// Aborts the transaction and writes its markers, unless it has ended. Once its commit has begun, only its *owner*,
    /// the thread that commits it, can abort it. An error means that a marker is missing, which maintenance retries.
    fn abort(&self, why: &Error, by: AbortedBy) -> Result<()> {
        {
            let mut state = self.state.lock();
            match state.phase {
                Phase::Open => {}
                Phase::Committing if by == AbortedBy::Owner => {}
                _ => return Ok(()),
            }
            let _ = self.aborted.set(why.clone());
            // A transaction without partitions has written nothing and needs no markers, so its abort is complete at
            // once.
            if state.partitions.is_empty() {
                state.phase = Phase::AbortComplete;
            } else {
                state.phase = Phase::Aborted;
                // The higher epoch of the markers fences records that are still on their way.
                state.epoch += 1;
            }
            self.changed.notify_all();
        }
        self.advance()
    }

    /// Waits until a commit that is running has an outcome.
    pub(super) fn wait_for_outcome(&self) {
        let mut state = self.state.lock();
        while state.phase == Phase::Committing {
            self.changed.wait(&mut state);
        }
    }

    /// Writes the missing markers of a transaction that is committed or aborted, which completes an abort. Schedules a
    /// retry if work is left.
    pub(super) fn advance(&self) -> Result<()> {
        let marked = self.write_markers(IfBusy::Return);
        if self.is_stuck() {
            self.states.retry_later();
        }
        marked
    }

    /// Like [`TxnSlot::advance`], for a close. It waits for another thread that writes the markers.
    pub(super) fn finish_markers(&self) -> Result<()> {
        self.write_markers(IfBusy::Wait)
    }

    /// Writes the markers that a committed or aborted transaction lacks, and then calls the `on_end` callbacks. An
    /// abort also gets its `PrepareAbort` before and its `CompleteAbort` after the markers. One thread at a time does
    /// this, without holding the lock of the state.
    fn write_markers(&self, if_busy: IfBusy) -> Result<()> {
        // Take over the work, with a copy of the partitions, so that the lock can be released.
        let (kind, epoch, mut partitions) = {
            let mut state = self.state.lock();
            while state.is_writing_markers && if_busy == IfBusy::Wait {
                self.changed.wait(&mut state);
            }
            let Some(kind) = state.markers_due() else { return Ok(()) };
            // Another thread is writing them, and the caller does not want to wait.
            if state.is_writing_markers {
                return Ok(());
            }
            state.is_writing_markers = true;
            (kind, state.epoch, state.partitions.clone())
        };
        // A close must not wait for a thread that has panicked.
        let writing = scopeguard::guard((), |()| {
            self.state.lock().is_writing_markers = false;
            self.changed.notify_all();
        });
        if kind == ControlType::Abort {
            // Only a broker that takes over the files needs this record. Recovery aborts without it too.
            let _ = self.prepare_abort();
        }
        // Try all partitions, even if one fails. `mark` records in the copy where each marker ends.
        let producer = (self.identity.id, epoch);
        let marked =
            each(partitions.iter_mut().map(|partition| partition.mark(&self.states.topics, producer, kind)));
        let markers: Vec<MarkerEnd> = partitions
            .iter()
            .filter_map(|partition| Some((Arc::clone(&partition.log), partition.marker?)))
            .collect();
        // The callbacks tell groups the outcome for the offsets in the transaction. After an abort those offsets never
        // count, so the callbacks are told the outcome even if a marker has failed. If a commit marker has failed, they
        // get the error and stay registered for the retry.
        let commit_error = if kind == ControlType::Commit { marked.as_ref().err() } else { None };
        let on_end = {
            let mut state = self.state.lock();
            state.partitions = partitions;
            if commit_error.is_none() { std::mem::take(&mut state.on_end) } else { state.on_end.clone() }
        };
        drop(writing);
        for call in &on_end {
            match commit_error {
                Some(error) => call(Err(error.clone())),
                None => call(Ok(&markers)),
            }
        }
        marked?;
        if kind == ControlType::Abort { self.complete_abort() } else { Ok(()) }
    }

    /// Appends `PrepareAbort`, unless it is written already.
    fn prepare_abort(&self) -> Result<()> {
        let state_log = self.states.log()?;
        let now_ms = self.states.env.clock.now_ms();
        self.with_state_locked(&state_log, |state| {
            if !state.has_prepare_abort {
                let value = self.state_record(state, Status::PrepareAbort, now_ms);
                self.states.write_without_notifying(&state_log, &self.id, &value)?;
                state.has_prepare_abort = true;
            }
            Ok(())
        })
    }

    /// Appends `CompleteAbort` after the markers of an abort. If the earlier attempt to append `PrepareAbort` has
    /// failed, appends that record first.
    fn complete_abort(&self) -> Result<()> {
        self.prepare_abort()?;
        let state_log = self.states.log()?;
        let now_ms = self.states.env.clock.now_ms();
        self.with_state_locked(&state_log, |state| {
            if state.phase == Phase::Aborted {
                let value = self.state_record(state, Status::CompleteAbort, now_ms);
                self.states.write_without_notifying(&state_log, &self.id, &value)?;
                state.phase = Phase::AbortComplete;
            }
            Ok(())
        })
    }

    /// Resolves a transaction in doubt: it is committed if its decision turns out to be durable, and aborted otherwise.
    /// The caller then calls [`TxnSlot::advance`] to write the markers.
    pub(super) fn resolve(&self, cache: &mut StateCache) -> Result<()> {
        let Phase::InDoubt(end) = self.state.lock().phase else { return Ok(()) };
        let log = self.states.log()?;
        // In the same log, the decision is durable once it is committed there. This waits for that, and
        // fails if the log has failed.
        let is_committed = if let Some(end) = end.offset_in(LogVersion::of(&log)) {
            log.wait_committed(end, None)?
        } else {
            // The log was reopened, so it contains exactly what has reached the device.
            let last_record = cache.since_opening(&log, &self.states)?.by_id.get(&self.id);
            last_record.is_some_and(|(_, state)| {
                (state.status, state.producer_id, state.epoch)
                    == (Status::PrepareCommit, self.identity.id, self.identity.epoch)
            })
        };
        let mut state = self.state.lock();
        // Another thread may have resolved it meanwhile.
        if state.phase != Phase::InDoubt(end) {
            return Ok(());
        }
        if is_committed {
            state.phase = Phase::Committed;
        } else {
            state.phase = Phase::Aborted;
            // As in `abort`, the markers get a higher epoch than the records.
            state.epoch += 1;
        }
        Ok(())
    }

    /// Moves the id towards its next transaction, without waiting: writes `CompleteCommit` once the markers of the last
    /// commit are synced, and frees the id once that record is synced. Returns what the id still waits for.
    pub(crate) fn prepare_next(&self) -> Result<Awaits> {
        let state_log = self.states.log()?;
        let may_have_lost_marker = {
            let mut state = self.state.lock();
            match state.phase {
                Phase::Free => return Ok(Awaits::Nothing),
                // `CompleteCommit` ends at `end`. The id is free once the high watermark has reached that.
                Phase::Complete(end) if end.offset_in(LogVersion::of(&state_log)).is_some() => {
                    if state_log.high_watermark() < end.offset {
                        return Ok(Awaits::Completion);
                    }
                    state.phase = Phase::Free;
                    return Ok(Awaits::Nothing);
                }
                // `__transaction_state` was reopened and may have lost `CompleteCommit`. The markers were synced before
                // that record, so none can be lost. The record is written again at the end of this function.
                Phase::Complete(..) => false,
                Phase::Committed if !state.is_writing_markers => {
                    state.partitions.iter().any(TxnPartition::is_unsynced_in_old_log)
                }
                _ => return Ok(Awaits::Markers),
            }
        };
        if may_have_lost_marker {
            // A partition was reopened and may have lost its marker.
            self.advance()?;
            return Ok(Awaits::Markers);
        }
        let is_marked = self.state.lock().is_marked_durably();
        if is_marked { self.complete_commit(&state_log) } else { Ok(Awaits::Markers) }
    }

    /// Appends `CompleteCommit`, without a sync, if all markers are still durable. Returns what the id waits for next:
    /// the sync of that record, or else the markers.
    fn complete_commit(&self, state_log: &Arc<Log>) -> Result<Awaits> {
        let now_ms = self.states.env.clock.now_ms();
        self.with_state_locked(state_log, |state| {
            if !state.is_marked_durably() {
                return Ok(Awaits::Markers);
            }
            let value = self.state_record(state, Status::CompleteCommit, now_ms);
            let end = self.states.write_without_notifying(state_log, &self.id, &value)?;
            // Until now, readers have learned of the commit from `outcomes`. They no longer need that entry, because
            // every partition has its marker.
            self.states.env.producers.outcomes.forget_commit(self.identity.id, self.identity.epoch);
            state.phase = Phase::Complete(LogPosition::new(state_log, end));
            state.partitions.clear();
            Ok(Awaits::Completion)
        })
    }

    /// Syncs what the id waits for before its next transaction: first the markers, then `CompleteCommit`.
    pub(crate) fn sync_for_reuse(&self) -> Result<()> {
        for log in self.unsynced() {
            log.sync_all()?;
        }
        // With the markers synced, `prepare_next` writes `CompleteCommit`, which is synced here.
        if self.prepare_next()? != Awaits::Nothing {
            let state_log = self.states.log()?;
            state_log.wait_committed(state_log.log_end(), None)?;
        }
        Ok(())
    }

    /// Returns the logs whose markers are not synced.
    pub(super) fn unsynced(&self) -> Vec<Arc<Log>> {
        let state = self.state.lock();
        let partitions =
            state.partitions.iter().filter(|partition| partition.marker.is_some() && !partition.is_synced());
        partitions.map(|partition| Arc::clone(&partition.log)).collect()
    }

    /// Returns true if the last transaction was aborted and its markers are synced, so that the id can be given to
    /// another owner.
    pub(super) fn is_abort_durable(&self) -> bool {
        let state = self.state.lock();
        state.phase == Phase::AbortComplete && state.has_synced_markers()
    }

    /// Returns true if nothing is left to do for this id, apart from syncing its last record.
    pub(super) fn is_complete(&self) -> bool {
        self.is_abort_durable() || matches!(self.state.lock().phase, Phase::Free | Phase::Complete(..))
    }

    /// Returns true if the transaction is in doubt or may lack markers, and no thread is working on it. Maintenance
    /// then has to retry.
    pub(super) fn is_stuck(&self) -> bool {
        let state = self.state.lock();
        match state.phase {
            Phase::InDoubt(..) | Phase::Aborted => !state.is_writing_markers,
            Phase::Committed | Phase::AbortComplete => !state.is_writing_markers && state.may_lack_markers(),
            _ => false,
        }
    }

    /// Returns when the open transaction times out, on the monotonic clock.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let state = self.state.lock();
        if state.phase != Phase::Open || self.timeout >= NO_TIMEOUT {
            return None;
        }
        let (started, _) = state.started?;
        Some(started + self.timeout)
    }

    pub(super) fn timed_out(&self) -> Error {
        let why = format!(
            "it was open for longer than transaction.timeout.ms ({}), so raise that, or lower max.poll.records if it \
             has the records of a poll",
            self.timeout.as_millis()
        );
        ErrorKind::TransactionAborted { transactional_id: self.id.clone(), why }.into()
    }

    /// Returns the last epoch that was used.
    pub(super) fn epoch(&self) -> i16 {
        self.state.lock().epoch
    }

    /// Describes a transaction that has written something and is not complete.
    pub(super) fn describe(&self, now: Duration, now_ms: i64) -> Option<TxnSummary> {
        let state = self.state.lock();
        let status = match state.phase {
            _ if state.partitions.is_empty() => return None,
            Phase::Open | Phase::Committing => Status::Ongoing,
            Phase::InDoubt(..) => Status::PrepareCommit,
            Phase::Committed if state.partitions.iter().any(|partition| partition.marker.is_none()) => {
                Status::PrepareCommit
            }
            Phase::Aborted => Status::PrepareAbort,
            _ => return None,
        };
        let age = state.started.map(|(started, _)| now.saturating_sub(started));
        Some(TxnSummary { state: self.state_record(&state, status, now_ms), age })
    }

    /// Runs `work` with the state locked, and afterwards notifies the waiters of `log`, to which `work` may have
    /// appended. No code of the user runs under the lock: the clock is frozen, and notifications are delayed.
    fn with_state_locked<T>(&self, log: &Arc<Log>, work: impl FnOnce(&mut SlotState) -> T) -> T {
        let delayed = callback::DelayedNotifications::begin();
        let frozen = log.freeze_clock();
        let result = work(&mut self.state.lock());
        drop(frozen);
        drop(delayed);
        let may_have_appended = true;
        log.notify_appended(may_have_appended);
        result
    }

    /// Builds the slot's record for `__transaction_state` with this status. Only an open status lists the partitions.
    /// `first_offsets` is left empty: only `PrepareCommit` has them, and `decision` fills them in.
    fn state_record(&self, state: &SlotState, status: Status, now_ms: i64) -> StateValue {
        let partitions = if status.is_open() { state.partitions.as_slice() } else { &[] };
        StateValue {
            producer_id: self.identity.id,
            epoch: state.epoch,
            timeout_ms: i32::try_from(self.timeout.as_millis()).unwrap_or(i32::MAX),
            status,
            partitions: by_topic(
                partitions.iter().map(|partition| (partition.log.topic(), partition.log.partition())),
            ),
            first_offsets: Vec::new(),
            updated_ms: now_ms,
            started_ms: state.started.map_or(-1, |(_, started_ms)| started_ms),
        }
    }

    /// Appends the first state of the id in its new epoch, `Empty`.
    pub(super) fn write_empty_state(&self, states: &Arc<Log>) -> Result<()> {
        let now_ms = self.states.env.clock.now_ms();
        let value = self.state_record(&self.state.lock(), Status::Empty, now_ms);
        self.states.write(states, &[(&self.id, value)]).outcome
    }
}

impl SlotState {
    fn takes_records(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Committing)
    }

    fn has(&self, log: &Arc<Log>) -> bool {
        self.partitions.iter().any(|partition| Arc::ptr_eq(&partition.log, log))
    }

    /// Returns the kind of markers for which `write_markers` has work left, if it has any.
    fn markers_due(&self) -> Option<ControlType> {
        match self.phase {
            // A marker may be missing, or a callback has not been called.
            Phase::Committed if self.may_lack_markers() || !self.on_end.is_empty() => {
                Some(ControlType::Commit)
            }
            Phase::Aborted => Some(ControlType::Abort),
            // A partition may have lost its marker.
            Phase::AbortComplete if self.may_lack_markers() => Some(ControlType::Abort),
            _ => None,
        }
    }

    fn may_lack_markers(&self) -> bool {
        self.partitions.iter().any(TxnPartition::may_lack_marker)
    }

    fn has_synced_markers(&self) -> bool {
        !self.is_writing_markers && self.partitions.iter().all(TxnPartition::is_synced)
    }

    /// Returns true if the transaction is committed, and no crash can remove a marker.
    fn is_marked_durably(&self) -> bool {
        match self.phase {
            Phase::Committed => self.has_synced_markers(),
            Phase::Complete(..) => true,
            _ => false,
        }
    }
}

impl TxnPartition {
    fn is_synced(&self) -> bool {
        self.marker.is_some_and(|end| self.log.is_durable(end))
    }

    /// Returns true if the log failed or was closed before the marker was synced.
    fn is_unsynced_in_old_log(&self) -> bool {
        !self.log.is_in_use() && !self.is_synced()
    }

    fn may_lack_marker(&self) -> bool {
        self.marker.is_none() || self.is_unsynced_in_old_log()
    }

    /// Writes the transaction's marker to this partition, unless the log has it. If the partition was reopened,
    /// switches to its new log.
    fn mark(&mut self, topics: &Topics, producer: (i64, i16), kind: ControlType) -> Result<()> {
        // A marker may be lacking in two cases: it is not written yet, or its log has failed or was closed before it
        // was synced.
        if !self.may_lack_marker() {
            return Ok(());
        }
        let Some(log) = self.current_log(topics)? else {
            // The topic was deleted, so no marker is needed.
            self.marker = Some(NO_MARKER_NEEDED);
            return Ok(());
        };
        if self.marker.is_some() && Arc::ptr_eq(&log, &self.log) {
            // The marker is written but not synced, and its log has failed or is being closed, and has not been
            // replaced yet. Whether the marker survives is known only when the partition is opened again.
            return Ok(());
        }
        // If the reopened log has no open transaction of this producer, the marker has survived. It is durable, because
        // a log is synced when it is opened.
        let (producer_id, _epoch) = producer;
        let has_survived =
            self.marker.is_some() && log.producers.first_of_transaction(producer_id)?.is_none();
        let marker_end = if has_survived {
            NO_MARKER_NEEDED
        } else {
            Markers::append(&log, &[producer], kind, COORDINATOR_EPOCH)?
        };
        self.marker = Some(marker_end);
        self.log = log;
        Ok(())
    }

    /// Returns the current log of the partition, which may have been reopened. Returns `None` if the topic was deleted.
    fn current_log(&self, topics: &Topics) -> Result<Option<Arc<Log>>> {
        if self.log.is_in_use() {
            return Ok(Some(Arc::clone(&self.log)));
        }
        // A topic that has its name now is another one.
        if self.log.failure().is_some_and(|why| matches!(why.kind(), ErrorKind::TopicDeleted { .. })) {
            return Ok(None);
        }
        // The old log has failed or was closed, so ask the topic for the current one. `log_without_offset_check` opens
        // it if necessary, without comparing the offsets of groups with its end.
        let topic = topics.known(self.log.topic());
        match topic.and_then(|topic| topic.log_without_offset_check(self.log.partition())) {
            Ok(log) => Ok(Some(log)),
            Err(error) => match error.kind() {
                ErrorKind::UnknownTopic { .. }
                | ErrorKind::TopicDeleted { .. }
                | ErrorKind::UnknownPartition { .. } => Ok(None),
                _ => Err(error),
            },
        }
    }
}

impl fmt::Debug for TxnSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slot").field("id", &self.id).field("identity", &self.identity).finish_non_exhaustive()
    }
}
