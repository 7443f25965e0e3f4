//! Replaces the open log of a partition by one that a recovery has read from its files. The store stays open, and
//! records that were not synced can be lost.

use super::{PartitionState, TopicInner};
use crate::base::error::{ErrorKind, Result};
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::log::{Log, LogEnv, OpenHints, PartitionReport, Skip};

impl TopicInner {
    /// Closes the log of a partition and opens it again from what the device holds. Returns what recovery
    /// found.
    pub(crate) fn recover(&self, partition: i32) -> Result<Option<PartitionReport>> {
        let slot = self.slot(partition)?;
        let old_log = match &*slot.state.read() {
            PartitionState::Open(log) => Some(Arc::clone(log)),
            _ => None,
        };
        if let Some(log) = &old_log {
            stop_using(log);
        }
        let _frozen = self.env.freeze_clock();
        // Hold this lock until the log is open, so that no other thread opens it and takes the report.
        let mut state = slot.state.write();
        match &*state {
            // Recover only the log that was stopped above. Another call may have reopened the partition in the
            // meantime.
            PartitionState::Open(log)
                if old_log.as_ref().is_some_and(|old_log| Arc::ptr_eq(old_log, log)) =>
            {
                *state = to_be_recovered(&self.env, log);
            }
            PartitionState::Damaged(_, hints) => {
                // A damaged partition gets another try, unless its directory belongs to another topic.
                self.check_directory(partition)?;
                *state = PartitionState::NotOpened(hints.clone());
            }
            PartitionState::Open(_)
            | PartitionState::NotOpened(_)
            | PartitionState::Absent
            | PartitionState::Closed(_)
            | PartitionState::Deleted => {}
        }
        self.open_in(slot, &mut state, partition).map(|(_, report)| report)
    }

    /// Moves the start and end of an empty partition forward to `to`, by closing its log, writing the new start, and
    /// opening it again. The partition is reopened also if the write fails.
    pub(crate) fn skip_to(&self, partition: i32, to: Offset) -> Result<Option<PartitionReport>> {
        let slot = self.slot(partition)?;
        // A call that fails because this skip has closed its log waits for this guard, and is then repeated.
        let _running = self.env.skips.begin();
        loop {
            let log = self.log(partition)?;
            let skip = Skip { log: &log, to };
            let prepared = skip.prepare()?;
            stop_using(&log);
            let _frozen = self.env.freeze_clock();
            let mut state = slot.state.write();
            let is_current = matches!(&*state, PartitionState::Open(open) if Arc::ptr_eq(open, &log));
            if !is_current {
                // Another call has opened the log again, or has closed it for good.
                continue;
            }
            let written = skip.write(prepared);
            *state = to_be_recovered(&self.env, &log);
            let opened = self.open_in(slot, &mut state, partition);
            written?;
            return opened.map(|(_, report)| report);
        }
    }
}

/// Retires a log before it is reopened: commits what can be committed, and releases its files to the next log. No
/// lock may be held.
fn stop_using(log: &Arc<Log>) {
    log.commit_last();
    log.abandon(ErrorKind::Closed);
    // This calls the user's code.
    log.run_completions();
}

/// Returns the state of a partition whose `log` was retired, with hints that make its next open run a recovery. It also
/// records the log's end offset, so that open handles can tell later whether that recovery has dropped records.
fn to_be_recovered(env: &LogEnv, log: &Log) -> PartitionState {
    env.truncations.note_retired(log.topic(), log.partition(), log.id(), log.log_end());
    let hints = OpenHints {
        recovery_point: Some(log.recovery_point_to_remember()),
        log_start: log.log_start_to_remember(),
        clean: false,
        is_created_here: log.is_created_here(),
        cleaned_to: log.compaction.cleaned_to(),
    };
    PartitionState::NotOpened(Box::new(hints))
}
