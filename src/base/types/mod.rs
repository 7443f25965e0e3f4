//! Small types that all modules use.

mod role;

use std::fmt;
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::limits::TOPIC_NAME_CHARS_MAX;
use crate::base::sync::Arc;

pub use super::topic_partition::TopicPartition;
pub use role::TopicRole;

/// The position of a record in its partition. As in Kafka, offsets start at 0.
pub type Offset = i64;

/// Kafka's value for a record without a timestamp, and for the largest timestamp of such records.
pub(crate) const NO_TIMESTAMP: i64 = -1;

/// Returns the name of a group as it is stored in a list, where it must have no separator.
pub(crate) fn group_in_list(group: &str) -> impl fmt::Display {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');
    utf8_percent_encode(group, ESCAPED)
}

/// When the records of a topic count as committed.
#[doc(alias = "fsync", alias = "power loss")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Durability {
    /// When they are written to the operating system's page cache. They survive a crash of the process, but
    /// not of the machine.
    PageCache,
    /// When they are synced to the device. They survive a power loss.
    #[default]
    Disk,
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Durability::PageCache => "page-cache",
            Durability::Disk => "disk",
        })
    }
}

/// Parses `disk` or `page-cache`.
impl FromStr for Durability {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let name = "logstead.durability";
        let why = "it must be disk or page-cache";
        match text {
            "disk" => Ok(Durability::Disk),
            "page-cache" => Ok(Durability::PageCache),
            _ => Err(Error::invalid_config(name, text, why)),
        }
    }
}

/// Which records a read-only store returns. See [`StoreOptions::read_only`](crate::StoreOptions::read_only).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ReadVisibility {
    /// Committed records, which no crash of the writing process can remove.
    #[default]
    Committed,
    /// All complete records, committed or not. Do not act on them: a crash or a failed sync can remove them,
    /// and other records get their offsets.
    Written,
}

/// When the delivery of a record is complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Acks {
    /// When the record has been added to a batch. Its offset is not known yet, and is reported as -1.
    None,
    /// When the batch has been written to the operating system's page cache.
    Leader,
    /// When the record is committed. The topic's [`Durability`] defines when that is.
    #[default]
    All,
}

/// Parses Kafka's values: `0`, `1`, and `all` or `-1`.
impl FromStr for Acks {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let name = "acks";
        let why = "it must be 0, 1 or all";
        match text.trim() {
            "0" => Ok(Acks::None),
            "1" => Ok(Acks::Leader),
            "all" | "-1" => Ok(Acks::All),
            _ => Err(Error::invalid_config(name, text, why)),
        }
    }
}

/// The meaning of the timestamps in a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum TimestampType {
    /// The time at which the sender created the record.
    #[default]
    CreateTime,
    /// The time at which the log appended the record.
    LogAppendTime,
}

impl fmt::Display for TimestampType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TimestampType::CreateTime => "CreateTime",
            TimestampType::LogAppendTime => "LogAppendTime",
        })
    }
}

/// The codec that compresses the records of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// Gzip. Requires the feature `gzip`.
    Gzip,
    /// Snappy, in the framing format of Kafka's Java clients. Requires the feature `snappy`.
    Snappy,
    /// LZ4. Requires the feature `lz4`.
    Lz4,
    /// Zstandard. Requires the feature `zstd`.
    Zstd,
}

impl Compression {
    const ALL: [Compression; 5] =
        [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

    /// Returns Kafka's number of the codec.
    #[inline]
    pub fn id(self) -> u8 {
        self as u8
    }

    /// Returns Kafka's name of the codec. The feature that enables it has the same name.
    pub fn name(self) -> &'static str {
        match self {
            Compression::None => "none",
            Compression::Gzip => "gzip",
            Compression::Snappy => "snappy",
            Compression::Lz4 => "lz4",
            Compression::Zstd => "zstd",
        }
    }

    #[inline]
    pub(crate) fn from_id(id: u8) -> Option<Compression> {
        Compression::ALL.get(usize::from(id)).copied()
    }

    /// Returns an error if this build does not include the codec.
    pub(crate) fn available(self) -> Result<(), Error> {
        if self.is_built() { Ok(()) } else { Err(ErrorKind::CodecMissing { codec: self.name() }.into()) }
    }

    /// Returns `true` if this build includes the codec.
    pub fn is_built(self) -> bool {
        match self {
            Compression::None => true,
            Compression::Gzip => cfg!(feature = "gzip"),
            Compression::Snappy => cfg!(feature = "snappy"),
            Compression::Lz4 => cfg!(feature = "lz4"),
            Compression::Zstd => cfg!(feature = "zstd"),
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Compression {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        Compression::ALL.into_iter().find(|codec| codec.name() == name).ok_or_else(|| {
            Error::from(ErrorKind::InvalidConfig {
                name: "compression.type",
                value: name.to_owned(),
                why: "it must be none, gzip, snappy, lz4 or zstd",
            })
        })
    }
}

/// The name of a topic, validated by Kafka's rule: 1 to 249 characters of `[a-zA-Z0-9._-]`, but not `.` or
/// `..`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TopicName(Arc<str>);

impl TopicName {
    pub(crate) fn new(name: &str) -> Result<Self> {
        let why = if name.is_empty() {
            "it is empty"
        } else if name == "." || name == ".." {
            "it is the name of a special directory"
        } else if name.len() > TOPIC_NAME_CHARS_MAX {
            "it is longer than 249 characters"
        } else if !name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-')) {
            "only letters, digits, '.', '_' and '-' are allowed"
        } else {
            return Ok(TopicName(name.into()));
        };
        Err(Error::from(ErrorKind::InvalidTopic { topic: name.to_owned(), why }))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn shared(&self) -> Arc<str> {
        Arc::clone(&self.0)
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns a range of offsets from any form of range, such as `5..` or `..=9`.
pub(crate) fn offset_range(offsets: &impl std::ops::RangeBounds<Offset>) -> std::ops::Range<Offset> {
    let start = match offsets.start_bound() {
        std::ops::Bound::Included(start) => *start,
        std::ops::Bound::Excluded(start) => start.saturating_add(1),
        std::ops::Bound::Unbounded => 0,
    };
    let end = match offsets.end_bound() {
        std::ops::Bound::Included(end) => end.saturating_add(1),
        std::ops::Bound::Excluded(end) => *end,
        std::ops::Bound::Unbounded => Offset::MAX,
    };
    start..end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_names_follow_kafkas_rule() {
        for good in ["a", "orders", "a.b_c-D9", "...", &"x".repeat(249)] {
            assert!(TopicName::new(good).is_ok(), "{good}");
        }
        for bad in ["", ".", "..", "../x", "a/b", "a b", "ä", "a\0", &"x".repeat(250)] {
            assert!(TopicName::new(bad).is_err(), "{bad:?}");
        }
    }
}
