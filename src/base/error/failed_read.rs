//! The rules for handling read errors.
//!
//! A device that is away for a moment returns the same error as a bad block. So **a failed read is never taken for an
//! empty, absent or corrupt file**: the call returns the error, and changes nothing. There are two exceptions:
//! - [`as_hint`], for content that is rebuilt from the log or from a second copy.
//! - [`Unreadable::AcceptLoss`], in a repair that was told to accept the loss.
//!
//! `tests/tidy.rs` lists the files that may look at such an error themselves, to report it or to return it later.

use std::path::Path;

use super::{Error, ErrorKind, Result, op};
use crate::base::sys::code;

/// The policy for unreadable blocks that may hold the only copy of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unreadable {
    Fail,
    /// They count as corrupt, and the caller reports the loss.
    AcceptLoss,
}

/// Returns true for the error codes with which a system reports a block that it cannot read: the device has failed, or
/// the file system cannot find the block, because its own structures are corrupt.
pub(crate) fn is_code_of_bad_block(code: i32) -> bool {
    code::DEVICE_FAILED.contains(&code) || code::FILE_SYSTEM_CORRUPT.contains(&code)
}

impl Error {
    /// Returns true if a later attempt may read the file: the device has failed, or descriptors or memory were lacking.
    /// Nothing may be concluded about the file then.
    pub(crate) fn is_passing(&self) -> bool {
        self.is_transient() && !self.is_not_permitted()
    }

    /// Returns the file that the device could not read. That can be the result of a failed write.
    pub(crate) fn unreadable_file(&self) -> Option<&Path> {
        match self.kind() {
            ErrorKind::Io { path, op: op::READ, code: Some(code), .. } if is_code_of_bad_block(*code) => {
                Some(path)
            }
            _ => None,
        }
    }

    pub(crate) fn is_unreadable(&self) -> bool {
        self.unreadable_file().is_some()
    }

    /// Returns true if a hint or one of two copies is of no use, so that it must be rebuilt. See [`as_hint`].
    pub(crate) fn discards_hint(&self) -> bool {
        self.is_corrupt() || self.is_unreadable()
    }

    /// Replaces the advice of an I/O error. Other errors are returned unchanged.
    pub(crate) fn advising(&self, advice: &'static str) -> Error {
        let ErrorKind::Io { path, op, kind, code } = self.kind() else { return self.clone() };
        let kind = ErrorKind::Io { path: path.clone(), op, kind: *kind, code: *code };
        let cause = std::error::Error::source(self).unwrap_or(self);
        Error::with_cause_and_advice(kind, cause, Some(advice))
    }
}

/// Converts the result of reading a file: a [passing](Error::is_passing) error is returned, and **every other error**
/// becomes `None`. For a file, these say that it is missing, corrupt, or not permitted to this user.
///
/// A log has further errors that become `None` although nothing is lost: it is closed, poisoned or damaged until a
/// repair, or lacks a key or a codec. So match the errors of a log by their kind, unless `None` is right for all these.
pub(crate) fn unless_lost<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(error) if !error.is_passing() => Ok(None),
        read => read.map(Some),
    }
}

/// Converts the result of reading a hint: `None` if it is corrupt, or if the device cannot read it. The caller must
/// then get the same answer from the log or from a second copy.
pub(crate) fn as_hint<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(error) if error.discards_hint() => Ok(None),
        read => read.map(Some),
    }
}

/// Returns `None` if the file or the directory does not exist.
pub(crate) fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}
