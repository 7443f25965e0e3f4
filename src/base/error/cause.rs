//! The causes that `Error::source` returns.
//!
//! An error of the user is copied as text, because errors are dropped under locks, where no user code may run.

use std::error::Error as StdError;
use std::panic::AssertUnwindSafe;
use std::{fmt, io};

use super::Error;

/// A longer chain of sources is truncated, because it can be a cycle.
const CHAIN_MAX: usize = 32;

pub(super) enum Cause {
    Ours(Error),
    /// An I/O error with only a code or a text, and no value of the user.
    Io(AssertUnwindSafe<io::Error>),
    Other(Box<Copied>),
}

pub(super) struct Copied {
    text: String,
    cause: Option<Cause>,
}

impl Cause {
    pub(super) fn copy_of(error: &(dyn StdError + 'static)) -> Cause {
        Cause::copy(error, CHAIN_MAX)
    }

    /// Copies `error` and its sources, at most `levels` deep. Errors of this crate and plain I/O errors keep their
    /// type, and all others become text.
    fn copy(error: &(dyn StdError + 'static), levels: usize) -> Cause {
        if let Some(ours) = error.downcast_ref::<Error>() {
            return Cause::Ours(ours.clone());
        }
        // An I/O error cannot be cloned, so it is rebuilt from its code, or else from its kind and its text.
        if let Some(io) = error.downcast_ref::<io::Error>().filter(|io| io.source().is_none()) {
            let with_text = || io::Error::new(io.kind(), io.to_string());
            return Cause::Io(AssertUnwindSafe(
                io.raw_os_error().map_or_else(with_text, io::Error::from_raw_os_error),
            ));
        }
        let cause = match error.source() {
            Some(source) if levels > 1 => Some(Cause::copy(source, levels - 1)),
            _ => None,
        };
        Cause::Other(Box::new(Copied { text: error.to_string(), cause }))
    }

    pub(super) fn as_error(&self) -> &(dyn StdError + 'static) {
        match self {
            Cause::Ours(error) => error,
            Cause::Io(error) => &error.0,
            Cause::Other(copied) => copied.as_ref(),
        }
    }
}

impl fmt::Debug for Copied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Display for Copied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl StdError for Copied {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.cause.as_ref().map(Cause::as_error)
    }
}
