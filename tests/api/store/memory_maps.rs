//! Without maps no read can end in a SIGBUS, and the answers are the same.

use std::path::Path;

use logstead::{Acks, Durability, Record, Store, TopicConfig};

const RECORDS: i64 = 100;

/// Reads by offset, by time and by key. Returns true if a file of the store is mapped meanwhile.
fn maps_while_reading(store: &Store, dir: &Path) -> bool {
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    let records = Vec::from_iter(partition.range(..).unwrap().map(Result::unwrap));
    assert!(records.iter().map(|record| record.offset()).eq(0..RECORDS));
    for offset in 0..RECORDS {
        assert_eq!(partition.get(offset).unwrap().unwrap().offset(), offset);
        assert_eq!(partition.offset_for_time(offset + 1).unwrap(), Some((offset, offset + 1)));
        assert_eq!(partition.last_of(&offset.to_string()).unwrap().unwrap().offset(), offset);
    }
    let name = dir.file_name().unwrap().to_str().unwrap();
    std::fs::read_to_string("/proc/self/maps").unwrap().contains(name)
}

#[test]
fn without_maps_no_segment_and_no_index_is_mapped() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let without_maps = || Store::options().memory_maps(false).index_run_entries(16);
    let store = without_maps().open(dir).unwrap();
    let config = TopicConfig::keep_all().segment_bytes(700).index_interval_bytes(1).index_keys(true);
    let partition =
        store.create_topic("t", config.durability(Durability::PageCache)).unwrap().partition(0).unwrap();
    for offset in 0..RECORDS {
        let key = offset.to_string();
        partition
            .append([Record::to("t").key(&key).value("v").timestamp_ms(offset + 1)], None, Acks::All)
            .unwrap();
    }
    assert!(!maps_while_reading(&store, dir));
    store.close().unwrap();
    assert!(!maps_while_reading(&without_maps().open_read_only(dir).unwrap(), dir));
    assert!(!maps_while_reading(&without_maps().open(dir).unwrap(), dir));
    assert!(maps_while_reading(&Store::open(dir).unwrap(), dir), "maps are the default");
}
