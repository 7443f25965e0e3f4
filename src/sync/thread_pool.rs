//! A pool of threads that are started when there is work, and end when there was none for a while. They are kept
//! that long because starting a thread takes about as long as a sync.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};

use super::parallel::{ParallelFor, extra_threads};
use super::{Arc, AtomicUsize, Ordering};
use crate::error::Result;

pub(super) const IDLE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct ThreadPool {
    name: &'static str,
    sender: Sender<Arc<dyn Task>>,
    receiver: Receiver<Arc<dyn Task>>,
    threads: Arc<AtomicUsize>,
    threads_max: usize,
    /// A thread ends after it had nothing to do for this long.
    idle: Duration,
}

/// Work for a thread of a pool.
pub(crate) trait Task: Send + Sync {
    fn run(self: Arc<Self>);
}

impl<T: Send, F: Fn(&T) -> Result<()> + Send + Sync> Task for ParallelFor<T, F> {
    fn run(self: Arc<Self>) {
        ParallelFor::run(&self);
    }
}

impl ThreadPool {
    /// Creates a pool whose threads end by themselves when it is dropped.
    pub(crate) fn new(name: &'static str, threads_max: usize) -> ThreadPool {
        let (sender, receiver) = unbounded();
        ThreadPool { name, sender, receiver, threads: Arc::default(), threads_max, idle: IDLE }
    }

    /// Calls `f` for every item, on this thread and on those of the pool, and returns when all calls have returned. If
    /// some fail, returns the error of the first such item.
    pub(crate) fn for_each<T: Send + 'static>(
        &self,
        items: Vec<T>,
        f: impl Fn(&T) -> Result<()> + Send + Sync + 'static,
    ) -> Result<()> {
        let others = extra_threads(self.threads_max, items.len());
        let round = Arc::new(ParallelFor::new(items, f));
        for _ in 0..others {
            self.send(Arc::clone(&round) as Arc<dyn Task>, others);
        }
        round.finish()
    }

    /// Returns the largest number of threads for one call, including the caller's.
    pub(crate) fn threads_max(&self) -> usize {
        self.threads_max
    }

    /// Has another thread do `work` soon, while the caller goes on. Returns `false` if there is none. Then the caller
    /// has to do the work itself.
    pub(crate) fn start(&self, work: Arc<dyn Task>) -> bool {
        // If there is no thread and the system cannot start one, the work is taken back.
        extra_threads(self.threads_max, 2) > 0
            && (self.send(work, 1)
                || self.threads.load(Ordering::SeqCst) > 0
                || self.receiver.try_recv().is_err())
    }

    /// Returns `false` if a further thread was wanted and could not be started. The others do more then.
    fn send(&self, work: Arc<dyn Task>, wanted: usize) -> bool {
        // This cannot fail, because `self` has a receiver. The work is sent before the threads are counted: a thread
        // that ends lowers the count first, and then checks the channel a last time.
        let _ = self.sender.send(work);
        let is_wanted = |threads| (threads < wanted).then_some(threads + 1);
        if self.threads.fetch_update(Ordering::SeqCst, Ordering::SeqCst, is_wanted).is_err() {
            return true;
        }
        let (receiver, counted) = (self.receiver.clone(), ThreadCount(Arc::clone(&self.threads)));
        let idle = self.idle;
        let body = move || {
            // After a panic the thread goes on, because more work may be queued.
            let run = |work: Arc<dyn Task>| drop(catch_unwind(AssertUnwindSafe(|| work.run())));
            // Also ends when the pool is dropped, because the sender is dropped then.
            while let Ok(work) = receiver.recv_timeout(idle) {
                run(work);
            }
            drop(counted);
            receiver.try_iter().for_each(run);
        };
        super::spawn(self.name, body).is_ok()
    }
}

/// Counts a thread until it ends, or could not be started.
struct ThreadCount(Arc<AtomicUsize>);

impl Drop for ThreadCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use crate::sync::Mutex;
    use std::sync::Barrier;

    fn numbers(threads: usize, count: usize) -> (Vec<usize>, Result<()>) {
        let extra_threads = ThreadPool::new("test", threads);
        let done: Arc<Mutex<Vec<usize>>> = Arc::default();
        let seen = Arc::clone(&done);
        let result = extra_threads.for_each((0..count).collect(), move |number| {
            seen.lock().push(*number);
            match number % 7 {
                3 => Err(ErrorKind::InvalidConfig { name: "n", value: number.to_string(), why: "" }.into()),
                _ => Ok(()),
            }
        });
        let mut done = std::mem::take(&mut *done.lock());
        done.sort_unstable();
        (done, result)
    }

    #[test]
    fn every_item_is_done_once_and_the_first_error_is_returned() {
        for threads in [0, 1, 2, 16] {
            for count in [0, 1, 3, 4, 100] {
                let (done, result) = numbers(threads, count);
                assert_eq!(done, (0..count).collect::<Vec<_>>());
                match result {
                    Ok(()) => assert!(count <= 3),
                    Err(error) => assert!(error.to_string().contains('3') && count > 3, "{error}"),
                }
            }
        }
    }

    struct Signal(Sender<()>);

    impl Task for Signal {
        fn run(self: Arc<Self>) {
            self.0.send(()).unwrap();
        }
    }

    #[test]
    fn work_is_done_even_if_the_last_thread_was_about_to_end() {
        let extra_threads = ThreadPool { idle: Duration::ZERO, ..ThreadPool::new("test", 2) };
        for _ in 0..10_000 {
            let (tell, told) = unbounded();
            let is_taken = extra_threads.start(Arc::new(Signal(tell)));
            assert_eq!(told.recv_timeout(Duration::from_secs(60)).is_ok(), is_taken);
        }
    }

    #[test]
    fn work_is_taken_if_there_are_threads() {
        for (threads, are_there) in [(0, false), (1, false), (2, true), (16, true)] {
            let (tell, told) = unbounded();
            assert_eq!(ThreadPool::new("test", threads).start(Arc::new(Signal(tell))), are_there);
            assert_eq!(told.recv().is_ok(), are_there);
        }
    }

    #[test]
    fn threads_work_at_the_same_time_and_are_kept_for_the_next_call() {
        let extra_threads = ThreadPool::new("test", 4);
        for _ in 0..50 {
            let barrier = Arc::new(Barrier::new(4));
            extra_threads
                .for_each(vec![barrier; 4], |barrier| {
                    barrier.wait();
                    Ok(())
                })
                .unwrap();
            assert_eq!(extra_threads.threads.load(Ordering::Relaxed), 3);
        }
    }

    #[test]
    fn a_panic_on_any_thread_reaches_the_caller_after_all_items_are_done() {
        let pool = ThreadPool::new("test", 2);
        for bad in [0, 1] {
            let (barrier, done) = (Barrier::new(2), Arc::new(AtomicUsize::new(0)));
            let count = Arc::clone(&done);
            let each = move |number: &usize| {
                barrier.wait();
                assert_ne!(*number, bad, "this item panics");
                count.fetch_add(1, Ordering::SeqCst);
                Ok(())
            };
            assert!(catch_unwind(AssertUnwindSafe(|| pool.for_each(vec![0, 1], each))).is_err());
            assert_eq!(done.load(Ordering::SeqCst), 1);
        }
    }
}
