//! Record locks, the kind of lock that a broker takes on its lock file.
//!
//! These belong to the open file. They conflict with the POSIX locks of other processes, but unlike those they are not
//! released when the process closes another descriptor of the file.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

// The kernel expects offsets of 64 bits. With 32 bits, Android and glibc before 2.28 pass the request on as it is.
#[cfg(not(any(target_os = "android", all(target_os = "linux", target_env = "gnu"))))]
use libc::flock as Request;
#[cfg(any(target_os = "android", all(target_os = "linux", target_env = "gnu")))]
use libc::flock64 as Request;

#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
use libc::F_GETLK as GET;
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
use libc::F_OFD_GETLK as GET;

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Exclusive,
    #[allow(dead_code, reason = "only Linux locks directories in this way")]
    Shared,
    Unlocked,
}

/// The first byte and the length. A length of 0 means up to the end of the file, even if it grows.
type Bytes = (u8, u8);

pub(super) const ALL: Bytes = (0, 0);

#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
pub(super) fn set(file: &File, kind: Kind, bytes: Bytes) -> io::Result<()> {
    call(file, libc::F_OFD_SETLK, &mut request(kind, bytes))
}

/// On the BSDs, `flock` is the record lock that belongs to the open file. It always covers all bytes.
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
pub(super) fn set(file: &File, kind: Kind, _bytes: Bytes) -> io::Result<()> {
    use rustix::fs::FlockOperation;
    let operation = match kind {
        Kind::Exclusive => FlockOperation::NonBlockingLockExclusive,
        Kind::Shared => FlockOperation::NonBlockingLockShared,
        Kind::Unlocked => FlockOperation::Unlock,
    };
    Ok(rustix::fs::flock(file, operation)?)
}

/// Returns true if another open file has a lock of any kind on this byte.
pub(super) fn is_locked(file: &File, byte: u8) -> io::Result<bool> {
    let mut answer = request(Kind::Exclusive, (byte, 1));
    call(file, GET, &mut answer)?;
    Ok(answer.l_type != libc::F_UNLCK as libc::c_short)
}

/// Builds the `flock` structure for a lock of this kind on these bytes.
fn request(kind: Kind, (start, len): Bytes) -> Request {
    // SAFETY: all fields are integers, for which zero is valid. Their number differs between systems.
    let mut request: Request = unsafe { std::mem::zeroed() };
    request.l_type = match kind {
        Kind::Exclusive => libc::F_WRLCK,
        Kind::Shared => libc::F_RDLCK,
        Kind::Unlocked => libc::F_UNLCK,
    } as libc::c_short;
    request.l_whence = libc::SEEK_SET as libc::c_short;
    request.l_start = start.into();
    request.l_len = len.into();
    request
}

fn call(file: &File, command: libc::c_int, request: &mut Request) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the commands for locks take a pointer to one request, which they only use
    // during the call.
    match unsafe { fcntl(file.as_raw_fd(), command, std::ptr::from_mut(request)) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// The `fcntl` of glibc expects offsets of 32 bits here since version 2.28, and of 64 bits before. So it is bypassed.
#[cfg(all(
    target_os = "linux",
    target_env = "gnu",
    target_pointer_width = "32",
    not(any(target_arch = "riscv32", target_arch = "x86_64"))
))]
unsafe fn fcntl(file: libc::c_int, command: libc::c_int, request: *mut Request) -> libc::c_long {
    // SAFETY: the caller passes what `fcntl` needs.
    unsafe { libc::syscall(libc::SYS_fcntl64, file, command, request) }
}

#[cfg(not(all(
    target_os = "linux",
    target_env = "gnu",
    target_pointer_width = "32",
    not(any(target_arch = "riscv32", target_arch = "x86_64"))
)))]
use libc::fcntl;

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_the_layout_of_the_kernel_and_locks_exactly_its_bytes() {
        assert_eq!(size_of_val(&request(Kind::Shared, ALL).l_start), 8);
        let file = tempfile::NamedTempFile::new().unwrap();
        let other = file.reopen().unwrap();
        set(file.as_file(), Kind::Exclusive, (1, 2)).unwrap();
        assert_eq!([0, 1, 2, 3].map(|byte| is_locked(&other, byte).unwrap()), [false, true, true, false]);
        assert!(set(&other, Kind::Shared, (2, 1)).is_err() && set(&other, Kind::Shared, (3, 1)).is_ok());
    }
}
