//! The last stable offset: readers of committed records stop before the first transaction whose outcome is not
//! published yet.
//!
//! In a writable store, the outcome of a transaction is published atomically in all its partitions:
//! [`publish_outcomes`](super::markers::publish_outcomes). A reader of several partitions can get all their ends
//! atomically, too: [`stable_ends`]. A commit counts even where its marker is missing, for example because the disk is
//! full: [`publish_commits`](super::markers::publish_commits).
//!
//! A read-only store reads the markers that another process has written. If that process was killed, some may be
//! missing. So the store also reads which transactions are decided, and does not wait for their markers. If no process
//! can write to the store, the undecided ones count as aborted, as the next writer's recovery will abort them. For
//! several partitions, the order of the decisions is the common order: everything that was decided before the
//! partitions were refreshed is visible in all of them, and everything that was decided later in none.

use crate::error::{Result, each};
use crate::log::producers::outcomes::{DecisionWindow, Outcome};
use crate::log::retry::retried;
use crate::log::{Log, LogEnv};
use crate::sync::Arc;
use crate::types::Offset;

/// Returns the last stable offsets of these logs, atomically: a transaction that is visible in one of them is visible
/// in all. An entry is `None` if the offset is not known; a read of that log returns the reason.
pub(crate) fn stable_ends(env: &LogEnv, logs: &[Option<Arc<Log>>]) -> Vec<Option<Offset>> {
    let open_logs = || logs.iter().flatten();
    let end_of = |log: &Log, window: Option<&DecisionWindow>| retried(log, || log.stable_end_after(window));
    let ends_after = |window: Option<&DecisionWindow>| {
        logs.iter().map(|log| end_of(log.as_ref()?, window).ok()).collect::<Vec<_>>()
    };
    if !env.is_read_only() {
        // Load the producer states before taking the lock, because that can take long, and commits would wait for it.
        for log in open_logs() {
            let _ = log.producers.prepare();
        }
        let _frozen = env.freeze_clock();
        return env.producers.outcomes.at_one_moment(|| ends_after(None));
    }
    let window = env.decisions_around(|| each(open_logs().map(|log| log.refresh())));
    let Ok(Some(window)) = window else { return vec![None; logs.len()] };
    let mut ends = ends_after(Some(&window));
    // A transaction that was decided during the refresh may have its markers in only some partitions. Stop before it in
    // all.
    let later_decisions =
        env.hooks().and_then(|store| store.decided_after(&window.before).ok()).unwrap_or_default();
    for (log, end) in logs.iter().zip(&mut ends) {
        if let (Some(log), Some(end)) = (log, end) {
            *end =
                later_decisions.iter().filter_map(|decision| decision.first_in(log)).fold(*end, Offset::min);
        }
    }
    ends
}

impl Log {
    /// Returns the last stable offset, where readers of committed records stop. A read-only store reads the writer's
    /// decisions only if a transaction is open.
    pub(in crate::log) fn stable_end(&self) -> Result<Offset> {
        let end = self.stable_end_after(None)?;
        if !self.env.is_read_only() || end == self.high_watermark() {
            return Ok(end);
        }
        match self.env.decisions_around(|| self.refresh())? {
            Some(window) => self.stable_end_after(Some(&window)),
            None => Ok(end),
        }
    }

    /// Returns the high watermark, and the first offset and producer of each transaction whose outcome is not
    /// published.
    pub(in crate::log) fn undecided(&self) -> Result<(Offset, Vec<(Offset, i64)>)> {
        let window = self.env.decisions_around(|| self.refresh())?;
        retried(self, || {
            self.with_decisions(window.as_ref(), |is_decided| self.producers.unstable(is_decided))
        })
    }

    /// Returns the last stable offset, given the writer's decisions in a read-only store.
    fn stable_end_after(&self, window: Option<&DecisionWindow>) -> Result<Offset> {
        let (end, first) =
            self.with_decisions(window, |is_decided| self.producers.first_unstable(is_decided))?;
        Ok(first.map_or(end, |first| first.min(end)))
    }

    /// Returns the high watermark and the result of `ask`. `ask` gets a predicate that says whether an open transaction
    /// (producer id, epoch, first offset) is decided.
    fn with_decisions<T>(
        &self,
        window: Option<&DecisionWindow>,
        ask: impl FnOnce(&dyn Fn(i64, i16, Offset) -> bool) -> Result<T>,
    ) -> Result<(Offset, T)> {
        // Read before the state of the producers, which may then be newer but not older.
        let end = self.high_watermark();
        let outcome = |id, epoch, first| {
            window.map_or(Outcome::Unknown, |window| window.outcome(self, id, epoch, Some(first)))
        };
        if window.is_some_and(|window| window.before.is_final) {
            // The writer has exited, so undecided transactions count as aborted, and reads must skip their records.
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
