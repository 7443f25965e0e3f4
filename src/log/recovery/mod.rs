//! Opens a partition: finds out where its log starts and ends, and what a crash has left.

pub(crate) mod compacted;
pub(super) mod judge;
pub(super) mod open;
pub(super) mod opened;
pub(crate) mod start;
mod survey;
