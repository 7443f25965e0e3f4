//! Fault injection, and the number of calls of each operation.

use std::io;

use crate::base::sys::code;

/// The kind of operation that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FaultOp {
    /// A write to a file.
    Write,
    /// Changing the length of a file.
    SetLen,
    /// Making a file's content durable.
    SyncData,
    /// Making a directory's names durable.
    SyncDir,
    /// A rename.
    Rename,
    /// Creating a file or directory.
    Create,
    /// Removing a file or directory.
    Remove,
    /// A read.
    Read,
    /// Opening a file that exists.
    Open,
    /// Any of the operations above.
    Any,
    /// Listing a directory. `Any` does not include it.
    List,
    /// Asking for the length, the modification time or the links of a file, or resolving a path. `Any` does not
    /// include it.
    Metadata,
}

impl FaultOp {
    fn includes(self, op: FaultOp) -> bool {
        self == op || self == FaultOp::Any && !matches!(op, FaultOp::List | FaultOp::Metadata)
    }
}

/// The error that the operation returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FaultKind {
    /// ENOSPC: no space left.
    NoSpace,
    /// EIO: the device failed.
    Io,
    /// EMFILE: no descriptors left.
    TooManyFiles,
    /// EROFS: the file system became read-only.
    ReadOnly,
}

impl FaultKind {
    pub(super) fn error(self) -> io::Error {
        io::Error::from_raw_os_error(match self {
            FaultKind::NoSpace => code::NO_SPACE,
            FaultKind::Io => code::DEVICE_FAILED[0],
            FaultKind::TooManyFiles => code::TOO_MANY_FILES[0],
            FaultKind::ReadOnly => code::READ_ONLY,
        })
    }
}

/// How often each operation of a simulated disk was called. Failed calls are included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpCounts {
    /// Files and directories created.
    pub creates: u64,
    /// Existing files opened.
    pub opens: u64,
    /// Reads of files.
    pub reads: u64,
    /// Bytes read.
    pub bytes_read: u64,
    /// Listings of directories.
    pub lists: u64,
    /// Writes to files.
    pub writes: u64,
    /// Bytes written.
    pub bytes_written: u64,
    /// Changes of a file's length.
    pub set_lens: u64,
    /// Syncs of files.
    pub syncs: u64,
    /// Syncs of directories.
    pub dir_syncs: u64,
    /// Renames.
    pub renames: u64,
    /// Files and directories removed.
    pub removes: u64,
}

impl OpCounts {
    pub(super) fn count(&mut self, op: FaultOp) {
        match op {
            FaultOp::Write => self.writes += 1,
            FaultOp::SetLen => self.set_lens += 1,
            FaultOp::SyncData => self.syncs += 1,
            FaultOp::SyncDir => self.dir_syncs += 1,
            FaultOp::Rename => self.renames += 1,
            FaultOp::Create => self.creates += 1,
            FaultOp::Remove => self.removes += 1,
            FaultOp::Read => self.reads += 1,
            FaultOp::Open => self.opens += 1,
            FaultOp::List => self.lists += 1,
            FaultOp::Any | FaultOp::Metadata => {}
        }
    }
}

#[derive(Debug)]
struct Fault {
    op: FaultOp,
    /// The number of operations until this one fails; 1 is the next one.
    after: u64,
    kind: FaultKind,
    sticky: bool,
    /// The number of bytes that a write writes before it fails.
    written: usize,
}

/// The failure of an operation that is due now.
#[derive(Debug)]
pub(super) struct DueFault {
    pub(super) kind: FaultKind,
    pub(super) written: usize,
}

#[derive(Debug, Default)]
pub(super) struct Faults(Vec<Fault>);

impl Faults {
    pub(super) fn add(&mut self, op: FaultOp, nth: u64, kind: FaultKind, sticky: bool, written: usize) {
        self.0.push(Fault { op, after: nth.max(1), kind, sticky, written });
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Counts an operation against the planned faults, and returns the fault that is due now, if any. A fault that is
    /// not sticky is then removed.
    pub(super) fn strike(&mut self, op: FaultOp) -> Option<DueFault> {
        let mut due = None;
        // The closure returns whether the fault stays planned.
        self.0.retain_mut(|fault| {
            if !fault.op.includes(op) {
                return true;
            }
            if fault.after > 1 {
                fault.after -= 1;
                return true;
            }
            due = Some(DueFault { kind: fault.kind, written: fault.written });
            fault.sticky
        });
        due
    }
}
