//! The delivery hook: a function of the user's that a producer calls for each batch.
//!
//! The thread that completed the batch calls it, with no lock held and in the order of the partition. The
//! hook may send records, but must not wait for deliveries, because it would wait for itself.
//!
//! Every batch has its own reference to the hook. So the producer can drop its reference when it closes, and
//! a hook that owns a clone of its producer does not keep the store open.

use std::fmt;

use crate::base::error::{Error, Result};
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering, callback};
use crate::topic::BatchReceipt;

type Function = dyn Fn(&Result<BatchReceipt>) + Send + Sync;

/// The hook of a batch, if there is one.
#[derive(Clone, Default)]
pub(super) struct Hook(Option<Arc<Function>>);

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Hook").field(&self.is_set()).finish()
    }
}

impl Hook {
    pub(super) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Calls the hook and drops it, so that each batch is reported once.
    pub(super) fn call(mut self, outcome: &Result<BatchReceipt>) {
        if let Some(function) = self.0.take() {
            callback::run(|| {
                function(outcome);
                drop(function);
            });
        }
    }
}

impl Drop for Hook {
    /// The hook may own the last handle of a store.
    fn drop(&mut self) {
        if let Some(function) = self.0.take() {
            callback::drop_user_value(function);
        }
    }
}

/// The hook that a producer's next batches will use.
#[derive(Debug, Default)]
pub(super) struct HookSlot {
    hook: Mutex<Hook>,
    is_set: AtomicBool,
}

impl HookSlot {
    pub(super) fn set(&self, function: impl Fn(&Result<BatchReceipt>) + Send + Sync + 'static) -> Result<()> {
        let mut hook = self.hook.lock();
        if hook.is_set() {
            let why = "the producer already has a delivery hook, which cannot be replaced";
            return Err(Error::invalid_config("delivery hook", "another", why));
        }
        hook.0 = Some(Arc::new(function));
        self.is_set.store(true, Ordering::Release);
        Ok(())
    }

    pub(super) fn get(&self) -> Hook {
        if self.is_set.load(Ordering::Acquire) { self.hook.lock().clone() } else { Hook::default() }
    }

    pub(super) fn forget(&self) {
        let hook = std::mem::take(&mut *self.hook.lock());
        // The lock has been released, because the values that the hook owns may use this producer when they
        // are dropped.
        drop(hook);
    }
}
