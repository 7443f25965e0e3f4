//! Reports the progress of a long call to the user's function.

use std::fmt;

use crate::base::sync::{Arc, AtomicU64, Ordering, callback};

/// The program's function, which gets the bytes that are done and those of the whole work.
#[derive(Clone, Default)]
pub(super) struct Progress(Option<Arc<dyn Fn(u64, u64) + Send + Sync>>);

impl fmt::Debug for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Some(..)" } else { "None" })
    }
}

impl Progress {
    pub(super) fn new(function: impl Fn(u64, u64) + Send + Sync + 'static) -> Progress {
        Progress(Some(Arc::new(function)))
    }

    pub(super) fn report(&self, done: u64, total: u64) {
        if let Some(function) = &self.0 {
            callback::run(|| function(done.min(total), total));
        }
    }

    pub(super) fn counter(&self, total: u64) -> Counter<'_> {
        Counter { progress: self, done: AtomicU64::new(0), total }
    }
}

/// Adds up the work of several threads.
pub(super) struct Counter<'p> {
    progress: &'p Progress,
    done: AtomicU64,
    total: u64,
}

impl Counter<'_> {
    pub(super) fn add(&self, bytes: u64) {
        self.progress.report(self.done.fetch_add(bytes, Ordering::Relaxed) + bytes, self.total);
    }
}
