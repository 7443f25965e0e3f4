//! Records where each log ended when it was opened, so that stored offsets can be checked against that end.
//!
//! A log may contain less than was read from it before, because a crash has lost records or its files were
//! restored from an older copy. Groups with an offset beyond the end would skip what is written
//! there next.
//!
//! Invariants:
//! - The end is recorded with the partition locked, before anything can be appended.
//! - Code that gets the log of a partition first checks the recorded ends (`LogEnv::check_opened`), with no lock held.

use std::collections::HashMap;

use crate::base::sorted::SortedSet;
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering};
use crate::base::types::Offset;

/// A partition whose log was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OpenedLog {
    pub(crate) topic: Arc<str>,
    pub(crate) partition: i32,
    /// Where the log ended then.
    pub(crate) end: Offset,
    /// Whether it had been open before, so that other code may use its offsets.
    pub(crate) again: bool,
}

/// The logs that were opened and not checked yet, in order.
#[derive(Debug, Default)]
struct UncheckedLogs {
    logs: Vec<OpenedLog>,
    /// How many logs were recorded before the first one in `logs`.
    before: usize,
}

/// The logs that a store has opened, and those of them that were not handled yet.
#[derive(Debug, Default)]
pub(crate) struct OpenedLogs {
    partitions: Mutex<HashMap<Arc<str>, SortedSet<i32>>>,
    fresh: Mutex<UncheckedLogs>,
    pending: AtomicBool,
}

impl OpenedLogs {
    pub(crate) fn note(&self, topic: Arc<str>, partition: i32, end: Offset) {
        let is_first = self.partitions.lock().entry(Arc::clone(&topic)).or_default().insert(partition);
        let mut fresh = self.fresh.lock();
        fresh.logs.push(OpenedLog { topic, partition, end, again: !is_first });
        self.pending.store(true, Ordering::Release);
    }

    #[inline]
    pub(super) fn has_unchecked(&self) -> bool {
        self.pending.load(Ordering::Acquire)
    }

    /// Returns the logs that are not checked yet, and a sequence number for [`OpenedLogs::mark_checked`]. Several
    /// threads may get the same logs.
    pub(crate) fn unchecked(&self) -> (Vec<OpenedLog>, usize) {
        let fresh = self.fresh.lock();
        (fresh.logs.clone(), fresh.before + fresh.logs.len())
    }

    /// Marks the logs as checked that [`OpenedLogs::unchecked`] has returned together with `up_to`.
    pub(crate) fn mark_checked(&self, up_to: usize) {
        let mut fresh = self.fresh.lock();
        let done = up_to.saturating_sub(fresh.before).min(fresh.logs.len());
        fresh.logs.drain(..done);
        fresh.before += done;
        self.pending.store(!fresh.logs.is_empty(), Ordering::Release);
    }

    /// Forgets a topic that was deleted or is about to be created.
    pub(crate) fn forget(&self, topic: &str) {
        self.partitions.lock().remove(topic);
        // Its unchecked entries stay in the list. They have no effect, because the topic's group offsets are removed
        // too.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noted_ends_stay_until_they_are_settled_and_reopening_is_marked() {
        let opened = OpenedLogs::default();
        opened.note("t".into(), 0, 5);
        let (first, up_to) = opened.unchecked();
        assert_eq!(first, [OpenedLog { topic: "t".into(), partition: 0, end: 5, again: false }]);
        opened.note("t".into(), 0, 3);
        opened.mark_checked(up_to);
        opened.mark_checked(up_to);
        assert_eq!(
            opened.unchecked().0,
            [OpenedLog { topic: "t".into(), partition: 0, end: 3, again: true }]
        );
        opened.forget("t");
        opened.note("t".into(), 0, 0);
        assert!(!opened.unchecked().0.last().unwrap().again);
    }
}
