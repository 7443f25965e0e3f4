//! Lets a maintenance thread sleep until its next work is due, and wakes it when work comes earlier.

use std::time::Duration;

use super::{AtomicU64, Notify, Ordering};

/// Wakes a maintenance thread if it sleeps.
#[derive(Debug, Default)]
pub(crate) struct Timer {
    /// When the thread wakes up by itself, in microseconds of the monotonic clock. 0 means that it is awake,
    /// and [`u64::MAX`] that it is about to sleep.
    until: AtomicU64,
    /// If the thread was woken for work that is due later: how much later, in microseconds. Its next sleep is
    /// no longer than that. So a program that sends a record every now and then, each with its own
    /// `linger.ms`, does not wake the thread for every record.
    notice: AtomicU64,
    notify: Notify,
}

impl Timer {
    /// Costs nothing if the thread is awake.
    pub(crate) fn wake(&self) {
        if self.until.load(Ordering::SeqCst) != 0 && self.until.swap(0, Ordering::SeqCst) != 0 {
            self.notify.notify();
        }
    }

    /// Wakes the thread, unless its sleep ends before `due` anyway. If it should have been awake by `now`,
    /// the user's clock is faster than the system's, and the thread is woken too.
    pub(crate) fn wake_by(&self, now: Duration, due: Duration) {
        let until = self.until.load(Ordering::SeqCst);
        if micros(due) < until || micros(now) >= until {
            self.notice.store(micros(due.saturating_sub(now)), Ordering::SeqCst);
            self.wake();
        }
    }

    /// Wakes the thread even if it has not announced its sleep yet: its next sleep ends at once.
    pub(crate) fn wake_always(&self) {
        self.until.store(0, Ordering::SeqCst);
        self.notify.notify();
    }

    /// Announces a sleep. The thread must look once more for due work after this.
    pub(crate) fn prepare_sleep(&self) {
        self.until.store(u64::MAX, Ordering::SeqCst);
    }

    /// Sleeps for `time`. `now` is when the thread looked for due work, so work that came up since is late by
    /// at most the duration of that look.
    pub(crate) fn sleep(&self, now: Duration, time: Duration) {
        let time = match self.notice.swap(0, Ordering::SeqCst) {
            0 => time,
            notice => time.min(Duration::from_micros(notice)),
        };
        let until = micros(now.saturating_add(time));
        // If the thread was woken since the announcement, the wait ends at once.
        let _ = self.until.compare_exchange(u64::MAX, until, Ordering::SeqCst, Ordering::SeqCst);
        self.notify.wait_until(std::time::Instant::now() + time);
        self.until.store(0, Ordering::SeqCst);
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_maintenance_thread_is_woken_for_earlier_work_and_if_its_clock_differs() {
        let at = Duration::from_secs;
        let woken = |until: Duration, now, due| {
            let wake = Timer::default();
            wake.until.store(micros(until), Ordering::SeqCst);
            wake.wake_by(at(now), at(due));
            wake.until.load(Ordering::SeqCst) == 0
        };
        assert!(woken(at(20), 10, 19));
        assert!(!woken(at(20), 10, 20) && !woken(at(20), 10, 30));
        assert!(woken(at(20), 20, 30), "by the clock of who comes it should be awake");

        let wake = Timer::default();
        wake.wake_by(at(1), at(1));
        wake.prepare_sleep();
        wake.wake_by(at(10), at(9_999));
        // The thread was woken, so the sleep ends at once.
        wake.sleep(at(10), at(3_600));
        assert_eq!(wake.until.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn a_maintenance_thread_that_was_woken_for_later_work_looks_again_without_being_woken() {
        let wake = Timer::default();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for _ in 0..2 {
                    wake.prepare_sleep();
                    wake.sleep(Duration::from_secs(10), Duration::from_secs(3_600));
                }
            });
            while [0, u64::MAX].contains(&wake.until.load(Ordering::SeqCst)) {
                std::thread::yield_now();
            }
            // Only the first sleep is interrupted. The second ends by itself.
            wake.wake_by(Duration::from_secs(10), Duration::from_millis(10_001));
        });
    }
}
