//! Whether a pool has dead letters of an outage to send back. `own_letters` sends them.

use std::time::Duration;

use super::config::PoolConfig;
use crate::features::handlers::OnError;

/// Counts the letters of outages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outage {
    /// Those that were written, those after which a record has succeeded, and those that were sent back.
    pub(super) written: u64,
    pub(super) ended: u64,
    pub(super) sent: u64,
    /// Whether the letters of earlier pools have yet to be read.
    pub(super) is_starting: bool,
    pub(super) retry_at: Option<Duration>,
}

impl Outage {
    pub(super) fn new(config: &PoolConfig) -> Outage {
        let has_letters = matches!(config.on_error, OnError::DeadLetter(_));
        Outage {
            is_starting: has_letters && (config.is_service || config.skips_damaged),
            ..Outage::default()
        }
    }

    pub(super) fn add_letter(&mut self) {
        self.written += 1;
    }

    /// Notes that a record has succeeded. Returns whether letters have waited for that.
    pub(super) fn end(&mut self) -> bool {
        std::mem::replace(&mut self.ended, self.written) < self.written
    }

    /// Returns whether the reader is about to send letters back.
    pub(super) fn is_due(&self) -> bool {
        self.retry_at.is_none() && (self.is_starting || self.sent < self.ended)
    }
}
