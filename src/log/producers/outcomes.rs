//! The outcomes of transactions whose markers may be missing: those that this process has committed, and in a read-only
//! store those that the writer has decided.

use std::collections::{HashMap, HashSet};

use super::names::is_for_transactions;
use crate::base::error::{Error, Result};
use crate::base::sync::{Arc, AtomicU64, Mutex, Ordering, Rank, RwLock};
use crate::base::types::Offset;
use crate::log::{Log, LogPosition};

/// Publishes the outcome of a transaction atomically in all logs of a store.
#[derive(Debug)]
pub(crate) struct Outcomes {
    /// Locked for writing while outcomes are published.
    moment: RwLock<()>,
    /// How often outcomes were published.
    publish_count: AtomicU64,
    /// The ids and epochs of the producers whose last transaction is committed, but may lack markers.
    commits: Mutex<HashSet<(i64, i16)>>,
    /// Why the recovery could not read which transactions of earlier processes are committed.
    unreadable: Mutex<Option<Error>>,
}

/// The known outcomes of transactions whose markers may be missing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decided {
    /// The committed transactions, by the ids of their producers.
    pub(crate) commits: HashMap<i64, Decision>,
    /// Whether the writer has exited, so that all transactions of this crate that are not in `commits` are aborted.
    pub(crate) is_final: bool,
    /// For each partition of `__transaction_state`, the position up to which it was read.
    pub(crate) read_to: HashMap<i32, LogPosition>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) epoch: i16,
    /// By topic.
    pub(crate) partitions: Vec<(String, Vec<i32>)>,
    /// Where the transaction begins in each of these partitions, or -1 where it has written nothing. Empty if the
    /// stored decision has no such header.
    pub(crate) first_offsets: Vec<Offset>,
    /// The offset of its record, so that two decisions about the same partitions differ.
    pub(crate) at: Offset,
}

impl Decision {
    fn topic_partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        self.partitions
            .iter()
            .flat_map(|(topic, numbers)| numbers.iter().map(|number| (topic.as_str(), *number)))
    }

    fn includes(&self, log: &Log) -> bool {
        self.topic_partitions().any(|partition| partition == (log.topic(), log.partition()))
    }

    /// Returns where the transaction begins in a log, if this is known.
    pub(super) fn first_in(&self, log: &Log) -> Option<Offset> {
        let mut firsts = self.topic_partitions().zip(&self.first_offsets);
        let (_, first) = firsts.find(|(partition, _)| *partition == (log.topic(), log.partition()))?;
        Some(*first).filter(|first| *first >= 0)
    }
}

/// The decisions that a reader found before and after it read the ends of some partitions. If a transaction was decided
/// before, all its records are below these ends. An open transaction in one of the partitions is the decided one, and
/// not a later one of the same producer, in two cases: it begins at the offset that the decision names, or the decision
/// is still the last one of its producer afterwards.
pub(crate) struct DecisionWindow {
    pub(in crate::log) before: Arc<Decided>,
    pub(in crate::log) after: Arc<Decided>,
}

impl Default for Outcomes {
    fn default() -> Self {
        let moment = RwLock::ranked(Rank::Outcomes, ());
        Outcomes {
            moment,
            publish_count: AtomicU64::new(0),
            commits: Mutex::default(),
            unreadable: Mutex::default(),
        }
    }
}

impl Outcomes {
    /// Returns a number that changes whenever outcomes of transactions are published.
    pub(crate) fn publish_count(&self) -> u64 {
        self.publish_count.load(Ordering::SeqCst)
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
        match self.unreadable.lock().clone() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Publishes the transactions of these producers (ids and epochs) as committed, atomically with what `also`
    /// publishes.
    pub(super) fn publish(&self, producers: impl IntoIterator<Item = (i64, i16)>, also: impl FnOnce()) {
        let _moment = self.moment.write();
        self.commits.lock().extend(producers);
        self.publish_count.fetch_add(1, Ordering::SeqCst);
        also();
    }

    /// Calls `read` while no outcome is being published.
    pub(super) fn at_one_moment<T>(&self, read: impl FnOnce() -> T) -> T {
        let _moment = self.moment.read();
        read()
    }
}

/// The outcome of a transaction that has no marker in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Unknown,
    Committed,
    Aborted,
}

impl DecisionWindow {
    /// Returns true if the open transaction of this producer in a log is committed.
    pub(crate) fn is_committed(&self, log: &Log, producer_id: i64, epoch: i16) -> bool {
        self.outcome(log, producer_id, epoch, None) == Outcome::Committed
    }

    /// Returns the outcome of a producer's open transaction in `log`. `first` is the offset at which it begins there,
    /// if known. `self.before` and `self.after` are the commit decisions that a reader found before and after it read
    /// the ends of the partitions.
    pub(super) fn outcome(&self, log: &Log, producer_id: i64, epoch: i16, first: Option<Offset>) -> Outcome {
        let is_about_this_log = |decision: &&Decision| decision.epoch == epoch && decision.includes(log);
        // No further decision can come if the writer had exited (`before.is_final`), and the decisions did not change
        // while the ends were read. A transaction of this crate without a decision is then aborted.
        let is_final = self.before.is_final && Arc::ptr_eq(&self.before, &self.after);
        // The decision must be about this transaction, and not an earlier one of the producer. That is certain if it
        // names the same first offset, or if it is still the producer's last decision in `after`.
        match self.before.commits.get(&producer_id).filter(is_about_this_log) {
            Some(decision) if first.is_some() && decision.first_in(log) == first => Outcome::Committed,
            Some(decision) if self.after.commits.get(&producer_id) == Some(decision) => Outcome::Committed,
            None if is_final && is_for_transactions(producer_id) => Outcome::Aborted,
            _ => Outcome::Unknown,
        }
    }
}
