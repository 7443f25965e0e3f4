//! The turn with which an application and an `erasure` exclude each other.

use std::any::Any;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};

/// What one application shares with erasures.
#[derive(Default)]
pub(super) struct ErasureWatch {
    turn: Mutex<()>,
    has_erased: AtomicBool,
    /// Keeps the lists in which erasures find the application, because the store refers to them only weakly.
    pub(super) readers: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl ErasureWatch {
    /// Waits for a running erasure. No other one begins while the guard exists.
    pub(super) fn begin_run(&self) -> MutexGuard<'_, ()> {
        let turn = self.turn.lock();
        self.has_erased.store(false, Ordering::SeqCst);
        turn
    }

    /// Ends the current run, for an erasure. No other run begins while the guard exists.
    pub(super) fn end_run(&self) -> MutexGuard<'_, ()> {
        let turn = self.turn.lock();
        self.has_erased.store(true, Ordering::SeqCst);
        turn
    }

    /// Returns `None` if the run must end. It does not wait, because the erasure may be waiting for its databases.
    pub(super) fn begin_commit(&self) -> Option<MutexGuard<'_, ()>> {
        self.turn.try_lock().filter(|_| !self.has_erased())
    }

    /// Returns whether an erasure has overlapped this run.
    pub(super) fn has_erased(&self) -> bool {
        self.has_erased.load(Ordering::SeqCst)
    }
}
