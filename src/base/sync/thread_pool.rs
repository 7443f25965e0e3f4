//! A pool of threads that are started on demand, and exit after they were not needed for ten seconds. They are kept
//! that long because starting a thread takes about as long as a sync. They exit because allocators keep memory for each
//! thread.
//!
//! Invariant: work is queued only while the pool has a thread, and no thread ends while work is queued.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};

use super::parallel::{ParallelFor, extra_threads};
use super::spawn::has_memory_for_thread;
use super::{Arc, Oneshot, Process};
use crate::base::error::{ErrorKind, Result};

pub(super) const IDLE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct ThreadPool {
    name: &'static str,
    sender: Sender<Arc<dyn Task>>,
    receiver: Receiver<Arc<dyn Task>>,
    /// A std mutex, because the threads outlive their store, and `parking_lot` must not be in use then: see
    /// [`Process`].
    threads: Arc<Mutex<Threads>>,
    /// How many functions of [`ThreadPool::call`] have not returned.
    calls: Arc<AtomicUsize>,
    process: Process,
    threads_max: usize,
    /// A thread ends after it was not needed for this long.
    idle: Duration,
}

#[derive(Debug, Default)]
struct Threads {
    count: usize,
    /// When a caller last needed all threads. An idle timeout per thread is not enough: the threads receive tasks in
    /// turn, so even a light load resets every timeout.
    all_needed_at: Option<Instant>,
}

impl Threads {
    /// Records that a caller has work for `wanted` threads. Returns true if the pool has fewer.
    fn ask_for(&mut self, wanted: usize) -> bool {
        if wanted >= self.count {
            self.all_needed_at = Some(Instant::now());
        }
        wanted > self.count
    }

    /// Returns true if the pool has several threads, and has not needed all of them for `idle`.
    fn have_spare(&self, idle: Duration) -> bool {
        self.count > 1 && self.all_needed_at.is_none_or(|at| at.elapsed() >= idle)
    }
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
        let threads = Arc::default();
        let calls = Arc::default();
        let process = Process::current();
        ThreadPool { name, sender, receiver, threads, calls, process, threads_max, idle: IDLE }
    }

    /// Calls `f` for every item, on this thread and on those of the pool, and returns when all calls have returned. If
    /// some fail, returns the error of the first such item.
    pub(crate) fn for_each<T: Send + 'static>(
        &self,
        items: Vec<T>,
        f: impl Fn(&T) -> Result<()> + Send + Sync + 'static,
    ) -> Result<()> {
        self.for_each_on(items.len(), items, f)
    }

    /// Like [`ThreadPool::for_each`], but on at most this many threads, including the caller's.
    pub(crate) fn for_each_on<T: Send + 'static>(
        &self,
        threads: usize,
        items: Vec<T>,
        f: impl Fn(&T) -> Result<()> + Send + Sync + 'static,
    ) -> Result<()> {
        let helpers = extra_threads(self.threads_max, threads);
        let parallel_for = Arc::new(ParallelFor::new(items, f));
        for _ in 0..helpers {
            self.send(Arc::clone(&parallel_for) as Arc<dyn Task>, helpers);
        }
        parallel_for.finish()
    }

    /// Returns the largest number of threads for one call, including the caller's.
    pub(crate) fn threads_max(&self) -> usize {
        self.threads_max
    }

    /// Queues `work` for a thread of the pool, without waiting for it. Returns `false` if no thread is available, so
    /// that the caller has to do the work itself.
    pub(crate) fn start(&self, work: Arc<dyn Task>) -> bool {
        extra_threads(self.threads_max, 2) > 0 && self.send(work, 1)
    }

    /// Returns true if work waits for a thread. A task that could go on forever ends then, and queues itself again.
    pub(crate) fn has_queued_work(&self) -> bool {
        !self.receiver.is_empty()
    }

    /// Runs a blocking function on a thread of the pool, and awaits its result. Once polled, it runs to its end even if
    /// the future is dropped. If no thread is available, the first poll calls it.
    pub(crate) async fn run_async<T: Send + 'static>(
        &self,
        function: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let task = Arc::new(Awaited { function: Mutex::new(Some(function)), result: Oneshot::default() });
        if !self.start(Arc::clone(&task) as Arc<dyn Task>) {
            Arc::clone(&task).run();
        }
        task.result.receive().await.ok_or_else(|| ErrorKind::Panicked { work: "committed for a task" }.into())
    }

    /// Calls `function` at once, on an idle thread or else on a new one. So a function that never returns delays no
    /// other. Returns an error if the system refuses the thread. A pool that is used for this must not be used for
    /// other work.
    pub(crate) fn call(&self, function: Box<dyn FnOnce() + Send>) -> io::Result<Call> {
        if !self.process.is_current() {
            // The child of a `fork()` does not have the threads.
            return ThreadPool::new(self.name, 0).call(function);
        }
        let mut threads = lock(&self.threads);
        // Each running call needs a thread of its own, and so does this one.
        if threads.ask_for(self.calls.load(Ordering::SeqCst) + 1) {
            self.add_thread(&mut threads.count)?;
        }
        self.calls.fetch_add(1, Ordering::SeqCst);
        // Nothing is sent on this channel. It disconnects when the task is dropped, which ends the wait of the `Call`.
        let (running, ended) = bounded(0);
        let calls = Arc::clone(&self.calls);
        self.queue(Arc::new(CallTask { function: Mutex::new(Some(function)), calls, _running: running }));
        Ok(Call(ended))
    }

    /// Queues `work`, after starting a thread if the pool has fewer than `wanted`. Returns `false`, without queuing, if
    /// the pool has no thread.
    fn send(&self, work: Arc<dyn Task>, wanted: usize) -> bool {
        let mut threads = lock(&self.threads);
        if threads.ask_for(wanted) && has_memory_for_thread() {
            // If this fails, the existing threads and the caller do the work.
            let _ = self.add_thread(&mut threads.count);
        }
        if threads.count > 0 {
            self.queue(work);
        }
        threads.count > 0
    }

    fn queue(&self, work: Arc<dyn Task>) {
        // This cannot fail, because `self` has a receiver.
        let _ = self.sender.send(work);
    }

    /// Starts a thread of the pool, and increments `count`, which the caller has locked.
    fn add_thread(&self, count: &mut usize) -> io::Result<()> {
        let receiver = self.receiver.clone();
        let threads = Arc::clone(&self.threads);
        let idle = self.idle;
        super::spawn(self.name, move || {
            loop {
                // This loop ends after the idle time, if the pool has spare threads, or when the pool and its sender
                // are dropped.
                while let Ok(work) = receiver.recv_timeout(idle) {
                    // After a panic the thread goes on, because more work may be queued.
                    drop(catch_unwind(AssertUnwindSafe(|| work.run())));
                    if lock(&threads).have_spare(idle) {
                        break;
                    }
                }
                // Work is queued under this lock, so none can be left without a thread.
                let mut threads = lock(&threads);
                if receiver.is_empty() {
                    threads.count -= 1;
                    return;
                }
            }
        })?;
        *count += 1;
        Ok(())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Awaited<F, T> {
    function: Mutex<Option<F>>,
    /// `None` after a panic.
    result: Oneshot<Option<T>>,
}

impl<F: FnOnce() -> T + Send, T: Send> Task for Awaited<F, T> {
    fn run(self: Arc<Self>) {
        let function = lock(&self.function).take();
        self.result.set(function.and_then(|function| catch_unwind(AssertUnwindSafe(function)).ok()));
    }
}

/// See [`ThreadPool::call`].
#[derive(Debug)]
pub(crate) struct Call(Receiver<()>);

impl Call {
    /// Waits until the function has returned or panicked, and was dropped. Returns false if the time is up first.
    pub(crate) fn ends_within(&self, time: Duration) -> bool {
        self.0.recv_timeout(time) != Err(RecvTimeoutError::Timeout)
    }
}

struct CallTask {
    function: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    calls: Arc<AtomicUsize>,
    /// Dropped after `calls` is decremented, so that the caller's next call finds this thread idle.
    _running: Sender<()>,
}

impl Task for CallTask {
    fn run(self: Arc<Self>) {
        let function = lock(&self.function).take();
        if let Some(function) = function {
            function();
        }
    }
}

impl Drop for CallTask {
    fn drop(&mut self) {
        self.calls.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::sync::Mutex;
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
    fn calls_share_a_thread_and_never_wait_for_one_that_hangs() {
        const HANG: Duration = Duration::from_secs(60);
        for idle in [Duration::ZERO, HANG] {
            let pool = ThreadPool { idle, ..ThreadPool::new("test", 0) };
            let (release, released) = unbounded();
            let hanging = pool.call(Box::new(move || released.recv().unwrap())).unwrap();
            for number in 0..500 {
                let call = pool.call(Box::new(move || assert_ne!(number, 7, "this call panics")));
                assert!(call.unwrap().ends_within(HANG) && lock(&pool.threads).count <= 2);
            }
            assert!(!hanging.ends_within(Duration::ZERO));
            release.send(()).unwrap();
            assert!(hanging.ends_within(HANG) && hanging.ends_within(Duration::ZERO));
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
            assert_eq!(lock(&extra_threads.threads).count, 3);
        }
    }

    #[test]
    fn a_little_work_does_not_keep_the_threads_of_a_large_call() {
        let pool = ThreadPool { idle: Duration::from_secs(3_600), ..ThreadPool::new("test", 16) };
        pool.for_each_on(3, vec![(); 20], |()| Ok(())).unwrap();
        assert_eq!(lock(&pool.threads).count, 2);
        pool.for_each(vec![(); 20], |()| Ok(())).unwrap();
        assert_eq!(lock(&pool.threads).count, 15);
        lock(&pool.threads).all_needed_at = None;
        let has_shrunk = (0..1_000_000).any(|_| {
            let (tell, told) = unbounded();
            assert!(pool.start(Arc::new(Signal(tell))));
            told.recv().unwrap();
            lock(&pool.threads).count <= 1
        });
        assert!(has_shrunk);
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
