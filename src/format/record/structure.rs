//! Checks that the records section of a batch has the records that its header declares.

use super::record::RawRecord;
use super::{BatchHeader, Invalid, varint};

/// Checks the uncompressed records of a batch. If it returns `Ok`, a [`RecordIter`](super::RecordIter) over `section`
/// yields exactly `header.count` records.
pub(crate) fn check_records(header: &BatchHeader, section: &[u8]) -> Result<(), Invalid> {
    let mut rest = section;
    let mut previous_delta = -1;
    let mut found = 0;
    while found < header.count {
        if rest.is_empty() {
            return Err(Invalid::Count { declared: header.count, found });
        }
        let from_record = rest;
        let record = match RawRecord::take(&mut rest) {
            Ok(record) => record,
            Err(why) => return Err(invalid(found, why)),
        };
        if let Err(why) = record.headers.check() {
            return Err(invalid(found, why));
        }
        if record.offset_delta <= previous_delta {
            return Err(invalid(found, "its offset is not larger than the previous one"));
        }
        previous_delta = record.offset_delta;
        found += 1;
        // Fast path: if the next record starts with the same two bytes, it probably has the same size and layout. A run
        // of such records is validated with bit masks, without decoding them.
        if from_record.first_chunk::<2>() == rest.first_chunk()
            && let Some(layout) = Layout::of(&from_record[..from_record.len() - rest.len()], &record)
        {
            let (matching_count, last_matching_delta) =
                layout.count_matching(rest, header.count - found, previous_delta);
            rest = &rest[matching_count as usize * layout.size..];
            previous_delta = last_matching_delta;
            found += matching_count;
        }
    }
    // The deltas increase, so it is enough to check the last one against the range.
    if previous_delta > header.last_offset_delta {
        return Err(invalid(found - 1, "its offset is larger than the last one of the batch"));
    }
    if !rest.is_empty() {
        return Err(invalid(found, "there are bytes after the last record"));
    }
    Ok(())
}

#[cold]
fn invalid(index: i32, why: &'static str) -> Invalid {
    Invalid::Record { index: index as u32, why }
}

/// The positions of the fields in a valid record without headers. Another record with the same positions is valid too
/// if its offset delta increases, and can be recognized without decoding it.
#[derive(Clone, Copy)]
struct Layout {
    size: usize,
    /// The bits of the first 8 bytes that must be equal: the record length, the key length, the continuation bits of
    /// the timestamp delta and the offset delta, and the sign of the offset delta.
    start: Masked<u64>,
    /// The length of the value, in the 4 bytes at its length field, and where that field is.
    value: Masked<u32>,
    value_at: usize,
    /// The bit position of the offset delta in the first 8 bytes.
    offset_at: usize,
    /// Whether the offset delta takes two bytes rather than one.
    is_offset_long: bool,
}

/// A bit pattern: a number matches if `number & mask == bits`.
#[derive(Clone, Copy)]
struct Masked<T> {
    bits: T,
    mask: T,
}

impl Layout {
    /// Returns the layout of a valid `record`: its size and the positions of its fields, as bit masks by which other
    /// records with the same layout are recognized without decoding them. Returns `None` if it has headers, or if the
    /// fields before its key take more than 8 bytes or more than 2 bytes each.
    #[inline(never)]
    fn of(record: &[u8], decoded: &RawRecord<'_>) -> Option<Layout> {
        /// The continuation bit of each byte of a varint.
        const CONTINUATION_BITS: u64 = 0x8080_8080_8080_8080;
        let first_word = u64::from_le_bytes(*record.first_chunk()?);
        let varint_len_at = |at: usize| Some(varint::short_in(first_word.checked_shr(8 * at as u32)?)?.1);
        let byte_mask = |from: usize, to: usize| u64::MAX >> (64 - 8 * (to - from)) << (8 * from);
        // The byte position of each field. The attributes byte lies between the length and the timestamp delta.
        let timestamp_at = varint_len_at(0)? + 1;
        let offset_at = timestamp_at + varint_len_at(timestamp_at)?;
        let key_len_at = offset_at + varint_len_at(offset_at)?;
        let key_at = key_len_at + varint_len_at(key_len_at)?;
        if key_at > size_of::<u64>() || !decoded.headers.are_absent() {
            return None;
        }
        // The lowest bit of a zigzag varint is its sign. The mask covers the whole record length and key length, but of
        // the two deltas only their sizes and that sign.
        let sign = 1 << (8 * offset_at);
        let mask = byte_mask(0, timestamp_at - 1)
            | byte_mask(timestamp_at, key_len_at) & CONTINUATION_BITS
            | sign
            | byte_mask(key_len_at, key_at);
        let value_at = key_at + decoded.key.map_or(0, <[u8]>::len);
        let value_word = u32::from_le_bytes(*record.get(value_at..)?.first_chunk()?);
        let (_, value_field_bytes) = varint::medium_in(value_word.into())?;
        let value_mask = u32::MAX >> (32 - 8 * value_field_bytes);
        Some(Layout {
            size: record.len(),
            start: Masked { bits: first_word & mask, mask },
            value: Masked { bits: value_word & value_mask, mask: value_mask },
            value_at,
            offset_at: 8 * offset_at,
            is_offset_long: key_len_at - offset_at == 2,
        })
    }

    /// Counts the leading records of `section`, at most `max`, that have this layout (the same size and the same
    /// positions of all fields), and increasing offset deltas above `last`. Returns the count and the offset delta of
    /// the last one counted.
    #[inline(never)]
    fn count_matching(self, section: &[u8], max: i32, last: i32) -> (i32, i32) {
        // Offset deltas are compared in their zigzag encoding, which is twice their value.
        let mut count = 0;
        let mut last = last as u32 * 2;
        for record in section.chunks_exact(self.size).take(max as usize) {
            let (Some(start), Some(value)) =
                (record.first_chunk(), record.get(self.value_at..).and_then(<[u8]>::first_chunk))
            else {
                break;
            };
            let start = u64::from_le_bytes(*start);
            let value = u32::from_le_bytes(*value);
            let from_offset_delta = (start >> self.offset_at) as u32;
            // Decode the varint of the offset delta: 7 bits from each of its one or two bytes.
            let offset_delta = if self.is_offset_long {
                from_offset_delta & 0x7f | from_offset_delta >> 1 & 0x3f80
            } else {
                from_offset_delta & 0x7f
            };
            // The last byte of a record without headers is the header count 0.
            if start & self.start.mask != self.start.bits
                || value & self.value.mask != self.value.bits
                || record.last() != Some(&0)
                || offset_delta <= last
            {
                break;
            }
            last = offset_delta;
            count += 1;
        }
        (count, (last / 2) as i32)
    }
}
