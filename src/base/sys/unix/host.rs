//! Handles the state that belongs to the whole process: resource limits, the standard descriptors, and signals.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::Ordering;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use crate::base::sync::atomic64::AtomicU64;
use crate::base::sys::{MemoryLimits, uninterrupted};

/// Returns how many files the process may have open, if there is a limit.
pub(crate) fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

pub(in crate::base::sys) fn memory_limits() -> MemoryLimits {
    let data = getrlimit(Resource::Data).current;
    let address_space = getrlimit(Resource::As).current;
    MemoryLimits { data, address_space }
}

/// Returns true if new maps are locked in memory, because the program has called `mlockall`.
pub(in crate::base::sys) fn locks_new_maps() -> bool {
    // This fails if the process may lock nothing more.
    let Ok(mut page) = memmap2::MmapMut::map_anon(1) else { return true };
    let flags = rustix::mm::MsyncFlags::ASYNC | rustix::mm::MsyncFlags::INVALIDATE;
    // `msync` with `MS_INVALIDATE` fails with `EBUSY` for locked pages.
    // SAFETY: the range is the map that was created above, whose content is never used.
    unsafe { rustix::mm::msync(page.as_mut_ptr().cast(), page.len(), flags) == Err(Errno::BUSY) }
}

/// `RLIMIT_FSIZE` when a file was last opened for writing. Asking before each write would slow appends down.
static FILE_BYTES_MAX: AtomicU64 = AtomicU64::new(0);

#[cold]
pub(super) fn read_file_size_limit() -> u64 {
    let max = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX);
    FILE_BYTES_MAX.store(max, Ordering::Relaxed);
    max
}

/// Returns an error if `RLIMIT_FSIZE` forbids a write up to `end`. The system would kill the process with SIGXFSZ.
#[inline]
pub(super) fn check_file_size(end: u64) -> io::Result<()> {
    if end > FILE_BYTES_MAX.load(Ordering::Relaxed) && end > read_file_size_limit() {
        return Err(Errno::FBIG.into());
    }
    Ok(())
}

/// The first descriptor after standard input, output and error.
const FIRST_OWN: i32 = 3;

/// Opens `/dev/null` for each standard stream that is closed. Without that, the next file would get the stream's
/// descriptor, and what the program prints would overwrite that file. Moving the descriptor afterwards is too late for
/// other threads.
pub(super) fn fill_standard_descriptors() {
    // On Linux, one `poll` that reports nothing shows that all three are open.
    let mut standard_streams = [0, 1, 2].map(|fd| libc::pollfd { fd, events: 0, revents: 0 });
    // SAFETY: the pointer and the count are those of `standard_streams`. The call reports closed descriptors, and does
    // not wait.
    if cfg!(target_os = "linux") && unsafe { libc::poll(standard_streams.as_mut_ptr(), 3, 0) } == 0 {
        return;
    }
    // SAFETY: the call only reads the flags of a descriptor, and returns -1 if that is closed.
    for _closed in (0..FIRST_OWN).filter(|number| unsafe { libc::fcntl(*number, libc::F_GETFD) } == -1) {
        // An open gets the lowest free descriptor. If that is a standard one, it stays open for good.
        if let Ok(null) = rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty())
            && null.as_raw_fd() < FIRST_OWN
        {
            std::mem::forget(null);
        }
    }
}

/// Makes a call that creates a descriptor. The result is never that of a standard stream.
pub(super) fn new_descriptor(create: impl FnMut() -> rustix::io::Result<OwnedFd>) -> io::Result<OwnedFd> {
    fill_standard_descriptors();
    let new = uninterrupted(create)?;
    // A sandbox may lack `/dev/null`.
    if new.as_raw_fd() < FIRST_OWN { Ok(rustix::io::fcntl_dupfd_cloexec(new, FIRST_OWN)?) } else { Ok(new) }
}

/// Opens a directory for a sync or a lock.
pub(crate) fn open_dir(dir: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    new_descriptor(|| rustix::fs::open(dir, flags, Mode::empty())).map(File::from)
}

/// The signals that concern the thread which gets them: its faults, and the timers of profilers.
const THREAD_SIGNALS: [libc::c_int; 9] = [
    libc::SIGABRT,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGSEGV,
    libc::SIGSYS,
    libc::SIGTRAP,
    libc::SIGPROF,
    libc::SIGVTALRM,
];

/// Calls `start` while this thread blocks the signals that are sent to the process. A new thread inherits that.
pub(crate) fn with_signals_blocked<R>(start: impl FnOnce() -> R) -> R {
    struct Restore(libc::sigset_t);

    impl Drop for Restore {
        fn drop(&mut self) {
            // SAFETY: the set is the one that the system has returned, and the call only reads it.
            unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const self.0, std::ptr::null_mut()) };
        }
    }

    // SAFETY: a set consists of integers, for which zero is valid. The calls use only these two sets, and cannot fail
    // with valid signals.
    let _restore = unsafe {
        let [mut blocked, mut before]: [libc::sigset_t; 2] = std::mem::zeroed();
        libc::sigfillset(&raw mut blocked);
        for signal in THREAD_SIGNALS {
            libc::sigdelset(&raw mut blocked, signal);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const blocked, &raw mut before);
        Restore(before)
    };
    start()
}
