//! Recovery of a partition: determines where its log starts and ends, and cleans up after a crash.

mod apply_start;
pub(crate) mod bounds;
pub(super) mod classify;
mod compacted;
pub(super) mod open;
pub(crate) mod start;
mod survey;
pub(crate) mod unchanged;
