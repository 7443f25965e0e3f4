//! The locks of the crate: those of parking_lot, or of shuttle, with a rank.

use std::ops::{Deref, DerefMut};
use std::time::Instant;

#[cfg(not(logstead_shuttle))]
use parking_lot as raw;

use super::order::{Held, LockOrder, Rank};
#[cfg(logstead_shuttle)]
use super::under_shuttle as raw;

/// A lock that one thread holds at a time.
#[derive(Debug)]
pub(crate) struct Mutex<T> {
    order: LockOrder,
    raw: raw::Mutex<T>,
}

impl<T: Default> Default for Mutex<T> {
    fn default() -> Self {
        Mutex::new(T::default())
    }
}

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Mutex::ranked(Rank::Other, value)
    }

    pub(crate) const fn ranked(rank: Rank, value: T) -> Self {
        Mutex { order: LockOrder::new(rank), raw: raw::Mutex::new(value) }
    }

    /// Like [`lock`](Self::lock), but exempt from the check of the lock order, both for this lock and for those that
    /// are taken while it is held. The caller must know why this cannot end in a deadlock.
    pub(crate) fn lock_unordered(&self) -> MutexGuard<'_, T> {
        MutexGuard { raw: self.raw.lock(), _held: Held::nothing(), order: self.order }
    }

    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.order.check();
        MutexGuard { raw: self.raw.lock(), _held: self.order.note(), order: self.order }
    }

    /// Like [`lock`](Self::lock), for a lock that many threads hold for microseconds each. The thread yields up to 100
    /// times before it sleeps, because waking it would take longer than the work under the lock.
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn lock_yielding(&self) -> MutexGuard<'_, T> {
        const YIELDS: usize = if cfg!(logstead_shuttle) { 0 } else { 100 };
        self.order.check();
        for _ in 0..YIELDS {
            match self.try_lock() {
                Some(guard) => return guard,
                None => std::thread::yield_now(),
            }
        }
        self.lock()
    }

    /// This never waits, so the order of locks is not checked here.
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        let raw = self.raw.try_lock()?;
        Some(MutexGuard { raw, _held: self.order.note(), order: self.order })
    }
}

pub(crate) struct MutexGuard<'l, T> {
    // This field is dropped first, so the lock is released before the thread counts as not holding it.
    raw: raw::MutexGuard<'l, T>,
    _held: Held,
    order: LockOrder,
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.raw
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        &mut self.raw
    }
}

/// A condition variable for a [`Mutex`]. The mutex must be the last lock that the waiting thread has taken.
#[derive(Debug, Default)]
pub(crate) struct Condvar(raw::Condvar);

impl Condvar {
    pub(crate) fn new() -> Self {
        Condvar::default()
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        guard.order.check_wait();
        self.0.wait(&mut guard.raw);
    }

    /// Waits until it is notified, or until the deadline if there is one. Returns false if the time was up.
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn wait_until<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        deadline: impl Into<Option<Instant>>,
    ) -> bool {
        let Some(deadline) = deadline.into() else {
            self.wait(guard);
            return true;
        };
        guard.order.check_wait();
        !self.0.wait_until(&mut guard.raw, deadline).timed_out()
    }

    pub(crate) fn notify_all(&self) {
        self.0.notify_all();
    }
}

/// A lock that any number of threads can hold for reading, or one thread for writing.
#[derive(Debug)]
pub(crate) struct RwLock<T> {
    order: LockOrder,
    raw: raw::RwLock<T>,
}

impl<T: Default> Default for RwLock<T> {
    fn default() -> Self {
        RwLock::new(T::default())
    }
}

impl<T> RwLock<T> {
    pub(crate) fn new(value: T) -> Self {
        RwLock::ranked(Rank::Other, value)
    }

    pub(crate) fn ranked(rank: Rank, value: T) -> Self {
        RwLock { order: LockOrder::new(rank), raw: raw::RwLock::new(value) }
    }

    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn read(&self) -> Guard<raw::RwLockReadGuard<'_, T>> {
        self.order.check();
        Guard { raw: self.raw.read(), _held: self.order.note() }
    }

    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn write(&self) -> Guard<raw::RwLockWriteGuard<'_, T>> {
        self.order.check();
        Guard { raw: self.raw.write(), _held: self.order.note() }
    }

    /// This never waits, so the order of locks is not checked here.
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn try_read(&self) -> Option<Guard<raw::RwLockReadGuard<'_, T>>> {
        Some(Guard { raw: self.raw.try_read()?, _held: self.order.note() })
    }

    /// This never waits, so the order of locks is not checked here.
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn try_write(&self) -> Option<Guard<raw::RwLockWriteGuard<'_, T>>> {
        Some(Guard { raw: self.raw.try_write()?, _held: self.order.note() })
    }
}

/// Keeps a [`RwLock`] locked.
pub(crate) struct Guard<G> {
    // This field is dropped first, so the lock is released before the thread counts as not holding it.
    raw: G,
    _held: Held,
}

impl<G: Deref> Deref for Guard<G> {
    type Target = G::Target;

    #[inline]
    fn deref(&self) -> &G::Target {
        &self.raw
    }
}

impl<G: DerefMut> DerefMut for Guard<G> {
    #[inline]
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.raw
    }
}
