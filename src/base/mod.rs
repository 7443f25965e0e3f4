//! What all layers use: errors, settings, small types, clocks, locks and system calls.
//! It imports no other folder.

#[cfg(test)]
pub(crate) mod cases;
pub(crate) mod config;
pub(crate) mod error;
pub(crate) mod failures;
pub(crate) mod limits;
pub(crate) mod metrics;
pub(crate) mod sorted;
pub(crate) mod sync;
pub(crate) mod sys;
pub(crate) mod time;
pub(crate) mod types;
