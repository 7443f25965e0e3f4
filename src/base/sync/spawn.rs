//! Starts threads. The closures are boxed, so that the code for starting a thread is compiled only once.
//!
//! Invariants:
//! - The library's own threads block the signals that are sent to the process, from their first instruction on.
//! - Under a memory limit, a thread that only adds speed is started only if [`has_memory_for_thread`] allows it.

use std::io;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle, Scope};

use super::atomic64::AtomicU64;
use crate::base::sys;

static THREADS: AtomicU64 = AtomicU64::new(0);

/// Counts a thread in [`THREADS`] until it ends or has failed to start.
struct Counted;

impl Drop for Counted {
    fn drop(&mut self) {
        THREADS.fetch_sub(1, Ordering::Relaxed);
    }
}

fn counted<'w>(work: Box<dyn FnOnce() + Send + 'w>) -> impl FnOnce() + Send + 'w {
    THREADS.fetch_add(1, Ordering::Relaxed);
    let counted = Counted;
    move || {
        let _counted = counted;
        work();
    }
}

pub(super) fn has_memory_for_thread() -> bool {
    THREADS.load(Ordering::Relaxed) < sys::threads_max()
}

pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    sys::with_signals_blocked(|| spawn_for_handler(name, work))
}

/// Starts a thread that runs the program's handlers. It has the signal mask of the caller, like any thread of the
/// program. A process that a handler starts inherits that mask, and must not ignore SIGTERM.
pub(crate) fn spawn_for_handler(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    Builder::new().name(name.to_owned()).spawn(counted(Box::new(work)))
}

/// Starts a thread that only adds speed. Returns false if the memory limit is too near, or the system refuses it.
pub(super) fn try_spawn_in<'s>(
    scope: &'s Scope<'s, '_>,
    name: &str,
    work: impl FnOnce() + Send + 's,
) -> bool {
    let start = || Builder::new().name(name.to_owned()).spawn_scoped(scope, counted(Box::new(work)));
    has_memory_for_thread() && sys::with_signals_blocked(start).is_ok()
}
