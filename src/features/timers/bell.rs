//! Wakes the thread that fires the timers, after a change in those of any name.

use std::time::Instant;

use crate::base::sync::{Condvar, Mutex};

#[derive(Default)]
pub(super) struct Bell {
    rings: Mutex<u64>,
    rung: Condvar,
}

impl Bell {
    pub(super) fn ring(&self) {
        *self.rings.lock() += 1;
        self.rung.notify_all();
    }

    pub(super) fn rings(&self) -> u64 {
        *self.rings.lock()
    }

    /// Waits for a ring after [`Bell::rings`] has returned `seen`. Without a deadline it waits for ever.
    pub(super) fn wait(&self, seen: u64, deadline: Option<Instant>) {
        let mut rings = self.rings.lock();
        while *rings == seen && self.rung.wait_until(&mut rings, deadline) {}
    }
}
