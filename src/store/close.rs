//! The steps of a close, which `mod.rs` lists.

use std::time::Instant;

use super::maintenance::CLOSING_TIME;
use super::{OwnedResources, StoreHandle, StoreInner, inbox, kept_report, stop_mark};
use crate::base::error::Result;
use crate::base::failures::Work;
use crate::base::sync::{Arc, Ordering, callback};
use crate::client::txn::STATE_TOPIC;
use crate::disk::Open;
use crate::log::store_status::CLEAN_MARK;
use crate::log::{LogEnv, Purpose};

impl StoreHandle {
    /// Closes the store once. Concurrent and later calls return the same result.
    pub(super) fn close(&self) -> Result<()> {
        callback::check_outside("Store::close")?;
        // Pass the queued messages to the logger before the close, because the logger may write to this store.
        self.shared.env.failures.end_decisions();
        self.shared.env.failures.flush();
        // Closing calls delivery hooks while `open` is locked, and they may use other stores. So `lock_unordered`
        // exempts this lock from the check of the lock order. A hook cannot close this store and wait for the lock,
        // because `check_outside` above refuses that.
        let mut open = self.open.lock_unordered();
        if let Some(resources) = open.resources.take() {
            open.outcome = resources.close(&self.shared);
        }
        let outcome = open.outcome.clone();
        drop(open);
        // Pass on the messages of the close itself.
        self.shared.env.failures.flush();
        outcome
    }
}

impl Drop for StoreHandle {
    fn drop(&mut self) {
        let Some(resources) = self.open.lock().resources.take() else { return };
        let shared = Arc::clone(&self.shared);
        // An error is only logged here; callers who need it use `Store::close`. The last handle may be
        // dropped by a delivery hook, or by a thread of the store itself. Closing would wait for that thread,
        // so it is postponed until the thread is idle. If the process ends before that, the next open
        // recovers the store as after a crash.
        let scheduled = callback::when_idle(move || {
            shared.env.failures.report(Work::Close, "the store", &resources.close(&shared));
            shared.env.failures.flush();
        });
        self.shared.env.failures.report(Work::Close, "the last handle", &scheduled);
    }
}

impl OwnedResources {
    /// Stops the inbox, the pools and the timers, refuses new work, stops the maintenance, closes the store, and
    /// releases the lock last. In a forked child it leaks the store's state instead, and returns an error.
    pub(super) fn close(self, shared: &Arc<StoreInner>) -> Result<()> {
        let same_process = self.registration.check_process();
        if let (Some(inbox), Ok(())) = (&self.inbox, &same_process) {
            inbox.stop();
        }
        if same_process.is_ok() {
            shared.attached.before_close();
        }
        // Mark the store as closed, so that all its handles refuse further calls.
        shared.closed.store(true, Ordering::Release);
        if let Err(error) = same_process {
            // After a fork, the store's threads exist only in the parent process. Dropping its logs would take locks.
            std::mem::forget((self.threads, self.inbox, self.timers, Arc::clone(shared)));
            return Err(error);
        }
        // This comes before any wait for the store's threads, which may be working for senders.
        shared.refuse_work();
        if self.is_visit {
            // The store was opened by a command or an inbox call, and not by its program. Another process may have
            // asked for its close with a file in the inbox, and died without removing that file. So remove the inbox
            // directory.
            inbox::InboxDir::new(&shared.env.storage, &shared.env.root).delete();
        }
        // Only a store with maintenance threads runs retention and compaction at its close. Without threads, the
        // program decides when records are deleted.
        let clean_until = self.threads.map(|threads| {
            let deadline = Instant::now() + CLOSING_TIME;
            threads.stop(shared, deadline);
            deadline
        });
        let result = shared.close(clean_until);
        #[cfg(feature = "metrics")]
        shared.exporter.export(shared);
        if let Some(inbox) = &self.inbox {
            inbox.finish();
        }
        drop(self.lock);
        result
    }
}

impl StoreInner {
    /// Drains the store and closes its logs. Retention and compaction that are due may run until `clean_until`. A
    /// read-only store, which has a watcher, only stops its threads and closes its logs.
    pub(super) fn close(&self, clean_until: Option<Instant>) -> Result<()> {
        if let Some(watcher) = self.env.watcher() {
            watcher.stop();
            let archived = self.archivers.stop();
            return self.topics.close().and(archived);
        }
        self.end_work();
        self.scheduler.cleaner.tend_clock_at_close();
        let moved_back = self.groups.moving_back().settle();
        self.env.failures.report(Work::Close, "offsets beyond the end of a log", &moved_back);
        if let Some(deadline) = clean_until {
            self.scheduler.clean_until(&self.env, deadline);
        }
        // Stop the archivers after the cleanup, so that their last round has the final segments and can repair them.
        let archived = self.archivers.stop();
        // Check the writers before taking `unreported`, the error of a write that had no caller to return it to. A
        // `Writer` that is dropped concurrently records its error there before it stops counting as unflushed.
        let closed = self.close_partitions().and(self.topics.check_writers());
        let unreported = self.env.producers.unreported.lock().take();
        let lost_records = unreported.map_or(Ok(()), Err);
        // A second close only returns this result again.
        closed.and(lost_records).and(archived).map_err(crate::base::error::Error::after_some_stored)
    }

    /// Makes the coordinator and the producers refuse new work, and lets the delivery hooks finish, which may send
    /// until then. The store's `closed` flag is already set, so no new handle can appear.
    fn refuse_work(&self) {
        self.coordinator.refuse_transactions();
        let producers = self.live_producers();
        for producer in &producers {
            producer.begin_close_unless_in_transaction();
        }
        for producer in &producers {
            producer.commit_for_hook(None);
        }
        let opened_logs = self.topics.sorted().into_iter().flat_map(|topic| topic.opened_logs());
        crate::log::wait_for_due_completions(&Vec::from_iter(opened_logs.map(|(_, log)| log)), None);
        for producer in &producers {
            producer.close_unless_in_transaction();
        }
    }

    /// Waits for running changes and commits, aborts the remaining transactions, and appends the producers' queued
    /// records.
    fn end_work(&self) {
        self.running.wait();
        self.coordinator.end_transactions();
        for producer in self.live_producers() {
            producer.shut();
        }
    }

    /// Closes all logs, removes the journal, and writes the offset files and the mark of a clean stop.
    fn close_partitions(&self) -> Result<()> {
        // Merge the appended lines into the catalog and the names of producers, so that damage in them is noticed. Once
        // the catalog is locked, a topic that was being created is finished, and no further one can be created. An
        // error is only logged, because the next open can read the appended lines.
        let LogEnv { storage, root, failures, producers, .. } = &*self.env;
        failures.report(
            Work::Close,
            "the list of topics",
            &self.catalog.lock().rewrite_for_close(storage.as_ref()),
        );
        failures.report(
            Work::Close,
            "the names of producers",
            &producers.names.rewrite_appended(storage.as_ref(), root),
        );
        let closed = self.topics.close();
        self.env.flush.unsynced.clear();
        // Remove the journal and write the mark of a clean stop. On a full disk these writes may use the reserve.
        let is_complete = closed.is_ok() && self.coordinator.is_settled();
        let mark = || self.close_journal().and_then(|()| self.mark_as_clean(is_complete));
        let marked = self.env.space.with_reserve(Purpose::Commit, mark);
        closed?;
        match marked {
            // All records are stored. Without these files the next open recovers the store as after a crash.
            Err(full) if full.is_full() => {
                failures.report::<()>(Work::Close, "the mark of a clean stop", &Err(full));
                Ok(())
            }
            marked => marked,
        }
    }

    /// Writes the offset files. Then writes the mark of a clean stop if the next open may skip recovery, and removes it
    /// if not. `is_complete` says that all logs were closed without an error and all transactions have ended.
    fn mark_as_clean(&self, is_complete: bool) -> Result<()> {
        self.offset_files.write_last()?;
        let are_topics_sound = self.topics.sorted().iter().all(|topic| topic.is_sound());
        // A damaged partition must be checked again, and a remaining journal must be replayed.
        let may_skip_recovery =
            is_complete && are_topics_sound && !self.env.journal.exists() && self.may_count_as_clean();
        if !may_skip_recovery {
            return self.env.clean_mark.remove();
        }
        // A command or an inbox call saves the report of its recovery in a file, for the program that owns the store.
        // If that failed at the open and fails again now, force a recovery, so that the program at least learns of an
        // unclean shutdown.
        if self.has_unsaved_report && !kept_report::keep(&self.env, &self.report) {
            return self.env.clean_mark.remove();
        }
        // The mark of the last clean stop is still there, because this run has changed nothing.
        if self.env.clean_mark.is_kept() {
            return Ok(());
        }
        // In a store with transactions, the mark also vouches that all of them have ended.
        let content =
            if self.topics.contains(STATE_TOPIC) { stop_mark::TRANSACTIONS_ENDED } else { stop_mark::PLAIN };
        let mark = self.env.storage.open(&self.env.root.join(CLEAN_MARK), Open::Truncate)?;
        mark.write_hint(content, 0)
    }

    /// Returns `true` if a broker may treat the current state as cleanly shut down. It may not if it would need a
    /// snapshot of producers that is still missing after a crash.
    pub(super) fn may_count_as_clean(&self) -> bool {
        // After a clean shutdown, a broker that finds no snapshot assumes that there are no producers. It
        // would then return the records of an open transaction as committed. After an unclean shutdown it
        // reads the producers from the log.
        let mut logs = self.topics.sorted().into_iter().flat_map(|topic| topic.opened_logs());
        self.report.clean || !logs.any(|(_, log)| log.producers.lacks_snapshot())
    }
}
