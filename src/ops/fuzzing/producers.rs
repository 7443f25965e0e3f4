//! Tests what a partition stores about its producers: snapshots, indexes of aborted transactions, names and
//! batches.

use std::path::Path;

use super::Bytes;
use crate::disk::SimDisk;
use crate::format::record::{BatchHeader, EndMarker, crc32c};
use crate::format::segment::txn_index;
use crate::log::producers::names::{self, ProducerNames};
use crate::log::producers::snapshot;
use crate::log::producers::state::{ProducerState, SequenceCheck};

/// Reads the input as each of the files about producers, and as batches. Nothing may panic, accepted content
/// must be the same after it was written and read again, and a batch that was accepted must be recognized as
/// a duplicate.
pub fn producers(data: &[u8]) {
    let Some((kind, content)) = data.split_first() else { return };
    // The first byte selects the input: a snapshot, an index of aborted transactions, the producers' names, or batches.
    match kind % 4 {
        0 => read_snapshot(content),
        1 => {
            let mut bytes = Bytes(content);
            let base = (bytes.number::<8>() >> 1) as i64;
            let sane = txn_index::sane_prefix(bytes.0, base);
            let entries: Vec<_> = txn_index::entries(sane).collect();
            assert_eq!(txn_index::encoded(&entries), sane);
            assert!(entries.is_sorted_by_key(|entry| entry.last_offset));
        }
        2 => {
            let disk = SimDisk::in_memory();
            let root = Path::new("/");
            // The checksum is valid, because a hostile writer can compute it too.
            let sum = format!("crc32 {:08x}\n", crc32fast::hash(content));
            let file = [content, sum.as_bytes()].concat();
            disk.write_file(root.join(names::FILE_NAME), &file).expect("planted");
            let producer_names = ProducerNames::default();
            if producer_names.read(&disk, root).is_ok() {
                let first = producer_names.claim(&disk, root, "name").expect("claimed");
                let again = ProducerNames::default();
                again.read(&disk, root).expect("our own");
                assert_ne!(again.claim(&disk, root, "name").expect("claimed"), first);
            }
        }
        _ => batches(content),
    }
}

/// Decodes the input as a snapshot of producers, as it is and with a valid checksum. An accepted snapshot must survive
/// encoding and decoding.
fn read_snapshot(content: &[u8]) {
    let mut bytes = Bytes(content);
    let offset = (bytes.number::<8>() >> 1) as i64;
    let mut file = bytes.0.to_vec();
    let _ = snapshot::decode(&file, offset);
    // The checksum is in the bytes 2 to 5, and covers all bytes after it.
    if let Some(rest) = file.get(6..) {
        let sum = crc32c(rest);
        file.splice(2..6, sum.to_be_bytes());
    }
    if let Ok(mut state) = snapshot::decode(&file, offset) {
        let again = snapshot::encode(&state);
        assert_eq!(snapshot::decode(&again, offset).as_ref(), Ok(&state));
        // Queries and expiry must not panic, even with extreme times and expiration periods.
        let log_start = 0;
        let is_decided = |_, _, _| false;
        let must_keep = |_| false;
        let _ = state.first_unstable(log_start, is_decided);
        state.expire(i64::MAX, 1, must_keep);
        state.expire(i64::MIN, u64::MAX, must_keep);
    }
}

/// Applies batches of a few producers, in any order and of any kind.
fn batches(content: &[u8]) {
    let mut bytes = Bytes(content);
    let mut state = ProducerState::default();
    let mut next = 0;
    while !bytes.0.is_empty() {
        let flags = bytes.byte();
        let count = 1 + bytes.below(4) as i32;
        let header = BatchHeader {
            base_offset: next,
            batch_length: 100,
            leader_epoch: 0,
            magic: 2,
            crc: 0,
            // The bits "transactional" and "control".
            attributes: i16::from(flags & 0x30),
            last_offset_delta: count - 1,
            base_timestamp: 0,
            max_timestamp: bytes.number::<2>() as i64,
            producer_id: bytes.below(4) as i64 - 1,
            producer_epoch: bytes.below(3) as i16,
            base_sequence: if flags & 1 == 0 {
                bytes.below(16) as i32
            } else {
                i32::MAX - bytes.below(4) as i32
            },
            count,
        };
        let marker = EndMarker {
            is_abort: flags & 2 != 0,
            coordinator_epoch: bytes.below(3) as i32,
            timestamp: bytes.number::<2>() as i64,
        };
        let checked = state.check(&header, Some(&marker));
        // Batches that a client may not send can still be in a log.
        let is_forced = flags & 0x80 != 0;
        if checked == Ok(SequenceCheck::Append) || is_forced {
            let is_published_at_once = flags >> 6 & 1 == 0;
            let aborted = state.apply(&header, Some(&marker), is_published_at_once);
            assert!(aborted.is_none_or(|txn| txn.first_offset < txn.last_offset));
            next = header.next_offset();
            if header.producer_id >= 0 && !header.is_control() {
                // A repetition of the batch must now be recognized as a duplicate.
                let no_marker = None;
                let again = state.check(&BatchHeader { base_offset: next, ..header }, no_marker);
                assert!(matches!(again, Ok(SequenceCheck::Duplicate(_))), "{again:?}");
            }
        }
        if let Ok(SequenceCheck::Duplicate(known)) = checked {
            assert!(known.last_offset < next);
        }
        // With the log start 0 and no transaction counted as decided, the first unstable offset must lie inside the
        // log.
        assert!(state.first_unstable(0, |_, _, _| false).is_none_or(|first| first < next));
        let file = snapshot::encode(&state);
        let read = snapshot::decode(&file, next).expect("our own");
        assert_eq!(snapshot::encode(&read), file);
    }
}
