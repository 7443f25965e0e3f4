//! Kafka's record batches: format 2 is read and written, formats 0 and 1 are only read. This module works on byte
//! slices and opens no files.
//!
//! Invariants:
//! - Bytes from outside never cause a panic. Memory grows with the bytes that are really decompressed, up to the limit
//!   in [`unpacked`](self::unpacked); a size that the input claims is never allocated in advance.
//! - A batch is checked in this order: [`BatchHeader::parse`], [`verify_crc`], then [`decompress`] if it is compressed
//!   ([`unpack`] for formats 0 and 1), then [`check_records`]. After that, [`RecordIter`] yields exactly as many
//!   records as the header declares.
//! - Every batch that a [`BatchBuilder`] seals passes these checks.
//! - The checksum does not cover the base offset and the leader epoch, so a sealed batch can get its place in the log
//!   without another checksum.
//! - Neither adding nor reading a record allocates memory.
//! - Only `layout` knows the positions of the header fields; only `checksum` names a CRC implementation.

mod batch;
mod builder;
mod checksum;
pub(crate) mod compression;
pub(crate) mod control;
pub(crate) mod fields;
mod header;
mod header_buffer;
mod iter;
mod layout;
mod legacy;
mod moved;
#[allow(clippy::module_inception)]
mod record;
mod sealed;
mod structure;
#[cfg(test)]
mod tests;
pub(crate) mod unpacked;
mod varint;

pub(crate) use batch::empty_batch;
#[cfg(any(test, feature = "testing"))]
pub(crate) use batch::find_batch;
pub(crate) use batch::{decompress, find_header, verify_crc};
#[cfg(feature = "encryption")]
pub(crate) use builder::Fill;
pub(crate) use builder::{BatchBuilder, BatchFields, HeadersIn};
pub(crate) use checksum::crc32c;
pub use control::ControlType;
pub(crate) use control::EndMarker;
pub(crate) use header::{BatchHeader, decrement_sequence, increment_sequence};
pub(crate) use iter::RecordIter;
#[cfg(feature = "cli")]
pub(crate) use legacy::parse_zeroed;
pub(crate) use legacy::{unpack, wrapper_offset};
pub(crate) use moved::move_to_another_cluster;
pub(crate) use record::RawRecord;
pub use record::{HeaderIter, Headers};
pub(crate) use sealed::Sealed;
pub(crate) use structure::check_records;

use crate::error::{Error, ErrorKind};
pub(crate) use crate::types::{Compression, TimestampType};

/// A named value that is stored with a record. Several headers may have the same name, a name may be empty, and a value
/// may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// The name. If a stored name is not valid UTF-8, this is `"\u{fffd}"` (see [`Headers::iter_bytes`]).
    pub key: &'a str,
    /// The value; `None` is stored as null.
    pub value: Option<&'a [u8]>,
}

/// Creates a [`Header`] that has a value.
///
/// ```
/// use logstead::{Record, header};
///
/// let headers = [header("source", "csv"), header("source", "again")];
/// let record = Record::to("flights").value("…").headers(&headers);
/// # let _ = record;
/// ```
#[inline]
pub fn header<'a, V: AsRef<[u8]> + ?Sized>(key: &'a str, value: &'a V) -> Header<'a> {
    Header { key, value: Some(value.as_ref()) }
}

/// The reason why bytes are not a valid batch, or why a record cannot be added to one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Invalid {
    Short {
        have: usize,
        need: usize,
    },
    Length(i32),
    Magic(i8),
    Crc {
        stored: u32,
        computed: u32,
    },
    Codec(u8),
    CodecMissing(&'static str),
    #[allow(dead_code, reason = "a build may leave all codecs out")]
    Decompress(&'static str),
    TooLarge {
        needed: u64,
        limit: usize,
    },
    Oversize {
        bytes: usize,
        limit: usize,
        limit_is: &'static str,
    },
    Count {
        declared: i32,
        found: i32,
    },
    Record {
        index: u32,
        why: &'static str,
    },
    Field {
        name: &'static str,
        why: &'static str,
    },
}

impl std::error::Error for Invalid {}

impl std::fmt::Display for Invalid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Short { have, need } => write!(f, "there are {have} bytes, but the batch needs {need}"),
            Self::Length(length) => write!(f, "the batch length {length} is invalid"),
            Self::Magic(magic) => write!(f, "the batch has the unknown format {magic}"),
            Self::Crc { stored, computed } => {
                write!(f, "the checksum is {computed:08x}, but should be {stored:08x}")
            }
            Self::Codec(number) => write!(f, "the codec number {number} is unknown"),
            Self::CodecMissing(codec) => write!(f, "the codec {codec} is not in this build"),
            Self::Decompress(codec) => write!(f, "the records are not valid {codec} data"),
            Self::TooLarge { needed, limit } => write!(
                f,
                "its records need {needed} bytes when they are decompressed, but only {limit} are allowed; raise \
                 StoreOptions::max_unpacked_bytes"
            ),
            Self::Oversize { bytes, limit, limit_is } => {
                write!(f, "{bytes} bytes exceed the limit of {limit} ({limit_is})")
            }
            Self::Count { declared, found } => {
                write!(f, "the batch should have {declared} records, but has {found}")
            }
            Self::Record { index, why } => write!(f, "record {index} of the batch is invalid: {why}"),
            Self::Field { name, why } => write!(f, "the {name} is invalid: {why}"),
        }
    }
}

/// Converts the reason why a record or batch given by a caller cannot be stored.
impl From<Invalid> for Error {
    fn from(invalid: Invalid) -> Self {
        match invalid {
            Invalid::CodecMissing(codec) => ErrorKind::CodecMissing { codec },
            Invalid::Oversize { bytes, limit, limit_is } => {
                ErrorKind::RecordTooLarge { bytes, limit, setting: limit_is }
            }
            Invalid::Record { why, .. } | Invalid::Field { why, .. } => ErrorKind::InvalidRecord { why },
            _ => ErrorKind::InvalidRecord { why: "it does not fit into a batch" },
        }
        .into()
    }
}
