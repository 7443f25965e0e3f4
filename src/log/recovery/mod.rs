//! Opens a partition: finds out where its log starts and ends, and what a crash has left.

pub(super) mod classify;
mod compacted;
pub(crate) mod marks;
pub(super) mod open;
pub(crate) mod start;
mod survey;
pub(crate) mod unchanged;
