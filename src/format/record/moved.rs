//! Changes the fields of a batch that each Kafka cluster numbers for itself, so that another cluster's log can hold it.

use super::checksum::crc32c;
use super::header::BatchHeader;
use super::layout as at;

/// A bit that is never set in the producer ids of a Kafka cluster, because a cluster counts them from 0.
const FOREIGN_PRODUCER_BIT: i64 = 1 << 62;

/// Prepares a batch with a valid checksum for the log of another cluster. Records, offsets, timestamps and sequence
/// numbers stay the same, and transaction markers still belong to the same records.
///
/// - The leader epoch becomes 0, because the other cluster counts epochs from 0. The checksum does not cover it.
/// - The producer id gets a bit that no cluster uses. The other cluster also counts producer ids from 0, and a log
///   remembers the last batches of each producer. If a new producer got the id of an old one, its records would be
///   refused or dropped as duplicates.
///
/// Messages of formats 0 and 1 have neither field and stay as they are.
pub(crate) fn move_to_another_cluster(batch: &mut [u8], header: &BatchHeader) {
    if header.is_legacy() {
        return;
    }
    at::put(batch, at::LEADER_EPOCH, 0_i32.to_be_bytes());
    let has_producer = header.producer_id >= 0;
    let was_moved_before = header.producer_id & FOREIGN_PRODUCER_BIT != 0;
    if !has_producer || was_moved_before {
        return;
    }
    at::put(batch, at::PRODUCER_ID, (header.producer_id | FOREIGN_PRODUCER_BIT).to_be_bytes());
    let crc = crc32c(batch.get(at::CHECKSUMMED..).unwrap_or_default());
    at::put(batch, at::CRC, crc.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::super::{BatchBuilder, BatchFields, Compression, verify_crc};
    use super::*;

    fn batch(producer_id: i64) -> (Vec<u8>, BatchHeader) {
        let mut builder = BatchBuilder::new(100);
        builder.push(5, Some(b"key"), Some(b"value"), &[]).unwrap();
        if producer_id >= 0 {
            builder.set_fields(BatchFields {
                producer_id,
                producer_epoch: 3,
                base_sequence: 7,
                transactional: true,
                ..BatchFields::default()
            });
        }
        let mut sealed = builder.seal(Compression::None, None, &mut Vec::new()).unwrap();
        sealed.place(40, 9);
        (sealed.bytes().to_vec(), *sealed.header())
    }

    #[test]
    fn the_epoch_becomes_0_and_the_producer_id_gets_its_bit() {
        let (before, header) = batch(17);
        let mut after = before.clone();
        move_to_another_cluster(&mut after, &header);
        let moved = BatchHeader::parse(&after).unwrap();
        verify_crc(&after, &moved).unwrap();
        assert_eq!((moved.leader_epoch, moved.producer_id), (0, 17 | 1 << 62));
        let same = BatchHeader { leader_epoch: 9, producer_id: 17, crc: header.crc, ..moved };
        assert_eq!(same, header);
        assert_eq!(after[at::PRODUCER_EPOCH..], before[at::PRODUCER_EPOCH..]);

        // Converting the batch a second time changes nothing.
        let again = after.clone();
        move_to_another_cluster(&mut after, &moved);
        assert_eq!(after, again);
    }

    #[test]
    fn a_batch_without_a_producer_keeps_its_checksum() {
        let (before, header) = batch(-1);
        let mut after = before.clone();
        move_to_another_cluster(&mut after, &header);
        let moved = BatchHeader::parse(&after).unwrap();
        assert_eq!(moved, BatchHeader { leader_epoch: 0, ..header });
        verify_crc(&after, &moved).unwrap();
    }
}
