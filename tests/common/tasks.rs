//! The smallest executors for async tasks, so that tests and benchmarks need no runtime.
//!
//! They poll a future again only after it was woken. A test that polls in a loop, or after a pause, passes although a
//! real runtime would leave the task asleep for ever.

// Each program uses only a part of this module.
#![allow(dead_code)]

use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

/// Long enough for the slowest machine. Only a lost wake-up takes this long.
const HANG: Duration = Duration::from_secs(120);

/// Sends the number of its task when that is woken.
struct Ready(usize, mpsc::Sender<usize>);

impl Wake for Ready {
    fn wake(self: Arc<Self>) {
        // The task may be done already.
        let _ = self.1.send(self.0);
    }
}

/// Runs tasks on this thread and returns their results. A task is polled again only after it was woken.
pub(crate) fn run_all<F: Future>(tasks: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let (sender, ready) = mpsc::channel();
    let start = |(number, task)| {
        let waker = Waker::from(Arc::new(Ready(number, sender.clone())));
        waker.wake_by_ref();
        (Box::pin(task), waker, None)
    };
    let mut tasks: Vec<_> = tasks.into_iter().enumerate().map(start).collect();
    let mut left = tasks.len();
    while left > 0 {
        let number = ready.recv_timeout(HANG).expect("a task is never woken");
        if let (task, waker, output @ None) = &mut tasks[number]
            && let Poll::Ready(done) = task.as_mut().poll(&mut Context::from_waker(waker))
        {
            *output = Some(done);
            left -= 1;
        }
    }
    tasks.into_iter().filter_map(|(_, _, output)| output).collect()
}

pub(crate) fn block_on<F: Future>(task: F) -> F::Output {
    run_all([task]).remove(0)
}

/// A future that the test runs step by step.
///
/// Each poll gets a new waker, and only the last one counts. That is all a runtime promises, because a future may move
/// to another task.
pub(crate) struct Task<F> {
    future: Pin<Box<F>>,
    wakes: mpsc::Receiver<usize>,
    is_woken: bool,
}

impl<F: Future> Task<F> {
    /// Creates a task that has not been polled yet.
    pub(crate) fn new(future: F) -> Task<F> {
        Task { future: Box::pin(future), wakes: mpsc::channel().1, is_woken: true }
    }

    /// Polls a future once, and checks that it has to wait.
    #[track_caller]
    pub(crate) fn pending(future: F) -> Task<F> {
        let mut task = Task::new(future);
        assert!(task.step().is_none(), "the future does not have to wait");
        task
    }

    pub(crate) fn is_woken(&mut self) -> bool {
        self.is_woken |= self.wakes.try_recv().is_ok();
        self.is_woken
    }

    /// Polls the future once if it was woken, and returns its result if it is done.
    pub(crate) fn step(&mut self) -> Option<F::Output> {
        if !self.is_woken() {
            return None;
        }
        let (sender, wakes) = mpsc::channel();
        self.wakes = wakes;
        self.is_woken = false;
        let waker = Waker::from(Arc::new(Ready(0, sender)));
        match self.future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(done) => Some(done),
            Poll::Pending => None,
        }
    }

    /// Polls the future for as long as it is woken, and returns its result if it is done. It does not wait.
    pub(crate) fn run(&mut self) -> Option<F::Output> {
        while self.is_woken() {
            if let Some(done) = self.step() {
                return Some(done);
            }
        }
        None
    }

    /// Waits until another thread has woken the task.
    #[track_caller]
    pub(crate) fn wait_for_wake(&mut self) {
        if !self.is_woken() {
            self.wakes.recv_timeout(HANG).expect("a task is never woken");
            self.is_woken = true;
        }
    }

    /// Waits for the result.
    #[track_caller]
    pub(crate) fn finish(mut self) -> F::Output {
        loop {
            self.wait_for_wake();
            if let Some(done) = self.step() {
                return done;
            }
        }
    }
}

/// Polls a future once and drops it.
pub(crate) fn poll_and_drop<F: Future>(future: F) -> Option<F::Output> {
    Task::new(future).step()
}

/// Polls a future up to `polls` times, each time when it was woken, and drops it. This is what a time-out does.
pub(crate) fn drop_after<F: Future>(polls: u64, future: F) -> Option<F::Output> {
    let (mut future, mut left) = (std::pin::pin!(future), polls.checked_sub(1)?);
    block_on(std::future::poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Pending if left == 0 => Poll::Ready(None),
        polled => {
            left = left.saturating_sub(1);
            polled.map(Some)
        }
    }))
}
