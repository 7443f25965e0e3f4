//! Reads a log sequentially, and reports gaps and damage as items, which the caller interprets.

use std::ops::Range;

use crate::base::error::{Error, Result};
use crate::base::types::Offset;
use crate::log::{Log, ReadOptions, Records};

/// A read position in the log of a partition. The default is offset 0.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cursor {
    pub(crate) next: Offset,
    /// The `instance` of the log that was read last, to detect a reopen.
    instance: Option<u64>,
    /// The log's count of segment swaps at the last call of [`Cursor::replay`].
    exchanges: u64,
}

/// What [`Cursor::advance`] has found.
pub(crate) enum CursorItem {
    /// Batches, which may contain only markers. Compaction may have removed offsets before and between them.
    Records(Records),
    /// The log has no batch at these offsets: they were deleted or compacted.
    Gap(Range<Offset>),
    /// These offsets cannot be read.
    Damage(Range<Offset>, Error),
    /// The log was opened again, so it may have lost records that were read. The cursor has not moved.
    Reopened,
}

impl Cursor {
    pub(crate) fn at(next: Offset) -> Cursor {
        Cursor { next, instance: None, exchanges: 0 }
    }

    /// Returns the next batches, gap or damaged range and advances past it, for a reader that began at offset 0 and
    /// keeps the last value of each key. Returns `CursorItem::Reopened` if the reader must begin again with a new
    /// cursor. That is so after the log was reopened, and also after a compaction has passed the cursor, because it may
    /// have removed the tombstones of values that the reader has.
    pub(crate) fn replay(&mut self, log: &Log, options: ReadOptions) -> Result<Option<CursorItem>> {
        let from = self.next;
        let item = self.advance(log, options)?;
        // The count of exchanges is loaded after the read, because the read may already have seen the compacted
        // segments.
        let cleaned = log.compaction.cleaned();
        let was_compacted = std::mem::replace(&mut self.exchanges, cleaned.exchanges) != cleaned.exchanges;
        // A read from offset 0 is the first one, so the reader has no values that could be stale.
        let is_overtaken = was_compacted && 0 < from && from < cleaned.sparse_below;
        Ok(if is_overtaken { Some(CursorItem::Reopened) } else { item })
    }

    /// Returns the next batches, gap or damaged range, and advances past it. Returns `None` at the end of the log, and
    /// `Reopened` if `log` is another instance than at the last call. After `Reopened` or an error the cursor has not
    /// moved.
    pub(crate) fn advance(&mut self, log: &Log, options: ReadOptions) -> Result<Option<CursorItem>> {
        if self.instance.replace(log.instance()).is_some_and(|before| before != log.instance()) {
            return Ok(Some(CursorItem::Reopened));
        }
        let from = self.next;
        // The end is taken before the read, so that a gap never covers records that are committed meanwhile.
        let end = log.read_end(options.isolation_level)?.min(options.up_to);
        if from >= end {
            return Ok(None);
        }
        let (new_position, item) = match log.read(from, options) {
            Ok(records) => match records.next_offset() {
                Some(next) => (next, CursorItem::Records(records)),
                None => (end, CursorItem::Gap(from..end)),
            },
            Err(error) => {
                // An error for damage names the offset at which reading can resume. Advance by at least one.
                let resume_at = error.resume_at().map(|(_, offset)| offset.max(from + 1));
                let log_start = log.log_start();
                if from < log_start {
                    // The offsets are deleted, so the error does not matter.
                    (log_start, CursorItem::Gap(from..log_start))
                } else if let Some(resume_at) = resume_at {
                    (resume_at, CursorItem::Damage(from..resume_at, error))
                } else {
                    return Err(error);
                }
            }
        };
        self.next = new_position;
        Ok(Some(item))
    }
}
