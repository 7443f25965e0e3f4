//! Keeps track of what a thread is doing, so that user code cannot make it wait for itself.
//!
//! - A thread that runs a user's function ([`run`]) may be leading a sync or draining a queue, and other threads may
//!   wait for that. So each blocking call first calls [`check_outside`], which returns `WouldWaitForItself` inside such
//!   a function.
//! - A thread that leads a sync, drains a queue or runs a user's function is [`Busy`]: closing a store would
//!   wait for it. The user's values that it drops ([`drop_user_value`]) may own the last handle of a store. The store
//!   is then closed when the thread is idle ([`when_idle`]).
//! - A thread that holds a lock under which no user code may run has a [`DelayedNotifications`]. It calls hooks and
//!   wakes readers when that guard is dropped.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::sync::{Arc, Mutex, thread_local};
use crate::base::time::ClockFreeze;

thread_local! {
    static IN_CALLBACK: Cell<bool> = const { Cell::new(false) };
    static BUSY: Cell<usize> = const { Cell::new(0) };
    /// Whether this is one of the threads that work for stores. A close waits for their tasks.
    static IS_STORE_THREAD: Cell<bool> = const { Cell::new(false) };
    static DEFERRED: RefCell<Vec<DeferredWork>> = const { RefCell::new(Vec::new()) };
    static DELAYED: RefCell<Option<Vec<Arc<dyn Listener>>>> = const { RefCell::new(None) };
}

type DeferredWork = Box<dyn FnOnce() + Send>;

/// A receiver of notifications that may run the user's code: a reader that waits, or the completions of a log.
pub(crate) trait Listener: fmt::Debug + Send + Sync {
    fn notify(self: Arc<Self>);
}

/// Notifies `listener` now or, if this thread has a [`DelayedNotifications`], when that is dropped.
pub(crate) fn notify(listener: Arc<dyn Listener>) {
    let mut pending = Some(listener);
    // This fails if the thread is exiting. It then has no `DelayedNotifications`.
    let _ = DELAYED
        .try_with(|delayed| delayed.borrow_mut().as_mut().map(|delayed| delayed.extend(pending.take())));
    if let Some(listener) = pending {
        listener.notify();
    }
}

/// A guard for threads that hold a lock. While it exists, the notifications of this thread are queued, and dropping it
/// sends them. It stores the queue of an enclosing guard.
#[derive(Debug)]
pub(crate) struct DelayedNotifications(Option<Vec<Arc<dyn Listener>>>);

impl DelayedNotifications {
    pub(crate) fn begin() -> DelayedNotifications {
        DelayedNotifications(replace_delayed(Some(Vec::new())))
    }
}

impl Drop for DelayedNotifications {
    fn drop(&mut self) {
        let listeners = replace_delayed(self.0.take());
        for listener in listeners.into_iter().flatten() {
            notify(listener);
        }
        run_deferred();
    }
}

fn replace_delayed(delayed: Option<Vec<Arc<dyn Listener>>>) -> Option<Vec<Arc<dyn Listener>>> {
    DELAYED.try_with(|before| before.replace(delayed)).ok().flatten()
}

/// Collects the notifications of several helper threads, so that the thread that started them sends them.
#[derive(Debug, Default)]
pub(crate) struct Notifications(Mutex<Vec<Arc<dyn Listener>>>);

impl Notifications {
    /// Calls `function`, and collects its notifications instead of sending them.
    pub(crate) fn hold<T>(&self, function: impl FnOnce() -> T) -> T {
        let delay = DelayedNotifications::begin();
        let result = function();
        let listeners = replace_delayed(None);
        drop(delay);
        self.0.lock().extend(listeners.into_iter().flatten());
        result
    }

    pub(crate) fn notify(&self) {
        let listeners = std::mem::take(&mut *self.0.lock());
        for listener in listeners {
            notify(listener);
        }
    }
}

/// Runs a user's callback, in which blocking calls return an error. A panic is caught, because other threads may wait
/// for this one.
pub(crate) fn run(function: impl FnOnce()) {
    let _busy = Busy::begin();
    let _in_callback = CallbackGuard::begin();
    let _unfrozen = ClockFreeze::at(None);
    let _ = catch_unwind(AssertUnwindSafe(function));
}

/// Calls a user's function for its result. If this thread is [`Busy`], blocking calls return an error in it.
pub(crate) fn ask<T>(function: impl FnOnce() -> T) -> T {
    let _in_callback = if may_wait() { None } else { Some(CallbackGuard::begin()) };
    function()
}

/// While it exists, blocking calls return an error on this thread.
struct CallbackGuard {
    before: bool,
}

impl CallbackGuard {
    fn begin() -> CallbackGuard {
        CallbackGuard { before: IN_CALLBACK.try_with(|inside| inside.replace(true)).unwrap_or(true) }
    }
}

impl Drop for CallbackGuard {
    fn drop(&mut self) {
        let _ = IN_CALLBACK.try_with(|inside| inside.set(self.before));
    }
}

/// Returns true if this thread is inside a user's callback that must not block. An exiting thread is not.
pub(crate) fn is_inside() -> bool {
    IN_CALLBACK.try_with(Cell::get).unwrap_or(false)
}

/// Returns an error if the blocking call named `call` is made from a user's callback that must not block.
pub(crate) fn check_outside(call: &'static str) -> Result<()> {
    if is_inside() { Err(ErrorKind::WouldWaitForItself { call }.into()) } else { Ok(()) }
}

/// Marks this thread as one that a close of a store would wait for, until it is dropped. Guards can nest.
#[derive(Debug)]
pub(crate) struct Busy(PhantomData<*const ()>);

impl Busy {
    pub(crate) fn begin() -> Busy {
        BUSY.with(|busy| busy.set(busy.get() + 1));
        Busy(PhantomData)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        // A thread that is ending has no thread-local storage any more.
        let _ = BUSY.try_with(|busy| busy.set(busy.get() - 1));
        run_deferred();
    }
}

/// Returns true if this thread may wait for other threads, which is when it is not [`Busy`].
pub(crate) fn may_wait() -> bool {
    BUSY.try_with(Cell::get).unwrap_or(0) == 0
}

/// Marks the current thread as one that works for stores. It stays [`Busy`] until it ends.
pub(crate) fn belong_to_store() {
    IS_STORE_THREAD.with(|owned| owned.set(true));
    BUSY.with(|busy| busy.set(busy.get() + 1));
}

/// Runs `work`, which waits for other threads, when this thread is idle: it is not marked as [`Busy`], and is not
/// delaying notifications because it holds a lock. An idle thread runs `work` now, and any other thread runs it as soon
/// as it becomes idle. A thread that works for stores is never idle, so it starts another thread for the work. If that
/// start fails, the work is not done.
pub(crate) fn when_idle(work: impl FnOnce() + Send + 'static) -> Result<()> {
    if IS_STORE_THREAD.try_with(Cell::get).unwrap_or(false) {
        let name = "logstead-close";
        return super::spawn(name, work)
            .map(drop)
            .map_err(|error| Error::io(name.as_ref(), op::START_THREAD, &error));
    }
    // `pending` is emptied if the work is deferred. If the thread is idle, or is exiting and has no list any more, the
    // work runs below.
    let mut pending: Option<DeferredWork> = Some(Box::new(work));
    if !is_idle() {
        let _ = DEFERRED.try_with(|deferred| deferred.borrow_mut().extend(pending.take()));
    }
    if let Some(work) = pending {
        work();
    }
    Ok(())
}

fn is_idle() -> bool {
    may_wait() && DELAYED.try_with(|delayed| delayed.borrow().is_none()).unwrap_or(true)
}

/// Runs the work that [`when_idle`] has deferred, if this thread is idle now.
fn run_deferred() {
    let next = || DEFERRED.try_with(|deferred| deferred.borrow_mut().pop()).ok().flatten();
    while is_idle()
        && let Some(work) = next()
    {
        work();
    }
}

/// Calls a user's function that usually returns at once, such as a task's waker. No lock may be held. Blocking calls
/// return an error in it only if this thread is [`Busy`].
pub(crate) fn call(function: impl FnOnce()) {
    if may_wait() { function() } else { run(function) }
}

/// Drops a user's value, which may own handles of this crate, even the last one of a store. No lock may be
/// held.
pub(crate) fn drop_user_value<T>(value: T) {
    call(|| drop(value));
}
