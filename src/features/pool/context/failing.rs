//! Gives the histories of failing records the time, and reports the records that have failed for long.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::{Activity, PoolContext, PoolState};
use crate::features::handlers::Stoppable;
use crate::features::pool::task::Item;
use crate::{Error, ErrorKind};

const ADVICE: &str =
    "it has failed for ten minutes or more, and is given up if that goes on, so fix the cause";

impl PoolContext {
    /// Tells the histories the time. Call it before they are read or written. A panic in the clock stops the pool.
    pub(in crate::features::pool) fn read_clocks(&self) {
        if !self.config.is_service {
            return;
        }
        match catch_unwind(AssertUnwindSafe(|| (self.clock.monotonic(), self.clock.now_ms()))) {
            Ok((now, wall_ms)) => self.schedule(|schedule| schedule.histories.set_clocks(now, wall_ms)),
            Err(_) => self.fail(ErrorKind::Panicked { work: "read the clock" }.into()),
        }
    }

    /// Reports a record that has failed for long. All such records share one entry in the list of failures, which names
    /// the one that has failed last. So each further one is logged separately, if `is_new`.
    pub(in crate::features::pool) fn report_overdue(&self, item: &Item, why: String, is_new: bool) {
        let error = Error::with_advice(self.handler_failed(item, why), ADVICE);
        let mut state = self.state.lock();
        // The partition may have been lost meanwhile, and then nothing would end the entry.
        if !state.scheduler.schedule.histories.has_overdue() {
            return;
        }
        if state.lists_overdue && is_new {
            let group = self.group.id();
            self.failures
                .warn(format_args!("pool ({group}) has another failing record: {}", error.without_data()));
        }
        state.lists_overdue = true;
        self.report_to_store::<()>(Activity::Overdue, &Err(error));
    }

    /// Ends the entry of [`PoolContext::report_overdue`] if the pool has none of its records any more.
    pub(super) fn end_overdue(&self, state: &mut PoolState) {
        if state.lists_overdue && !state.scheduler.schedule.histories.has_overdue() {
            state.lists_overdue = false;
            self.report_to_store(Activity::Overdue, &Ok(()));
        }
    }
}
