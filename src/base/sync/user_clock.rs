//! The user's clock. It may call the store that asks it for the time, and must not make that thread wait for
//! itself.
//!
//! - A thread begins a [`ClockFreeze`] before it takes a lock of the store. Then the clock is not called until the
//!   lock is released.
//! - While a thread drains a queue or leads a sync, other threads may wait for it, so blocking calls return an error in
//!   the clock.

use std::time::Duration;

use super::{Weak, callback};
use crate::base::time::{Clock, ClockFreeze};

#[derive(Debug)]
pub(crate) struct UserClock<C>(pub(crate) C);

impl<C: Clock> Clock for UserClock<C> {
    fn now_ms(&self) -> i64 {
        match ClockFreeze::frozen() {
            Some(frozen) => frozen.now_ms,
            None => callback::ask(|| self.0.now_ms()),
        }
    }

    fn monotonic(&self) -> Duration {
        match ClockFreeze::frozen() {
            Some(frozen) => frozen.monotonic,
            None => callback::ask(|| self.0.monotonic()),
        }
    }

    fn steady(&self) -> Duration {
        match ClockFreeze::frozen() {
            Some(frozen) => frozen.steady,
            None => callback::ask(|| self.0.steady()),
        }
    }

    fn wake_on_change(&self, wake: Weak<dyn Fn() + Send + Sync>) -> bool {
        callback::ask(|| self.0.wake_on_change(wake))
    }
}
