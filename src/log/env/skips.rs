//! Mutual exclusion between skips and the calls that are retried because of one. Any number of either kind can run
//! together.

use crate::base::sync::{Condvar, Mutex};

#[derive(Debug, Default)]
pub(crate) struct Skips {
    counts: Mutex<Counts>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Counts {
    running: usize,
    pauses: usize,
}

/// A skip that is running, or a pause. It ends when this is dropped.
pub(crate) struct SkipsGuard<'s> {
    skips: &'s Skips,
    count: fn(&mut Counts) -> &mut usize,
}

impl Skips {
    /// Waits until there is no pause, and counts a skip as running.
    pub(crate) fn begin(&self) -> SkipsGuard<'_> {
        let mut counts = self.counts.lock();
        while counts.pauses > 0 {
            self.changed.wait(&mut counts);
        }
        counts.running += 1;
        SkipsGuard { skips: self, count: |counts| &mut counts.running }
    }

    /// Makes new skips wait, and waits for those that are running.
    pub(in crate::log) fn pause(&self) -> SkipsGuard<'_> {
        let mut counts = self.counts.lock();
        counts.pauses += 1;
        while counts.running > 0 {
            self.changed.wait(&mut counts);
        }
        SkipsGuard { skips: self, count: |counts| &mut counts.pauses }
    }
}

impl Drop for SkipsGuard<'_> {
    fn drop(&mut self) {
        *(self.count)(&mut self.skips.counts.lock()) -= 1;
        self.skips.changed.notify_all();
    }
}
