//! Lets the leader of a sync wait briefly for the participants of the last sync to append again. Without that wait they
//! would take turns, each with a sync of its own.

use std::time::{Duration, Instant};

/// A leader waits no longer than this, however slow the device is.
const GATHER_MAX: Duration = Duration::from_millis(1);

/// Yields until `have_all_arrived` returns true, for at most a quarter of the time that the last sync took.
pub(in crate::log) fn gather(last_sync: Duration, mut have_all_arrived: impl FnMut() -> bool) {
    if cfg!(logstead_shuttle) || have_all_arrived() {
        return;
    }
    let deadline = Instant::now() + (last_sync / 4).min(GATHER_MAX);
    while Instant::now() < deadline && !have_all_arrived() {
        std::thread::yield_now();
    }
}
