//! The conversion of errors for functions that return `io::Result`.

use std::io;

use super::{Error, ErrorKind};

/// The result has the same text and the nearest kind. [`io::Error::downcast`] returns the original.
impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        let kind = match error.kind() {
            // Callers such as `write_all` would repeat an interrupted call, whose records may be stored.
            ErrorKind::Io { kind, .. } if *kind != io::ErrorKind::Interrupted => *kind,
            ErrorKind::UnknownTopic { .. }
            | ErrorKind::UnknownPartition { .. }
            | ErrorKind::TopicDeleted { .. } => io::ErrorKind::NotFound,
            ErrorKind::InvalidConfig { .. }
            | ErrorKind::InvalidTopic { .. }
            | ErrorKind::InvalidRecord { .. }
            | ErrorKind::RecordTooLarge { .. } => io::ErrorKind::InvalidInput,
            ErrorKind::TimedOut { .. } | ErrorKind::RequestTimedOut { .. } => io::ErrorKind::TimedOut,
            ErrorKind::ReadOnly { .. } => io::ErrorKind::ReadOnlyFilesystem,
            ErrorKind::Locked { .. } => io::ErrorKind::ResourceBusy,
            _ if error.is_full() => io::ErrorKind::StorageFull,
            _ if error.is_corrupt() => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}
