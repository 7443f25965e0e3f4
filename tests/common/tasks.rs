//! The smallest executor for async tasks, so that tests and benchmarks need no runtime.

// Each program uses only a part of this module.
#![allow(dead_code)]

use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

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
        let number = ready.recv_timeout(Duration::from_secs(120)).expect("a task is never woken");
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

/// Polls a future, and returns its result if it is done.
pub(crate) fn poll<F: Future>(future: Pin<&mut F>) -> Option<F::Output> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => Some(done),
        Poll::Pending => None,
    }
}

/// Polls a future once and drops it.
pub(crate) fn poll_and_drop<F: Future>(future: F) -> Option<F::Output> {
    poll(std::pin::pin!(future))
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
