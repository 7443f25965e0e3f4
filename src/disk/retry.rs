//! Repeats calls that Windows refuses while another program, such as a virus scanner, has the file open.

use std::io::ErrorKind::PermissionDenied;
use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::sys;

/// The pauses begin with 1 ms and double, so this many take about a second.
pub(super) const PAUSES: u32 = 10;

/// Returns true if a call may have failed because another program has the file open, so that a retry can help. Windows
/// reports some of these cases as missing rights.
pub(super) fn may_be_in_use(error: &Error) -> bool {
    match error.kind() {
        ErrorKind::Io { kind: PermissionDenied, op, .. } => !matches!(*op, op::LIST | op::OPEN_DIRECTORY),
        _ => error.is_in_use() && !is_mapped(error),
    }
}

/// Returns true if a file could not be truncated because it is mapped. Maps last long, so waiting does not help.
pub(super) fn is_mapped(error: &Error) -> bool {
    error.is_in_use() && matches!(error.kind(), ErrorKind::Io { op: op::SET_LENGTH, .. })
}

/// Retries `call` while its file is in use, at most `pauses` times, with exponential backoff.
pub(super) fn while_in_use<R>(
    pauses: u32,
    pause: impl Fn(Duration),
    mut call: impl FnMut() -> Result<R>,
) -> Result<R> {
    for doublings in 0..pauses {
        match call() {
            Err(error) if may_be_in_use(&error) => pause(Duration::from_millis(1 << doublings)),
            result => return result,
        }
    }
    call()
}

/// Like [`while_in_use`], with real sleeps and only on Windows. The real disk uses it for handles that it opens
/// internally.
#[inline]
pub(super) fn patiently<R>(call: impl FnMut() -> Result<R>) -> Result<R> {
    while_in_use(if sys::HAS_WINDOWS_RULES { PAUSES } else { 0 }, std::thread::sleep, call)
}
