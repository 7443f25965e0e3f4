//! System calls that a signal can interrupt.

use std::io;

use rustix::io::Errno;

/// Repeats a call that was interrupted by a signal.
pub(super) fn retry<R>(mut call: impl FnMut() -> rustix::io::Result<R>) -> io::Result<R> {
    loop {
        match call() {
            Err(Errno::INTR) => {}
            result => return result.map_err(io::Error::from),
        }
    }
}
