//! Where readers of committed records stop: before the first transaction whose outcome is not shown yet.
//!
//! In a writable store, the outcome of a transaction is shown in all its partitions at one moment:
//! [`show`](super::markers::show). A reader of several partitions can ask for all their ends at one moment, too:
//! [`stable_ends`]. A commit counts even where its marker is missing, for example because the disk is full:
//! [`show_commits`](super::markers::show_commits).
//!
//! A read-only store reads the markers that another process has written. If that process was killed, some may be
//! missing. So the store also asks which transactions are decided, and does not wait for their markers. If no process
//! can write to the store, the others are aborted, as the next program that opens it for writing will do. For several
//! partitions, the order of the decisions is the common order: everything that was decided before the partitions were
//! looked at is shown in all of them, and everything that was decided later in none.

use crate::error::{Result, each};
use crate::log::producers::outcomes::{DecisionWindow, Outcome};
use crate::log::retry::retried;
use crate::log::{Log, LogEnv};
use crate::sync::Arc;
use crate::types::Offset;

/// Returns where readers of committed records stop in these logs, at one moment: a transaction that is shown in one of
/// them is shown in all. `None`: this is not known, and a read returns the reason.
pub(crate) fn stable_ends(env: &LogEnv, logs: &[Option<Arc<Log>>]) -> Vec<Option<Offset>> {
    let known = || logs.iter().flatten();
    let end_of = |log: &Log, looked: Option<&DecisionWindow>| retried(log, || log.stable_end_after(looked));
    let ends = |looked: Option<&DecisionWindow>| {
        logs.iter().map(|log| end_of(log.as_ref()?, looked).ok()).collect::<Vec<_>>()
    };
    if !env.is_read_only() {
        // Loading the state of the producers can take long. Nobody must wait for that.
        for log in known() {
            let _ = log.producers.prepare();
        }
        let _frozen = env.freeze_clock();
        return env.producers.outcomes.at_one_moment(|| ends(None));
    }
    let looked = env.decisions_around(|| each(known().map(|log| log.refresh())));
    let Ok(Some(looked)) = looked else { return vec![None; logs.len()] };
    let mut ends = ends(Some(&looked));
    // Only some of the partitions may have the markers of what was decided meanwhile.
    let later = env.hooks().and_then(|store| store.decided_after(&looked.before).ok()).unwrap_or_default();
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
        if !self.env.is_read_only() || end == self.high_watermark() {
            return Ok(end);
        }
        match self.env.decisions_around(|| self.refresh())? {
            Some(looked) => self.stable_end_after(Some(&looked)),
            None => Ok(end),
        }
    }

    /// Returns the high watermark, and the first offset and producer of each transaction whose outcome is not shown.
    pub(in crate::log) fn undecided(&self) -> Result<(Offset, Vec<(Offset, i64)>)> {
        let looked = self.env.decisions_around(|| self.refresh())?;
        retried(self, || {
            self.with_decisions(looked.as_ref(), |is_decided| self.producers.unstable(is_decided))
        })
    }

    fn stable_end_after(&self, looked: Option<&DecisionWindow>) -> Result<Offset> {
        let (end, first) =
            self.with_decisions(looked, |is_decided| self.producers.first_unstable(is_decided))?;
        Ok(first.map_or(end, |first| first.min(end)))
    }

    /// Returns the high watermark and the result of `ask`, which learns whether an open transaction is decided.
    fn with_decisions<T>(
        &self,
        looked: Option<&DecisionWindow>,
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
            outcome(id, epoch, first) != Outcome::Unknown
                || self.env.producers.outcomes.is_committed(id, epoch)
        };
        Ok((end, ask(&is_decided)?))
    }
}
