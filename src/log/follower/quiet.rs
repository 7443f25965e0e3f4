//! Whether a log is *quiet*: known to be up to date, so that a reader need not look at its files.
//!
//! A log becomes quiet by a check that begins after its directory is watched, and stays so until the next report. The
//! check runs without the lock of the watcher. So each watch has a ticket, which a report withdraws.

use crate::base::sync::{AtomicU64, Ordering};

const UNWATCHED: u64 = 0;
const QUIET: u64 = u64::MAX;

/// Identifies a watch that has not reported yet. No two watches of a store have the same one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ticket(u64);

impl Ticket {
    /// Advances this counter, and returns a ticket that it has not returned before.
    pub(super) fn issue(&mut self) -> Ticket {
        self.0 += 1;
        *self
    }
}

/// `UNWATCHED`, `QUIET`, or the ticket of a log that is watched and not quiet.
#[derive(Debug, Default)]
pub(super) struct QuietState(AtomicU64);

impl QuietState {
    pub(super) fn is_quiet(&self) -> bool {
        self.0.load(Ordering::SeqCst) == QUIET
    }

    /// Returns the ticket with which the log can become quiet, if it has one.
    pub(super) fn ticket(&self) -> Option<Ticket> {
        let value = self.0.load(Ordering::SeqCst);
        (value != UNWATCHED && value != QUIET).then_some(Ticket(value))
    }

    /// Makes the log quiet, unless the ticket was withdrawn.
    pub(super) fn redeem(&self, ticket: Ticket) {
        let _ = self.0.compare_exchange(ticket.0, QUIET, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Withdraws the ticket or ends the quiet, and gives the log `next`. Returns true if it was quiet.
    pub(super) fn reset(&self, next: Option<Ticket>) -> bool {
        self.0.swap(next.map_or(UNWATCHED, |ticket| ticket.0), Ordering::SeqCst) == QUIET
    }
}
