//! What all layers use: errors, settings, small types, clocks, metrics, locks and system calls. This folder imports no
//! other one.

#[cfg(test)]
pub(crate) mod cases;
pub(crate) mod checked_clock;
pub(crate) mod config;
pub(crate) mod debug;
pub(crate) mod error;
pub(crate) mod failures;
pub(crate) mod limits;
pub(crate) mod metrics;
pub(crate) mod random;
pub(crate) mod sync;
pub(crate) mod sys;
pub(crate) mod time;
mod topic_partition;
pub(crate) mod types;
