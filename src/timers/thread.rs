//! The thread that fires the timers of one name while they have a handle.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::firing::RETRY_PAUSE;
use super::shared::SharedTimers;
use crate::store::Attachment;
use crate::sync::Arc;
use crate::time::{ClockWatch, WALL_CLOCK_SLEEP};
use crate::workers::{StopSignal, Stoppable, ThreadGroup};
use crate::{ErrorKind, Result};

/// Dropping it stops the thread after its current transaction.
pub(super) struct FiringThread {
    _thread: ThreadGroup<FiringContext>,
}

struct FiringContext {
    shared: Arc<SharedTimers>,
    signal: StopSignal,
    watch: ClockWatch,
}

impl FiringThread {
    pub(super) fn start(shared: &Arc<SharedTimers>) -> Result<FiringThread> {
        let (signal, watch) = Default::default();
        let context = Arc::new(FiringContext { shared: Arc::clone(shared), signal, watch });
        context.watch.start(&*shared.clock, &context, Stoppable::wake_all);
        let mut thread = ThreadGroup::new(&context, "dropping Timers");
        crate::sys::with_signals_blocked(|| thread.spawn("logstead-timers", FiringContext::run))?;
        Ok(FiringThread { _thread: thread })
    }
}

impl Attachment for FiringThread {}

impl FiringContext {
    /// The loop of the thread: fires the due timers, and sleeps until the next one is due or the timers change.
    fn run(&self) {
        let shared = &self.shared;
        // Nothing reports that the wall clock was set, so a sleep is never longer than this.
        let longest = self.watch.sleep_time(WALL_CLOCK_SLEEP);
        loop {
            // Read before firing, so that a change in between ends the wait at once.
            let seen = shared.changes();
            if self.is_stopping() {
                return;
            }
            // The clock and the keyring may be the user's code.
            let fire = AssertUnwindSafe(|| shared.fire_on_schedule(&|| self.is_stopping()));
            let next = catch_unwind(fire).unwrap_or_else(|_| {
                shared.state().last_error = Some(ErrorKind::Panicked { work: "fired timers" }.into());
                // The unwinding has ended a round, which counts as a change and would end the wait below at once. So
                // the pause is made here.
                shared.wait_for_change(
                    shared.changes(),
                    if self.is_stopping() { Duration::ZERO } else { RETRY_PAUSE },
                );
                Ok(Some(Duration::ZERO))
            });
            // An error is not handled here. `Timers::status` returns it.
            shared.wait_for_change(
                seen,
                next.unwrap_or(Some(RETRY_PAUSE)).map_or(longest, |next| next.min(longest)),
            );
        }
    }
}

impl Stoppable for FiringContext {
    fn signal(&self) -> &StopSignal {
        &self.signal
    }

    fn wake_all(&self) {
        self.shared.change(|_| ());
    }
}
