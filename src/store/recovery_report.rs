//! Reports the damage that was found and repaired while the store was opened.

use std::fmt;
use std::path::PathBuf;

use crate::client::txn::Ended;
use crate::log::{LogEnv, PartitionReport, RecoveryEvent};

/// A report of the recovery that ran when the store was opened: its findings, and the data that it truncated or moved.
/// It does not include rebuilt indexes, or partitions that are opened later.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// `true` if the store had been closed cleanly, or is new.
    pub clean: bool,
    /// The partitions in which something was found. After a clean shutdown, and in a read-only store,
    /// partitions are opened and checked only when they are first used.
    pub partitions: Vec<PartitionReport>,
    /// Files of the store itself that are missing or corrupt. They are treated as absent.
    pub unreadable_files: Vec<PathBuf>,
}

impl RecoveryReport {
    /// Adds the events of `reports`, so that each partition has only one entry.
    pub(super) fn add(&mut self, reports: impl IntoIterator<Item = PartitionReport>) {
        for report in reports {
            let is_same_partition = |entry: &&mut PartitionReport| {
                (&entry.topic, entry.partition) == (&report.topic, report.partition)
            };
            match self.partitions.iter_mut().find(is_same_partition) {
                Some(entry) => entry.events.extend(report.events),
                None => self.partitions.push(report),
            }
        }
    }
}

impl RecoveryReport {
    /// Removes the `OpenTransaction` events of the transactions that recovery has committed or aborted.
    pub(super) fn forget_transactions(&mut self, ended: &[Ended]) {
        for report in &mut self.partitions {
            report.events.retain(|event| match event {
                RecoveryEvent::OpenTransaction { producer_id, .. } => !ended.iter().any(|ended| {
                    (&ended.topic, ended.partition, ended.producer_id)
                        == (&report.topic, report.partition, *producer_id)
                }),
                _ => true,
            });
        }
        self.partitions.retain(|report| !report.events.is_empty());
    }
}

impl fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.clean { "after a clean shutdown" } else { "after an unclean shutdown" })?;
        for file in &self.unreadable_files {
            write!(f, "\n{}: missing or unreadable, so it was ignored", file.display())?;
        }
        for report in &self.partitions {
            for event in &report.events {
                write!(f, "\n{}-{}: {event}", report.topic, report.partition)?;
            }
        }
        Ok(())
    }
}

/// Logs each recovery event as a warning.
pub(super) fn log_recovery_events(env: &LogEnv, reports: &[PartitionReport]) {
    for PartitionReport { topic, partition, events } in reports {
        for event in events {
            env.failures.warn(format_args!("recovery of {topic}-{partition}: {event}"));
        }
    }
}
