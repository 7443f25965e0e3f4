//! Remembers which log took the last batch of a producer. After a recovery the partition has a new log, whose
//! offsets do not tell whether that batch was stored.

use crate::error::{ErrorKind, Result};
use crate::log::Log;
use crate::sync::Arc;
use crate::types::Offset;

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

    /// Forgets the last batch if it went to another log than `now`. If that log had not committed it, this
    /// returns the log's error, once.
    pub(super) fn leave_all_but(&mut self, now: &Arc<Log>) -> Result<()> {
        self.leave(|log| !Arc::ptr_eq(log, now))
    }

    /// Forgets the last batch in the same way if its topic was deleted. Otherwise the topic's files would
    /// stay open.
    pub(super) fn leave_deleted(&mut self) -> Result<()> {
        self.leave(|log| {
            log.failure().is_some_and(|why| matches!(why.kind(), ErrorKind::TopicDeleted { .. }))
        })
    }

    fn leave(&mut self, is_gone: impl Fn(&Arc<Log>) -> bool) -> Result<()> {
        let before = self.0.take_if(|(log, _)| is_gone(log));
        if let Some((log, end)) = before
            && log.high_watermark() < end
            && let Some(failure) = log.failure()
        {
            return Err(failure.clone());
        }
        Ok(())
    }
}
