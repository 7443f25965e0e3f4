//! Kafka's message formats 0 and 1, which Kafka wrote before version 0.11. They are read, but never written.
//!
//! A message consists of an offset (8 bytes), the size of the rest (4), a CRC-32 of what follows it (4), the
//! format (1), attributes (1), in format 1 a timestamp (8), and key and value, each after its length (4; -1
//! means null).
//!
//! A wrapper is a message whose value is a compressed sequence of messages. The wrapper's offset is that of
//! the last message in it. The inner offsets are absolute in format 0. In format 1 they are relative: only
//! their differences count.
//!
//! Few fields of these headers can be checked, so a header is not trusted before its checksum is verified.
//! Decompressed messages are converted into the records of a batch of format 2, in the same buffer.
//!
//! Invariants:
//! - A message never gets longer when it is converted to a record of format 2, so it can be converted in place.
//! - Decompressed messages take no more memory than those of a batch of format 2, whatever sizes the input claims.

use std::ops::Range;

use super::checksum::crc32;
use super::header::{BatchHeader, whole};
use super::layout as at;
use super::layout::HEADER_COUNT_BYTES;
use super::varint::{self, Writer};
use super::{Compression, Invalid, compression, unpacked};
use crate::base::limits::BATCH_BYTES_MAX;

const CRC: usize = at::UNCOUNTED;
pub(super) const CHECKSUMMED: usize = CRC + size_of::<u32>();
const ATTRIBUTES: usize = at::MAGIC + size_of::<i8>();
const TIMESTAMP: usize = ATTRIBUTES + size_of::<i8>();

const _: () = {
    assert!(CHECKSUMMED == at::MAGIC && TIMESTAMP == 18);
    // An empty message must be at least as long as the longest fields that it can become: the attributes, the
    // number of headers, four 32-bit varints (the lengths of the record, its key and its value, and the
    // offset), and the timestamp, which takes one byte in format 0.
    assert!(empty_message_size(0) - at::UNCOUNTED == at::LEGACY_LENGTH_MIN as usize);
    assert!(3 + 4 * varint::MAX_32 <= empty_message_size(0));
    assert!(2 + 4 * varint::MAX_32 + varint::MAX_64 <= empty_message_size(1));
};

/// Returns the position of the key's length.
const fn key_length_position(magic: i8) -> usize {
    if magic == 0 { TIMESTAMP } else { TIMESTAMP + size_of::<i64>() }
}

/// Returns the size of a message whose key and value are null.
const fn empty_message_size(magic: i8) -> usize {
    key_length_position(magic) + 2 * size_of::<i32>()
}

fn get<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk::<N>().copied()
}

/// Returns the range of a field of `length` bytes that starts at `from`, or `Some(None)` for a null field.
/// Returns `None` if the field does not end at or before `end`.
fn field(length: i32, from: usize, end: usize) -> Option<Option<Range<usize>>> {
    if length == -1 {
        return (from <= end).then_some(None);
    }
    let to = from.checked_add(usize::try_from(length).ok()?)?;
    (to <= end).then_some(Some(from..to))
}

/// Parses the header of a message of format 0 or 1. `bytes` may end after the header.
///
/// The base offset of a wrapper is that of its last record until [`unpack`] has found the true one.
#[cold]
pub(super) fn parse(bytes: &[u8]) -> Result<BatchHeader, Invalid> {
    let short = |need| Invalid::Short { have: bytes.len(), need };
    let wrong = |name, why| Err(Invalid::Field { name, why });
    let (Some(offset), Some(length), Some(crc), Some([magic, attributes])) =
        (get(bytes, at::BASE_OFFSET), get(bytes, at::LENGTH), get(bytes, CRC), get(bytes, at::MAGIC))
    else {
        return Err(short(empty_message_size(0)));
    };
    let offset = i64::from_be_bytes(offset);
    let length = i32::from_be_bytes(length);
    let magic = magic as i8;
    let min_size = empty_message_size(magic);
    let size = usize::try_from(length).map_or(0, |length| length + at::UNCOUNTED);
    if size < min_size || size > BATCH_BYTES_MAX {
        return Err(Invalid::Length(length));
    }
    if !(0..i64::MAX).contains(&offset) {
        return wrong("offset", "it is out of range");
    }
    let codec = attributes & at::CODEC_MASK as u8;
    if codec > Compression::Lz4.id() {
        return Err(Invalid::Codec(codec));
    }
    let Some(key_len) = get(bytes, key_length_position(magic)) else { return Err(short(min_size)) };
    check_field_lengths(bytes, magic, i32::from_be_bytes(key_len), size)?;
    // Format 0 has no timestamp.
    let (timestamp, timestamp_type_bit) = match magic {
        0 => (at::NONE.into(), 0),
        _ => match get(bytes, TIMESTAMP) {
            Some(timestamp) => (i64::from_be_bytes(timestamp), i16::from(attributes) & at::LOG_APPEND_TIME),
            None => return Err(short(min_size)),
        },
    };
    Ok(BatchHeader {
        base_offset: offset,
        batch_length: length,
        leader_epoch: at::NONE.into(),
        magic,
        crc: u32::from_be_bytes(crc),
        attributes: i16::from(codec) | timestamp_type_bit,
        last_offset_delta: 0,
        base_timestamp: timestamp,
        max_timestamp: timestamp,
        producer_id: at::NONE.into(),
        producer_epoch: at::NONE.into(),
        base_sequence: at::NONE.into(),
        count: 1,
    })
}

/// Checks that the key and the value fill a message of `size` bytes exactly. The length of the value is checked only if
/// it lies within `bytes`, which may end after the header.
fn check_field_lengths(bytes: &[u8], magic: i8, key_len: i32, size: usize) -> Result<(), Invalid> {
    const LENGTH_BYTES: usize = size_of::<i32>();
    let key_start = key_length_position(magic) + LENGTH_BYTES;
    // The key must leave space for the length of the value.
    let Some(key) = field(key_len, key_start, size - LENGTH_BYTES) else {
        return Err(Invalid::Field { name: "key", why: "it is longer than its message" });
    };
    let value_length_position = key.map_or(key_start, |key| key.end);
    let Some(value_len) = get(bytes, value_length_position) else { return Ok(()) };
    let value_start = value_length_position + LENGTH_BYTES;
    let value = field(i32::from_be_bytes(value_len), value_start, size);
    // A null value ends where it starts.
    let value_end = value.map(|value| value.map_or(value_start, |value| value.end));
    if value_end != Some(size) {
        return Err(Invalid::Field { name: "value", why: "it is longer than its message" });
    }
    Ok(())
}

/// Like [`parse`], for input that is shorter than a header of format 2: a whole message of an old format may
/// be that short.
#[cold]
pub(super) fn parse_short(bytes: &[u8], need: usize) -> Result<BatchHeader, Invalid> {
    let length = get(bytes, at::LENGTH).map(i32::from_be_bytes);
    match bytes.get(at::MAGIC) {
        // An impossible length is a better reason to refuse the input than missing bytes.
        Some(0 | 1) if length.is_some_and(|length| length >= at::LEGACY_LENGTH_MIN) => parse(bytes),
        _ => Err(Invalid::Short { have: bytes.len(), need }),
    }
}

/// Parses the header of a batch that has its offset and length, but only zeros from its magic byte on. A crash can
/// leave such a batch. Kafka's tools show it as a damaged message of format 0 with an empty key and an empty value.
pub(crate) fn parse_zeroed(bytes: &[u8]) -> Option<BatchHeader> {
    let mut empty: [u8; empty_message_size(0)] = get(bytes, 0)?;
    let batch_length = i32::from_be_bytes(get(bytes, at::LENGTH)?);
    if batch_length < at::LEGACY_LENGTH_MIN || empty[at::MAGIC..].iter().any(|byte| *byte != 0) {
        return None;
    }
    // Parse it as the shortest valid message, then restore the stored length.
    at::put(&mut empty, at::LENGTH, at::LEGACY_LENGTH_MIN.to_be_bytes());
    Some(BatchHeader { batch_length, ..parse(&empty).ok()? })
        .filter(|header| header.size() <= BATCH_BYTES_MAX)
}

/// Returns the last offset in a wrapper, read from bytes that may be damaged. Returns `None` if they do not
/// look like a wrapper.
pub(crate) fn wrapper_offset(bytes: &[u8]) -> Option<i64> {
    let [magic, attributes] = get(bytes, at::MAGIC)?;
    let packed = (1..=Compression::Lz4.id()).contains(&(attributes & at::CODEC_MASK as u8));
    if magic >= at::MAGIC_V2 as u8 || !packed {
        return None;
    }
    Some(i64::from_be_bytes(get(bytes, at::BASE_OFFSET)?))
}

/// Computes the checksum of `message`, which must be a whole message.
#[cold]
pub(super) fn checksum(message: &[u8]) -> u32 {
    crc32(message.get(CHECKSUMMED..).unwrap_or_default())
}

/// One whole message in a sequence of messages. The ranges of its fields are positions in that sequence.
struct Message {
    header: BatchHeader,
    key: Option<Range<usize>>,
    value: Option<Range<usize>>,
    end: usize,
}

impl Message {
    /// Parses the message that begins at `start` in `messages`, and locates its key and value.
    fn at(messages: &[u8], start: usize) -> Result<Message, Invalid> {
        let message = messages.get(start..).unwrap_or_default();
        let header = parse(message)?;
        let end = header.size();
        if end > message.len() {
            return Err(Invalid::Short { have: message.len(), need: end });
        }
        let mut length_position = key_length_position(header.magic);
        // Reads the next length-prefixed field, and returns its range in `messages`.
        let mut next_field = |name| {
            let field = get(message, length_position)
                .and_then(|len| field(i32::from_be_bytes(len), length_position + 4, end));
            let field = field.ok_or(Invalid::Field { name, why: "it is longer than its message" })?;
            length_position = field.as_ref().map_or(length_position + 4, |field| field.end);
            Ok(field.map(|field| start + field.start..start + field.end))
        };
        let key = next_field("key")?;
        let value = next_field("value")?;
        Ok(Message { header, key, value, end: start + end })
    }
}

/// Converts `batch`, a whole message or wrapper, into the records section of a batch of format 2, and returns
/// it with the matching header.
///
/// The checksums of messages inside a wrapper are verified. That of `batch` itself is not.
pub(crate) fn unpack(header: &BatchHeader, batch: &[u8]) -> Result<(BatchHeader, Vec<u8>), Invalid> {
    let batch = whole(batch, header)?;
    let wrapped = header.compression() != Compression::None;
    let mut messages = if wrapped {
        let value = Message::at(batch, 0)?.value.and_then(|value| batch.get(value));
        let Some(value) = value else {
            return Err(Invalid::Field { name: "value", why: "a compressed set needs a value" });
        };
        // The last argument says whether the header checksum of an LZ4 frame is verified. It is verified only in format
        // 1, because the first programs that wrote format 0 computed that checksum differently.
        compression::decompress_framed(header.compression(), value, unpacked::limit(), header.magic > 0)?
    } else {
        batch.to_vec()
    };
    let header = check_sequence(header, &messages, wrapped)?;
    convert(&header, &mut messages, wrapped)?;
    Ok((header, messages))
}

/// Checks a sequence of messages and returns the header of the batch that they form. `outer` is the header of their
/// wrapper if `wrapped` is set, and otherwise that of the only message.
fn check_sequence(outer: &BatchHeader, messages: &[u8], wrapped: bool) -> Result<BatchHeader, Invalid> {
    let mut start = 0;
    let mut count = 0;
    let mut first: Option<BatchHeader> = None;
    let mut last_offset = -1;
    while start < messages.len() {
        let message = Message::at(messages, start)?;
        let invalid = |why| Invalid::Record { index: count, why };
        if wrapped {
            if message.header.magic != outer.magic {
                return Err(invalid("its format differs from that of the compressed set"));
            }
            if message.header.compression() != Compression::None {
                return Err(invalid("it is a compressed set inside a compressed set"));
            }
            message.header.check_crc(checksum(messages.get(start..message.end).unwrap_or_default()))?;
        }
        if message.header.base_offset <= last_offset {
            return Err(invalid("its offset is not larger than the previous one"));
        }
        last_offset = message.header.base_offset;
        first.get_or_insert(message.header);
        count += 1;
        start = message.end;
    }
    let wrong = |why| Invalid::Field { name: "offset", why };
    let Some(first) = first else { return Err(Invalid::Count { declared: 1, found: 0 }) };
    // The wrapper has the absolute offset of its last message. Its distance to that message's inner offset converts
    // relative offsets to absolute ones.
    let offset_shift = outer.base_offset.checked_sub(last_offset).filter(|offset_shift| *offset_shift >= 0);
    let offset_shift = offset_shift.ok_or(wrong("a record of the compressed set has a larger offset"))?;
    let base = if is_relative(outer, wrapped) { first.base_offset + offset_shift } else { first.base_offset };
    let last_offset_delta = i32::try_from(outer.base_offset - base);
    Ok(BatchHeader {
        base_offset: base,
        last_offset_delta: last_offset_delta
            .map_err(|_| wrong("the offsets in the compressed set are too far apart"))?,
        base_timestamp: first.base_timestamp,
        // A message takes at least 26 bytes, so the count fits.
        count: i32::try_from(count).unwrap_or(i32::MAX),
        ..*outer
    })
}

/// Returns true if the inner offsets are relative.
fn is_relative(outer: &BatchHeader, wrapped: bool) -> bool {
    wrapped && outer.magic > 0
}

/// Converts a sequence of messages that passed `check_sequence` into the records of a batch with this header, in place.
/// `wrapped` is true if the messages were the compressed value of an outer message.
fn convert(header: &BatchHeader, messages: &mut Vec<u8>, wrapped: bool) -> Result<(), Invalid> {
    let mut read_at = 0;
    let mut write_at = 0;
    // Wrapped messages of format 1 store relative offsets, so there the loop takes the base from the first message.
    // All other messages store absolute offsets.
    let mut stored_base = if is_relative(header, wrapped) { None } else { Some(header.base_offset) };
    while read_at < messages.len() {
        let Message { header: message, key, value, end } = Message::at(messages, read_at)?;
        let stored_base = *stored_base.get_or_insert(message.base_offset);
        let offset_delta = i32::try_from(message.base_offset - stored_base).unwrap_or(i32::MAX);
        // With `LogAppendTime`, readers take the timestamp from the header of the batch, so the delta is 0.
        let timestamp_delta = match header.attributes & at::LOG_APPEND_TIME {
            0 => message.base_timestamp.wrapping_sub(header.base_timestamp),
            _ => 0,
        };
        // The record overwrites messages that were already parsed.
        write_record(messages, &mut write_at, timestamp_delta, offset_delta, key, value);
        debug_assert!(write_at <= end, "a record is longer than its message");
        read_at = end;
    }
    messages.truncate(write_at);
    Ok(())
}

/// Writes a record of format 2 at `write_at` and advances that position. `key` and `value` are the ranges in `messages`
/// from which its fields are moved, or `None` for null.
fn write_record(
    messages: &mut [u8],
    write_at: &mut usize,
    timestamp_delta: i64,
    offset_delta: i32,
    key: Option<Range<usize>>,
    value: Option<Range<usize>>,
) {
    // Null has the length -1. A field that fits in a message has a length that fits in an `i32`.
    let stored_len = |field: &Option<Range<usize>>| field.as_ref().map_or(-1, |f| f.len() as i32);
    let key_len = stored_len(&key);
    let value_len = stored_len(&value);
    let data_bytes = key_len.max(0) as usize + value_len.max(0) as usize + HEADER_COUNT_BYTES;
    let payload_bytes = varint::len_32(key_len) + varint::len_32(value_len) + data_bytes;
    // The fields before the key, then the key.
    let mut scratch = [0; 2 * varint::WINDOW];
    let mut writer = Writer::new(&mut scratch);
    writer.prefix(payload_bytes, timestamp_delta, offset_delta);
    writer.varint(key_len);
    let written = writer.len();
    put(messages, write_at, &scratch[..written]);
    move_field(messages, write_at, key);
    // The length of the value, then the value.
    let mut writer = Writer::new(&mut scratch);
    writer.varint(value_len);
    let written = writer.len();
    put(messages, write_at, &scratch[..written]);
    move_field(messages, write_at, value);
    // The number of headers: messages have none.
    put(messages, write_at, &[0]);
}

/// Writes `bytes` at `write_at` and advances that position.
fn put(messages: &mut [u8], write_at: &mut usize, bytes: &[u8]) {
    messages[*write_at..*write_at + bytes.len()].copy_from_slice(bytes);
    *write_at += bytes.len();
}

/// Moves the bytes of `field`, unless it is null, to `write_at` and advances that position.
fn move_field(messages: &mut [u8], write_at: &mut usize, field: Option<Range<usize>>) {
    if let Some(field) = field {
        let len = field.len();
        messages.copy_within(field, *write_at);
        *write_at += len;
    }
}
