//! Offsets and sizes of a partition that is not open, from its saved bounds. No records are read.

use std::path::Path;

use super::recovery::bounds::{Listing, SavedBounds};
use super::{LogEnv, OpenHints};
use crate::base::error::Result;
use crate::base::types::Offset;

/// The statistics of a partition that is not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnopenedStats {
    pub(crate) log_start: Offset,
    /// After a clean stop this is the end of the log. If another process is writing, it is the last end that the
    /// writer saved, and the log may continue after it.
    pub(crate) log_end: Offset,
    pub(crate) segments: u64,
    pub(crate) bytes: u64,
}

impl UnopenedStats {
    /// Reads the statistics from the directory listing and the saved bounds.
    pub(crate) fn read(env: &LogEnv, dir: &Path, hints: &OpenHints) -> Result<UnopenedStats> {
        let hints = hints.now(env)?;
        // Corrupt files are not reported here, but when the partition is opened.
        let bounds = SavedBounds::read(env.storage.as_ref(), dir, &hints, Listing::Once)?;
        bounds.check_read()?;
        let log_files = bounds.live_logs();
        let log_start = bounds.log_start();
        // After a crash, the base of an empty last segment may be beyond the real end of the log, so it is ignored.
        let may_have_crashed = hints.is_created_here && !hints.clean;
        let last = log_files.iter().rfind(|(_, len)| *len > 0 || !may_have_crashed);
        let last_base = last.map(|(base, _)| *base);
        // The writer may have preallocated the last segment, so its committed position counts, and not its length.
        let used_bytes = |(base, len): &(Offset, u64)| match bounds.committed {
            Some(committed) if committed.segment_base == *base => (*len).min(committed.position.into()),
            _ => *len,
        };
        Ok(UnopenedStats {
            log_start,
            log_end: bounds.proven_end.max(last_base).unwrap_or(0).max(log_start),
            segments: log_files.len() as u64,
            bytes: log_files.iter().map(used_bytes).sum(),
        })
    }
}
