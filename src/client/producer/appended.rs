//! Remembers which log took the last batch of a producer. After a recovery the partition has a new log, whose
//! offsets do not tell whether that batch was stored.

use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::log::Log;
use crate::topic::TopicInner;

/// The log that took the last batch, and one past the last offset of that batch.
#[derive(Clone, Debug, Default)]
pub(super) struct Appended(Option<(Arc<Log>, Offset)>);

impl Appended {
    pub(super) fn note(&mut self, log: Arc<Log>, end: Offset) {
        self.0 = Some((log, end));
    }

    pub(super) fn last(&self) -> Option<(Arc<Log>, Offset)> {
        self.0.clone()
    }

    /// Forgets the last batch if it went to a log other than `current`, which means that the partition was reopened. If
    /// the old log failed before it committed the batch, this returns that log's error, once.
    pub(super) fn forget_if_reopened(&mut self, current: &Arc<Log>) -> Result<()> {
        self.forget_if(|log| !Arc::ptr_eq(log, current))
    }

    /// Forgets the last batch if its topic was deleted, so that the topic's files are closed. Returns the log's error
    /// if the batch was not committed.
    pub(super) fn leave_deleted(&mut self, topic: &TopicInner) -> Result<()> {
        // The deletion fails each log, but one that had failed before keeps its first error.
        self.forget_if(|log| log.failure().is_some() && topic.is_deleted())
    }

    /// Forgets the last batch if `is_gone` is true for its log. Returns that log's error if it failed before it
    /// committed the batch.
    fn forget_if(&mut self, is_gone: impl Fn(&Arc<Log>) -> bool) -> Result<()> {
        let forgotten = self.0.take_if(|(log, _)| is_gone(log));
        if let Some((log, end)) = forgotten
            && log.high_watermark() < end
            && let Some(failure) = log.failure()
        {
            return Err(failure.clone());
        }
        Ok(())
    }
}
