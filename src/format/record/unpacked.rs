//! The limit on the memory that the records of one compressed batch may take when they are decompressed.
//!
//! The limit protects the memory of the process, so there is one for all of its stores: the largest that any of them
//! was opened with. It never decreases, so a batch that was written or read once can be read again.

// These are std's atomics, not those of `base::sync`: no protocol between threads depends on this number.
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::base::limits::UNPACKED_BYTES;

/// How far the limit was raised above the default.
static RAISED_BY: AtomicUsize = AtomicUsize::new(0);

/// The largest possible limit: positions in a decompressed batch are stored in 32 bits.
const LIMIT_MAX: usize = u32::MAX as usize;

/// Returns the current limit.
#[inline]
pub(crate) fn limit() -> usize {
    UNPACKED_BYTES + RAISED_BY.load(Ordering::Relaxed)
}

/// Raises the limit to `bytes` if it is lower.
pub(crate) fn raise_limit(bytes: usize) {
    RAISED_BY.fetch_max(bytes.min(LIMIT_MAX).saturating_sub(UNPACKED_BYTES), Ordering::Relaxed);
}
