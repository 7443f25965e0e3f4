//! Collects records into a batch and seals it, so that it is ready to be appended to the log.

use super::control::{self, ControlType};
use super::header::BatchHeader;
use super::record::RawRecord;
use super::sealed::Sealed;
use super::small;
use super::varint::{self, Writer, len_size, nullable_size, write_nullable};
use super::{Compression, Header, Headers, Invalid, TimestampType, compression, layout as at, unpacked};
use crate::base::limits::{BATCH_BYTES_MAX, BATCH_HEADER_BYTES, HEADERS_MAX};
use std::mem;

/// The size of a null key or value, which is only a length field.
#[cfg(feature = "encryption")]
const NULL_BYTES: usize = 1;

/// The largest size of a record's length, attributes and deltas.
pub(super) const RECORD_OVERHEAD: usize = 2 * varint::MAX_32 + varint::MAX_64 + 1;

/// Spare bytes after the last record, so that writing it never grows a buffer that was created with enough capacity.
const SLACK: usize = RECORD_OVERHEAD + Writer::OVERSHOOT;

/// The fields of a batch's header that do not follow from its records. The default is a batch without a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchFields {
    pub(crate) producer_id: i64,
    pub(crate) producer_epoch: i16,
    pub(crate) base_sequence: i32,
    pub(crate) transactional: bool,
    pub(crate) control: bool,
    /// Kafka stores the delete horizon in place of the base timestamp, so it must be set before the first record is
    /// added.
    pub(crate) delete_horizon: Option<i64>,
    /// Turns the batch into a `LogAppendTime` batch with this timestamp.
    pub(crate) append_time: Option<i64>,
    /// For a rewritten batch whose last records were removed: the offset delta of the record that used to be the last.
    pub(crate) last_offset_delta: Option<i32>,
}

impl Default for BatchFields {
    fn default() -> Self {
        BatchFields {
            producer_id: at::NONE.into(),
            producer_epoch: at::NONE.into(),
            base_sequence: at::NONE.into(),
            transactional: false,
            control: false,
            delete_horizon: None,
            append_time: None,
            last_offset_delta: None,
        }
    }
}

impl BatchFields {
    /// Returns the fields of a stored batch, to be set on the rewritten batch that replaces it.
    pub(crate) fn of(header: &BatchHeader) -> Self {
        let is_append_time = header.timestamp_type() == TimestampType::LogAppendTime;
        BatchFields {
            producer_id: header.producer_id,
            producer_epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
            transactional: header.is_transactional(),
            control: header.is_control(),
            delete_horizon: header.delete_horizon(),
            append_time: if is_append_time { Some(header.max_timestamp) } else { None },
            last_offset_delta: Some(header.last_offset_delta),
        }
    }
}

/// The headers of a new record: first the `copied` ones of a stored record, byte for byte, then `more`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeadersIn<'a> {
    pub(crate) copied: Headers<'a>,
    pub(crate) more: &'a [Header<'a>],
}

impl<'a, T: AsRef<[Header<'a>]> + ?Sized> From<&'a T> for HeadersIn<'a> {
    #[inline(always)]
    fn from(more: &'a T) -> Self {
        HeadersIn { copied: Headers::default(), more: more.as_ref() }
    }
}

impl HeadersIn<'_> {
    #[inline(always)]
    fn len(&self) -> usize {
        self.copied.len().saturating_add(self.more.len())
    }

    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.more.is_empty() && self.copied.are_absent()
    }
}

/// Collects the records of one batch. The buffer is reused for the next batch.
#[derive(Debug)]
pub(crate) struct BatchBuilder {
    /// The header and the records, up to `end`. The bytes after `end` are initialized spare space, so that fields can
    /// be written without growing the vector for each one.
    buffer: Vec<u8>,
    /// The end of the last record. It is 0 before the first record, so an idle builder needs no buffer.
    end: usize,
    capacity: usize,
    count: i32,
    /// The number of records that have a key and whose partition was not chosen by the default partitioner's hash.
    chosen_keys: u32,
    last_offset_delta: i32,
    base_timestamp: i64,
    max_timestamp: i64,
    fields: BatchFields,
}

/// The part of a record that holds the bytes which the callback of [`BatchBuilder::push_filled`] writes.
#[cfg(feature = "encryption")]
#[derive(Clone, Copy)]
pub(crate) enum Fill<'h> {
    /// The bytes are the value. The record's only header is the given name and value, if any.
    Value(Option<(&'static str, &'h [u8])>),
    /// The bytes are the value of a header with this name. The record's value is null. The given name and value, if
    /// any, are its only other header.
    Header(&'static str, Option<(&'static str, &'h [u8])>),
}

impl BatchBuilder {
    /// Creates a builder that allocates `capacity` bytes when the first record is added.
    pub(crate) fn new(capacity: usize) -> Self {
        BatchBuilder {
            buffer: Vec::new(),
            end: 0,
            capacity,
            count: 0,
            chosen_keys: 0,
            last_offset_delta: -1,
            base_timestamp: at::NONE.into(),
            max_timestamp: at::NONE.into(),
            fields: BatchFields::default(),
        }
    }

    /// Creates a builder that uses `buffer` and overwrites its contents.
    pub(crate) fn from_buffer(buffer: Vec<u8>) -> Self {
        let capacity = buffer.capacity().saturating_sub(SLACK);
        BatchBuilder { buffer, ..BatchBuilder::new(capacity) }
    }

    /// Returns an upper bound for the size of a record in a batch, including its length fields.
    #[inline(always)]
    pub(crate) fn size_bound<'h>(
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: impl Into<HeadersIn<'h>>,
    ) -> usize {
        RECORD_OVERHEAD.saturating_add(payload_size(key, value, &headers.into()))
    }

    /// Adds a record at the offset after the last one and returns its index in the batch.
    #[inline(always)]
    pub(crate) fn push<'h>(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: impl Into<HeadersIn<'h>>,
    ) -> Result<u32, Invalid> {
        // After the largest delta this wraps to a negative one, which `push_at` refuses because it does not increase.
        self.push_at(self.last_offset_delta.wrapping_add(1), timestamp, key, value, headers)
    }

    /// Adds a record at an offset larger than the last one and returns its index in the batch.
    // As a function call this takes twice the time, because its nine arguments are passed on the stack.
    #[inline(always)]
    pub(crate) fn push_at<'h>(
        &mut self,
        offset_delta: i32,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: impl Into<HeadersIn<'h>>,
    ) -> Result<u32, Invalid> {
        let headers = headers.into();
        if !headers.is_empty() && headers.len() > HEADERS_MAX {
            return Err(Invalid::Field { name: "headers", why: "it can have at most 1000 headers" });
        }
        let payload_bytes = payload_size(key, value, &headers);
        let mut writer = self.begin_record(offset_delta, timestamp, payload_bytes)?;
        write_nullable(&mut writer, key);
        write_nullable(&mut writer, value);
        if headers.is_empty() {
            // The header count.
            writer.varint(0);
        } else {
            writer = write_headers(writer, headers);
        }
        let len = writer.len();
        // Every key counts as chosen until `mark_last_as_hashed` takes that back.
        self.chosen_keys += u32::from(key.is_some());
        Ok(self.finish_record(len, offset_delta, timestamp))
    }

    /// Like [`BatchBuilder::push`] for a record without headers, but faster. Returns `None`, and adds nothing, for the
    /// first record of a batch, for one that `small.rs` cannot encode, and where `push` could return an error.
    #[inline(always)]
    pub(crate) fn try_push_small(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
    ) -> Option<u32> {
        // `push` sets up the batch at its first record, and checks negative timestamps and the size limit. A small
        // record cannot exceed that limit while the batch has at most half of it.
        if self.count == 0 || timestamp < 0 || self.end > BATCH_BYTES_MAX / 2 {
            return None;
        }
        // A negative delta becomes a huge unsigned one, which `write_record` refuses.
        let timestamp_delta = timestamp.wrapping_sub(self.base_timestamp).cast_unsigned();
        let offset_delta = self.last_offset_delta.wrapping_add(1);
        let spare = self.buffer.get_mut(self.end..)?;
        let len = small::write_record(spare, timestamp_delta, offset_delta.cast_unsigned(), key, value)?;
        // Every key counts as chosen until `mark_last_as_hashed` takes that back.
        self.chosen_keys += u32::from(key.is_some());
        Some(self.finish_record(len, offset_delta, timestamp))
    }

    /// Notes that the default partitioner has placed the last record, by the hash of its key.
    #[inline(always)]
    pub(crate) fn mark_last_as_hashed(&mut self) {
        self.chosen_keys -= 1;
    }

    /// Starts a record whose key, value and headers take `payload_bytes` bytes: validates it, grows the buffer if
    /// needed, and writes its length, attributes and deltas. The caller writes the payload with the returned writer.
    #[inline(always)]
    fn begin_record(
        &mut self,
        offset_delta: i32,
        timestamp: i64,
        payload_bytes: usize,
    ) -> Result<Writer<'_>, Invalid> {
        if offset_delta <= self.last_offset_delta {
            return Err(Invalid::Field { name: "offset", why: "it must be larger than the previous one" });
        }
        if timestamp < -1 {
            return Err(Invalid::Field {
                name: "timestamp",
                why: "its timestamp must be at least 0, or -1 for none",
            });
        }
        // This check also keeps every length below in the range of an `i32`.
        if payload_bytes > (BATCH_BYTES_MAX - RECORD_OVERHEAD).saturating_sub(self.bytes()) {
            return Err(oversize(self.bytes() + payload_bytes));
        }
        if self.count == 0 {
            self.begin_batch(timestamp);
        }
        let timestamp_delta = timestamp.wrapping_sub(self.base_timestamp);
        let needed_bytes = RECORD_OVERHEAD + payload_bytes + Writer::OVERSHOOT;
        if self.buffer.len() - self.end < needed_bytes {
            self.grow(needed_bytes);
        }
        let mut writer = Writer::new(&mut self.buffer[self.end..]);
        writer.prefix(payload_bytes, timestamp_delta, offset_delta);
        Ok(writer)
    }

    /// Updates the builder after a record of `len` bytes was written, and returns the record's index.
    #[inline(always)]
    fn finish_record(&mut self, len: usize, offset_delta: i32, timestamp: i64) -> u32 {
        self.end += len;
        let index = self.count as u32;
        self.count += 1;
        self.last_offset_delta = offset_delta;
        self.max_timestamp = self.max_timestamp.max(timestamp);
        index
    }

    /// Adds a copy of a stored record at the same offset delta, with the given timestamp.
    pub(crate) fn push_stored(&mut self, timestamp: i64, record: &RawRecord<'_>) -> Result<u32, Invalid> {
        let (headers, count) = record.headers.stored();
        let payload_bytes = nullable_size(record.key)
            .saturating_add(nullable_size(record.value))
            .saturating_add(len_size(count as usize))
            .saturating_add(headers.len());
        let mut writer = self.begin_record(record.offset_delta, timestamp, payload_bytes)?;
        write_nullable(&mut writer, record.key);
        write_nullable(&mut writer, record.value);
        writer.varint(count as i32);
        writer.bytes(headers);
        let len = writer.len();
        self.chosen_keys += u32::from(record.key.is_some());
        Ok(self.finish_record(len, record.offset_delta, timestamp))
    }

    /// Adds a record of which the callback `fill` writes `len` bytes directly into the buffer. `target` says which part
    /// of the record these bytes are. If `fill` fails, the record is not added.
    #[cfg(feature = "encryption")]
    #[inline]
    pub(crate) fn push_filled<E: From<Invalid>>(
        &mut self,
        (offset_delta, timestamp, key): (i32, i64, Option<&[u8]>),
        target: Fill<'_>,
        len: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        // The framing is what surrounds the filled bytes: length fields, the header count, and header names.
        let (framing_bytes, extra_header) = match target {
            Fill::Value(extra_header) => (len_size(len) + at::HEADER_COUNT_BYTES, extra_header),
            Fill::Header(name, extra_header) => (
                NULL_BYTES + at::HEADER_COUNT_BYTES + nullable_size(Some(name.as_bytes())) + len_size(len),
                extra_header,
            ),
        };
        let extra_header = extra_header.map(|(name, value)| [Some(name.as_bytes()), Some(value)]);
        let framing_bytes = framing_bytes
            + extra_header.map_or(0, |[name, value]| nullable_size(name) + nullable_size(value));
        let payload_bytes = nullable_size(key).saturating_add(framing_bytes).saturating_add(len);
        let mut writer = self.begin_record(offset_delta, timestamp, payload_bytes)?;
        write_nullable(&mut writer, key);
        match target {
            Fill::Value(_) => writer.varint(len as i32),
            Fill::Header(name, _) => {
                // A null value, the header count, then the name and the value length of the filled header.
                writer.varint(-1);
                writer.varint(1 + i32::from(extra_header.is_some()));
                write_nullable(&mut writer, Some(name.as_bytes()));
                writer.varint(len as i32);
            }
        }
        fill(writer.next_bytes(len))?;
        // If the filled bytes are the value, the header count follows them: 0 or 1.
        if matches!(target, Fill::Value(_)) {
            writer.varint(extra_header.is_some().into());
        }
        if let Some(extra_header) = extra_header {
            for part in extra_header {
                write_nullable(&mut writer, part);
            }
        }
        let len = writer.len();
        self.finish_record(len, offset_delta, timestamp);
        Ok(())
    }

    /// Adds the marker that ends a transaction.
    pub(crate) fn push_end_marker(
        &mut self,
        timestamp: i64,
        kind: ControlType,
        coordinator_epoch: i32,
    ) -> Result<u32, Invalid> {
        if !self.fields.transactional || !self.fields.control {
            let why = "a marker needs a batch that is transactional and a control batch";
            return Err(Invalid::Field { name: "attributes", why });
        }
        let (key, value) = control::end_marker(kind, coordinator_epoch);
        self.push(timestamp, Some(&key), Some(&value), &[])
    }

    /// Prepares the builder for its first record: sets the base timestamp and allocates the buffer.
    #[inline(never)]
    fn begin_batch(&mut self, timestamp: i64) {
        self.base_timestamp = self.fields.delete_horizon.unwrap_or(timestamp);
        self.end = BATCH_HEADER_BYTES;
        self.grow(self.capacity.saturating_add(SLACK).saturating_sub(BATCH_HEADER_BYTES));
    }

    /// Ensures that `additional` initialized bytes follow `end`. If the buffer must grow, its size at least doubles.
    #[inline(never)]
    fn grow(&mut self, additional: usize) {
        let len = self.end.saturating_add(additional);
        if len > self.buffer.capacity() {
            self.buffer.reserve(len - self.buffer.len());
        }
        // The whole capacity is filled with zeros, so that this happens once per buffer and not once per batch.
        self.buffer.resize(self.buffer.capacity().max(len), 0);
    }

    /// Returns the size of the batch before compression, including the header.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.end.max(BATCH_HEADER_BYTES)
    }

    pub(crate) fn count(&self) -> u32 {
        self.count as u32
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Sets the header fields that do not follow from the records. [`seal`](Self::seal) resets them.
    pub(crate) fn set_fields(&mut self, fields: BatchFields) {
        self.fields = fields;
    }

    /// Sets the producer and the first sequence number. This is possible at any time before [`seal`](Self::seal), which
    /// resets them.
    pub(crate) fn producer(&mut self, id: i64, epoch: i16, base_sequence: i32) {
        self.fields.producer_id = id;
        self.fields.producer_epoch = epoch;
        self.fields.base_sequence = base_sequence;
    }

    /// Makes the batch a part of its producer's transaction. [`seal`](Self::seal) resets this.
    pub(crate) fn transactional(&mut self) {
        self.fields.transactional = true;
    }

    /// Removes all records and resets the fields, but keeps the buffer.
    pub(crate) fn clear(&mut self) {
        let buffer = mem::take(&mut self.buffer);
        *self = BatchBuilder { buffer, ..BatchBuilder::new(self.capacity) };
    }

    /// Compresses the records, writes the header and returns the batch. The builder is empty afterwards; if an error is
    /// returned, it keeps its records.
    ///
    /// The buffer in `scratch` is taken: it becomes either the buffer of the sealed batch or the next buffer of the
    /// builder.
    pub(crate) fn seal(
        &mut self,
        compression: Compression,
        level: Option<i32>,
        scratch: &mut Vec<u8>,
    ) -> Result<Sealed, Invalid> {
        let mut header = self.header()?;
        let records = &self.buffer[BATCH_HEADER_BYTES..self.end];
        // Without compression the builder's own buffer becomes the batch, with no copy. It can be longer than `len`.
        let (mut bytes, len) = if compression == Compression::None {
            (mem::replace(&mut self.buffer, mem::take(scratch)), self.end)
        } else {
            // A reader would refuse to decompress such a batch.
            if records.len() > unpacked::limit() {
                let limit_is = "StoreOptions::max_unpacked_bytes, for compressed batches";
                return Err(Invalid::Oversize { bytes: records.len(), limit: unpacked::limit(), limit_is });
            }
            scratch.clear();
            scratch.resize(BATCH_HEADER_BYTES, 0);
            compression::compress(compression, level, records, scratch)?;
            if scratch.len() > BATCH_BYTES_MAX {
                return Err(oversize(scratch.len()));
            }
            let bytes = mem::take(scratch);
            let len = bytes.len();
            (bytes, len)
        };
        header.attributes |= i16::from(compression.id());
        header.batch_length = (len - at::UNCOUNTED) as i32;
        header.finish(&mut bytes[..len]);
        // A transaction marker has no chosen key, because its key only says how the transaction has ended.
        let has_chosen_keys = self.chosen_keys > 0 && !self.fields.control;
        self.clear();
        Ok(Sealed::new(bytes, header, has_chosen_keys))
    }

    /// Validates the fields and returns the header of the batch. [`seal`](Self::seal) adds the codec, the length and
    /// the checksum.
    fn header(&self) -> Result<BatchHeader, Invalid> {
        let fields = &self.fields;
        let refuse = |name, why| Err(Invalid::Field { name, why });
        if self.count == 0 {
            return refuse("record count", "the batch has no record");
        }
        if fields.producer_id >= 0 {
            if fields.producer_epoch < 0 {
                return refuse("producer epoch", "it is required in a batch with a producer id");
            }
            if fields.base_sequence < 0 && !fields.control {
                return refuse("base sequence", "it is required in a batch with a producer id");
            }
        } else if fields.transactional {
            return refuse("producer id", "it is required in a transactional batch");
        }
        if fields.delete_horizon.is_some_and(|horizon| horizon != self.base_timestamp) {
            return refuse("delete horizon", "it must be set before the first record");
        }
        let last_offset_delta = fields.last_offset_delta.unwrap_or(self.last_offset_delta);
        if last_offset_delta < self.last_offset_delta {
            return refuse("last offset delta", "a record has a larger offset");
        }
        let flag = |set, bit| if set { bit } else { 0 };
        Ok(BatchHeader {
            base_offset: 0,
            batch_length: 0,
            leader_epoch: at::NONE.into(),
            magic: at::MAGIC_V2,
            crc: 0,
            attributes: flag(fields.append_time.is_some(), at::LOG_APPEND_TIME)
                | flag(fields.transactional, at::TRANSACTIONAL)
                | flag(fields.control, at::CONTROL)
                | flag(fields.delete_horizon.is_some(), at::DELETE_HORIZON),
            last_offset_delta,
            base_timestamp: self.base_timestamp,
            max_timestamp: fields.append_time.unwrap_or(self.max_timestamp),
            producer_id: fields.producer_id,
            producer_epoch: fields.producer_epoch,
            base_sequence: fields.base_sequence,
            count: self.count,
        })
    }
}

#[cold]
fn oversize(bytes: usize) -> Invalid {
    Invalid::Oversize { bytes, limit: BATCH_BYTES_MAX, limit_is: "the largest possible batch" }
}

/// Returns the exact size of key, value and headers, including their lengths. Saturates at `usize::MAX`.
#[inline(always)]
fn payload_size(key: Option<&[u8]>, value: Option<&[u8]>, headers: &HeadersIn<'_>) -> usize {
    let fields = nullable_size(key).saturating_add(nullable_size(value));
    let headers = if headers.is_empty() { 1 } else { headers_size(*headers) };
    fields.saturating_add(headers)
}

/// Returns the encoded size of the header count and of all headers.
#[inline(never)]
fn headers_size(headers: HeadersIn<'_>) -> usize {
    let copied = len_size(headers.len()).saturating_add(headers.copied.stored().0.len());
    headers.more.iter().fold(copied, |size, header| {
        size.saturating_add(nullable_size(Some(header.key.as_bytes())))
            .saturating_add(nullable_size(header.value))
    })
}

/// Takes and returns the writer by value, so that the caller can keep it in registers.
#[inline(never)]
fn write_headers<'w>(mut writer: Writer<'w>, headers: HeadersIn<'_>) -> Writer<'w> {
    writer.varint(headers.len() as i32);
    writer.bytes(headers.copied.stored().0);
    for header in headers.more {
        write_nullable(&mut writer, Some(header.key.as_bytes()));
        write_nullable(&mut writer, header.value);
    }
    writer
}
