//! Threads that help a caller: they sync several partitions at the same time, or append what a producer has collected
//! while it goes on. They are kept for a while, because starting a thread takes about as long as a sync.

use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};

use crate::error::Result;
use crate::sync::{self, Arc, AtomicUsize, Ordering, Round};

const IDLE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Helpers {
    calls: Sender<Arc<dyn Help>>,
    taken: Receiver<Arc<dyn Help>>,
    threads: Arc<AtomicUsize>,
    /// The largest number of threads for one call, including the caller's.
    threads_max: usize,
    /// A thread ends after it had nothing to do for this long.
    idle: Duration,
}

/// Work for a helper.
pub(crate) trait Help: Send + Sync {
    fn help(self: Arc<Self>);
}

impl<T: Send, F: Fn(&T) -> Result<()> + Send + Sync> Help for Round<T, F> {
    fn help(self: Arc<Self>) {
        Round::help(&self);
    }
}

impl Helpers {
    pub(crate) fn new(threads_max: usize) -> Helpers {
        let (calls, taken) = unbounded();
        Helpers { calls, taken, threads: Arc::default(), threads_max, idle: IDLE }
    }

    /// Calls `f` for every item, on this thread and the helpers, and returns when all calls have returned. If some
    /// fail, returns the error of the first such item.
    pub(crate) fn for_each<T: Send + 'static>(
        &self,
        items: Vec<T>,
        f: impl Fn(&T) -> Result<()> + Send + Sync + 'static,
    ) -> Result<()> {
        let helpers = sync::helpers(self.threads_max, items.len());
        let round = Arc::new(Round::new(items, f));
        for _ in 0..helpers {
            self.call(Arc::clone(&round) as Arc<dyn Help>, helpers);
        }
        round.finish()
    }

    /// Has a helper do `work` soon, while the caller goes on. Returns `false` if there are no helpers. Then the caller
    /// has to do the work itself.
    pub(crate) fn start(&self, work: Arc<dyn Help>) -> bool {
        if sync::helpers(self.threads_max, 2) == 0 {
            return false;
        }
        self.call(work, 1);
        // If the system could not start a thread, the work is still in the channel, and is removed from it here.
        self.threads.load(Ordering::SeqCst) > 0 || self.taken.try_recv().is_err()
    }

    /// Sends a call to the threads, and starts a thread if there are fewer than `wanted`. If that fails, the other
    /// threads do more.
    fn call(&self, call: Arc<dyn Help>, wanted: usize) {
        // This cannot fail, because `self` has a receiver. The call is sent before the threads are counted: a thread
        // that ends lowers the count first, and then checks the channel a last time.
        let _ = self.calls.send(call);
        let threads = &self.threads;
        let is_wanted = |threads| (threads < wanted).then_some(threads + 1);
        if threads.fetch_update(Ordering::SeqCst, Ordering::SeqCst, is_wanted).is_err() {
            return;
        }
        let (calls, counted, idle) = (self.taken.clone(), Counted(Arc::clone(threads)), self.idle);
        let body = move || {
            // Also ends when the store is closed, because the sender is dropped then.
            while let Ok(call) = calls.recv_timeout(idle) {
                call.help();
            }
            drop(counted);
            calls.try_iter().for_each(|call| call.help());
        };
        let _ = std::thread::Builder::new().name("logstead-flush".to_owned()).spawn(body);
    }

    /// Returns the largest number of threads for one call, including the caller's.
    pub(crate) fn threads_max(&self) -> usize {
        self.threads_max
    }
}

/// Counts a thread until it ends, or could not be started.
struct Counted(Arc<AtomicUsize>);

impl Drop for Counted {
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
        let helpers = Helpers::new(threads);
        let done: Arc<Mutex<Vec<usize>>> = Arc::default();
        let seen = Arc::clone(&done);
        let result = helpers.for_each((0..count).collect(), move |number| {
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

    struct Tell(Sender<()>);

    impl Help for Tell {
        fn help(self: Arc<Self>) {
            self.0.send(()).unwrap();
        }
    }

    #[test]
    fn work_is_done_even_if_the_last_thread_was_about_to_end() {
        let helpers = Helpers { idle: Duration::ZERO, ..Helpers::new(2) };
        for _ in 0..10_000 {
            let (tell, told) = unbounded();
            let is_taken = helpers.start(Arc::new(Tell(tell)));
            assert_eq!(told.recv_timeout(Duration::from_secs(60)).is_ok(), is_taken);
        }
    }

    #[test]
    fn work_is_taken_if_there_are_helpers() {
        for (threads, are_there) in [(0, false), (1, false), (2, true), (16, true)] {
            let (tell, told) = unbounded();
            assert_eq!(Helpers::new(threads).start(Arc::new(Tell(tell))), are_there);
            assert_eq!(told.recv().is_ok(), are_there);
        }
    }

    #[test]
    fn threads_work_at_the_same_time_and_are_kept_for_the_next_call() {
        let helpers = Helpers::new(4);
        for _ in 0..50 {
            let barrier = Arc::new(Barrier::new(4));
            helpers
                .for_each(vec![barrier; 4], |barrier| {
                    barrier.wait();
                    Ok(())
                })
                .unwrap();
            assert_eq!(helpers.threads.load(Ordering::Relaxed), 3);
        }
    }
}
