//! Partitions with offsets, as the lists of librdkafka's interface have them.

use logstead::groups::OffsetAndMetadata;

use crate::error::{Code, Result};

pub(crate) const END: i64 = -1;
pub(crate) const BEGINNING: i64 = -2;
/// In a search by time, the record with the highest timestamp.
pub(crate) const NEWEST: i64 = -3;
/// The committed offset of the group.
pub(crate) const STORED: i64 = -1000;
/// No offset.
pub(crate) const INVALID: i64 = -1001;
/// `TAIL - n` is the offset that lies `n` before the end.
pub(crate) const TAIL: i64 = -2000;

/// A topic and the number of a partition.
pub(crate) type Key = (String, i32);

/// An element of a list of partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: Key,
    pub(crate) offset: i64,
    pub(crate) metadata: String,
    pub(crate) error: Code,
}

impl Entry {
    pub(crate) fn new(key: Key, offset: i64) -> Entry {
        Entry { key, offset, metadata: String::new(), error: Code::NO_ERROR }
    }

    pub(crate) fn committed(key: Key, committed: Option<OffsetAndMetadata>) -> Entry {
        match committed {
            Some(committed) => Entry { metadata: committed.metadata, ..Entry::new(key, committed.offset) },
            None => Entry::new(key, INVALID),
        }
    }

    /// Takes the offset or the error of a result.
    pub(crate) fn answer(&mut self, result: Result<i64>) {
        self.error = Code::of(&result);
        self.offset = result.unwrap_or(self.offset);
    }
}

/// Returns the entries that have an offset, in the form in which a store commits them.
pub(crate) fn to_commit(entries: &[Entry]) -> impl Iterator<Item = (&str, i32, OffsetAndMetadata)> {
    entries.iter().filter(|entry| entry.offset >= 0).map(|entry| {
        (entry.key.0.as_str(), entry.key.1, OffsetAndMetadata::from(entry.offset).metadata(&entry.metadata))
    })
}

/// Commits the entries that have an offset, and gives each its own error. Returns the first error.
pub(crate) fn commit(entries: &mut [Entry], mut commit: impl FnMut(&[Entry]) -> Result<()>) -> Result<()> {
    const OF_ONE: [Code; 4] = [
        Code::UNKNOWN_TOPIC_OR_PART,
        Code::OFFSET_OUT_OF_RANGE,
        Code::OFFSET_METADATA_TOO_LARGE,
        Code::ILLEGAL_GENERATION,
    ];
    let outcome = commit(entries);
    let code = Code::of(&outcome);
    for entry in entries.iter_mut().filter(|entry| entry.offset >= 0) {
        // The store commits the valid entries and returns only the first error, so each is tried alone.
        entry.error =
            if OF_ONE.contains(&code) { Code::of(&commit(std::slice::from_ref(entry))) } else { code };
    }
    outcome
}

/// Converts the error of a commit. A broker answers some of these cases with other codes than it does elsewhere.
pub(crate) fn commit_error(error: logstead::Error) -> crate::error::Error {
    let mut error = crate::error::Error::from(error);
    error.code = match error.code {
        Code::NON_EMPTY_GROUP => Code::UNKNOWN_MEMBER_ID,
        Code::_UNKNOWN_PARTITION => Code::UNKNOWN_TOPIC_OR_PART,
        code => code,
    };
    error
}
