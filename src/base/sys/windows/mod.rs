//! Windows. Paths go only to the standard library, which makes long ones work.
#![allow(unsafe_code)]

pub(crate) mod access;
pub(crate) mod fs;
pub(super) mod host;
pub(crate) mod lock;

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use windows_sys::Win32::System::SystemInformation::GetTickCount64;

pub(crate) use super::missing::{Notifier, Scatter, WipedPage};

/// Error codes. The first one of a list is the one that the simulated disk returns.
pub(crate) mod code {
    use windows_sys::Win32::Foundation as win;

    pub(crate) const NO_SPACE: i32 = win::ERROR_DISK_FULL as i32;
    pub(crate) const READ_ONLY: i32 = win::ERROR_WRITE_PROTECT as i32;
    pub(crate) const DEVICE_FAILED: &[i32] = &[
        win::ERROR_IO_DEVICE as i32,
        win::ERROR_CRC as i32,
        win::ERROR_READ_FAULT as i32,
        win::ERROR_DEVICE_HARDWARE_ERROR as i32,
    ];
    /// The file system has found an inconsistency in its own structures.
    pub(crate) const FILE_SYSTEM_CORRUPT: &[i32] =
        &[win::ERROR_FILE_CORRUPT as i32, win::ERROR_DISK_CORRUPT as i32];
    pub(crate) const TOO_MANY_FILES: &[i32] = &[win::ERROR_TOO_MANY_OPEN_FILES as i32];
    /// The file system cannot sync a directory.
    pub(crate) const NO_DIRECTORY_SYNC: &[i32] =
        &[win::ERROR_INVALID_FUNCTION as i32, win::ERROR_NOT_SUPPORTED as i32];
    /// Another handle or a map of the file prevents the call.
    pub(crate) const IN_USE: &[i32] = &[
        win::ERROR_SHARING_VIOLATION as i32,
        win::ERROR_LOCK_VIOLATION as i32,
        win::ERROR_USER_MAPPED_FILE as i32,
    ];
    /// A hard link is not possible here.
    pub(crate) const NO_LINK: &[i32] = &[
        win::ERROR_NOT_SAME_DEVICE as i32,
        win::ERROR_ACCESS_DENIED as i32,
        win::ERROR_TOO_MANY_LINKS as i32,
        win::ERROR_INVALID_FUNCTION as i32,
        win::ERROR_NOT_SUPPORTED as i32,
    ];
}

pub(crate) fn monotonic() -> Duration {
    // As on other systems, it does not begin at zero, which callers use for "long ago".
    static ORIGIN: LazyLock<(Instant, Duration)> = LazyLock::new(|| (Instant::now(), since_boot()));
    ORIGIN.1 + ORIGIN.0.elapsed()
}

/// Returns the time since the machine has started, including sleep.
pub(crate) fn since_boot() -> Duration {
    // SAFETY: the call has no arguments and cannot fail.
    Duration::from_millis(unsafe { GetTickCount64() })
}
