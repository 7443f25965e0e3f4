//! The `.index` file. It has entries of 8 bytes (offset − base, position in the `.log`) with strictly
//! increasing offsets.
//!
//! An entry contains the last offset of a batch and the position where that batch starts. So a search finds a
//! batch that ends at or before its target, and continues from there. Entries are hints: readers compare them
//! with the log.

use crate::base::limits::BATCH_HEADER_BYTES;
use crate::base::types::Offset;

pub(crate) const ENTRY_BYTES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OffsetPosition {
    pub(crate) offset: Offset,
    pub(crate) position: u32,
}

/// The entries of a segment that still grows, encoded as in the file.
#[derive(Debug)]
pub(crate) struct OffsetIndex {
    base: Offset,
    bytes: Vec<u8>,
    entries_max: usize,
}

impl OffsetIndex {
    pub(crate) fn new(base: Offset, index_bytes_max: u64) -> Self {
        OffsetIndex::from_bytes(base, Vec::new(), index_bytes_max)
    }

    /// Creates an index from entries that [`is_sane`] has accepted.
    pub(crate) fn from_bytes(base: Offset, bytes: Vec<u8>, index_bytes_max: u64) -> Self {
        let mut index = OffsetIndex { base, bytes, entries_max: 0 };
        index.set_limit(index_bytes_max);
        index
    }

    /// Limits the size of the index from now on. Existing entries are kept.
    pub(crate) fn set_limit(&mut self, index_bytes_max: u64) {
        self.entries_max = usize::try_from(index_bytes_max).unwrap_or(usize::MAX) / ENTRY_BYTES;
    }

    /// Adds an entry. Returns `false` if the index is full, or if the offset is out of range or not larger than the
    /// last one.
    pub(crate) fn append(&mut self, offset: Offset, position: u32) -> bool {
        let Ok(relative) = u32::try_from(offset - self.base) else { return false };
        let is_in_range = relative <= i32::MAX as u32;
        let is_increasing = self.last().is_none_or(|last| offset > last.offset);
        if self.slots_free() == 0 || !is_in_range || !is_increasing {
            return false;
        }
        self.bytes.extend_from_slice(&relative.to_be_bytes());
        self.bytes.extend_from_slice(&position.to_be_bytes());
        true
    }

    /// Returns how many more entries fit.
    pub(crate) fn slots_free(&self) -> usize {
        self.entries_max.saturating_sub(entries(&self.bytes).len())
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn last(&self) -> Option<OffsetPosition> {
        last(&self.bytes, self.base)
    }

    /// Removes the entries at or after `offset`.
    pub(crate) fn truncate_to(&mut self, offset: Offset) {
        let keep = count_below(entries(&self.bytes), offset.saturating_sub(self.base));
        self.bytes.truncate(keep * ENTRY_BYTES);
    }
}

/// Returns true if the entries are complete and increasing, and point inside the file.
pub(crate) fn is_sane(bytes: &[u8], log_bytes: u64) -> bool {
    sane_prefix(bytes, log_bytes).len() == bytes.len()
}

/// Returns the longest prefix whose offsets and positions increase strictly and lie inside a `.log` of `log_bytes`
/// bytes.
pub(crate) fn sane_prefix(bytes: &[u8], log_bytes: u64) -> &[u8] {
    // The first batch of a segment has no entry, so a valid position is never 0.
    let mut previous = OffsetPosition { offset: -1, position: 0 };
    let sane_entries = entries(bytes).iter().take_while(|entry| {
        // With the base 0, the offset stays relative to the segment.
        let current = decode(entry, 0);
        let rising = current.offset > previous.offset && current.position > previous.position;
        previous = current;
        rising && current.offset <= Offset::from(i32::MAX) && u64::from(current.position) < log_bytes
    });
    bytes.get(..sane_entries.count() * ENTRY_BYTES).unwrap_or_default()
}

/// Returns the last entry at or before `target`.
pub(crate) fn lookup(bytes: &[u8], base: Offset, target: Offset) -> Option<OffsetPosition> {
    let entries = entries(bytes);
    let after = count_below(entries, target.saturating_sub(base).saturating_add(1));
    entries.get(after.checked_sub(1)?).map(|entry| decode(entry, base))
}

/// Returns the first entry at or after `target`.
pub(crate) fn lookup_end(bytes: &[u8], base: Offset, target: Offset) -> Option<OffsetPosition> {
    let entries = entries(bytes);
    entries.get(count_below(entries, target.saturating_sub(base))).map(|entry| decode(entry, base))
}

/// Returns the first entry whose batch begins at most `distance` bytes before that of the last entry below `target`.
/// Returns `None` if the segment itself begins within that distance.
pub(crate) fn lookup_back(
    bytes: &[u8],
    base: Offset,
    target: Offset,
    distance: u64,
) -> Option<OffsetPosition> {
    let entries = entries(bytes);
    let below = entries.get(..count_below(entries, target.saturating_sub(base)))?;
    let position = |entry: &[u8; ENTRY_BYTES]| u64::from(decode(entry, base).position);
    let lowest = position(below.last()?).checked_sub(distance)?;
    below.get(below.partition_point(|entry| position(entry) < lowest)).map(|entry| decode(entry, base))
}

/// Returns three `.log` positions: that of the first entry at or after `target`, between those of its two neighbours. A
/// missing previous entry gives 0, and other missing entries give `end`.
pub(crate) fn lookup_around(bytes: &[u8], base: Offset, target: Offset, end: u64) -> [u64; 3] {
    let entries = entries(bytes);
    let at = count_below(entries, target.saturating_sub(base));
    let position =
        |at: usize| entries.get(at).map_or(end, |entry| end.min(decode(entry, base).position.into()));
    [at.checked_sub(1).map_or(0, position), position(at), position(at + 1)]
}

/// Returns the first entry at or after the offset `target`, and an estimate of how many bytes after the header of its
/// batch the record at `target` starts. The estimate is good if each batch has an index entry and its records have
/// similar sizes.
pub(crate) fn lookup_near(bytes: &[u8], base: Offset, target: Offset) -> Option<(OffsetPosition, usize)> {
    let entries = entries(bytes);
    let index = count_below(entries, target.saturating_sub(base));
    let entry = decode(entries.get(index)?, base);
    // The batch is assumed to have all offsets after the previous entry, and to end where the next entry points. For
    // the last entry that end is unknown, and the estimate becomes 0.
    let previous_entry = index.checked_sub(1).and_then(|previous| entries.get(previous));
    let previous_offset = previous_entry.map_or(base - 1, |entry| decode(entry, base).offset);
    let end = entries.get(index + 1).map_or(entry.position, |next| decode(next, base).position);
    let records_bytes =
        u64::from(end.saturating_sub(entry.position)).saturating_sub(BATCH_HEADER_BYTES as u64);
    let record_count = (entry.offset - previous_offset) as u64;
    // The target lies before the base if an earlier segment is lost.
    let records_before_target = u64::try_from(target - previous_offset - 1).unwrap_or(0);
    let estimate = records_bytes.saturating_mul(records_before_target).checked_div(record_count).unwrap_or(0);
    Some((entry, usize::try_from(estimate).unwrap_or(0)))
}

/// Returns how many entries have an offset below `offset`, which is relative to the base.
///
/// Offsets grow steadily in most logs, so the search starts at an interpolated guess. It gallops from there in steps
/// that double, and ends with a binary search, so it never takes much longer than a binary search alone.
fn count_below(entries: &[[u8; ENTRY_BYTES]], offset: Offset) -> usize {
    let offset_at = |index: usize| entries.get(index).map_or(Offset::MAX, |entry| decode(entry, 0).offset);
    let Some(last_index) = entries.len().checked_sub(1) else { return 0 };
    if offset > offset_at(last_index) {
        return entries.len();
    }
    // Interpolate linearly. The product cannot overflow, because neither factor has more than 32 bits.
    let guess = offset.max(0) as u64 * last_index as u64 / (offset_at(last_index) as u64).max(1);
    let guess = usize::try_from(guess).unwrap_or(last_index).min(last_index);
    let mut step = 1;
    // All entries before the range are below the offset, and none after it.
    let range = if offset_at(guess) < offset {
        let mut low = guess + 1;
        while low + step < last_index && offset_at(low + step) < offset {
            low += step + 1;
            step *= 2;
        }
        low..last_index.min(low + step)
    } else {
        let mut high = guess;
        while high >= step && offset_at(high - step) >= offset {
            high -= step;
            step *= 2;
        }
        (high + 1).saturating_sub(step)..high
    };
    let between = entries.get(range.clone()).unwrap_or_default();
    range.start + between.partition_point(|entry| decode(entry, 0).offset < offset)
}

pub(crate) fn last(bytes: &[u8], base: Offset) -> Option<OffsetPosition> {
    entries(bytes).last().map(|entry| decode(entry, base))
}

pub(crate) fn entry(bytes: &[u8], base: Offset, index: usize) -> Option<OffsetPosition> {
    entries(bytes).get(index).map(|entry| decode(entry, base))
}

fn entries(bytes: &[u8]) -> &[[u8; ENTRY_BYTES]] {
    bytes.as_chunks().0
}

fn decode(&[o0, o1, o2, o3, p0, p1, p2, p3]: &[u8; ENTRY_BYTES], base: Offset) -> OffsetPosition {
    let relative = u32::from_be_bytes([o0, o1, o2, o3]);
    let position = u32::from_be_bytes([p0, p1, p2, p3]);
    OffsetPosition { offset: base.saturating_add(Offset::from(relative)), position }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn filled(base: Offset, offsets: impl IntoIterator<Item = Offset>) -> OffsetIndex {
        let mut index = OffsetIndex::new(base, 1 << 20);
        for (i, offset) in offsets.into_iter().enumerate() {
            assert!(index.append(offset, (i as u32 + 1) * 10));
        }
        index
    }

    #[test]
    fn a_lookup_in_an_empty_index_finds_nothing() {
        assert_eq!((lookup(&[], 40, 40), lookup_end(&[], 40, 40)), (None, None));
    }

    #[test]
    fn an_offset_before_the_base_is_estimated_at_the_start_of_the_first_batch() {
        let mut index = OffsetIndex::new(40, 80);
        assert!(index.append(45, 100) && index.append(50, 1_000));
        assert_eq!(
            lookup_near(index.bytes(), 40, 7),
            Some((OffsetPosition { offset: 45, position: 100 }, 0))
        );
    }

    #[test]
    fn a_full_index_accepts_no_more_entries() {
        let mut index = OffsetIndex::new(40, 80);
        for i in 0..10 {
            assert!(index.append(40 + i + 1, i as u32), "{i}");
        }
        assert_eq!(lookup(index.bytes(), 40, 40), None);
        assert_eq!(lookup(index.bytes(), 40, 50), Some(OffsetPosition { offset: 50, position: 9 }));
        assert_eq!(index.slots_free(), 0);
        assert!(!index.append(51, 10));
    }

    #[test]
    fn offsets_must_increase() {
        let mut index = filled(0, [51]);
        assert!(!index.append(50, 99));
        assert!(!index.append(51, 99));
    }

    #[test]
    fn truncating_an_index_keeps_the_entries_of_lower_offsets() {
        let mut index = filled(0, 1..=9);
        let steps =
            [(12, Some(9), Some(10)), (10, Some(9), Some(10)), (9, Some(8), Some(9)), (5, Some(4), None)];
        for (to, last, then) in steps {
            index.truncate_to(to);
            assert_eq!(index.last().map(|e| e.offset), last, "truncated to {to}");
            if let Some(next) = then {
                assert!(index.append(next, 1_000));
            }
        }
        index.truncate_to(0);
        assert_eq!(index.last(), None);
        assert!(index.append(1, 0));
    }

    #[test]
    fn invalid_entries_are_detected() {
        let good = filled(0, [3, 5]).bytes().to_vec();
        assert!(is_sane(&good, 21));
        assert!(!is_sane(&good, 20), "points behind the log");
        assert!(!is_sane(&good[..9], 21), "half an entry");
        assert!(!is_sane(&[0; 16], 21), "the zero tail of a preallocated index");
        let swapped: Vec<u8> = good[8..].iter().chain(&good[..8]).copied().collect();
        assert!(!is_sane(&swapped, 21));
    }

    #[test]
    fn an_entry_has_the_layout_of_kafka() {
        let mut index = OffsetIndex::new(1000, 80);
        assert!(index.append(1047, 4158));
        assert_eq!(index.bytes(), [0, 0, 0, 0x2f, 0, 0, 0x10, 0x3e]);
    }

    proptest! {
        #![proptest_config(crate::base::cases::property_config())]

        #[test]
        fn a_lookup_returns_the_last_entry_at_or_below_the_offset(
            mut offsets in proptest::collection::vec(0_i64..100_000, 0..3_000),
            targets in proptest::collection::vec(-10_i64..100_010, 50),
        ) {
            offsets.sort_unstable();
            offsets.dedup();
            let index = filled(0, offsets.iter().copied());
            for target in targets {
                let expected = offsets.iter().copied().filter(|o| *o <= target).max();
                prop_assert_eq!(lookup(index.bytes(), 0, target).map(|e| e.offset), expected);
            }
        }
    }
}
