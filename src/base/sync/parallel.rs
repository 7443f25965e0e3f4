//! Calls a function for many items, on several threads.

use std::any::Any;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::spawn::try_spawn_in;
use super::{Condvar, Mutex, order};
use crate::base::error::{Error, Result};
use crate::base::time::{ClockFreeze, FrozenTime};

/// Calls `f` for every item, on up to `threads` threads including the caller's. Errors do not stop it; the
/// result is the error of the first item that failed.
pub(crate) fn in_parallel<T: Sync>(
    threads: usize,
    items: &[T],
    f: impl Fn(&T) -> Result<()> + Sync,
) -> Result<()> {
    for_each_index(threads, items.len(), &|index| f(&items[*index]))
}

/// The non-generic part of [`in_parallel`], which is compiled only once.
fn for_each_index(threads: usize, count: usize, f: &(dyn Fn(&usize) -> Result<()> + Sync)) -> Result<()> {
    let extra_threads = extra_threads(threads, count);
    let parallel_for = ParallelFor::new((0..count).collect(), f);
    std::thread::scope(|scope| {
        for _ in 0..extra_threads {
            // If a thread cannot be started, the running ones do its share.
            if !try_spawn_in(scope, "logstead-task", || parallel_for.run()) {
                break;
            }
        }
        parallel_for.finish()
    })
}

/// Returns how many threads are useful in addition to the caller's.
pub(super) fn extra_threads(threads: usize, items: usize) -> usize {
    if cfg!(logstead_shuttle) { 0 } else { threads.min(items).saturating_sub(1) }
}

/// The context that a helper thread inherits from the calling thread: its frozen clock and the ranks of its locks. The
/// caller may hold locks while it waits for the helper. So the helper must not call the user's clock, which may use the
/// store, nor wait for a lock that comes earlier in the order.
#[derive(Clone, Copy, Debug)]
struct Caller {
    freeze: Option<FrozenTime>,
    held: order::Ranks,
}

/// While this exists, the thread runs in the context of a [`Caller`].
struct ForCaller {
    _frozen: ClockFreeze,
    before: order::Ranks,
}

impl Caller {
    fn this_thread() -> Caller {
        Caller { freeze: ClockFreeze::frozen(), held: order::held() }
    }

    fn begin_work(self) -> ForCaller {
        let before = order::held();
        order::hold(self.held);
        ForCaller { _frozen: ClockFreeze::at(self.freeze), before }
    }
}

impl Drop for ForCaller {
    fn drop(&mut self) {
        order::hold(self.before);
    }
}

/// Calls a function for every item, on any number of threads. Errors do not stop it.
pub(crate) struct ParallelFor<T, F> {
    f: F,
    caller: Caller,
    state: Mutex<WorkList<T>>,
    done: Condvar,
}

struct WorkList<T> {
    items: VecDeque<T>,
    taken: usize,
    running: usize,
    failed: Option<(usize, Error)>,
    /// The first panic, which is passed on to the caller.
    panic: Option<Box<dyn Any + Send>>,
}

impl<T, F: Fn(&T) -> Result<()>> ParallelFor<T, F> {
    pub(crate) fn new(items: Vec<T>, f: F) -> ParallelFor<T, F> {
        let state = WorkList { items: items.into(), taken: 0, running: 0, failed: None, panic: None };
        ParallelFor { f, caller: Caller::this_thread(), state: Mutex::new(state), done: Condvar::new() }
    }

    /// Takes items and calls the function for them until none is left. Each participating thread calls this. Errors and
    /// panics are stored for [`ParallelFor::finish`].
    pub(crate) fn run(&self) {
        // Work with the frozen clock and the lock ranks of the thread that created this.
        let _for_caller = self.caller.begin_work();
        loop {
            // The items are numbered so that the error of the earliest one wins.
            let (item_number, item) = {
                let mut state = self.state.lock();
                let Some(item) = state.items.pop_front() else { return };
                state.taken += 1;
                state.running += 1;
                (state.taken, item)
            };
            let result = catch_unwind(AssertUnwindSafe(|| (self.f)(&item)));
            // The item is dropped before it counts as done: the caller may rely on that.
            drop(item);
            let mut state = self.state.lock();
            let is_before_failures =
                state.failed.as_ref().is_none_or(|(failed_number, _)| item_number < *failed_number);
            match result {
                Ok(Err(error)) if is_before_failures => state.failed = Some((item_number, error)),
                Ok(_) => {}
                Err(panic) => state.panic = state.panic.take().or(Some(panic)),
            }
            state.running -= 1;
            if state.running == 0 && state.items.is_empty() {
                self.done.notify_all();
            }
        }
    }

    /// Like [`ParallelFor::run`], but returns only when the calls of all threads have returned. If some failed,
    /// returns the error of the first such item. If one panicked, this panics too.
    pub(crate) fn finish(&self) -> Result<()> {
        self.run();
        let mut state = self.state.lock();
        while state.running > 0 {
            self.done.wait(&mut state);
        }
        if let Some(panic) = state.panic.take() {
            drop(state);
            resume_unwind(panic);
        }
        match state.failed.take() {
            Some((_, error)) => Err(error),
            None => Ok(()),
        }
    }
}
