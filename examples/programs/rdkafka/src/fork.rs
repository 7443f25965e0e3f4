//! Notices that this process is the child of a `fork()` whose parent had a store. It has copies of the stores and the
//! clients, but not their threads, so it must not use them.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::error::{Code, Result};

static STORES: AtomicUsize = AtomicUsize::new(0);
static HAS_INHERITED: AtomicBool = AtomicBool::new(false);

/// Counts a store while it exists.
pub(crate) struct Counted(());

impl Counted {
    pub(crate) fn new() -> Counted {
        STORES.fetch_add(1, Ordering::SeqCst);
        Counted(())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        STORES.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Called in the child of each `fork()`.
pub(crate) extern "C" fn note_child() {
    HAS_INHERITED.fetch_or(STORES.load(Ordering::SeqCst) > 0, Ordering::SeqCst);
}

/// Returns an error in such a child. It takes no lock.
pub(crate) fn check_process() -> Result<()> {
    let why = "the parent had a logstead store open when it forked this process, and only one process can use a store; use \
               threads, or fork before the first client is created";
    if HAS_INHERITED.load(Ordering::Relaxed) { Err(Code::_STATE.because(why)) } else { Ok(()) }
}
