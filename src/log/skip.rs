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

pub(crate) struct Skip<'l> {
    pub(crate) log: &'l Arc<Log>,
    pub(crate) to: Offset,
}

impl Skip<'_> {
    /// Returns an error if the log cannot skip.
    pub(crate) fn check(&self) -> Result<()> {
        let Skip { log, to } = *self;
        let end = log.log_end();
        if !(end..=SKIP_MAX).contains(&to) {
            let (topic, partition) = log.key();
            let kind = ErrorKind::OffsetOutOfRange { topic, partition, requested: to, valid: end..SKIP_MAX };
            return Err(Error::with_advice(kind, "a log only moves forward, and not beyond 2^62"));
        }
        let why = if !log.is_created_here {
            "a broker has created it, so its offsets cannot be moved here"
        } else if log.log_start() < end {
            "only a partition without records can skip offsets; call Store::delete_records first"
        } else if log.producers.has_open_transactions() {
            "a transaction is open in the partition; end it first"
        } else {
            return Ok(());
        };
        Err(ErrorKind::InvalidTopic { topic: log.topic.to_string(), why }.into())
    }

    /// Does what needs an open log, and returns the offset after the last record that the log has had.
    pub(crate) fn prepare(&self) -> Result<Offset> {
        let log = self.log;
        log.producers.prepare()?;
        self.check()?;
        log.env.clean_mark.remove()?;
        log.sync_all()?;
        Ok(records_end(log, log.log_end(), IsolationLevel::ReadCommitted))
    }

    /// Changes the files of the log after it was abandoned, so that it starts and ends at `to` when it is opened again.
    pub(crate) fn write(&self, records_end: Offset) -> Result<()> {
        let Skip { log, to } = *self;
        // An append may have come before the log was abandoned.
        self.check()?;
        let config = LogCore::segment_config(&log.config(), log.is_created_here);
        let segment = Segment::create(&log.env.storage, &log.dir, to, config, &log.source.pins)?;
        segment.sync()?;
        log.producers.keep_state_of(log.log_end(), to)?;
        write_start(log.env.storage.as_ref(), &log.dir, records_end..to)
    }
}
