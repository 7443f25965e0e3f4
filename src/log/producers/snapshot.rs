//! The `.snapshot` files: the producers of a partition at the offset in the name, as in Kafka's
//! `ProducerStateManager`.
//!
//! A file has a version (2 bytes), a CRC-32C of everything that follows (4), the number of producers (4), and
//! 46 bytes per producer, with only its last batch.

use std::collections::BTreeSet;

use crate::base::types::Offset;
use crate::format::record::{Input, crc32c};
use crate::log::producers::state::{BatchMeta, NO_OFFSET, NO_SEQUENCE, ProducerEntry, ProducerState};

const VERSION: i16 = 1;
const CHECKSUMMED: usize = 6;
const HEADER_BYTES: usize = 10;
const ENTRY_BYTES: usize = 46;

/// Returns the content of the file for a state. Producers are in the order of their ids.
pub(crate) fn encode(state: &ProducerState) -> Vec<u8> {
    let mut entries: Vec<(i64, &ProducerEntry)> = state.entries().collect();
    entries.sort_by_key(|(id, _)| *id);
    let mut bytes = Vec::with_capacity(HEADER_BYTES + entries.len() * ENTRY_BYTES);
    bytes.extend(VERSION.to_be_bytes());
    // A placeholder for the checksum, which is filled in at the end.
    bytes.extend([0; 4]);
    bytes.extend(u32::try_from(entries.len()).unwrap_or(u32::MAX).to_be_bytes());
    for (id, entry) in entries {
        let last = entry.last();
        bytes.extend(id.to_be_bytes());
        bytes.extend(entry.epoch.to_be_bytes());
        bytes.extend(last.map_or(NO_SEQUENCE, |last| last.last_sequence).to_be_bytes());
        bytes.extend(last.map_or(NO_OFFSET, |last| last.last_offset).to_be_bytes());
        bytes.extend(last.map_or(0, |last| last.offset_delta).to_be_bytes());
        bytes.extend(entry.last_timestamp.to_be_bytes());
        bytes.extend(entry.coordinator_epoch.to_be_bytes());
        bytes.extend(entry.txn_first.unwrap_or(NO_OFFSET).to_be_bytes());
    }
    let sum = crc32c(bytes.get(CHECKSUMMED..).unwrap_or_default());
    bytes.splice(2..CHECKSUMMED, sum.to_be_bytes());
    bytes
}

/// Returns the state in a file with this offset, or the reason why the file is not valid.
pub(crate) fn decode(bytes: &[u8], offset: Offset) -> Result<ProducerState, &'static str> {
    let mut fields = Input(bytes);
    if fields.number() != Some(VERSION) {
        return Err("its version is unknown");
    }
    if fields.number() != bytes.get(CHECKSUMMED..).map(crc32c) {
        return Err("its checksum is wrong");
    }
    let count = fields.number::<u32>().unwrap_or(0) as usize;
    if bytes.len().checked_sub(HEADER_BYTES) != count.checked_mul(ENTRY_BYTES) {
        return Err("it has another number of producers than it should");
    }
    let mut entries = Vec::with_capacity(count);
    while let Some(id) = fields.number::<i64>() {
        let entry = entry(&mut fields).ok_or("it ends too early")?;
        // All offsets that the entry names must lie between 0 and the offset of the snapshot.
        let lowest_offset = entry.last().map_or(0, BatchMeta::first_offset).min(entry.txn_first.unwrap_or(0));
        let highest_offset =
            entry.last().map_or(0, |last| last.last_offset).max(entry.txn_first.unwrap_or(0));
        if id < 0 || lowest_offset < 0 || highest_offset >= offset.max(1) {
            return Err("it contains a producer with an offset that is too large");
        }
        entries.push((id, entry));
    }
    Ok(ProducerState::new(offset, entries))
}

/// Reads the entry of one producer in Kafka's snapshot format, from the field after the producer id on. Returns `None`
/// if the input ends early.
fn entry(fields: &mut Input<'_>) -> Option<ProducerEntry> {
    let epoch = fields.number()?;
    let last_sequence = fields.number()?;
    let last_offset = fields.number()?;
    let offset_delta = fields.number::<i32>()?;
    let timestamp = fields.number()?;
    let coordinator_epoch = fields.number()?;
    let txn_first = fields.number()?;
    let last = BatchMeta { last_sequence, last_offset, offset_delta: offset_delta.max(0), timestamp };
    // A negative `txn_first` means that no transaction is open, and a negative `last_offset` that no last batch is
    // known.
    let entry = ProducerEntry {
        coordinator_epoch,
        last_timestamp: timestamp,
        txn_first: (txn_first >= 0).then_some(txn_first),
        ..ProducerEntry::new(epoch)
    };
    Some(entry.with_last((last_offset >= 0).then_some(last)))
}

/// Returns the offsets of the producer snapshots that must be removed, like Kafka's `removeStraySnapshots` and
/// `truncateAndReload`. `bases` are the base offsets of the log's segments, and `end` is its end offset.
///
/// Of the snapshots at or below the base of the segment with the log start, the newest one that is at the base of a
/// segment stays. It has the producers whose records were deleted, and the later snapshots may be damaged or lie beyond
/// the proven end.
pub(crate) fn to_remove(
    snapshots: &BTreeSet<Offset>,
    bases: &BTreeSet<Offset>,
    log_start: Offset,
    end: Offset,
) -> Vec<Offset> {
    let first_base = bases.range(..=log_start).next_back().copied().unwrap_or(log_start);
    let last_base = bases.last().copied().unwrap_or(NO_OFFSET);
    let is_within_log = |offset: &&Offset| **offset <= end;
    // A snapshot belongs to the log if it is at the base of a segment, or if the last clean shutdown has written it.
    // The latter is the newest snapshot inside the last segment.
    let snapshot_of_close = snapshots.iter().filter(is_within_log).rfind(|offset| !bases.contains(offset));
    let snapshot_of_close = snapshot_of_close.filter(|offset| **offset > last_base);
    let belongs_to_log = |offset: &&Offset| {
        is_within_log(offset) && (bases.contains(offset) || snapshot_of_close == Some(offset))
    };
    let snapshot_of_start = snapshots.iter().filter(|offset| **offset <= first_base).rfind(belongs_to_log);
    let is_needed = |offset: &&Offset| {
        belongs_to_log(offset) && (**offset > first_base || snapshot_of_start == Some(offset))
    };
    snapshots.iter().filter(|offset| !is_needed(offset)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "0001d1c7d64b0000000100000000000003e800030000000c0000000000000066000000020000018bcfe56802\
                           ffffffffffffffffffffffff";

    fn bytes(hex: &str) -> Vec<u8> {
        let digits: Vec<u8> = hex.bytes().filter(u8::is_ascii_hexdigit).collect();
        digits
            .chunks(2)
            .map(|two| u8::from_str_radix(std::str::from_utf8(two).unwrap(), 16).unwrap())
            .collect()
    }

    fn example() -> ProducerState {
        let last =
            BatchMeta { last_sequence: 12, last_offset: 102, offset_delta: 2, timestamp: 1_700_000_000_002 };
        let entry = ProducerEntry { last_timestamp: last.timestamp, ..ProducerEntry::new(3) };
        ProducerState::new(103, [(1_000, entry.with_last(Some(last)))])
    }

    #[test]
    fn a_snapshot_is_written_and_read_as_kafka_does() {
        assert_eq!(encode(&example()), bytes(EXAMPLE));
        assert_eq!(decode(&bytes(EXAMPLE), 103), Ok(example()));
        assert_eq!(encode(&ProducerState::default()), bytes("0001 48674bc7 00000000"));
        assert_eq!(decode(&bytes("0001 48674bc7 00000000"), 0), Ok(ProducerState::default()));
    }

    #[test]
    fn an_empty_cut_or_damaged_snapshot_is_not_valid() {
        let good = bytes(EXAMPLE);
        for len in 0..good.len() {
            assert!(decode(&good[..len], 103).is_err(), "{len} bytes");
        }
        for bit in 0..good.len() * 8 {
            let mut flipped = good.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&flipped, 103).is_err(), "bit {bit}");
        }
        // A snapshot at this offset cannot contain later batches.
        assert!(decode(&good, 102).is_err());
        assert!(decode(&[good, vec![0]].concat(), 103).is_err());
    }

    #[test]
    fn snapshots_outside_of_the_log_are_removed() {
        let all = BTreeSet::from([1, 2, 3, 4, 5]);
        // Kafka also removes the one at the start.
        assert_eq!(to_remove(&all, &all, 1, 3), [4, 5]);
        assert_eq!(to_remove(&all, &all, 2, 4), [1, 5]);
    }

    #[test]
    fn stray_snapshots_are_removed_except_that_of_an_orderly_stop() {
        let all = BTreeSet::from([2, 5, 42]);
        assert_eq!(to_remove(&all, &BTreeSet::from([5]), 0, 42), [2]);
        assert_eq!(to_remove(&all, &BTreeSet::from([42]), 0, 42), [2, 5]);
    }

    #[test]
    fn the_snapshot_of_the_first_segment_stays_beside_that_of_a_stop_at_the_start() {
        assert!(to_remove(&BTreeSet::from([1, 2]), &BTreeSet::from([1]), 2, 2).is_empty());
    }

    #[test]
    fn the_last_snapshot_stays_if_all_records_are_deleted() {
        assert!(to_remove(&BTreeSet::from([3]), &BTreeSet::from([3]), 3, 3).is_empty());
    }
}
