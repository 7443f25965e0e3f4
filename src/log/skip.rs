//! Moves a log without records forward to a later offset.
//!
//! The log is closed, its files are changed, and a recovery opens it again. So nothing in memory has to be moved.
//!
//! Invariants:
//! - The new start in `logstead-start` commits the move. The files are then those of an interrupted `delete_records`,
//!   and the recovery removes the old segments.
//! - Before that, the new segment is empty and does not follow the old one. So a recovery removes it.
//! - The new segment and the snapshot of the producers are durable before the start.

use super::position::records_end;
use super::recovery::start::write_start;
use super::{Log, LogCore};
use crate::config::IsolationLevel;
use crate::error::{Error, ErrorKind, Result};
use crate::segment::Segment;
use crate::sync::Arc;
use crate::types::Offset;

/// The greatest offset to which a log can skip. It leaves half of all offsets for records.
const SKIP_MAX: Offset = 1 << 62;

impl Log {
    /// Returns an error if the log cannot skip to this offset.
    pub(crate) fn check_skip(&self, to: Offset) -> Result<()> {
        let end = self.log_end();
        if !(end..=SKIP_MAX).contains(&to) {
            let (topic, partition) = self.key();
            let kind = ErrorKind::OffsetOutOfRange { topic, partition, requested: to, valid: end..SKIP_MAX };
            return Err(Error::with_advice(kind, "a log only moves forward, and not beyond 2^62"));
        }
        let why = if !self.contiguous {
            "a broker has created it, so its offsets cannot be moved here"
        } else if self.log_start() < end {
            "only a partition without records can skip offsets; call Store::delete_records first"
        } else if self.producers.has_open_transactions() {
            "a transaction is open in the partition; end it first"
        } else {
            return Ok(());
        };
        Err(ErrorKind::InvalidTopic { topic: self.topic.to_string(), why }.into())
    }

    /// Does what needs an open log, and returns the offset after the last record that the log has had.
    pub(crate) fn prepare_skip(self: &Arc<Self>, to: Offset) -> Result<Offset> {
        self.producers.prepare()?;
        self.check_skip(to)?;
        self.env.clean_mark.remove()?;
        self.sync_all()?;
        Ok(records_end(self, self.log_end(), IsolationLevel::ReadCommitted))
    }

    /// Changes the files of a log that was abandoned, so that it starts and ends at `to` when it is opened again.
    pub(crate) fn write_skip(&self, records_end: Offset, to: Offset) -> Result<()> {
        // An append may have come before the log was abandoned.
        self.check_skip(to)?;
        let config = LogCore::segment_config(&self.config(), self.contiguous);
        let segment = Segment::create(&self.env.storage, &self.dir, to, config, &self.source.pins)?;
        segment.sync()?;
        self.producers.keep_end_at(to)?;
        write_start(self.env.storage.as_ref(), &self.dir, records_end..to)
    }
}
