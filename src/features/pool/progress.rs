//! The progress of a pool, as reported to callers.

use std::fmt;
use std::time::Duration;

use super::breaker::BreakerState;
use crate::{Offset, TopicPartition};

/// The progress of a [`WorkerPool`](crate::pool::WorkerPool), and what it is doing. `Display` prints it as a table.
///
/// A record is done when its handler succeeded, when it was skipped, or when it was stored in the dead-letter
/// topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PoolProgress {
    /// The partitions that are assigned to this pool, sorted by name.
    pub partitions: Vec<PartitionProgress>,
    /// Records whose handler succeeded.
    pub handled: u64,
    /// Failed attempts, including those that panicked. A batch counts as one attempt.
    pub failures: u64,
    /// Attempts that panicked.
    pub panics: u64,
    /// Records that were given up and skipped.
    pub skipped: u64,
    /// Records that were given up and sent to the dead-letter topic.
    pub dead_lettered: u64,
    /// Offsets that the pool has skipped, because unread records were deleted. See [`Gap`](crate::reading::Gap).
    /// It includes `damaged`, and records that the pool had read ahead when they were deleted.
    pub missed: u64,
    /// Offsets that the pool has skipped because of [`PoolConfig::skip_damaged`](super::PoolConfig::skip_damaged).
    /// After corruption at the end of a log, this can include offsets that never had a record.
    pub damaged: u64,
    /// The state of the circuit breaker.
    pub breaker: BreakerState,
    /// The records that are being handled now, by thread.
    pub in_hand: Vec<InFlight>,
    /// The message of the last error, of an attempt or of a commit.
    pub last_error: Option<String>,
    /// Why the pool handles no more records: the message of the error that has ended it, or that it was stopped. `None`
    /// while it runs.
    pub ended: Option<String>,
    /// The topics of the subscription that do not exist. The pool reads them once they are created.
    pub missing_topics: Vec<String>,
}

/// The progress of a pool in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionProgress {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The lowest offset that is not done, even if later records are done. `None` until the pool knows where
    /// reading begins.
    pub done: Option<Offset>,
    /// The offset that is committed for the group.
    pub committed: Option<Offset>,
    /// The high watermark: one past the last committed record.
    pub end: Offset,
    /// Records that were read ahead and are not done.
    pub buffered: usize,
    /// The buffered records that are being handled now.
    pub in_hand: usize,
    /// Whether reading is paused because the partition holds its share of the buffered records.
    pub is_paused: bool,
}

impl PartitionProgress {
    /// Returns the number of offsets from `done` to the end of the log. While `done` is unknown, this counts
    /// from offset 0.
    pub fn lag(&self) -> u64 {
        u64::try_from(self.end - self.done.unwrap_or(0)).unwrap_or(0)
    }
}

/// A record that a thread is handling, or the first one of its batch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InFlight {
    /// The thread, counted from 0.
    pub thread: usize,
    /// The partition of the record.
    pub partition: TopicPartition,
    /// The offset of the record.
    pub offset: Offset,
    /// How long the thread has been handling it.
    pub since: Duration,
}

impl PoolProgress {
    /// Returns the sum of the lags of all partitions.
    pub fn lag(&self) -> u64 {
        self.partitions.iter().map(PartitionProgress::lag).sum()
    }
}

impl fmt::Display for PoolProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offset = |offset: Option<Offset>| offset.map_or_else(|| "-".to_owned(), |o| o.to_string());
        let titles = ("partition", "done", "committed", "end", "lag", "buffered");
        writeln!(
            f,
            "{:<30} {:>12} {:>12} {:>12} {:>10} {:>9}",
            titles.0, titles.1, titles.2, titles.3, titles.4, titles.5
        )?;
        for p in &self.partitions {
            let name = format!("{}-{}", p.topic, p.partition);
            let done = offset(p.done);
            let committed = offset(p.committed);
            let paused = if p.is_paused { " paused" } else { "" };
            writeln!(
                f,
                "{name:<30} {done:>12} {committed:>12} {:>12} {:>10} {:>9}{paused}",
                p.end,
                p.lag(),
                p.buffered
            )?;
        }
        let PoolProgress { handled, failures, panics, skipped, dead_lettered, breaker, .. } = self;
        write!(
            f,
            "handled {handled}, failed attempts {failures} (panics {panics}), skipped {skipped}, \
             dead-lettered {dead_lettered}, breaker {breaker:?}"
        )?;
        for (count, why) in [(self.missed.saturating_sub(self.damaged), "deleted"), (self.damaged, "damaged")]
        {
            if count > 0 {
                write!(f, "\nmissed {count} {why} offsets")?;
            }
        }
        for attempt in &self.in_hand {
            write!(
                f,
                "\nthread {}: {} offset {} for {:?}",
                attempt.thread, attempt.partition, attempt.offset, attempt.since
            )?;
        }
        for topic in &self.missing_topics {
            write!(f, "\nthe topic {topic:?} does not exist")?;
        }
        if let Some(error) = &self.last_error {
            write!(f, "\nlast error: {error}")?;
        }
        if let Some(why) = &self.ended {
            write!(f, "\nthe pool has ended: {why}")?;
        }
        Ok(())
    }
}
