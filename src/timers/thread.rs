//! The thread that fires the timers of one name while they have a handle.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::firing::RETRY_PAUSE;
use super::shared::{CHECK_INTERVAL, SharedTimers};
use crate::store::Attachment;
use crate::sync::Arc;
use crate::workers::{StopSignal, Stoppable, ThreadGroup};
use crate::{ErrorKind, Result};

/// The longest sleep. The system's clock may be set, and the machine may be suspended, without waking the thread.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Dropping it stops the thread after its current transaction.
pub(super) struct FiringThread {
    _thread: ThreadGroup<Context>,
}

struct Context {
    shared: Arc<SharedTimers>,
    signal: StopSignal,
}

impl FiringThread {
    pub(super) fn start(shared: &Arc<SharedTimers>) -> Result<FiringThread> {
        let context = Arc::new(Context { shared: Arc::clone(shared), signal: StopSignal::default() });
        let mut thread = ThreadGroup::new(&context, "dropping Timers");
        thread.spawn("logstead-timers", Context::run)?;
        Ok(FiringThread { _thread: thread })
    }
}

impl Attachment for FiringThread {}

impl Context {
    fn run(&self) {
        let shared = &self.shared;
        let longest = if shared.store.has_system_clock() { SLEEP_MAX } else { CHECK_INTERVAL };
        loop {
            let seen = shared.changes();
            if self.is_stopping() {
                return;
            }
            // The clock and the keyring may be the user's code.
            let fire = AssertUnwindSafe(|| shared.fire_on_schedule(&|| self.is_stopping()));
            let next = catch_unwind(fire).unwrap_or_else(|_| {
                shared.state().last_error = Some(ErrorKind::Panicked { work: "fired timers" }.into());
                // The panic has ended a round, which counts as a change.
                shared.wait_for_change(
                    shared.changes(),
                    if self.is_stopping() { Duration::ZERO } else { RETRY_PAUSE },
                );
                Ok(Some(Duration::ZERO))
            });
            // `Timers::status` has the error.
            shared.wait_for_change(seen, next.ok().flatten().map_or(longest, |next| next.min(longest)));
        }
    }
}

impl Stoppable for Context {
    fn signal(&self) -> &StopSignal {
        &self.signal
    }

    fn wake_all(&self) {
        self.shared.change(|_| ());
    }
}
