//! Checks that the records section of a batch has the records that its header declares.

use super::record::RawRecord;
use super::{BatchHeader, Invalid, varint};

/// Checks the uncompressed records of a batch. If it returns `Ok`, a [`RecordIter`](super::RecordIter) over `section`
/// yields exactly `header.count` records.
pub(crate) fn check_records(header: &BatchHeader, section: &[u8]) -> Result<(), Invalid> {
    let mut rest = section;
    let mut last = -1;
    let mut found = 0;
    while found < header.count {
        if rest.is_empty() {
            return Err(Invalid::Count { declared: header.count, found });
        }
        let before = rest;
        let record = match RawRecord::take(&mut rest) {
            Ok(record) => record,
            Err(why) => return Err(invalid(found, why)),
        };
        if let Err(why) = record.headers.check() {
            return Err(invalid(found, why));
        }
        if record.offset_delta <= last {
            return Err(invalid(found, "its offset is not larger than the previous one"));
        }
        last = record.offset_delta;
        found += 1;
        // Often the next records have the same size, and then most likely the same layout.
        if before.first_chunk::<2>() == rest.first_chunk()
            && let Some(layout) = Layout::of(&before[..before.len() - rest.len()], &record)
        {
            let (alike, last_alike) = layout.count(rest, header.count - found, last);
            rest = &rest[alike as usize * layout.size..];
            last = last_alike;
            found += alike;
        }
    }
    // The deltas increase, so it is enough to check the last one against the range.
    if last > header.last_offset_delta {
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

/// The positions of the fields in a correct record without headers. Another record with the same positions is correct
/// too if its offset is, and can be recognized without decoding it.
#[derive(Clone, Copy)]
struct Layout {
    size: usize,
    /// The first 8 bytes, as far as they must be the same: all bits of the lengths, and of the timestamp and the offset
    /// those that tell their sizes.
    start: Masked<u64>,
    /// The length of the value, and where it is stored.
    value: Masked<u32>,
    value_at: usize,
    /// The number of bits before the offset in `start`, and whether it has two bytes.
    offset_at: usize,
    is_offset_long: bool,
}

/// Some of the bits of a number.
#[derive(Clone, Copy)]
struct Masked<T> {
    bits: T,
    mask: T,
}

impl Layout {
    /// Returns the layout of a correct `record`. Returns `None` if it has headers or long fields before its key.
    #[inline(never)]
    fn of(record: &[u8], decoded: &RawRecord<'_>) -> Option<Layout> {
        /// The bits of a varint's bytes that tell where it ends.
        const ENDS: u64 = 0x8080_8080_8080_8080;
        let word = u64::from_le_bytes(*record.first_chunk()?);
        let field = |at: usize| Some(varint::short_in(word.checked_shr(8 * at as u32)?)?.1);
        let bits = |from: usize, to: usize| u64::MAX >> (64 - 8 * (to - from)) << (8 * from);
        let timestamp = field(0)? + 1;
        let offset = timestamp + field(timestamp)?;
        let key_len = offset + field(offset)?;
        let key = key_len + field(key_len)?;
        if key > size_of::<u64>() || !decoded.headers.are_absent() {
            return None;
        }
        let sign = 1 << (8 * offset);
        let mask = bits(0, timestamp - 1) | bits(timestamp, key_len) & ENDS | sign | bits(key_len, key);
        let value_at = key + decoded.key.map_or(0, <[u8]>::len);
        let value = u32::from_le_bytes(*record.get(value_at..)?.first_chunk()?);
        let (_, value_len) = varint::medium_in(value.into())?;
        let value_mask = u32::MAX >> (32 - 8 * value_len);
        Some(Layout {
            size: record.len(),
            start: Masked { bits: word & mask, mask },
            value: Masked { bits: value & value_mask, mask: value_mask },
            value_at,
            offset_at: 8 * offset,
            is_offset_long: key_len - offset == 2,
        })
    }

    /// Returns how many of the first records in `section`, but at most `max`, have this layout and increasing offsets
    /// above `last`, and the offset of the last of them.
    #[inline(never)]
    fn count(self, section: &[u8], max: i32, last: i32) -> (i32, i32) {
        // Offsets are compared as they are stored, which is twice their value.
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
            let stored = (start >> self.offset_at) as u32;
            let offset =
                if self.is_offset_long { stored & 0x7f | stored >> 1 & 0x3f80 } else { stored & 0x7f };
            if start & self.start.mask != self.start.bits
                || value & self.value.mask != self.value.bits
                || record.last() != Some(&0)
                || offset <= last
            {
                break;
            }
            last = offset;
            count += 1;
        }
        (count, (last / 2) as i32)
    }
}
