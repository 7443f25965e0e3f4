//! Tests the syncs with which topics are changed and deleted.

use std::sync::Mutex;

use logstead::testing::{FaultOp, SimDisk};
use logstead::{Acks, Durability, Record, Result, TopicConfig};

use super::files::{check_all_durable, paths_of};
use super::{append, check_order, points_of, segment_file, small, store_with};

/// With the rules of Windows, the name can be missing while the file is replaced.
fn catalog(disk: &SimDisk) -> Option<String> {
    String::from_utf8(disk.read_file("/data/logstead-topics").ok()?).ok()
}

fn first_segment(disk: &SimDisk) -> Option<Vec<u8>> {
    disk.read_file(segment_file(0, "log")).ok()
}

/// Otherwise later records could get offsets below these ends, and would count as older than the growth.
#[test]
fn a_growth_records_only_ends_that_are_durable() -> Result<()> {
    let (disk, store) = store_with(small().durability(Durability::PageCache))?;
    append(&store, "a", "not synced")?;
    let points = points_of(&disk, || store.update_topic("t", TopicConfig::default().partitions(2)))?;
    let is_recorded = |disk: &SimDisk| disk.read_file("/data/t-0/logstead-growth").is_ok();
    check_order(&points, |synced| first_segment(synced) == first_segment(&disk), is_recorded);
    Ok(())
}

/// A recovery takes it for damage if more bytes are unsynced than the settings in the catalog allow.
#[test]
fn a_lower_limit_of_unsynced_bytes_is_saved_only_after_the_appends_under_the_old_one() -> Result<()> {
    let (disk, store) = store_with(small())?;
    let partition = store.topic("t")?.partition(0)?;
    partition.append([Record::to("t").value("before the change")], None, Acks::Leader)?;
    // Append when the first sync of the change writes its committed end, which is too late for that sync.
    let appends_once = Mutex::new(Some(partition.clone()));
    disk.observe(move |op| {
        let due = appends_once.lock().unwrap().take_if(|_| op == FaultOp::Write);
        if let Some(partition) = due {
            partition.append([Record::to("t").value("during the change")], None, Acks::Leader).unwrap();
        }
    });
    let old_catalog = catalog(&disk).unwrap();
    let points = points_of(&disk, || store.update_topic("t", TopicConfig::default().max_message_bytes(500)))?;
    assert_eq!(partition.try_log_end_offset()?, 2);
    let is_saved = |disk: &SimDisk| catalog(disk).is_some_and(|text| text != old_catalog);
    check_order(&points, |synced| first_segment(synced) == first_segment(&disk), is_saved);
    Ok(())
}

/// A directory without an entry would come back as the topic of a broker.
#[test]
fn the_catalog_forgets_a_topic_only_after_its_directories_are_durably_renamed() -> Result<()> {
    let (disk, store) = store_with(small())?;
    append(&store, "a", "deleted")?;
    let points = points_of(&disk, || store.delete_topic("t"))?;
    check_order(
        &points,
        |disk| paths_of(disk, "/data/t-0/").is_empty(),
        |disk| catalog(disk).is_some_and(|text| !text.contains("\nt ")),
    );
    Ok(())
}

#[test]
fn no_power_cut_brings_back_the_files_of_a_deleted_topic_after_an_erasure() -> Result<()> {
    let (disk, store) = store_with(small())?;
    store.create_topic("other", small())?;
    append(&store, "a", "deleted")?;
    store.delete_topic("t")?;
    store.erase_records("other", |_| true)?;
    check_all_durable(&disk, "/data/t-0");
    Ok(())
}
