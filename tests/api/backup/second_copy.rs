//! A checkpoint shares no file with its store, and leaves it room for new records.

use logstead::testing::SimDisk;
use logstead::{Acks, ErrorKind, Record, Result, Store, TopicConfig};

use crate::common::manual_on;

const FIRST_SEGMENT: &str = "/data/t-0/00000000000000000000.log";

/// Appends records of 100 KB, of which ten fill a segment.
fn append(store: &Store, records: usize) -> Result<()> {
    let partition = store.open_topic("t", TopicConfig::keep_all().segment_bytes(1 << 20))?.partition(0)?;
    for _ in 0..records {
        partition.append([Record::without_topic().value(&[7; 100_000])], None, Acks::All)?;
    }
    Ok(())
}

/// Replaces the closed segments of the checkpoint by hard links, as version 0.1 has made them.
fn link_closed_segments(disk: &SimDisk) -> Result<u64> {
    let mut logs = disk.files();
    logs.retain(|file| file.starts_with("/data/t-0") && file.extension() == Some("log".as_ref()));
    logs.sort();
    logs.pop();
    for log in &logs {
        let link = std::path::Path::new("/backup/t-0").join(log.file_name().unwrap());
        disk.delete_file(&link)?;
        disk.link_file(log, link)?;
    }
    Ok(logs.len() as u64)
}

#[test]
fn corruption_in_the_store_does_not_reach_its_checkpoint() -> Result<()> {
    for is_of_version_0_1 in [false, true] {
        let disk = SimDisk::new(1);
        let store = manual_on(&disk).open("/data")?;
        append(&store, 25)?;
        store.checkpoint("/backup")?;
        if is_of_version_0_1 {
            link_closed_segments(&disk)?;
            assert_eq!(store.checkpoint("/backup")?.segments_linked, 0);
        }
        disk.rot(FIRST_SEGMENT, 5_000, 1)?;
        assert!(!manual_on(&disk).verify("/data")?.is_sound());
        assert!(manual_on(&disk).verify("/backup")?.is_sound());
    }
    Ok(())
}

#[test]
fn a_checkpoint_that_would_fill_the_disk_of_its_store_is_refused_before_it_copies() -> Result<()> {
    let disk = SimDisk::new(1);
    disk.set_capacity(Some(30 << 20));
    let store = manual_on(&disk).open("/data")?;
    append(&store, 180)?;
    let error = store.checkpoint("/backup").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
    assert!(!disk.files().iter().any(|file| file.starts_with("/backup")));
    append(&store, 30)
}

#[test]
fn a_refresh_on_a_tight_disk_keeps_the_links_for_which_it_has_no_room() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = manual_on(&disk).open("/data")?;
    append(&store, 185)?;
    store.checkpoint("/backup")?;
    let links = link_closed_segments(&disk)?;
    disk.set_capacity(Some(30 << 20));
    append(&store, 1)?;
    let left = store.checkpoint("/backup")?.segments_linked;
    assert!((1..links).contains(&left), "{left} of {links}");
    assert!(manual_on(&disk).verify("/backup")?.is_sound());
    append(&store, 10)
}
