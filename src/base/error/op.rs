//! The values of `op` in [`ErrorKind::Io`](super::ErrorKind::Io) by which the crate decides how to treat an error.
//! Programs can match these texts too, so they must not change.

pub(crate) const OPEN: &str = "open";
pub(crate) const OPEN_DIRECTORY: &str = "open directory";
pub(crate) const LIST: &str = "list";
pub(crate) const STAT: &str = "stat";
pub(crate) const READ: &str = "read";
pub(crate) const WRITE: &str = "write";
pub(crate) const SET_LENGTH: &str = "set length";
pub(crate) const SYNC: &str = "sync";
pub(crate) const SYNC_DIRECTORY: &str = "sync directory";
pub(crate) const START_THREAD: &str = "start thread";
