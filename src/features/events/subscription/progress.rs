//! How far a subscription has got, for other threads.

use std::time::{Duration, Instant};

#[cfg(doc)]
use super::Subscription;
use crate::base::sync::{Arc, Condvar, Mutex, Process};
use crate::{ErrorKind, Offset, Result};

/// Reports how far a [`Subscription`] has handled its events. Cheap to clone, and usable from any thread.
///
/// ```
/// use std::time::Duration;
/// use logstead::Store;
/// use logstead::events::{Event, Events, Query};
///
/// let events = Events::open(&Store::in_memory()?, "shop")?;
/// let mut view = events.subscribe("orders", Query::all())?;
/// let seen = view.progress();
/// let stop = view.waker();
/// let thread = std::thread::spawn(move || view.by_ref().map(Result::unwrap).count());
///
/// // A request that must find its own order in the view.
/// let placed = events.append("order-1", 0, [Event::new("placed", "2 apples")])?;
/// assert!(seen.wait_for(placed.end - 1, Duration::from_secs(10))?);
/// stop.wake();
/// assert_eq!(thread.join().unwrap(), 1);
/// # Ok::<(), logstead::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<ProgressInner>);

#[derive(Debug, Default)]
struct ProgressInner {
    state: Mutex<ProgressState>,
    moved: Condvar,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProgressState {
    /// Everything before this position is handled.
    pub(super) handled: Offset,
    has_ended: bool,
}

impl Progress {
    /// Returns the position up to which all events are handled, or `None` if there is none.
    pub fn position(&self) -> Option<Offset> {
        self.0.state.lock().handled.checked_sub(1).filter(|position| *position >= 0)
    }

    /// Waits until the subscription has handled all matching events up to this position. Returns `false` if that takes
    /// longer than `timeout`.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Closed`] if the subscription was dropped before.
    pub fn wait_for(&self, position: Offset, timeout: Duration) -> Result<bool> {
        let deadline = Instant::now().checked_add(timeout);
        let mut state = self.0.state.lock();
        while state.handled <= position {
            if state.has_ended {
                return Err(ErrorKind::Closed.into());
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(false);
            }
            self.0.moved.wait_until(&mut state, deadline);
        }
        Ok(true)
    }

    pub(super) fn advance_to(&self, handled: Offset) {
        let mut state = self.0.state.lock();
        if handled > state.handled {
            state.handled = handled;
            self.0.moved.notify_all();
        }
    }

    pub(super) fn move_back_to(&self, end: Offset) {
        let mut state = self.0.state.lock();
        state.handled = state.handled.min(end);
    }
}

/// Wakes the waiters of a [`Progress`] when its subscription is dropped, even if storing the position panics.
pub(super) struct ProgressGuard(pub(super) Progress, pub(super) Process);

impl Drop for ProgressGuard {
    fn drop(&mut self) {
        let ProgressGuard(Progress(inner), process) = self;
        if process.is_current() {
            inner.state.lock().has_ended = true;
            inner.moved.notify_all();
        }
    }
}
