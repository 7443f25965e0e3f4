//! Handles the state that belongs to the whole process. Windows has no `setrlimit`, `mlockall` or signal masks.

use crate::base::sys::MemoryLimits;

/// A process can have millions of handles. Each takes memory of the kernel, so this is less.
pub(crate) fn open_files_max() -> Option<u64> {
    Some(16_384)
}

pub(in crate::base::sys) fn memory_limits() -> MemoryLimits {
    MemoryLimits { data: None, address_space: None }
}

pub(in crate::base::sys) fn locks_new_maps() -> bool {
    false
}

pub(crate) fn with_signals_blocked<R>(start: impl FnOnce() -> R) -> R {
    start()
}
