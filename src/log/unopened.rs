//! Offsets and sizes of a partition that is not open, from a listing of its directory and at most two small files. No
//! records are read.

use std::path::Path;

use super::flush::committed_file::{self, Committed};
use super::recovery::start;
use super::{LogEnv, OpenHints};
use crate::error::Result;
use crate::segment::name::SegmentFile;
use crate::types::Offset;

/// The figures of a partition that is not open.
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
    pub(crate) fn read(env: &LogEnv, dir: &Path, hints: &OpenHints) -> Result<UnopenedStats> {
        let (storage, entries) = (env.storage.as_ref(), env.storage.list(dir)?);
        let has = |name: &str| entries.iter().any(|entry| entry.name == name);
        let logs = entries.iter().filter_map(|entry| match SegmentFile::parse(&entry.name) {
            Some(SegmentFile::Log(base)) => Some((base, entry.len)),
            _ => None,
        });
        let logs: Vec<(Offset, u64)> = logs.collect();
        let bases = || logs.iter().map(|(base, _)| *base);
        // Opening the partition reports files that cannot be read, so they are ignored here.
        let own_start =
            has(start::FILE_NAME).then(|| start::read_start(storage, dir).ok().flatten()).flatten();
        let log_start = bases().min().max(hints.log_start).max(own_start).unwrap_or(0);
        // After a clean stop the recovery point is the end of the log, and files have their final length.
        let is_final = hints.clean && hints.recovery_point.is_some();
        let committed = (!is_final && has(committed_file::FILE_NAME)).then(|| Committed::read(storage, dir));
        let committed = committed.and_then(|read| read.ok().flatten());
        let known_end = committed.map(|committed| committed.end_offset).max(hints.recovery_point);
        // A writer can allocate more space for the last segment than it has used.
        let used = |(base, len): &(Offset, u64)| match committed {
            Some(committed) if committed.segment_base == *base => (*len).min(committed.position.into()),
            _ => *len,
        };
        Ok(UnopenedStats {
            log_start,
            log_end: known_end.max(bases().max()).unwrap_or(0).max(log_start),
            segments: logs.len() as u64,
            bytes: logs.iter().map(used).sum(),
        })
    }
}
