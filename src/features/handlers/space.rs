//! The errors that pools and stream applications wait out.

use std::io::ErrorKind::StorageFull;

use crate::base::error::op;
use crate::{Error, ErrorKind};

/// Returns true if work has failed only because the disk, the store or a queue is full. Unlike [`Error::is_full`], this
/// includes a full disk after records were written, because a worker may write its results twice.
pub(crate) fn lacks_space(error: &Error) -> bool {
    error.is_full() || matches!(error.kind(), ErrorKind::Io { op: op::WRITE, kind: StorageFull, .. })
}
