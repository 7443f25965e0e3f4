//! Requests and answers, and their bytes.
//!
//! ```text
//! kind: "LSRQ" or "LSAN" | version: i32 | length of the body: u32 | CRC-32C of the body: u32 | body | any bytes
//! ```
//! Numbers are big-endian. In the body, a text or a list follows its length, and a variant follows its number. A new
//! variant needs no new version, because a reader refuses numbers that it does not know.
//!
//! Invariant: decoding allocates by the bytes that it has read, never by a length that they claim.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{Error, ErrorKind, HeldSpace, Result};
use crate::limits::{REQUEST_BYTES_MAX, REQUEST_ITEMS_MAX};
use crate::pool::{RefusedLetter, SendBackReport};
use crate::record::fields::{Malformed, Reader, Writer};
use crate::record::{Input, crc32c};
use crate::retention::{CompactionReport, RetentionRun};
use crate::storage::File;
use crate::sync::{Arc, Mutex};
use crate::topic::TopicInner;
use crate::{Compression, Durability, Offset, OffsetAndMetadata, Receipt, Store, Topic};

const VERSION: i32 = 1;
const HEADER_BYTES: usize = 16;
pub(super) const REQUEST: [u8; 4] = *b"LSRQ";
pub(super) const ANSWER: [u8; 4] = *b"LSAN";

/// The result of a request, from [`Inbox::ask_again`](super::Inbox::ask_again). It has what the first call would have
/// returned.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant has one field, and names the call that describes it")]
pub enum Answer {
    /// The request is done, and its call returns nothing.
    Done,
    /// The result of `send_all`.
    Sent { receipts: Vec<Receipt> },
    /// The result of `delete_records`.
    Start { offset: Offset },
    /// The result of `cancel_timer` or `abort_transaction`.
    Found { was_found: bool },
    /// The result of `send_back` or `send_back_if`.
    SentBack { report: SendBackReport },
    /// The result of `compact_now`.
    Compacted { reports: Vec<CompactionReport> },
    /// The result of `run_retention_now`.
    Retained { run: RetentionRun },
    /// A named producer: its id and epoch, the number of partitions for its keys, and in each partition the offset and
    /// the sequence number of its last record.
    #[doc(hidden)]
    Producer { id: i64, epoch: i16, among: u32, last: Vec<Option<(Offset, i32)>> },
}

#[derive(Debug)]
pub(super) struct Request {
    /// An earlier attempt may have been carried out.
    pub(super) is_repeat: bool,
    /// The time of the first attempt, and the time from which this one is refused, by the system's clock.
    pub(super) begun_ms: i64,
    pub(super) expires_ms: i64,
    pub(super) op: Op,
}

/// A topic, and no later one with the same name.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) name: String,
    id: Option<String>,
}

impl Target {
    pub(super) fn of(topic: &Topic) -> Target {
        Target::of_inner(&topic.inner)
    }

    pub(super) fn of_inner(topic: &TopicInner) -> Target {
        Target { name: topic.name.as_str().to_owned(), id: topic.id().map(|id| id.to_string()) }
    }

    pub(super) fn find(&self, store: &Store) -> Result<Topic> {
        match store.topic(&self.name) {
            Ok(topic) if topic.id() == self.id => Ok(topic),
            Err(error) if !matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => Err(error),
            _ => Err(ErrorKind::TopicDeleted { topic: self.name.clone() }.into()),
        }
    }
}

/// The name and the value of a setting, whether the program has named it, and whether it has set it.
pub(super) type Setting = ((String, String), (bool, bool));

#[derive(Debug)]
pub(super) enum Op {
    Send { send: Send },
    Commit { group: String, by_force: bool, offsets: Vec<((Target, i32), OffsetAndMetadata)> },
    DeleteGroup { group: String },
    CreateTopic { name: String, settings: Vec<Setting> },
    UpdateTopic { topic: Target, settings: Vec<Setting> },
    DeleteTopic { topic: Target },
    DeleteRecords { topic: Target, partition: i32, before: Offset },
    SendBack { topic: Target, letters: Option<Vec<(i32, Offset)>> },
    CancelTimer { topic: Target, id: String },
    Abort { id: String },
    Compact { topic: Target },
    Retention,
    OpenProducer { name: String, topic: Target },
    ForgetProducer { name: String },
    Advance { group: String, moves: Vec<Move> },
}

/// A partition with the committed offset that a consumer has seen there, and the one that is to replace it.
pub(super) type Move = ((Target, i32), (Option<Offset>, Offset));

#[derive(Debug)]
pub(super) struct Send {
    pub(super) producer_id: i64,
    pub(super) epoch: i16,
    pub(super) compression: Compression,
    pub(super) parts: Vec<Part>,
}

/// The records for one partition.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) topic: Target,
    pub(super) partition: i32,
    /// The partition did not end below this offset before the first attempt.
    pub(super) since: Offset,
    /// The sequence number of the first record.
    pub(super) sequence: i32,
    /// A batch without compression. The offset of a record is its place among all records of the request.
    pub(super) batch: Bytes,
}

#[derive(Debug)]
pub(super) struct Bytes(pub(super) Vec<u8>);

#[derive(Debug)]
pub(super) enum Outcome {
    Done {
        answer: Answer,
    },
    /// No attempt was carried out.
    Refused {
        error: Error,
    },
    /// This attempt was not carried out. Nothing is known of earlier ones.
    Unread {
        error: Error,
    },
    InDoubt {
        error: Error,
    },
}

pub(super) fn refused(why: impl Into<String>) -> Error {
    ErrorKind::RequestRefused { why: why.into() }.into()
}

pub(super) fn encode(kind: [u8; 4], value: &impl Wire) -> Vec<u8> {
    let mut out = Writer(vec![0; HEADER_BYTES]);
    value.put(&mut out);
    let (header, body) = out.0.split_at_mut(HEADER_BYTES);
    let len = u32::try_from(body.len()).unwrap_or(u32::MAX);
    header.copy_from_slice(
        [kind, VERSION.to_be_bytes(), len.to_be_bytes(), crc32c(body).to_be_bytes()].as_flattened(),
    );
    out.0
}

/// Reads a file, or as much of it as the limit allows.
pub(super) fn read(file: &dyn File) -> Result<Vec<u8>> {
    let mut bytes = vec![0; file.len()?.min(REQUEST_BYTES_MAX as u64) as usize];
    file.read_at(&mut bytes, 0).map(|_| bytes)
}

pub(super) fn decode<T: Wire>(kind: [u8; 4], bytes: &[u8], path: &Path) -> Result<T> {
    let bad = |why: &str| Error::bad_file(path, why);
    let newer = || bad("it is from another version of logstead; use the same version in both programs");
    let mut input = Input(bytes);
    if input.array() != Some(kind) {
        return Err(bad("it is no file of an inbox"));
    }
    if input.number() != Some(VERSION) {
        return Err(newer());
    }
    let (len, sum) = (input.number::<u32>(), input.number());
    let body = len.and_then(|len| input.bytes(len as usize)).filter(|body| sum == Some(crc32c(body)));
    let body = body.ok_or_else(|| bad("its checksum is wrong"))?;
    T::get(&mut Reader::new(body)).map_err(|why| match why {
        Malformed::Version(_) => newer(),
        why => bad(&why.to_string()),
    })
}

type Got<T> = std::result::Result<T, Malformed>;

pub(super) trait Wire: Sized {
    fn put(&self, out: &mut Writer);
    fn get(from: &mut Reader<'_>) -> Got<Self>;
}

/// Each line has a type, how it is written, and how it is read.
macro_rules! values {
    ($($type:ty: |$value:ident, $out:ident| $put:expr, |$from:ident| $get:expr;)*) => {$(
        impl Wire for $type {
            fn put(&self, $out: &mut Writer) {
                let $value = self;
                $put;
            }

            fn get($from: &mut Reader<'_>) -> Got<Self> {
                Ok($get)
            }
        }
    )*};
}

values! {
    bool: |value, out| out.i8((*value).into()), |from| from.number::<i8>()? != 0;
    i16: |value, out| out.i16(*value), |from| from.number()?;
    i32: |value, out| out.i32(*value), |from| from.number()?;
    i64: |value, out| out.i64(*value), |from| from.number()?;
    u32: |value, out| out.i32(value.cast_signed()), |from| from.number()?;
    u64: |value, out| out.i64(value.cast_signed()), |from| from.number()?;
    usize: |value, out| (*value as u64).put(out), |from| u64::get(from)?.try_into().unwrap_or(usize::MAX);
    Bytes: |value, out| out.bytes(&value.0), |from| Bytes(from.bytes()?);
    String: |value, out| out.bytes(value.as_bytes()), |from| from.bytes()?.try_into().or(Err(Malformed::Text))?;
    &'static str: |value, out| out.bytes(value.as_bytes()), |from| interned(String::get(from)?);
    PathBuf: |value, out| value.display().to_string().put(out), |from| String::get(from)?.into();
    Duration: |value, out| (value.as_millis() as u64).put(out), |from| Duration::from_millis(u64::get(from)?);
    Range<i64>: |value, out| (value.start, value.end).put(out), |from| from.number::<i64>()?..from.number::<i64>()?;
    Arc<[HeldSpace]>: |value, out| value.to_vec().put(out), |from| Vec::get(from)?.into();
    Compression: |value, out| out.i8(value.id() as i8),
        |from| Compression::from_id(from.number()?).ok_or(Malformed::Version(0))?;
    Durability: |value, out| (*value == Durability::Disk).put(out),
        |from| if bool::get(from)? { Durability::Disk } else { Durability::PageCache };
    Error: |value, out| value.kind().put(out), |from| ErrorKind::get(from)?.into();
}

/// Some fields of errors are static texts. These are kept for ever, up to a limit.
fn interned(text: String) -> &'static str {
    static KNOWN: Mutex<Vec<&'static str>> = Mutex::new(Vec::new());
    let mut known = KNOWN.lock();
    if let Some(same) = known.iter().find(|known| **known == text) {
        return same;
    }
    if known.len() >= 512 || text.len() > 512 {
        return "(the text is left out)";
    }
    let text = &*text.leak();
    known.push(text);
    text
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Writer) {
        out.count(self.len());
        self.iter().for_each(|item| item.put(out));
    }

    fn get(from: &mut Reader<'_>) -> Got<Self> {
        let count =
            Some(from.count()?).filter(|count| *count <= REQUEST_ITEMS_MAX).ok_or(Malformed::Short)?;
        (0..count).map(|_| T::get(from)).collect()
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Writer) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn get(from: &mut Reader<'_>) -> Got<Self> {
        bool::get(from)?.then(|| T::get(from)).transpose()
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn put(&self, out: &mut Writer) {
        self.0.put(out);
        self.1.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Got<Self> {
        Ok((A::get(from)?, B::get(from)?))
    }
}

/// The fields are stored in the order in which they are listed.
macro_rules! structs {
    ($($type:ident { $($field:ident),* })*) => {
        values! {$(
            $type: |value, out| { $(value.$field.put(out);)* }, |from| $type { $($field: Wire::get(from)?),* };
        )*}
    };
}

structs! {
    Request { is_repeat, begun_ms, expires_ms, op }
    Target { name, id }
    Send { producer_id, epoch, compression, parts }
    Part { topic, partition, since, sequence, batch }
    OffsetAndMetadata { offset, metadata, leader_epoch }
    Receipt { partition, offset, timestamp_ms, durability }
    SendBackReport { sent, sent_before, refused, unreadable }
    RefusedLetter { partition, offset, error }
    RetentionRun { partitions, segments, bytes, clock_ahead }
    HeldSpace { topic, partition, bytes, why, is_deletable }
    CompactionReport {
        topic, partition, from, to, segments_before, segments_after, bytes_before, bytes_after, records_before,
        records_after, keys, map_was_full, time
    }
}

/// A variant that is not listed is stored as the one after `else`.
macro_rules! variants {
    ($type:ident { $($tag:literal $variant:ident { $($field:ident),* })* } $(else |$other:ident| $instead:expr)?) => {
        values! {
            $type: |value, out| match value {
                $($type::$variant { $($field),* } => {
                    out.i16($tag);
                    $($field.put(out);)*
                })*
                $($other => $instead.put(out),)?
            }, |from| match from.number::<i16>()? {
                $($tag => $type::$variant { $($field: Wire::get(from)?),* },)*
                unknown => return Err(Malformed::Version(unknown)),
            };
        }
    };
}

variants!(Op {
    1 Send { send }
    2 Commit { group, by_force, offsets }
    3 DeleteGroup { group }
    4 CreateTopic { name, settings }
    5 UpdateTopic { topic, settings }
    6 DeleteTopic { topic }
    7 DeleteRecords { topic, partition, before }
    8 SendBack { topic, letters }
    9 CancelTimer { topic, id }
    10 Abort { id }
    11 Compact { topic }
    12 Retention {}
    13 OpenProducer { name, topic }
    14 ForgetProducer { name }
    15 Advance { group, moves }
});

variants!(Outcome { 1 Done { answer } 2 Refused { error } 3 Unread { error } 4 InDoubt { error } });

variants!(Answer {
    1 Done {}
    2 Sent { receipts }
    3 Start { offset }
    4 Found { was_found }
    5 SentBack { report }
    6 Compacted { reports }
    7 Retained { run }
    8 Producer { id, epoch, among, last }
});

variants!(ErrorKind {
    1 RequestRefused { why }
    2 UnknownTopic { topic }
    3 TopicDeleted { topic }
    4 TopicExists { topic }
    5 InvalidTopic { topic, why }
    6 UnknownPartition { topic, partition, partitions }
    7 InvalidConfig { name, value, why }
    8 RecordTooLarge { bytes, limit, setting }
    9 InvalidRecord { why }
    10 InvalidTimestamp { topic, records, now_ms }
    11 OffsetOutOfRange { topic, partition, requested, valid }
    12 NotDeletable { topic, policy }
    13 ProducerFenced { producer }
    14 NoKeyring { topic, why }
    15 BadFile { file, why }
    16 Poisoned { topic, partition, from, why }
    17 Damaged { topic, partition, why }
    18 Full { path }
    19 StoreFull { max_store_bytes, used_bytes, held }
    20 GroupNotEmpty { group, members }
    21 UnknownGroup { group }
    22 OffsetMetadataTooLarge { group, topic, partition, bytes }
    23 Closed {}
    24 RequestTimedOut { path }
} else |other| ErrorKind::RequestRefused { why: other.to_string() });
