//! The recoveries that have truncated a log while the store was open.
//!
//! In a `PageCache` topic such a recovery drops records that were visible, and new records then get their offsets. So
//! **whatever keeps an offset, a record or a result of records between two calls must notice it**, in one of two ways:
//!
//! - A cache that can be read again keeps the version of its log, and starts over when the log is another one.
//! - Anything else asks here where the partition was truncated since, and gives up what it has from that offset on.
//!   The end of the log cannot tell, because the log may have grown again, or been recovered once more.
//!
//! Invariant: a truncation is recorded with the partition locked, before any code gets the new log.
//!
//! A read-only store records none, because it cannot know where its writer has truncated. Its log only gets a new id.

use crate::base::sync::{Arc, AtomicUsize, Mutex, Ordering, Rank};
use crate::base::types::Offset;
use crate::log::LogId;

/// How many truncations a store has had at some moment. Take it before the offsets that it is to guard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TruncationCount(usize);

#[derive(Debug)]
struct LogEnd {
    topic: Arc<str>,
    partition: i32,
    id: LogId,
    end: Offset,
}

impl LogEnd {
    fn is_of(&self, topic: &str, partition: i32) -> bool {
        self.partition == partition && *self.topic == *topic
    }
}

#[derive(Debug)]
pub(crate) struct Truncations {
    /// The logs that wait for their recovery, with the ends that they had.
    retired: Mutex<Vec<LogEnd>>,
    /// The logs that have lost records, in that order, with the ends that their recoveries have found.
    truncated: Mutex<Vec<LogEnd>>,
    /// The length of `truncated`, so that readers need no lock.
    count: AtomicUsize,
}

impl Default for Truncations {
    fn default() -> Self {
        let truncated = Mutex::ranked(Rank::Truncations, Vec::new());
        Truncations { retired: Mutex::default(), truncated, count: AtomicUsize::new(0) }
    }
}

impl Truncations {
    /// Notes the end of a log that is about to be recovered.
    pub(crate) fn note_retired(&self, topic: &str, partition: i32, id: LogId, end: Offset) {
        self.retired.lock().push(LogEnd { topic: topic.into(), partition, id, end });
    }

    /// Records a truncation if the partition was open before, and had a later end then.
    pub(crate) fn note_opened(&self, topic: &str, partition: i32, end: Offset) {
        let retired = self.retired.lock().extract_if(.., |log| log.is_of(topic, partition)).next();
        let Some(retired) = retired.filter(|retired| end < retired.end) else { return };
        let mut truncated = self.truncated.lock();
        truncated.push(LogEnd { end, ..retired });
        self.count.store(truncated.len(), Ordering::Release);
    }

    /// Forgets the retired logs of a deleted topic, so that a new topic with its name does not count as truncated.
    pub(crate) fn forget(&self, topic: &str) {
        self.retired.lock().retain(|log| *log.topic != *topic);
    }

    #[inline]
    pub(crate) fn count(&self) -> TruncationCount {
        TruncationCount(self.count.load(Ordering::Acquire))
    }

    /// Returns the lowest offset at which a partition was truncated since `count` was taken.
    #[inline]
    pub(crate) fn since(&self, count: TruncationCount, topic: &str, partition: i32) -> Option<Offset> {
        if count == self.count() {
            return None;
        }
        let truncated = self.truncated.lock();
        let later = truncated.iter().skip(count.0);
        later.filter(|log| log.is_of(topic, partition)).map(|log| log.end).min()
    }

    /// Returns the lowest offset at which a partition was truncated since it had the log with this id.
    pub(crate) fn since_log(&self, id: LogId, topic: &str, partition: i32) -> Option<Offset> {
        let truncated = self.truncated.lock();
        let later = truncated.iter().filter(|log| log.id >= id);
        later.filter(|log| log.is_of(topic, partition)).map(|log| log.end).min()
    }
}
