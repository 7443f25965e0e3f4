//! How a consumer of a read-only store uses the watcher, so that a poll reads only the files that have changed.

use std::time::{Duration, Instant};

use super::Consumer;
use super::position::Assigned;
use crate::base::config::IsolationLevel;
use crate::base::sync::Arc;
use crate::log::Log;

/// How often a consumer has its active partitions watched and checked, so that those without news become idle.
const QUIET_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Consumer {
    /// Makes the quiet logs current: see [`Watcher::take_reports`](crate::log::Watcher::take_reports).
    #[inline]
    pub(super) fn take_reports(&mut self) {
        let Some(watcher) = self.topics.env.watcher() else { return };
        watcher.take_reports();
        if self.topics.env.check_process().is_err() {
            // A forked process gets no reports, so none of its partitions may stay idle.
            self.assigned.all_mut();
        }
    }

    /// Lets the active partitions become quiet and idle, if there are many. The first poll leaves this out, because a
    /// program that polls only once gains nothing from it.
    #[inline]
    pub(super) fn watch_if_due(&mut self) {
        let env = &self.topics.env;
        let Some(watcher) = env.watcher() else { return };
        let now = Instant::now();
        let Some(due_at) = self.next_quiet_check else {
            self.next_quiet_check = Some(now);
            return;
        };
        if now < due_at {
            return;
        }
        let has_active = self.assigned.active_len() > 0;
        if has_active
            && env.check_process().is_ok()
            && watcher.finds_quiet_logs(&env.root, self.assigned.len())
        {
            let logs =
                Vec::from_iter(self.assigned.active().filter_map(|assigned| self.log_to_watch(assigned)));
            watcher.make_quiet(&logs);
            self.assigned.sweep();
        }
        self.next_quiet_check = Some(Instant::now() + QUIET_CHECK_INTERVAL);
    }

    /// Returns the log of a partition unless polls look at it only to fetch its backlog, which a watch does not make
    /// cheaper. With `ReadCommitted` each poll needs the ends of all partitions.
    fn log_to_watch(&self, assigned: &Assigned) -> Option<Arc<Log>> {
        let log = assigned.topic.opened_log(assigned.partition)?;
        let has_backlog = assigned.known_position().is_some_and(|position| position < log.log_end());
        let needs_end = self.config.isolation_level == IsolationLevel::ReadCommitted;
        (needs_end || !has_backlog).then_some(log)
    }

    /// Asks the watcher to wake this consumer when the files of an active partition change. Those of idle partitions
    /// are watched already.
    pub(super) fn announce_active(&self) {
        let Some(watcher) = self.topics.env.watcher() else { return };
        for assigned in self.assigned.active() {
            if let Some(log) = assigned.topic.opened_log(assigned.partition).or_else(|| assigned.log().ok()) {
                watcher.announce(&log);
            }
        }
    }
}
