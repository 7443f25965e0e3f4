//! A thread for work that needs much memory for a short time.
//!
//! Allocators keep freed memory for the thread that had it. If each worker of a pool did such work now and then, the
//! process would grow until every arena of the allocator kept that much.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread::JoinHandle;

use crossbeam_channel::{Sender, bounded};
use parking_lot::Mutex;

use super::callback;

type Work = Box<dyn FnOnce() + Send>;

/// The thread begins with the first work, and ends when this is dropped.
#[derive(Debug)]
pub(crate) struct DedicatedThread {
    name: &'static str,
    /// Locked while the thread works.
    thread: Mutex<Option<(Sender<Work>, JoinHandle<()>)>>,
}

impl DedicatedThread {
    pub(super) fn new(name: &'static str) -> Self {
        DedicatedThread { name, thread: Mutex::new(None) }
    }

    /// Returns when `work` is done, and passes its panic on. If the thread is busy or cannot be started, the calling
    /// thread does the work.
    pub(crate) fn run(&self, work: Work) {
        let Some(mut thread) = self.thread.try_lock() else { return work() };
        *thread = thread.take().or_else(|| self.start());
        let Some((sender, _)) = &*thread else { return work() };
        let (tell, told) = bounded(1);
        // Both receivers exist until after these sends.
        let _ = sender.send(Box::new(move || drop(tell.send(catch_unwind(AssertUnwindSafe(work))))));
        if let Ok(Err(panic)) = told.recv() {
            resume_unwind(panic);
        }
    }

    fn start(&self) -> Option<(Sender<Work>, JoinHandle<()>)> {
        let (sender, receiver) = bounded::<Work>(1);
        let thread = super::spawn(self.name, move || {
            callback::belong_to_store();
            receiver.iter().for_each(|work| work());
        });
        Some((sender, thread.ok()?))
    }
}

impl Drop for DedicatedThread {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.thread.get_mut().take() {
            drop(sender);
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{ThreadId, current};

    use super::*;

    fn runs_on(thread: &DedicatedThread) -> ThreadId {
        let (tell, told) = bounded(1);
        thread.run(Box::new(move || tell.send(current().id()).unwrap()));
        told.try_recv().unwrap()
    }

    #[test]
    fn the_same_thread_does_all_work_unless_it_is_busy() {
        let thread = DedicatedThread::new("test");
        let first = runs_on(&thread);
        assert_ne!(first, current().id());
        assert!(
            catch_unwind(AssertUnwindSafe(|| thread.run(Box::new(|| panic!("part of the test"))))).is_err()
        );
        let (step, steps) = bounded(0);
        std::thread::scope(|scope| {
            scope.spawn(|| thread.run(Box::new(move || steps.iter().for_each(drop))));
            step.send(()).unwrap();
            assert_eq!(runs_on(&thread), current().id());
            drop(step);
        });
        assert_eq!(runs_on(&thread), first);
    }
}
