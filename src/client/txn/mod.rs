//! Transactions: records in several partitions, and offsets of groups, that are committed atomically.
//!
//! A transaction writes under an id of its own ([`slot`]), which its producer borrows. [`waves`] decides commits. The
//! decision is a record in `__transaction_state` ([`states`]). Markers in the partitions only inform readers of it.
//! [`recover`] ends the transactions that an earlier process has left open.
//!
//! A transaction that commits takes these steps:
//!
//! | step | write | sync |
//! |---|---|---|
//! | 1 | `Ongoing` with the partitions, to `__transaction_state` | no |
//! | 2 | the records, and the offsets of groups | |
//! | 3 | | all partitions of the transaction, at the same time |
//! | 4 | `PrepareCommit`, which is the decision | yes |
//! | 5 | a marker in each partition. Then `Transaction::commit` returns | within 10 ms in a `Disk` topic |
//! | 6 | `CompleteCommit`, before the id is used again | with the next decision |
//!
//! Step 3 comes before step 4, because a decision must not outlive its records. `slot` explains what step 6 waits for.
//! The leader of a wave does steps 3 to 5 for all its transactions, and with a journal steps 3 and 4 are one frame.
//! Readers go by the decision and not by the markers (`log/producers/stable_offset.rs`).
//!
//! Invariants:
//! - A transaction is committed from the moment when its record `PrepareCommit` is synced. Recovery then writes the
//!   missing markers. Every other transaction of this crate that recovery finds is aborted.
//! - An id is given to one owner at a time, with a new epoch. Epochs are not synced, so it gets a new producer id each
//!   time the store is opened.
//! - The producer id determines what ends a transaction: its slot if this process created the producer id, and
//!   otherwise the recovery.

mod awaited;
mod codec;
mod expiry;
mod follow;
mod ids;
mod recover;
mod slot;
mod states;
mod waves;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result, each};
use crate::base::failures::Work;
use crate::base::sync::{Arc, AtomicBool, AtomicUsize, Mutex, Ordering, Rank, RwLock};
use crate::log::{Identity, Log, LogEnv};
use crate::topic::Topics;

use awaited::AwaitedCommits;
pub(crate) use awaited::{AwaitedCommit, Committer};
pub(crate) use codec::{StateValue, Status};
use follow::WriterDecisions;
use ids::Ids;
pub(crate) use recover::Ended;
use recover::RecoveryScope;
pub(crate) use slot::{Awaits, TxnSlot};
pub(crate) use states::STATE_TOPIC;
use states::{LatestStates, StateCache, States};
use waves::CommitWaves;

/// How long to wait before a failed step is retried.
const RETRY: Duration = Duration::from_secs(1);

/// How long markers may stay unsynced. Until then, readers in other processes do not see the transaction.
const MARKER_SYNC: Duration = Duration::from_millis(10);

/// The markers of aborted transactions are synced when this many ids are blocked by unsynced ones.
const ABORTED_MAX: usize = 16;

/// All transactions of a store.
pub(crate) struct Coordinator {
    env: Arc<LogEnv>,
    states: Arc<States>,
    ids: Mutex<Ids>,
    waves: CommitWaves,
    awaited: AwaitedCommits,
    followed: WriterDecisions,
    /// Read-locked while transactions are decided and their markers are written.
    decisions: RwLock<()>,
    /// A recovery has failed, so transactions of earlier processes may still be open.
    needs_recovery: AtomicBool,
    /// A recovery has left transactions without a decision open, because `__transaction_state` was damaged.
    has_met_damaged_states: AtomicBool,
    /// How many recoveries are running.
    recoveries: AtomicUsize,
    /// When [`Coordinator::tick`] last ran, on the monotonic clock.
    last_tick: Mutex<Duration>,
    closed: AtomicBool,
}

/// A transaction that is not complete.
#[derive(Clone, Debug)]
pub(crate) struct Listed {
    pub(crate) id: String,
    pub(crate) state: StateValue,
    pub(crate) age: Option<Duration>,
}

impl Coordinator {
    pub(crate) fn new(env: &Arc<LogEnv>, topics: &Arc<Topics>) -> Self {
        Coordinator {
            env: Arc::clone(env),
            states: Arc::new(States::new(env, topics)),
            ids: Mutex::ranked(Rank::TransactionalIds, Ids::default()),
            waves: CommitWaves::default(),
            awaited: AwaitedCommits::default(),
            followed: WriterDecisions::default(),
            decisions: RwLock::ranked(Rank::Decisions, ()),
            needs_recovery: AtomicBool::new(false),
            has_met_damaged_states: AtomicBool::new(false),
            recoveries: AtomicUsize::new(0),
            last_tick: Mutex::default(),
            closed: AtomicBool::new(false),
        }
    }

    fn check_open(&self) -> Result<()> {
        if self.closed.load(Ordering::SeqCst) { Err(ErrorKind::Closed.into()) } else { Ok(()) }
    }

    // ───────── ids

    /// Takes an unused transactional id in a new epoch, and writes its first state record. If the owner has a name, the
    /// id is derived from it.
    pub(crate) fn claim(
        &self,
        owner: Option<(Arc<str>, Identity)>,
        timeout: Duration,
    ) -> Result<Arc<TxnSlot>> {
        let log = self.states.log_to_write()?;
        // This store writes to one partition of the topic, so only ids that hash to it can be used.
        let is_in_write_partition = self.states.id_filter_for(&log)?;
        self.reclaim_ids();
        // The first claim reads `__transaction_state`, to exclude the ids that have open transactions there. Only then
        // are the states returned.
        if let Some(states) = self.block_incomplete_ids()? {
            // Expire old ids now that the states are read, because a short-lived program never reaches the periodic
            // check. If this fails, the next run does it.
            let _ = self.expire_among(&states);
        }
        let slot = {
            let mut ids = self.ids.lock();
            // Checked with the ids locked. A close sets its flag and then lists the slots under this lock, so either
            // this check fails, or the close finds the new slot.
            self.check_open()?;
            let name = owner.as_ref().map(|(name, _)| &**name);
            let id = ids.find_free(name, is_in_write_partition);
            // An id that this process has used before keeps its producer id, with the next epoch, while epochs are
            // left.
            let identity = self.env.producers.names.for_transactions(ids.last_use(&id))?;
            let slot = Arc::new(TxnSlot::new(&self.states, id, identity, owner, timeout));
            ids.take(&slot);
            slot
        };
        let written = slot.write_empty_state(&log);
        if written.is_err() {
            self.ids.lock().give_back(&slot);
        }
        written.map(|()| slot)
    }

    /// On first use, excludes from new transactions the ids whose transactions are open in `__transaction_state`,
    /// because the recovery may still write their states. Returns the states if this call has read them, and `None` if
    /// an earlier call has done the work.
    fn block_incomplete_ids(&self) -> Result<Option<LatestStates>> {
        if self.ids.lock().blocked.is_some() {
            return Ok(None);
        }
        let states = self.states.read()?;
        let open = states.by_id.iter().filter(|(_, (_, state))| state.status.is_open());
        let open = open.map(|(id, _)| id.clone()).collect();
        self.ids.lock().blocked.get_or_insert(open);
        Ok(Some(states))
    }

    /// Returns true for the producer ids of the running process.
    fn is_own(&self, producer_id: i64) -> bool {
        self.ids.lock().is_own(producer_id)
    }

    /// Makes the ids of dropped producers and of aborted transactions available again, once their markers are synced.
    /// If at least `ABORTED_MAX` aborted transactions have unsynced markers, this syncs those markers first.
    fn reclaim_ids(&self) {
        let is_ending = |slot: &&Arc<TxnSlot>| slot.is_released() || slot.aborted().is_some();
        let slots: Vec<_> = self.ids.lock().slots().filter(is_ending).cloned().collect();
        let aborted = slots.iter().filter(|slot| slot.aborted().is_some() && !slot.unsynced().is_empty());
        if aborted.clone().count() >= ABORTED_MAX {
            self.sync_markers(aborted);
        }
        for slot in slots {
            // An id is free if its abort is durable, or if its owner has dropped it and it waits for no sync.
            // `prepare_next` also writes `CompleteCommit` when that is due.
            let is_free = slot.is_abort_durable()
                || (slot.is_released() && matches!(slot.prepare_next(), Ok(Awaits::Nothing)));
            if is_free {
                self.ids.lock().give_back(&slot);
            }
        }
    }

    /// Syncs the logs in which these slots have unsynced markers. A failed sync is reported to the users of its
    /// partition, and the slot keeps waiting.
    fn sync_markers<'s>(&self, slots: impl Iterator<Item = &'s Arc<TxnSlot>>) {
        // The map by the ids of the logs removes duplicates, so each log is synced once.
        let logs = slots.flat_map(|slot| slot.unsynced()).map(|log| (log.id(), log));
        let logs = logs.collect::<BTreeMap<_, _>>().into_values().collect();
        let _ = self.env.pool.for_each(logs, |log: &Arc<Log>| log.sync_all());
    }

    fn slots(&self) -> Vec<Arc<TxnSlot>> {
        self.ids.lock().slots().cloned().collect()
    }

    // ───────── aborts by others than the owner

    /// Fences the earlier producers of this name: aborts their open transactions, and waits for those that are being
    /// committed.
    pub(crate) fn fence(&self, name: &str, identity: &Identity) {
        let is_fenced = |slot: &Arc<TxnSlot>| {
            slot.owner.as_ref().is_some_and(|(owner_name, owner_identity)| {
                **owner_name == *name && owner_identity.is_before(identity)
            })
        };
        let fenced: Vec<_> = self.slots().into_iter().filter(is_fenced).collect();
        let why: Error = ErrorKind::ProducerFenced { producer: name.to_owned() }.into();
        for slot in fenced {
            // Maintenance retries markers that cannot be written now.
            let _ = slot.abort_if_open(&why);
            slot.wait_for_outcome();
        }
    }

    /// Returns whether [`Coordinator::tick`] is due at `now`, and the time until it is due, if it has any work.
    pub(crate) fn due(&self, now: Duration) -> (bool, Option<Duration>) {
        let slots = self.slots();
        // A failure in the store's list is cleared only by a tick. The empty string is its place: the whole store.
        let needs_retry = self.env.failures.has(Work::Transactions, "")
            || self.needs_recovery.load(Ordering::Relaxed)
            || slots.iter().any(|slot| slot.is_stuck());
        let retry_at = if needs_retry { Some(*self.last_tick.lock() + RETRY) } else { None };
        let timeouts = slots.iter().filter_map(|slot| slot.deadline());
        match timeouts.chain(retry_at).min() {
            Some(due_at) => (due_at <= now, Some(due_at.saturating_sub(now))),
            None => (false, None),
        }
    }

    /// Aborts transactions that have timed out, resolves those in doubt, writes missing markers, and repeats a failed
    /// recovery.
    pub(crate) fn tick(&self) -> Result<()> {
        let now = self.env.clock.monotonic();
        *self.last_tick.lock() = now;
        let mut cache = StateCache::default();
        // Handle every slot, even after an error.
        let mut ended = each(self.slots().iter().map(|slot| {
            if slot.deadline().is_some_and(|deadline| deadline <= now) {
                self.env.failures.warn(format_args!("{}", slot.timed_out()));
                slot.abort_if_open(&slot.timed_out())?;
            }
            slot.resolve(&mut cache)?;
            slot.advance()
        }));
        if self.needs_recovery.load(Ordering::Relaxed) {
            // No partition is excepted, so all of them are searched.
            let recovered = self.recover_again(RecoveryScope::Except(&Default::default()));
            ended = ended.and(recovered);
        }
        self.env.failures.report(Work::Transactions, "", &ended);
        ended
    }

    /// Called when the log of a partition was reopened, because it may have lost markers or decisions. Resolves
    /// transactions in doubt, writes missing markers, and recovers the transactions of earlier processes in it.
    pub(crate) fn reopened(&self, log: &Arc<Log>) -> Result<()> {
        let mut cache = StateCache::default();
        let ended = each(self.slots().iter().map(|slot| {
            slot.resolve(&mut cache)?;
            slot.advance()
        }));
        // A transaction that was left open may have lost its record `Ongoing`, so it can be in any partition.
        let searches_all =
            log.topic() == STATE_TOPIC && self.has_met_damaged_states.swap(false, Ordering::SeqCst);
        let scope =
            if searches_all { RecoveryScope::Except(&Default::default()) } else { RecoveryScope::In(log) };
        ended.and(self.recover_again(scope))
    }

    /// Aborts the open transaction of this id. Returns false if this process has no incomplete transaction with it. One
    /// whose commit has begun is not aborted, although the result is true.
    pub(crate) fn abort(&self, id: &str) -> Result<bool> {
        let slot = self.ids.lock().slot(id).cloned();
        let now = self.env.clock.monotonic();
        let now_ms = self.env.clock.now_ms();
        let Some(slot) = slot.filter(|slot| slot.describe(now, now_ms).is_some()) else { return Ok(false) };
        let why = "Store::abort_transaction was called".to_owned();
        slot.abort_if_open(&ErrorKind::TransactionAborted { transactional_id: id.to_owned(), why }.into())?;
        Ok(true)
    }

    /// Returns the transactions of this process that are not complete.
    pub(crate) fn list(&self) -> Vec<Listed> {
        let now = self.env.clock.monotonic();
        let now_ms = self.env.clock.now_ms();
        let describe = |slot: &Arc<TxnSlot>| {
            let described = slot.describe(now, now_ms)?;
            Some(Listed { id: slot.id.clone(), state: described.state, age: described.age })
        };
        self.slots().iter().filter_map(describe).collect()
    }

    // ───────── the store

    /// Keeps transactions from being decided until the returned value is dropped.
    pub(crate) fn hold_decisions(&self) -> impl Sized + '_ {
        self.decisions.write()
    }

    /// The first step of a close. When this returns, no transaction begins any more, under a new id or a known one.
    pub(crate) fn refuse_transactions(&self) {
        self.closed.store(true, Ordering::SeqCst);
        for slot in self.slots() {
            slot.close();
        }
    }

    /// Called by a close after `refuse_transactions`. Aborts all open transactions, and completes those whose commit or
    /// abort has begun.
    pub(crate) fn end_transactions(&self) {
        let slots = self.slots();
        let closed: Error = ErrorKind::Closed.into();
        let mut cache = StateCache::default();
        // Errors are ignored here, because the next recovery completes whatever fails.
        for slot in &slots {
            let _ = slot.abort_if_open(&closed);
        }
        for slot in &slots {
            slot.wait_for_outcome();
            // If it is in doubt whether the decision was stored, `resolve` finds that out. Then the missing markers are
            // written.
            let _ = slot.resolve(&mut cache).and_then(|()| slot.finish_markers());
        }
        self.sync_markers(slots.iter());
        for slot in &slots {
            // Writes `CompleteCommit`. Closing `__transaction_state` syncs it.
            let _ = slot.prepare_next();
        }
    }

    /// Returns true if no transaction needs a recovery. The logs must be closed, so that the answer stays true.
    pub(crate) fn is_settled(&self) -> bool {
        self.recoveries.load(Ordering::SeqCst) == 0
            && !self.needs_recovery.load(Ordering::SeqCst)
            && self.slots().iter().all(|slot| slot.is_complete())
    }
}
