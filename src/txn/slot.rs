//! One transactional id and its current transaction.
//!
//! Invariants:
//! - A partition is part of the transaction, and named in `__transaction_state`, before a record is written to it.
//! - Either the owner ends the transaction, or somebody else aborts it. While the owner commits, nobody else can.
//! - No transaction begins in a slot that is closed.
//! - Markers of an abort have a higher epoch than the records. So a partition refuses what is appended after them.
//! - A marker that cannot be written is tried again. The outcome does not change any more.
//! - A slot keeps its id until its markers are synced, and writes them again if a partition loses them. Otherwise the
//!   next commit under this id would also commit the records of an aborted transaction.
//! - `CompleteCommit` is written only when every marker is synced. Otherwise the next commit could make it durable
//!   first, and a power cut would lose a committed transaction. The id takes its next transaction when that record
//!   is synced. Otherwise recovery could take records of the next transaction for those of the committed one.

use std::fmt;
use std::time::Duration;

use super::codec::{StateValue, Status, by_topic};
use super::states::{StateCache, States};
use crate::error::{Error, ErrorKind, Result, each};
use crate::log::{Identity, Log, Markers};
use crate::record::ControlType;
use crate::sorted::SortedMap;
use crate::sync::{Arc, AtomicBool, Condvar, Mutex, OnceLock, Ordering, Rank, callback};
use crate::topic::Topics;
use crate::types::Offset;

/// The largest `transaction.timeout.ms`, which means no limit.
const NO_TIMEOUT: Duration = Duration::from_millis(i32::MAX as u64);

/// A log and the end of a marker in it.
pub(crate) type MarkerEnd = (Arc<Log>, Offset);

/// Is called with the markers when the transaction has ended. Before that it is called with an error if the
/// outcome is not known, or cannot be written.
pub(crate) type OnEnd = Arc<dyn Fn(Result<&[MarkerEnd]>) + Send + Sync>;

pub(crate) struct TxnSlot {
    states: Arc<States>,
    pub(crate) id: String,
    pub(crate) identity: Identity,
    /// The name and the identity of the producer to which the transactions belong.
    pub(super) owner: Option<(Arc<str>, Identity)>,
    timeout: Duration,
    /// Why the last transaction was aborted. There is none after it.
    aborted: OnceLock<Error>,
    /// Nobody will begin another transaction.
    released: AtomicBool,
    state: Mutex<SlotState>,
    changed: Condvar,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The id can take its next transaction.
    Free,
    Open,
    /// The owner commits.
    Committing,
    /// The decision ends there in the log with this number, but it could not be synced.
    InDoubt(u64, Offset),
    /// The outcome is final. Markers are being written, or synced.
    Committed,
    Aborted,
    /// `CompleteCommit` ends there in the log with this number.
    Complete(u64, Offset),
    /// The last transaction was aborted, and everything is written. The markers may not be synced yet.
    Over,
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
    parts: Vec<TxnPartition>,
    /// `PrepareAbort` is written.
    is_prepared: bool,
    /// A thread is writing markers.
    is_busy: bool,
    /// The store is being closed.
    is_closed: bool,
    on_end: Vec<OnEnd>,
}

/// What a thread does that has to write markers while another one does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IfBusy {
    Return,
    Wait,
}

/// Clears [`SlotState::is_busy`] when it is dropped, so that a close does not wait for a thread that has panicked.
struct WritingMarkers<'s>(&'s TxnSlot);

impl Drop for WritingMarkers<'_> {
    fn drop(&mut self) {
        self.0.state.lock().is_busy = false;
        self.0.changed.notify_all();
    }
}

/// A partition of the transaction.
#[derive(Clone)]
struct TxnPartition {
    log: Arc<Log>,
    /// The end of its marker, or 0 if it needs none.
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
            parts: Vec::new(),
            is_prepared: false,
            is_busy: false,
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

    /// Tells that no other transaction will begin. Aborts the last one if its owner did not end it, which happens
    /// only after a panic.
    pub(crate) fn release(&self) {
        let _ = self.abort(&ErrorKind::Closed.into(), true);
        self.released.store(true, Ordering::Release);
    }

    pub(super) fn is_released(&self) -> bool {
        self.released.load(Ordering::Acquire)
    }

    /// Refuses further transactions. One that is open stays so.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
    }

    // ───────── the owner

    /// Begins a transaction. [`TxnSlot::prepare_next`] has returned [`Awaits::Nothing`].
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

    /// Adds partitions to the transaction, before anything is written to them.
    pub(crate) fn enlist(&self, logs: &[Arc<Log>]) -> Result<()> {
        let is_known = {
            let state = self.state.lock();
            state.takes_records() && logs.iter().all(|log| state.has(log))
        };
        if is_known {
            return Ok(());
        }
        let states = self.states.log()?;
        let clock = &self.states.env.clock;
        let now = clock.monotonic();
        let now_ms = clock.now_ms();
        let begins = self.change(&states, |state| {
            if !state.takes_records() {
                return Err(self.refusal());
            }
            let known = state.parts.len();
            let begins = state.started.is_none();
            for log in logs {
                if !state.has(log) {
                    state.parts.push(TxnPartition { log: Arc::clone(log), marker: None });
                }
            }
            state.started.get_or_insert((now, now_ms));
            let value = self.value(state, Status::Ongoing, now_ms);
            let written = self.states.write_quietly(&states, &self.id, &value);
            if written.is_err() {
                state.parts.truncate(known);
                if begins {
                    state.started = None;
                }
            }
            written?;
            Ok(begins)
        })?;
        if begins {
            self.states.env.flush.timer.wake_by(now, now + self.timeout);
        }
        Ok(())
    }

    /// From now on only the owner can abort the transaction.
    pub(crate) fn begin_commit(&self) -> Result<()> {
        let mut state = self.state.lock();
        if state.phase != Phase::Open {
            return Err(self.refusal());
        }
        state.phase = Phase::Committing;
        Ok(())
    }

    /// Sets a function that is called when the transaction has ended. Called by the thread that commits.
    pub(crate) fn when_ended(&self, call: OnEnd) {
        self.state.lock().on_end.push(call);
    }

    /// Ends a transaction that has written nothing. Returns false if there is something to decide.
    pub(super) fn end_if_empty(&self) -> bool {
        let mut state = self.state.lock();
        let is_empty = state.parts.is_empty();
        if is_empty {
            state.phase = Phase::Free;
            self.changed.notify_all();
        }
        is_empty
    }

    // ───────── the thread that decides

    pub(super) fn logs(&self) -> Vec<Arc<Log>> {
        self.state.lock().parts.iter().map(|part| Arc::clone(&part.log)).collect()
    }

    /// Returns the record with which the transaction is committed. Everything that belongs to it is written.
    pub(super) fn decision(&self, now_ms: i64) -> StateValue {
        let first_offset = |log: Arc<Log>| {
            let first = log.producers.first_of_transaction(self.identity.id).ok().flatten();
            ((log.topic().to_owned(), log.partition()), first.unwrap_or(-1))
        };
        // The value lists the partitions in this order, too.
        let first_offsets: SortedMap<(String, i32), Offset> =
            self.logs().into_iter().map(first_offset).collect();
        let value = self.value(&self.state.lock(), Status::PrepareCommit, now_ms);
        StateValue { first_offsets: first_offsets.into_values().collect(), ..value }
    }

    /// Notes that the transaction is committed durably. `marker` returns the end of its marker in a log, if it was
    /// written.
    pub(super) fn committed(&self, marker: impl Fn(&Arc<Log>) -> Option<Offset>) {
        {
            let mut state = self.state.lock();
            state.phase = Phase::Committed;
            for part in &mut state.parts {
                part.marker = marker(&part.log);
            }
            self.changed.notify_all();
        }
        // If this fails, the transaction is committed nevertheless, and maintenance tries again.
        let _ = self.advance();
    }

    /// Notes that the decision was written, but maybe not durably.
    pub(super) fn set_in_doubt(&self, log: &Log, end: Offset, why: &Error) {
        let on_end = {
            let mut state = self.state.lock();
            state.phase = Phase::InDoubt(log.instance(), end);
            self.changed.notify_all();
            state.on_end.clone()
        };
        for call in &on_end {
            call(Err(why.clone()));
        }
    }

    // ───────── anybody

    /// Aborts the transaction, unless it has ended. While the owner commits, only the owner can do this. An error
    /// means that a marker is missing, which is tried again.
    pub(crate) fn abort(&self, why: &Error, by_owner: bool) -> Result<()> {
        {
            let mut state = self.state.lock();
            match state.phase {
                Phase::Open => {}
                Phase::Committing if by_owner => {}
                _ => return Ok(()),
            }
            let _ = self.aborted.set(why.clone());
            if state.parts.is_empty() {
                state.phase = Phase::Over;
            } else {
                state.phase = Phase::Aborted;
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

    /// Writes the missing markers of an ended transaction. An aborted one is then over.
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

    fn write_markers(&self, if_busy: IfBusy) -> Result<()> {
        let (kind, epoch, mut parts) = {
            let mut state = self.state.lock();
            while state.is_busy && if_busy == IfBusy::Wait {
                self.changed.wait(&mut state);
            }
            let kind = match state.phase {
                Phase::Committed if state.may_lack_markers() || !state.on_end.is_empty() => {
                    ControlType::Commit
                }
                Phase::Aborted => ControlType::Abort,
                Phase::Over if state.may_lack_markers() => ControlType::Abort,
                _ => return Ok(()),
            };
            if state.is_busy {
                return Ok(());
            }
            state.is_busy = true;
            (kind, state.epoch, state.parts.clone())
        };
        let writing = WritingMarkers(self);
        if kind == ControlType::Abort {
            // This is for a broker that takes over the files. Recovery aborts without it, too.
            let _ = self.prepare_abort();
        }
        let producer = (self.identity.id, epoch);
        let marked = each(parts.iter_mut().map(|part| part.mark(&self.states.topics, producer, kind)));
        let markers: Vec<MarkerEnd> =
            parts.iter().filter_map(|part| Some((Arc::clone(&part.log), part.marker?))).collect();
        // Offsets of an aborted transaction never count, so nobody has to wait for its markers.
        let missing = if kind == ControlType::Commit { marked.as_ref().err() } else { None };
        let on_end = {
            let mut state = self.state.lock();
            state.parts = parts;
            if missing.is_none() { std::mem::take(&mut state.on_end) } else { state.on_end.clone() }
        };
        drop(writing);
        for call in &on_end {
            match missing {
                Some(error) => call(Err(error.clone())),
                None => call(Ok(&markers)),
            }
        }
        marked?;
        if kind == ControlType::Abort { self.complete_abort() } else { Ok(()) }
    }

    fn prepare_abort(&self) -> Result<()> {
        let states = self.states.log()?;
        let now_ms = self.states.env.clock.now_ms();
        self.change(&states, |state| {
            if !state.is_prepared {
                let value = self.value(state, Status::PrepareAbort, now_ms);
                self.states.write_quietly(&states, &self.id, &value)?;
                state.is_prepared = true;
            }
            Ok(())
        })
    }

    fn complete_abort(&self) -> Result<()> {
        self.prepare_abort()?;
        let states = self.states.log()?;
        let now_ms = self.states.env.clock.now_ms();
        self.change(&states, |state| {
            if state.phase == Phase::Aborted {
                let value = self.value(state, Status::CompleteAbort, now_ms);
                self.states.write_quietly(&states, &self.id, &value)?;
                state.phase = Phase::Over;
            }
            Ok(())
        })
    }

    /// Finds out what became of a decision that could not be synced. The caller then calls [`TxnSlot::advance`].
    pub(super) fn resolve(&self, cache: &mut StateCache) -> Result<()> {
        let Phase::InDoubt(instance, end) = self.state.lock().phase else { return Ok(()) };
        let log = self.states.log()?;
        let is_committed = if log.instance() == instance {
            log.wait_committed(end, None)?
        } else {
            // The log was opened again. It contains what the device has.
            let known = cache.since_opening(&log, &self.states)?.by_id.get(&self.id);
            known.is_some_and(|(_, state)| {
                (state.status, state.producer_id, state.epoch)
                    == (Status::PrepareCommit, self.identity.id, self.identity.epoch)
            })
        };
        let mut state = self.state.lock();
        if state.phase != Phase::InDoubt(instance, end) {
            return Ok(());
        }
        if is_committed {
            state.phase = Phase::Committed;
        } else {
            state.phase = Phase::Aborted;
            state.epoch += 1;
        }
        Ok(())
    }

    /// Writes `CompleteCommit` if the markers of the last transaction are synced. Returns what the id still waits for.
    pub(crate) fn prepare_next(&self) -> Result<Awaits> {
        let states = self.states.log()?;
        let is_replaced = {
            let mut state = self.state.lock();
            match state.phase {
                Phase::Free => return Ok(Awaits::Nothing),
                Phase::Complete(instance, end) if instance == states.instance() => {
                    if states.high_watermark() < end {
                        return Ok(Awaits::Completion);
                    }
                    state.phase = Phase::Free;
                    return Ok(Awaits::Nothing);
                }
                // The log was opened again and may have lost the record.
                Phase::Complete(..) => false,
                Phase::Committed if !state.is_busy => {
                    state.parts.iter().any(TxnPartition::is_unsynced_in_old_log)
                }
                _ => return Ok(Awaits::Markers),
            }
        };
        if is_replaced {
            // The partition was opened again and may have lost the marker.
            self.advance()?;
            return Ok(Awaits::Markers);
        }
        let is_complete = self.state.lock().is_marked_durably();
        if is_complete { self.complete_commit(&states) } else { Ok(Awaits::Markers) }
    }

    fn complete_commit(&self, states: &Arc<Log>) -> Result<Awaits> {
        let now_ms = self.states.env.clock.now_ms();
        self.change(states, |state| {
            if !state.is_marked_durably() {
                return Ok(Awaits::Markers);
            }
            let value = self.value(state, Status::CompleteCommit, now_ms);
            let end = self.states.write_quietly(states, &self.id, &value)?;
            self.states.env.producers.outcomes.forget_commit(self.identity.id, self.identity.epoch);
            state.phase = Phase::Complete(states.instance(), end);
            state.parts.clear();
            Ok(Awaits::Completion)
        })
    }

    /// Syncs everything that the id waits for before its next transaction.
    pub(crate) fn settle(&self) -> Result<()> {
        for log in self.unsynced() {
            log.sync_all()?;
        }
        if self.prepare_next()? != Awaits::Nothing {
            let states = self.states.log()?;
            states.wait_committed(states.log_end(), None)?;
        }
        Ok(())
    }

    /// Returns the logs whose markers are not synced.
    pub(super) fn unsynced(&self) -> Vec<Arc<Log>> {
        let state = self.state.lock();
        let parts = state.parts.iter().filter(|part| part.marker.is_some() && !part.is_synced());
        parts.map(|part| Arc::clone(&part.log)).collect()
    }

    /// Returns true if the last transaction was aborted completely, so that the id can be given to another owner.
    pub(super) fn is_over(&self) -> bool {
        let state = self.state.lock();
        state.phase == Phase::Over && state.has_synced_markers()
    }

    /// Returns true if nothing is left to do for this id, apart from syncing its last record.
    pub(super) fn is_settled(&self) -> bool {
        self.is_over() || matches!(self.state.lock().phase, Phase::Free | Phase::Complete(..))
    }

    /// Returns true if maintenance has to try something again.
    pub(super) fn is_stuck(&self) -> bool {
        let state = self.state.lock();
        match state.phase {
            Phase::InDoubt(..) | Phase::Aborted => !state.is_busy,
            Phase::Committed | Phase::Over => !state.is_busy && state.may_lack_markers(),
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
        let why =
            format!("it was open for longer than transaction.timeout.ms ({})", self.timeout.as_millis());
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
            _ if state.parts.is_empty() => return None,
            Phase::Open | Phase::Committing => Status::Ongoing,
            Phase::InDoubt(..) => Status::PrepareCommit,
            Phase::Committed if state.parts.iter().any(|part| part.marker.is_none()) => Status::PrepareCommit,
            Phase::Aborted => Status::PrepareAbort,
            _ => return None,
        };
        let age = state.started.map(|(started, _)| now.saturating_sub(started));
        Some(TxnSummary { state: self.value(&state, status, now_ms), age })
    }

    /// Runs `work` with the state locked, and tells about its appends to `log` afterwards. No code of the user runs
    /// under the lock: the clock stands still, and hooks wait.
    fn change<T>(&self, log: &Arc<Log>, work: impl FnOnce(&mut SlotState) -> T) -> T {
        let hold = callback::DelayedNotifications::begin();
        let still = log.freeze_clock();
        let done = work(&mut self.state.lock());
        drop(still);
        drop(hold);
        log.notify_appended(true);
        done
    }

    fn value(&self, state: &SlotState, status: Status, now_ms: i64) -> StateValue {
        let parts = if status.is_open() { state.parts.as_slice() } else { &[] };
        StateValue {
            producer_id: self.identity.id,
            epoch: state.epoch,
            timeout_ms: i32::try_from(self.timeout.as_millis()).unwrap_or(i32::MAX),
            status,
            partitions: by_topic(parts.iter().map(|part| (part.log.topic(), part.log.partition()))),
            first_offsets: Vec::new(),
            updated_ms: now_ms,
            started_ms: state.started.map_or(-1, |(_, started_ms)| started_ms),
        }
    }

    /// Writes that the id is in use, in its new epoch.
    pub(super) fn introduce(&self, states: &Arc<Log>) -> Result<()> {
        let now_ms = self.states.env.clock.now_ms();
        let value = self.value(&self.state.lock(), Status::Empty, now_ms);
        self.states.write(states, &[(&self.id, value)]).outcome
    }
}

impl SlotState {
    fn takes_records(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Committing)
    }

    fn has(&self, log: &Arc<Log>) -> bool {
        self.parts.iter().any(|part| Arc::ptr_eq(&part.log, log))
    }

    fn may_lack_markers(&self) -> bool {
        self.parts.iter().any(TxnPartition::may_lack_marker)
    }

    fn has_synced_markers(&self) -> bool {
        !self.is_busy && self.parts.iter().all(TxnPartition::is_synced)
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

    /// Writes the marker, unless the log has it.
    fn mark(&mut self, topics: &Topics, producer: (i64, i16), kind: ControlType) -> Result<()> {
        if !self.may_lack_marker() {
            return Ok(());
        }
        let Some(log) = self.current_log(topics)? else {
            self.marker = Some(0);
            return Ok(());
        };
        if self.marker.is_some() && Arc::ptr_eq(&log, &self.log) {
            // The log has failed or is being closed. Whether the marker survives is known when it is opened again.
            return Ok(());
        }
        // What a log has when it is opened is synced.
        let is_there = self.marker.is_some() && log.producers.first_of_transaction(producer.0)?.is_none();
        self.marker = Some(if is_there { 0 } else { Markers::append(&log, &[producer], kind, 0)? });
        self.log = log;
        Ok(())
    }

    /// Returns the log of the partition, which may have been opened again since. `None`: the topic was deleted.
    fn current_log(&self, topics: &Topics) -> Result<Option<Arc<Log>>> {
        if self.log.is_in_use() {
            return Ok(Some(Arc::clone(&self.log)));
        }
        match topics.known(self.log.topic()).and_then(|topic| topic.log_as_it_is(self.log.partition())) {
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
