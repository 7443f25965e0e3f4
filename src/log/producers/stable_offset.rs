//! Where readers of committed records stop: before the first transaction whose outcome is not shown yet.
//!
//! In a writable store, the outcome of a transaction is shown in all its partitions at one moment: [`show`]. A reader
//! of several partitions can ask for all their ends at one moment, too: [`stable_ends`]. A commit counts even
//! where its marker is missing, for example because the disk is full: [`show_commits`].
//!
//! A read-only store reads the markers that another process has written. If that process was killed, some may be
//! missing. So the store also asks which transactions are decided, and does not wait for their markers. If no process
//! can write to the store, the others are aborted, as the next program that opens it for writing will do. For several
//! partitions, the order of the decisions is the common order: everything that was decided before the partitions were
//! looked at is shown in all of them, and everything that was decided later in none.

use std::collections::{HashMap, HashSet};
use std::fmt;

use super::Markers;
use super::names::is_for_transactions;
use crate::error::{Error, Result, each};
use crate::log::{Context, Log};
use crate::sync::{Arc, AtomicU64, Mutex, OnceLock, Ordering, Rank, RwLock};
use crate::types::Offset;

/// Lets all logs of a store show the outcome of a transaction at the same moment.
pub(crate) struct Outcomes {
    /// Locked for writing while outcomes are shown.
    moment: RwLock<()>,
    /// How often outcomes were shown.
    shown: AtomicU64,
    /// The ids and epochs of the producers whose last transaction is committed, but may lack markers.
    commits: Mutex<HashSet<(i64, i16)>>,
    /// Why the recovery could not read which transactions of earlier processes are committed.
    unreadable: Mutex<Option<Error>>,
    /// The decisions of the writer. Set in a read-only store.
    decisions: OnceLock<Box<dyn Decisions>>,
}

/// Reads what the writer of a store has decided.
pub(crate) trait Decisions: Send + Sync {
    /// Returns the decisions up to now.
    fn decided(&self) -> Result<Arc<Decided>>;

    /// Returns the transactions that were committed after these decisions were read.
    fn decided_after(&self, before: &Decided) -> Result<Vec<Decision>>;
}

/// The known outcomes of transactions whose markers may be missing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decided {
    /// The committed transactions, by the ids of their producers.
    pub(crate) commits: HashMap<i64, Decision>,
    /// The writer does not exist any more. All other transactions of this crate are aborted.
    pub(crate) is_final: bool,
    /// For each partition of `__transaction_state` the number of its log, and up to where it was read.
    pub(crate) read_to: HashMap<i32, (u64, Offset)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) epoch: i16,
    /// By topic.
    pub(crate) partitions: Vec<(String, Vec<i32>)>,
    /// Where the transaction begins in each of these partitions, or -1 where it has written nothing. Empty if an
    /// earlier version of this crate has committed it.
    pub(crate) first_offsets: Vec<Offset>,
    /// The offset of its record, so that two decisions about the same partitions differ.
    pub(crate) at: Offset,
}

impl Decision {
    fn places(&self) -> impl Iterator<Item = (&str, i32)> {
        self.partitions
            .iter()
            .flat_map(|(topic, numbers)| numbers.iter().map(|number| (topic.as_str(), *number)))
    }

    fn includes(&self, log: &Log) -> bool {
        self.places().any(|place| place == (log.topic(), log.partition()))
    }

    /// Returns where the transaction begins in a log, if this is known.
    fn first_in(&self, log: &Log) -> Option<Offset> {
        let mut firsts = self.places().zip(&self.first_offsets);
        let (_, first) = firsts.find(|(place, _)| *place == (log.topic(), log.partition()))?;
        Some(*first).filter(|first| *first >= 0)
    }
}

/// The decisions that a reader found before and after it read the ends of some partitions. If a transaction was decided
/// before, all its records are below these ends. An open transaction in one of the partitions is the decided one, and
/// not a later one of the same producer, if it begins at the same offset. It also is if the decision is still the last
/// one of its producer afterwards.
pub(crate) struct Looked {
    before: Arc<Decided>,
    after: Arc<Decided>,
}

impl Default for Outcomes {
    fn default() -> Self {
        let moment = RwLock::ranked(Rank::Outcomes, ());
        Outcomes {
            moment,
            shown: AtomicU64::new(0),
            commits: Mutex::default(),
            unreadable: Mutex::default(),
            decisions: OnceLock::new(),
        }
    }
}

impl fmt::Debug for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outcomes").finish_non_exhaustive()
    }
}

impl Outcomes {
    /// Returns a number that changes whenever outcomes of transactions are shown.
    pub(crate) fn shown(&self) -> u64 {
        self.shown.load(Ordering::SeqCst)
    }

    /// In a writable store: returns true if the open transaction of this producer is committed.
    pub(crate) fn is_committed(&self, producer_id: i64, epoch: i16) -> bool {
        self.commits.lock().contains(&(producer_id, epoch))
    }

    /// Must be called after the markers of a commit are synced, and before its producer begins another transaction.
    pub(crate) fn forget_commit(&self, producer_id: i64, epoch: i16) {
        self.commits.lock().remove(&(producer_id, epoch));
    }

    pub(crate) fn set_unreadable(&self, why: Option<Error>) {
        *self.unreadable.lock() = why;
    }

    /// Returns an error if [`Outcomes::is_committed`] may not know about a commit.
    pub(crate) fn check_readable(&self) -> Result<()> {
        self.unreadable.lock().clone().map_or(Ok(()), Err)
    }

    /// Sets where to find the decisions of another process.
    pub(crate) fn go_by(&self, decisions: impl Decisions + 'static) {
        // This is called only once, when the store is opened.
        let _ = self.decisions.set(Box::new(decisions));
    }

    /// Calls `look`, which looks at partitions, between two questions for the decisions. Returns `None` in a writable
    /// store.
    pub(crate) fn look(&self, look: impl FnOnce() -> Result<()>) -> Result<Option<Looked>> {
        let Some(decisions) = self.decisions.get() else { return Ok(None) };
        // If the decisions cannot be read, readers wait for the markers.
        let before = decisions.decided().unwrap_or_default();
        look()?;
        Ok(Some(Looked { before, after: decisions.decided().unwrap_or_default() }))
    }
}

/// The outcome of a transaction that has no marker in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Unknown,
    Committed,
    Aborted,
}

impl Looked {
    /// Returns true if the open transaction of this producer in a log is committed.
    pub(crate) fn is_committed(&self, log: &Log, producer_id: i64, epoch: i16) -> bool {
        self.outcome(log, producer_id, epoch, None) == Outcome::Committed
    }

    /// `first` is the offset at which the open transaction begins in the log, if it is known.
    fn outcome(&self, log: &Log, producer_id: i64, epoch: i16, first: Option<Offset>) -> Outcome {
        let is_here = |decision: &&Decision| decision.epoch == epoch && decision.includes(log);
        let is_final = self.before.is_final && Arc::ptr_eq(&self.before, &self.after);
        match self.before.commits.get(&producer_id).filter(is_here) {
            Some(decision) if first.is_some() && decision.first_in(log) == first => Outcome::Committed,
            Some(decision) if self.after.commits.get(&producer_id) == Some(decision) => Outcome::Committed,
            None if is_final && is_for_transactions(producer_id) => Outcome::Aborted,
            _ => Outcome::Unknown,
        }
    }
}

/// Lets readers see the outcomes of the transactions to which these markers belong, in all partitions at one moment.
/// The outcomes must be final, although a crash may still remove the markers.
pub(crate) fn show(markers: &[Markers]) {
    if let Some(first) = markers.first() {
        show_commits(&first.log.context, [], markers);
    }
}

/// Does the same, and shows the transactions of these producers (ids and epochs) as committed in all their partitions.
pub(crate) fn show_commits(
    context: &Context,
    producers: impl IntoIterator<Item = (i64, i16)>,
    markers: &[Markers],
) {
    {
        let _still = context.hold_clock();
        let _moment = context.outcomes.moment.write();
        context.outcomes.commits.lock().extend(producers);
        context.outcomes.shown.fetch_add(1, Ordering::SeqCst);
        markers.iter().for_each(|markers| markers.log.producers.show(&markers.offsets));
    }
    markers.iter().for_each(|markers| markers.log.tell_append(!markers.offsets.is_empty()));
}

/// Returns where readers of committed records stop in these logs, at one moment: a transaction that is shown in one of
/// them is shown in all. `None`: this is not known, and a read returns the reason.
pub(crate) fn stable_ends(context: &Context, logs: &[Option<Arc<Log>>]) -> Vec<Option<Offset>> {
    let known = || logs.iter().flatten();
    let ends = |looked: Option<&Looked>| {
        logs.iter().map(|log| log.as_ref()?.stable_end_after(looked).ok()).collect::<Vec<_>>()
    };
    if !context.read_only {
        // Loading the state of the producers can take long. Nobody must wait for that.
        known().for_each(|log| drop(log.producers.prepare()));
        let _still = context.hold_clock();
        let _moment = context.outcomes.moment.read();
        return ends(None);
    }
    let looked = context.outcomes.look(|| each(known().map(|log| log.look())));
    let Ok(Some(looked)) = looked else { return vec![None; logs.len()] };
    let mut ends = ends(Some(&looked));
    // Only some of the partitions may have the markers of what was decided meanwhile.
    let decisions = context.outcomes.decisions.get();
    let later =
        decisions.and_then(|decisions| decisions.decided_after(&looked.before).ok()).unwrap_or_default();
    for (log, end) in logs.iter().zip(&mut ends) {
        if let (Some(log), Some(end)) = (log, end) {
            *end = later.iter().filter_map(|decision| decision.first_in(log)).fold(*end, Offset::min);
        }
    }
    ends
}

impl Log {
    /// Returns where readers of committed records stop.
    pub(in crate::log) fn stable_end(&self) -> Result<Offset> {
        let end = self.stable_end_after(None)?;
        if !self.context.read_only || end == self.high_watermark() {
            return Ok(end);
        }
        match self.context.outcomes.look(|| self.look())? {
            Some(looked) => self.stable_end_after(Some(&looked)),
            None => Ok(end),
        }
    }

    /// Returns the high watermark, and the first offset and producer of each transaction whose outcome is not shown.
    pub(in crate::log) fn undecided(&self) -> Result<(Offset, Vec<(Offset, i64)>)> {
        let looked = self.context.outcomes.look(|| self.look())?;
        self.with_decisions(looked.as_ref(), |is_decided| self.producers.unstable(is_decided))
    }

    fn stable_end_after(&self, looked: Option<&Looked>) -> Result<Offset> {
        let (end, first) =
            self.with_decisions(looked, |is_decided| self.producers.first_unstable(is_decided))?;
        Ok(first.map_or(end, |first| first.min(end)))
    }

    /// Returns the high watermark and the result of `ask`, which learns whether an open transaction is decided.
    fn with_decisions<T>(
        &self,
        looked: Option<&Looked>,
        ask: impl FnOnce(&dyn Fn(i64, i16, Offset) -> bool) -> Result<T>,
    ) -> Result<(Offset, T)> {
        // Read before the state of the producers, which may then be newer but not older.
        let end = self.high_watermark();
        let outcome = |id, epoch, first| {
            looked.map_or(Outcome::Unknown, |looked| looked.outcome(self, id, epoch, Some(first)))
        };
        if looked.is_some_and(|looked| looked.before.is_final) {
            // Reads have to leave out the records of these transactions.
            self.producers
                .presume_aborted(end, |id, epoch, first| outcome(id, epoch, first) == Outcome::Aborted)?;
        }
        let is_decided = |id, epoch, first| {
            outcome(id, epoch, first) != Outcome::Unknown || self.context.outcomes.is_committed(id, epoch)
        };
        Ok((end, ask(&is_decided)?))
    }
}
