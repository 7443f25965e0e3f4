//! Keeps track of what a thread is doing, so that user code cannot make it wait for itself.
//!
//! - A thread that runs a user's function ([`run`]) may be leading a sync or draining a queue, and others may
//!   wait for that. So each call that waits first calls [`check_outside`], which returns an error there.
//! - A thread that leads a sync, drains a queue or runs a user's function is [`Busy`]: closing a store would
//!   wait for it. The user's values that it drops ([`drop_user_value`]) may own the last handle of a store. The store
//!   is then closed when the thread is idle ([`when_idle`]).
//! - A thread that holds a lock under which no user code may run has a [`DelayedNotifications`]. It calls hooks and
//!   wakes readers when the hold ends.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::error::{Error, ErrorKind, Result};
use crate::sync::{Arc, Mutex, thread_local};
use crate::time::ClockFreeze;

thread_local! {
    static INSIDE: Cell<bool> = const { Cell::new(false) };
    static BUSY: Cell<usize> = const { Cell::new(0) };
    /// Whether this thread works for stores, which wait for its tasks when closing.
    static OWNED: Cell<bool> = const { Cell::new(false) };
    static DEFERRED: RefCell<Vec<DeferredWork>> = const { RefCell::new(Vec::new()) };
    static HELD: RefCell<Option<Vec<Arc<dyn Listener>>>> = const { RefCell::new(None) };
}

type DeferredWork = Box<dyn FnOnce() + Send>;

/// Something that is notified and then may run the user's code: a reader that waits, or the completions of a log.
pub(crate) trait Listener: fmt::Debug + Send + Sync {
    fn notify(&self);
}

/// Notifies now or, if this thread has a [`DelayedNotifications`], when that ends.
pub(crate) fn notify(listener: Arc<dyn Listener>) {
    let mut now = Some(listener);
    // This fails if the thread is ending. Then it has no hold.
    let _ = HELD.try_with(|held| held.borrow_mut().as_mut().map(|held| held.extend(now.take())));
    if let Some(listener) = now {
        listener.notify();
    }
}

/// While it exists, this thread notifies nobody. Dropping it sends the notifications. For threads that hold a
/// lock.
#[derive(Debug)]
pub(crate) struct DelayedNotifications(Option<Vec<Arc<dyn Listener>>>);

impl DelayedNotifications {
    pub(crate) fn begin() -> DelayedNotifications {
        DelayedNotifications(replace_held(Some(Vec::new())))
    }
}

impl Drop for DelayedNotifications {
    fn drop(&mut self) {
        let listeners = replace_held(self.0.take());
        for listener in listeners.into_iter().flatten() {
            notify(listener);
        }
        do_deferred();
    }
}

fn replace_held(held: Option<Vec<Arc<dyn Listener>>>) -> Option<Vec<Arc<dyn Listener>>> {
    HELD.try_with(|before| before.replace(held)).ok().flatten()
}

/// Collects the notifications of several threads, for the one that started them.
#[derive(Debug, Default)]
pub(crate) struct Notifications(Mutex<Vec<Arc<dyn Listener>>>);

impl Notifications {
    /// Calls the function, and keeps its notifications.
    pub(crate) fn hold<T>(&self, function: impl FnOnce() -> T) -> T {
        let hold = DelayedNotifications::begin();
        let answer = function();
        let listener = replace_held(None);
        drop(hold);
        self.0.lock().extend(listener.into_iter().flatten());
        answer
    }

    pub(crate) fn notify(&self) {
        let listeners = std::mem::take(&mut *self.0.lock());
        for listener in listeners {
            notify(listener);
        }
    }
}

/// Runs a user's function, in which calls that wait return an error. A panic is caught, because other threads
/// may wait for this one.
pub(crate) fn run(function: impl FnOnce()) {
    let _busy = Busy::begin();
    let _inside = Inside::begin();
    let _goes_on = ClockFreeze::at(None);
    let _ = catch_unwind(AssertUnwindSafe(function));
}

/// Calls a user's function for its result. If this thread is [`Busy`], calls that wait return an error in it.
pub(crate) fn ask<T>(function: impl FnOnce() -> T) -> T {
    let _inside = if may_wait() { None } else { Some(Inside::begin()) };
    function()
}

/// While it exists, calls that wait return an error on this thread.
struct Inside {
    before: bool,
}

impl Inside {
    fn begin() -> Inside {
        Inside { before: INSIDE.try_with(|inside| inside.replace(true)).unwrap_or(true) }
    }
}

impl Drop for Inside {
    fn drop(&mut self) {
        let _ = INSIDE.try_with(|inside| inside.set(self.before));
    }
}

/// Returns true if this thread runs a user's function. A thread that is ending runs none.
pub(crate) fn is_inside() -> bool {
    INSIDE.try_with(Cell::get).unwrap_or(false)
}

/// Returns an error if a call that waits is made from a user's function that must not wait.
pub(crate) fn check_outside(call: &'static str) -> Result<()> {
    if is_inside() { Err(ErrorKind::WouldWaitForItself { call }.into()) } else { Ok(()) }
}

/// While it exists, closing a store would wait for this thread.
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
        do_deferred();
    }
}

/// Returns true if this thread may wait for others: it is not [`Busy`].
pub(crate) fn may_wait() -> bool {
    BUSY.try_with(Cell::get).unwrap_or(0) == 0
}

/// Marks a thread that works for stores. It is busy until it ends.
pub(crate) fn belong_to_store() {
    OWNED.with(|owned| owned.set(true));
    BUSY.with(|busy| busy.set(busy.get() + 1));
}

/// Runs work that waits for other threads: now, or when this thread is idle and holds no lock. A thread that
/// works for stores starts another thread for it; if that fails, the work is not done.
pub(crate) fn when_idle(work: impl FnOnce() + Send + 'static) -> Result<()> {
    if OWNED.try_with(Cell::get).unwrap_or(false) {
        let name = "logstead-close";
        return super::spawn(name, work)
            .map(drop)
            .map_err(|error| Error::io(name.as_ref(), "start thread", &error));
    }
    let mut now: Option<DeferredWork> = Some(Box::new(work));
    if !is_idle() {
        let _ = DEFERRED.try_with(|deferred| deferred.borrow_mut().extend(now.take()));
    }
    if let Some(work) = now {
        work();
    }
    Ok(())
}

fn is_idle() -> bool {
    may_wait() && HELD.try_with(|held| held.borrow().is_none()).unwrap_or(true)
}

fn do_deferred() {
    let next = || DEFERRED.try_with(|deferred| deferred.borrow_mut().pop()).ok().flatten();
    while is_idle()
        && let Some(work) = next()
    {
        work();
    }
}

/// Calls a user's function that usually returns at once, such as a task's waker. No lock may be held. Calls
/// that wait return an error in it only if this thread is [`Busy`].
pub(crate) fn call(function: impl FnOnce()) {
    if may_wait() { function() } else { run(function) }
}

/// Drops a user's value, which may own handles of this crate, even the last one of a store. No lock may be
/// held.
pub(crate) fn drop_user_value<T>(value: T) {
    call(|| drop(value));
}
