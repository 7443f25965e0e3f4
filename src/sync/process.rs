//! Detects that the current process is the child of a `fork()`.
//!
//! The child has only the thread that called `fork()`. A mutex that another thread held at that moment stays locked
//! for ever, so the child must not take it, not even to drop a value.

use crate::error::{Error, ErrorKind};

/// A process id. Comparing it with the current one is a system call, so hot paths use `Storage::check_process`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process(u32);

impl Process {
    pub(crate) fn current() -> Process {
        Process(std::process::id())
    }

    pub(crate) fn is_current(self) -> bool {
        self.0 == std::process::id()
    }

    /// Returns the error for a call in a process that was forked from this one.
    #[cold]
    pub(crate) fn refusal(self) -> Error {
        let why =
            format!("process {} opened it before it forked this one; open the store after the fork", self.0);
        ErrorKind::LockLost { path: "the store".into(), why }.into()
    }
}
