//! Starts threads. The closures are boxed, so that the code for starting a thread is compiled only once.
//!
//! All stores of a process share `logstead-timer` and the `logstead-worker` threads (`background`), which run the tasks
//! of `store/maintenance/threads.rs`. With `Maintenance::Manual` a store starts no thread. Otherwise it can have these:
//! - `logstead-io` threads append, sync and commit for a caller, so that maintenance cannot delay this work. Together
//!   with the caller they are at most `flush_threads`.
//! - `logstead-task` threads recover, create or index several parts at once, during one call. They have the same limit.
//! - `logstead-follow` watches the files of a read-only store, once a reader has waited or polls more than 32
//!   partitions.
//! - `logstead-log` calls the logger, while the store has messages.
//! - `logstead-close` closes a store whose last handle one of its own threads has dropped.
//!
//! The higher layers add these:
//! - A worker pool has `logstead-pool`, which polls and commits, and as many `logstead-pool-N` as its setting
//!   `threads`, which run the handler. A pool for jobs has two of the latter: one wakes receivers when a pause ends,
//!   and one stores dead letters. A process manager has `logstead-review` while it reviews deadlines.
//! - A stream application has up to `threads` named `logstead-stream-N`. The first reads and commits, and all run
//!   tasks.
//! - A writable store with timers has `logstead-timers`, which fires them.
//! - Each `SubjectKeys` uses its vault on a pool of `logstead-keys` threads, because the caller can hold locks of
//!   another store.
//! - An archiver has `logstead-rounds`, which makes the rounds, and `logstead-prune`, which asks for the daily full
//!   round, looks for lost objects, and deletes old history. A pool of `logstead-object` threads calls `Objects`, so
//!   that the archiver can stop waiting.
//! - An inbox has `logstead-inbox`, which claims and answers requests, and up to four `logstead-request` threads, which
//!   run compactions, retention and `send_back` for it.
//!
//! Threads sleep until an event or their next deadline, and a `ManualClock` wakes them through `ClockWatch`. If a
//! thread panics while it works for other threads, they repeat the work or get `ErrorKind::Panicked`.
//!
//! Invariants:
//! - The library's own threads block the signals that are sent to the process, from their first instruction on. Those
//!   of worker pools and stream applications do not.
//! - Under a memory limit, a thread that only adds speed is started only if [`has_memory_for_thread`] allows it.

use std::io;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle, Scope};

use super::atomic64::AtomicU64;
use crate::base::sys;

static THREADS: AtomicU64 = AtomicU64::new(0);

fn counted<'w>(work: Box<dyn FnOnce() + Send + 'w>) -> impl FnOnce() + Send + 'w {
    THREADS.fetch_add(1, Ordering::Relaxed);
    // The thread counts until it ends or has failed to start.
    let counted = scopeguard::guard((), |()| _ = THREADS.fetch_sub(1, Ordering::Relaxed));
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
