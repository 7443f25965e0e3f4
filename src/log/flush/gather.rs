//! Lets the leader of a sync wait a moment for the threads of the last one. Otherwise they would take turns, each with
//! a sync of its own.

use std::time::{Duration, Instant};

/// A leader waits no longer than this, however slow the device is.
const GATHER_MAX: Duration = Duration::from_millis(1);

/// Yields until `are_all_there` returns true, for at most a quarter of the time that the last sync took.
pub(in crate::log) fn gather(last_sync: Duration, mut are_all_there: impl FnMut() -> bool) {
    if cfg!(logstead_shuttle) || are_all_there() {
        return;
    }
    let deadline = Instant::now() + (last_sync / 4).min(GATHER_MAX);
    while Instant::now() < deadline && !are_all_there() {
        std::thread::yield_now();
    }
}
