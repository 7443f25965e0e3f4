//! Lets the leader of a sync wait briefly for the participants of the last sync to append again. Without that wait they
//! would take turns, each with a sync of its own.

use std::time::{Duration, Instant};

use crate::base::sync::{AtomicU32, Ordering};

/// A leader waits no longer than this, however slow the device is.
const GATHER_MAX: Duration = Duration::from_millis(1);

/// How many brief waits follow a long one that was in vain.
const BRIEF_WAITS: u32 = 7;

/// Yields until `have_all_arrived` returns true, for at most a quarter of the time that the last sync took.
pub(in crate::log) fn gather(last_sync: Duration, have_all_arrived: impl FnMut() -> bool) {
    gather_within(last_sync / 4, have_all_arrived);
}

/// Yields until `have_all_arrived` returns true. Returns false if the time was up first.
fn gather_within(time: Duration, mut have_all_arrived: impl FnMut() -> bool) -> bool {
    if cfg!(logstead_shuttle) || have_all_arrived() {
        return true;
    }
    let deadline = Instant::now() + time.min(GATHER_MAX);
    while Instant::now() < deadline {
        std::thread::yield_now();
        if have_all_arrived() {
            return true;
        }
    }
    false
}

/// Threads that append in a loop all come back, and are worth a wait as long as a sync. Other threads do not, so after
/// such a wait was in vain, the next ones are brief.
#[derive(Debug, Default)]
pub(in crate::log) struct AdaptiveGather {
    /// Only the leader uses it.
    brief_waits_left: AtomicU32,
}

impl AdaptiveGather {
    pub(in crate::log) fn wait(&self, last_sync: Duration, have_all_arrived: impl FnMut() -> bool) {
        let brief_waits_left = self.brief_waits_left.load(Ordering::Relaxed);
        if brief_waits_left > 0 {
            self.brief_waits_left.store(brief_waits_left - 1, Ordering::Relaxed);
            gather(last_sync, have_all_arrived);
        } else if !gather_within(last_sync, have_all_arrived) {
            self.brief_waits_left.store(BRIEF_WAITS, Ordering::Relaxed);
        }
    }
}
