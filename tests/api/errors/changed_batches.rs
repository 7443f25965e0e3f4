//! Batches with a valid checksum whose fields were changed after they were written.

use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, ErrorKind, Partition, Record, Result, Store, TopicConfig};

use crate::common::manual_on;
use crate::common::ran_alone;

const DIR: &str = "/s";
const SEGMENT: &str = "/s/t-0/00000000000000000000.log";

/// Positions in a batch.
const CHECKSUM_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const FIRST_TIMESTAMP_AT: usize = 27;
const RECORDS_AT: usize = 61;

fn partition(store: &Store) -> Result<Partition> {
    store.topic("t")?.partition(0)
}

/// Returns a closed store with one batch of these records, which `change` has edited.
fn with_changed_batch(records: &[Record<'_>], change: impl FnOnce(&mut [u8])) -> Result<SimDisk> {
    let disk = SimDisk::new(1);
    let store = manual_on(&disk).open(DIR)?;
    let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT);
    store.create_topic("t", config.max_message_bytes(16 << 20))?;
    partition(&store)?.append(records.iter().copied(), None, Acks::All)?;
    store.close()?;
    let mut batch = disk.read_file(SEGMENT)?;
    change(&mut batch);
    let checksum = crc32c::crc32c(&batch[ATTRIBUTES_AT..]);
    batch[CHECKSUM_AT..ATTRIBUTES_AT].copy_from_slice(&checksum.to_be_bytes());
    disk.write_file(SEGMENT, batch)?;
    // The mark of a clean shutdown has a checksum of the last header.
    disk.delete_file("/s/.kafka_cleanshutdown")?;
    Ok(disk)
}

#[test]
fn a_compaction_that_cannot_write_a_record_again_says_why_and_removes_nothing() -> Result<()> {
    let records = ["old", "new"].map(|value| Record::to("t").key("k").value(value));
    let disk = with_changed_batch(&records, |batch| {
        batch[FIRST_TIMESTAMP_AT..][..8].copy_from_slice(&(-5_i64).to_be_bytes());
    })?;
    let store = manual_on(&disk).open(DIR)?;
    let error = store.compact_now("t").unwrap_err();
    assert!(error.to_string().contains("timestamp must be at least 0"), "{error}");
    assert_eq!(partition(&store)?.read(0, 1 << 20)?.len(), 2);
    Ok(())
}

/// The limit belongs to the process.
#[test]
fn a_batch_above_the_limit_for_unpacking_is_no_damage_and_the_limit_only_rises() {
    const DEFAULT_LIMIT: usize = 256 << 20;
    const SNAPPY: u8 = 2;
    /// The size with which a Snappy block begins: 2 bytes above the default limit, as a varint.
    const DECLARED_SIZE: [u8; 5] = [0x82, 0x80, 0x80, 0x80, 0x01];
    if ran_alone(a_batch_above_the_limit_for_unpacking_is_no_damage_and_the_limit_only_rises) {
        return;
    }
    // A shorter block could not have that size.
    let value = vec![0; 13 << 20];
    let disk = with_changed_batch(&[Record::to("t").key("k").value(&value)], |batch| {
        batch[ATTRIBUTES_AT + 1] |= SNAPPY;
        batch[RECORDS_AT..][..DECLARED_SIZE.len()].copy_from_slice(&DECLARED_SIZE);
    })
    .unwrap();
    let report = manual_on(&disk).verify(DIR).unwrap();
    assert_eq!(report.damaged, []);
    assert!(matches!(&report.unchecked[..], [finding] if finding.file.ends_with(SEGMENT)), "{report}");

    for setting in [DEFAULT_LIMIT + 1, 0] {
        let store = manual_on(&disk).max_unpacked_bytes(setting).open(DIR).unwrap();
        let error = partition(&store).unwrap().get(0).unwrap_err();
        let ErrorKind::UnpackedTooLarge { needed, limit, .. } = error.kind() else { panic!("{error}") };
        assert_eq!((*needed, *limit), (DEFAULT_LIMIT as u64 + 2, DEFAULT_LIMIT + 1));
    }
}

#[test]
fn verify_reports_a_base_offset_that_overlaps_the_next_intact_batch_of_a_compacted_segment() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = manual_on(&disk).open(DIR)?;
    store.create_topic("t", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT))?;
    for key in ["a", "b", "c", "d", "a"] {
        partition(&store)?.append([Record::to("t").key(key).value("v")], None, Acks::All)?;
    }
    store.compact_now("t")?;
    store.close()?;
    // Without the checksum file, only the next batch shows that the one at offset 2 is not at 3.
    disk.delete_file("/s/t-0/seg-00000000000000000000.sum")?;
    let batch_bytes = disk.read_file(SEGMENT)?.len() as u64 / 4;
    disk.rot(SEGMENT, batch_bytes + 7, 1)?;
    let damaged = manual_on(&disk).verify(DIR)?.damaged;
    let positions = Vec::from_iter(damaged.iter().map(|finding| finding.position));
    assert_eq!(positions, [batch_bytes], "{damaged:?}");

    // If the next batch is damaged itself, it refutes nothing.
    disk.rot(SEGMENT, 3 * batch_bytes - 1, 1)?;
    let damaged = manual_on(&disk).verify(DIR)?.damaged;
    assert_eq!(damaged[0].position, 2 * batch_bytes, "{damaged:?}");
    Ok(())
}
