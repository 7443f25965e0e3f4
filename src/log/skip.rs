//! Moves a log without records forward to a later offset.
//!
//! The log is closed, its files are changed, and recovery reopens it. So no state in memory has to be adjusted.
//!
//! Invariants:
//! - The new start in `logstead-start` commits the move. The files are then those of an interrupted `delete_records`,
//!   and the recovery removes the old segments.
//! - Before that, the new segment is empty and does not follow the old one. So a recovery removes it.
//! - The new segment and the snapshot of the producers are durable before the start.

use super::read::position::{read_up_to, records_end};
use super::recovery::start::write_start;
use super::{Log, LogCore};
use crate::base::config::IsolationLevel;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::segment::Segment;

/// The greatest offset to which a log can skip. It leaves half of all offsets for records.
const SKIP_MAX: Offset = 1 << 62;

pub(crate) struct Skip<'l> {
    pub(crate) log: &'l Arc<Log>,
    pub(crate) to: Offset,
}

/// The log as it was when its skip was prepared.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PreparedSkip {
    log_end: Offset,
    /// The offset after the last record that the log has had.
    records_end: Offset,
}

impl Skip<'_> {
    /// Returns false if the log ends at the offset already, and an error if it cannot skip.
    pub(crate) fn is_needed(&self) -> Result<bool> {
        self.check().map(|end| end < self.to)
    }

    /// Returns the log end, or an error if the log cannot skip: `to` is out of range, a broker has created the log, or
    /// it has records or an open transaction.
    fn check(&self) -> Result<Offset> {
        let Skip { log, to } = *self;
        log.check_writable()?;
        log.retention().check_deletable()?;
        let committed = log.high_watermark();
        let end = log.log_end();
        if !(end..=SKIP_MAX).contains(&to) {
            let (topic, partition) = log.key();
            let kind = ErrorKind::OffsetOutOfRange { topic, partition, requested: to, valid: end..SKIP_MAX };
            return Err(Error::with_advice(kind, "a log only moves forward, and not beyond 2^62"));
        }
        if !log.is_created_here {
            return Err(self.refusal("a broker has created it, so its offsets cannot be moved here"));
        }
        // A deletion of records stops at the high watermark, so it can leave a transaction marker above it. Wait until
        // the whole log is committed, because only a read can tell such a marker from a record.
        log.wait_committed(end, None)?;
        let first_record = read_up_to(log, log.log_start(), IsolationLevel::ReadUncommitted);
        let why = if first_record < committed {
            "only a partition without records can skip offsets; call Store::delete_records first"
        } else if first_record < end {
            "it has uncommitted records, which no deletion reaches; call Store::sync before Store::delete_records"
        } else if log.producers.has_open_transactions() {
            "a transaction is open in the partition; end it first"
        } else {
            return Ok(end);
        };
        Err(self.refusal(why))
    }

    #[cold]
    fn refusal(&self, why: &'static str) -> Error {
        ErrorKind::InvalidTopic { topic: self.log.topic.to_string(), why }.into()
    }

    /// Runs the steps that need the open log: loads the producer state, repeats the checks and syncs.
    pub(crate) fn prepare(&self) -> Result<PreparedSkip> {
        let log = self.log;
        log.producers.prepare()?;
        let log_end = self.check()?;
        log.env.clean_mark.remove()?;
        log.sync_all()?;
        Ok(PreparedSkip { log_end, records_end: records_end(log, log_end, IsolationLevel::ReadCommitted) })
    }

    /// Changes the files of the log so that it starts and ends at `to` when it is opened again. The caller must have
    /// called `Log::abandon`, after which the log no longer writes to these files.
    pub(crate) fn write(&self, PreparedSkip { log_end, records_end }: PreparedSkip) -> Result<()> {
        let Skip { log, to } = *self;
        if log.log_end() != log_end {
            return Err(
                self.refusal("another thread has appended to it during the skip; stop its writers first")
            );
        }
        let config = LogCore::segment_config(&log.config(), log.is_created_here);
        let segment = Segment::create(&log.env.storage, &log.dir, to, config, &log.source.pins)?;
        segment.sync()?;
        // Write the producers' state as a snapshot at `to`, so that it survives the removal of the old segments.
        log.producers.keep_state_of(log.log_end(), to)?;
        // Writing the start file commits the skip. It says that the log starts at `to`, and that the offsets
        // `records_end..to` have never had records.
        write_start(log.env.storage.as_ref(), &log.dir, records_end..to)
    }
}
