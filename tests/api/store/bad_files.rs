//! Files of a closed segment that the system can no longer supply in full.

use logstead::testing::SimDisk;
use logstead::{Acks, Offset, Record, Store, TopicConfig};

const FIRST_SEGMENT: &str = "t-0/00000000000000000000";

/// Stores a closed segment of about 100 records and a part of the next one, and closes the store.
fn fill(store: Store, timestamp_of: impl Fn(Offset) -> i64) {
    let topic = store.create_topic("t", TopicConfig::default().segment_bytes(1 << 20)).unwrap();
    for offset in 0..150 {
        let record = Record::to(&topic).timestamp_ms(timestamp_of(offset)).value(&[7; 10_000]);
        topic.partition(0).unwrap().append([record], None, Acks::Leader).unwrap();
    }
    store.close().unwrap();
}

/// In a map, the part that was cut off raises the same signal as an unreadable block.
#[test]
#[cfg(unix)]
fn a_part_of_a_mapped_segment_that_cannot_be_read_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    fill(Store::open(dir.path()).unwrap(), |offset| offset);
    let stores = [Store::open(dir.path()).unwrap(), Store::open_read_only(dir.path()).unwrap()];
    let partitions = stores.each_ref().map(|store| store.topic("t").unwrap().partition(0).unwrap());
    for partition in &partitions {
        partition.get(0).unwrap().unwrap();
    }
    let log = std::fs::File::options().write(true).open(dir.path().join(format!("{FIRST_SEGMENT}.log")));
    log.unwrap().set_len(1 << 19).unwrap();
    for partition in &partitions {
        partition.get(80).unwrap_err();
        partition.read(90, 1).unwrap_err();
        assert!(partition.scan(0).any(|records| records.is_err()));
        partition.get(0).unwrap().unwrap();
    }
}

#[test]
fn a_search_by_time_finds_a_record_that_a_short_time_index_has_lost() {
    const ENTRY_BYTES: usize = 12;
    const NEWEST: Offset = 50;
    for zeros in [0, ENTRY_BYTES] {
        let disk = SimDisk::new(1);
        let open = || Store::options().disk(&disk).open("/data").unwrap();
        fill(open(), |offset| if offset == NEWEST { 9_000 } else { 1 + offset.min(20) });
        let path = format!("/data/{FIRST_SEGMENT}.timeindex");
        let mut index = disk.read_file(&path).unwrap();
        index.truncate(index.len() - ENTRY_BYTES);
        index.resize(index.len() + zeros, 0);
        disk.write_file(&path, index).unwrap();
        let partition = open().topic("t").unwrap().partition(0).unwrap();
        assert_eq!(partition.offset_for_time(5_000).unwrap(), Some((NEWEST, 9_000)));
    }
}
