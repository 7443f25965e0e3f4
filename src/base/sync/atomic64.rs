//! The atomics of 64 bits. On processors without them, such as ARMv5 and 32-bit MIPS, `portable-atomic` uses locks.

#[cfg(not(target_has_atomic = "64"))]
pub(crate) use portable_atomic::{AtomicI64, AtomicU64};
#[cfg(target_has_atomic = "64")]
#[cfg_attr(logstead_shuttle, allow(unused_imports, reason = "shuttle replaces all but the static ones"))]
pub(crate) use std::sync::atomic::{AtomicI64, AtomicU64};
