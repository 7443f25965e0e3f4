//! Threads that start, stop and end together.
//!
//! Invariants:
//! - When one thread ends for any reason, a panic included, all others are signalled to stop. So none of them waits for
//!   a thread that has ended.
//! - The first error is the result of the group.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use crate::base::error::op;
use crate::base::sync::Process;
use crate::{Error, ErrorKind, Result};

thread_local! {
    /// The address of the [`StopSignal`] of the group to which this thread belongs.
    static GROUP: Cell<usize> = const { Cell::new(0) };
}

/// Whether the threads of a group are to stop, and the first error.
#[derive(Default)]
pub(crate) struct StopSignal {
    stopping: AtomicBool,
    error: Arc<OnceLock<Error>>,
}

impl StopSignal {
    /// Like [`Stoppable::fail`], for a caller that wakes the threads itself.
    pub(crate) fn set_error(&self, error: Error) {
        let _ = self.error.set(error);
        self.stopping.store(true, Ordering::Release);
    }

    /// Returns the first error, if there was one.
    pub(crate) fn result(&self) -> Result<()> {
        match self.error.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Returns the shared cell for the first error, which outlives the threads.
    pub(crate) fn error(&self) -> Arc<OnceLock<Error>> {
        Arc::clone(&self.error)
    }

    /// Returns `true` if the calling thread belongs to the group.
    pub(crate) fn is_own_thread(&self) -> bool {
        GROUP.get() == std::ptr::from_ref(self).addr()
    }

    /// Makes the calling thread a member of the group. [`ThreadGroup::spawn`] does this for its threads.
    pub(crate) fn enter(&self) {
        GROUP.set(std::ptr::from_ref(self).addr());
    }
}

/// The data that the threads of a group share.
pub(crate) trait Stoppable: Send + Sync + 'static {
    fn signal(&self) -> &StopSignal;

    /// Wakes all waiting threads, so that they check the signal.
    fn wake_all(&self);

    /// Signals the threads to stop, without waiting for them.
    fn stop(&self) {
        self.signal().stopping.store(true, Ordering::Release);
        self.wake_all();
    }

    /// Stops the threads with `error`, unless there was an error before.
    fn fail(&self, error: Error) {
        self.signal().set_error(error);
        self.wake_all();
    }

    fn is_stopping(&self) -> bool {
        self.signal().stopping.load(Ordering::Acquire)
    }
}

/// Owns threads that share a context. Dropping it stops them and waits for them.
pub(crate) struct ThreadGroup<C: Stoppable> {
    context: Arc<C>,
    threads: Vec<JoinHandle<()>>,
    /// The name of the public method that joins the threads, for error messages.
    join_call: &'static str,
    /// The process that has the threads. The child of a `fork()` has only their handles.
    process: Process,
}

impl<C: Stoppable> ThreadGroup<C> {
    pub(crate) fn new(context: &Arc<C>, join_call: &'static str) -> Self {
        ThreadGroup {
            context: Arc::clone(context),
            threads: Vec::new(),
            join_call,
            process: Process::current(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.threads.is_empty()
    }

    /// Starts a thread with the signal mask of the caller.
    pub(crate) fn spawn(&mut self, name: &str, work: impl FnOnce(&C) + Send + 'static) -> Result<()> {
        self.spawn_with(name, true, work)
    }

    /// The other threads go on after the end of this one unless it `is_vital`.
    pub(crate) fn spawn_with(
        &mut self,
        name: &str,
        is_vital: bool,
        work: impl FnOnce(&C) + Send + 'static,
    ) -> Result<()> {
        let context = Arc::clone(&self.context);
        let spawned = crate::base::sync::spawn_for_handler(name, move || {
            context.signal().enter();
            // When this thread ends, even by a panic, the others are signalled to stop.
            let _stop = scopeguard::guard((), |()| {
                if (is_vital || std::thread::panicking()) && !context.is_stopping() {
                    context.stop();
                }
            });
            work(&context);
        });
        self.threads.push(spawned.map_err(|error| Error::io(name.as_ref(), op::START_THREAD, &error))?);
        Ok(())
    }

    /// Waits until all threads have ended, and returns the first error. If one of them has panicked, the panic is
    /// resumed here. A thread of the group gets an error instead of waiting for itself.
    pub(crate) fn join(&mut self) -> Result<()> {
        self.check_process()?;
        // The handles are taken first, so a thread of the group detaches them, and the later drop has nothing to join.
        let threads = std::mem::take(&mut self.threads);
        if self.context.signal().is_own_thread() {
            return Err(ErrorKind::WouldWaitForItself { call: self.join_call }.into());
        }
        let mut last_panic = None;
        for thread in threads {
            if let Err(panic) = thread.join() {
                last_panic = Some(panic);
            }
        }
        match last_panic {
            // A second panic during unwinding would abort the process.
            Some(panic) if !std::thread::panicking() => std::panic::resume_unwind(panic),
            _ => self.context.signal().result(),
        }
    }

    pub(crate) fn stop_and_join(&mut self) -> Result<()> {
        self.check_process()?;
        self.context.stop();
        self.join()
    }

    /// Returns an error in a forked process, and leaks the handles there: it must neither join nor detach the threads,
    /// nor take their locks.
    pub(crate) fn check_process(&mut self) -> Result<()> {
        if self.process.is_current() {
            return Ok(());
        }
        for thread in self.threads.drain(..) {
            std::mem::forget(thread);
        }
        Err(self.process.refusal())
    }
}

impl<C: Stoppable> Drop for ThreadGroup<C> {
    fn drop(&mut self) {
        // A drop cannot return an error.
        let _ = self.stop_and_join();
    }
}
