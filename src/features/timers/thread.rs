//! The thread that fires the timers of one name while they have a handle.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::firing::RETRY_PAUSE;
use super::shared::SharedTimers;
use crate::base::sync::Arc;
use crate::base::time::{ClockWatch, WALL_CLOCK_SLEEP};
use crate::features::handlers::{StopSignal, Stoppable, ThreadGroup};
use crate::store::Attachment;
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
        crate::base::sys::with_signals_blocked(|| thread.spawn("logstead-timers", FiringContext::run))?;
        Ok(FiringThread { _thread: thread })
    }
}

impl Attachment for FiringThread {}

impl FiringContext {
    /// The loop of the thread: fires the due timers, and sleeps until the next one is due or the timers change.
    fn run(&self) {
        let shared = &self.shared;
        // Nothing reports that the wall clock was set, so a sleep is never longer than this.
        let sleep_max = self.watch.sleep_time(WALL_CLOCK_SLEEP);
        loop {
            // Read before firing, so that a change in between ends the wait at once.
            let changes_before = shared.changes();
            if self.is_stopping() {
                return;
            }
            // Catch panics, because firing calls the clock and the keyring, which may be the user's code.
            let fire = AssertUnwindSafe(|| shared.fire_on_schedule(&|| self.is_stopping()));
            let next_call = catch_unwind(fire).unwrap_or_else(|_| {
                shared.state().last_error = Some(ErrorKind::Panicked { work: "fired timers" }.into());
                // The unwinding has ended the current pass of firing, and that has incremented the count of changes.
                // So the wait at the end of the loop would return at once, and the pause is made here, with the new
                // count.
                let changes_now = shared.changes();
                let pause = if self.is_stopping() { Duration::ZERO } else { RETRY_PAUSE };
                shared.wait_for_change(changes_now, pause);
                Ok(Some(Duration::ZERO))
            });
            let sleep_time = match next_call {
                Ok(Some(due_in)) => due_in.min(sleep_max),
                Ok(None) => sleep_max,
                // `Timers::status` returns the error.
                Err(_) => RETRY_PAUSE.min(sleep_max),
            };
            shared.wait_for_change(changes_before, sleep_time);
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
