//! Reads a log sequentially, and reports gaps and damage as items, which the caller interprets.

use std::ops::Range;

use crate::base::error::{Error, Result};
use crate::base::types::Offset;
use crate::log::{Log, ReadOptions, Records};

/// A read position in the log of a partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    pub(crate) next: Offset,
}

/// The result of [`Cursor::advance`].
pub(crate) enum CursorItem {
    /// Batches, which may contain only markers. Compaction may have removed offsets before and between them.
    Records(Records),
    /// The log has no batch at these offsets: they were deleted or compacted.
    Gap(Range<Offset>),
    /// These offsets cannot be read.
    Damage(Range<Offset>, Error),
}

impl CursorItem {
    /// Returns the records, for a reader that skips gaps and damage.
    pub(crate) fn into_records(self) -> Records {
        if let CursorItem::Records(records) = self { records } else { Records::default() }
    }
}

impl Cursor {
    pub(crate) fn at(next: Offset) -> Cursor {
        Cursor { next }
    }

    /// Returns the next batches, gap or damaged range, and advances past it. Returns `None` at the end of the log.
    /// After an error the cursor has not moved.
    pub(crate) fn advance(&mut self, log: &Log, options: ReadOptions) -> Result<Option<CursorItem>> {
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
