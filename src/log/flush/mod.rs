//! Syncs a log, and moves its high watermark.

pub(crate) mod committed_file;
pub(super) mod completions;
pub(super) mod group_commit;
pub(super) mod multi_log;
pub(super) mod unsynced;
