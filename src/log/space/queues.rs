//! The open queues of a store, by the groups that read them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::StoreSpace;
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering, Weak};
use crate::log::Log;

/// The longest time between two commits while a queue is tight.
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(in crate::log) struct Queues {
    /// The logs that are or were queues of each group.
    by_group: Mutex<BTreeMap<String, Arc<Vec<Weak<Log>>>>>,
    /// Whether the store has had a queue. It is read without the lock.
    any: AtomicBool,
}

impl Queues {
    /// Registers a log that was opened or reconfigured, if it is a queue.
    pub(in crate::log) fn add(&self, log: &Arc<Log>) {
        if log.queue_bytes().is_none() {
            return;
        }
        let config = log.config();
        let new = Arc::downgrade(log);
        let mut by_group = self.by_group.lock();
        // Forget the groups whose queues were all deleted.
        if config.get_hold_for().iter().any(|group| !by_group.contains_key(group)) {
            by_group.retain(|_, logs| logs.iter().any(|listed| listed.strong_count() > 0));
        }
        // The groups for which the topic holds its records are the readers of the queue.
        for group in config.get_hold_for() {
            let logs = Arc::make_mut(by_group.entry(group.clone()).or_default());
            logs.retain(|listed| listed.strong_count() > 0 && !listed.ptr_eq(&new));
            logs.push(Weak::clone(&new));
        }
        self.any.store(true, Ordering::Relaxed);
    }
}

impl StoreSpace {
    pub(crate) fn has_queue_for(&self, group: &str) -> bool {
        self.has_queue(group, &|log| log.queue_bytes().is_some())
    }

    /// Returns true if senders wait for the commits of this group, or soon will.
    pub(crate) fn has_tight_queue_for(&self, group: &str) -> bool {
        self.has_queue(group, &|log| log.space().is_tight_queue())
    }

    /// Returns true if `predicate` holds for an open log that keeps records for `group`.
    fn has_queue(&self, group: &str, predicate: &dyn Fn(&Arc<Log>) -> bool) -> bool {
        if !self.queues.any.load(Ordering::Relaxed) {
            return false;
        }
        let Some(logs) = self.queues.by_group.lock().get(group).cloned() else { return false };
        let mut logs = logs.iter().filter_map(Weak::upgrade);
        logs.any(|log| log.is_in_use() && predicate(&log) && log.is_held_for(group))
    }

    /// Shortens the time between two commits of a group, if senders depend on them.
    pub(crate) fn commit_interval(&self, interval: Duration, group: &str) -> Duration {
        if self.has_tight_queue_for(group) { interval.min(COMMIT_INTERVAL) } else { interval }
    }
}
