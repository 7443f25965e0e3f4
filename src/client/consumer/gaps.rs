//! Records that a consumer has missed, because they were deleted before it read them.

use std::fmt;
use std::ops::Range;

use super::Consumer;
use crate::base::types::{Offset, TopicPartition};

/// How many gaps a consumer keeps for a program that does not ask for them.
const GAPS_MAX: usize = 10_000;

/// Offsets that a consumer has skipped, because the record at its position was deleted. [`Consumer::take_gaps`] returns
/// them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The partition.
    pub partition: TopicPartition,
    /// From the position that no longer existed to the offset at which reading continued.
    pub offsets: Range<Offset>,
    /// How many of these offsets are known to have had no record.
    pub(crate) without_records: u64,
}

impl Gap {
    /// Returns the number of offsets. This is the number of records, unless the topic has compaction or transactions.
    ///
    /// The offsets that [`Partition::skip_to`](crate::Partition::skip_to) has passed are left out of the count, because
    /// they never had records. Once later records are deleted too, the store no longer knows which offsets these were,
    /// and counts them.
    pub fn count(&self) -> u64 {
        self.offsets.end.abs_diff(self.offsets.start).saturating_sub(self.without_records)
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the offsets {:?} of {} were skipped, because unread records were deleted",
            self.offsets, self.partition
        )
    }
}

/// The gaps that the program has not taken yet, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Gaps(Vec<Gap>);

impl Gaps {
    pub(super) fn push(&mut self, gap: Gap) {
        if self.0.len() == GAPS_MAX {
            self.0.drain(..GAPS_MAX / 2);
        }
        self.0.push(gap);
    }
}

impl Consumer {
    /// Returns the gaps that [`Consumer::poll`] has skipped since the last call, the oldest first. There is one
    /// whenever retention or [`Store::delete_records`](crate::Store::delete_records) has deleted records that were not
    /// read.
    ///
    /// Of more than 10,000 gaps the oldest are dropped.
    /// [`PartitionMetrics::missed`](crate::stats::PartitionMetrics::missed) counts all of them.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use logstead::{Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// # store.create_topic("orders", TopicConfig::default())?;
    /// # store.producer()?.send_all(["a", "b", "c", "d"].map(|value| Record::to("orders").value(value)))?;
    /// store.group("billing").commit_offsets([("orders", 0, 1)])?;
    /// store.delete_records("orders", 0, 3)?;
    ///
    /// let mut consumer = store.group("billing").consumer()?;
    /// consumer.subscribe(["orders"])?;
    /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
    /// assert_eq!(consumer.take_gaps()[0].offsets, 1..3);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn take_gaps(&mut self) -> Vec<Gap> {
        std::mem::take(&mut self.gaps.0)
    }
}
