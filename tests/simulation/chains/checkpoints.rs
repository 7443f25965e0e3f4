//! Tests the syncs with which a checkpoint is written and refreshed.

use logstead::testing::SimDisk;
use logstead::{ProducerConfig, Record, Result};

use super::files::{check_all_durable, paths_of};
use super::{
    DIR, abort_one, append, check_order, options, padded, points_of, segment_file, small, store_with,
};

const COPY: &str = "/copy";

fn copied_file(suffix: &str) -> String {
    segment_file(0, suffix).replace(DIR, COPY)
}

#[test]
fn no_power_cut_brings_back_the_segments_that_a_refresh_has_removed() -> Result<()> {
    let (disk, store) = store_with(small())?;
    append(&store, "a", &padded("deleted"))?;
    append(&store, "a", &padded("kept"))?;
    store.checkpoint(COPY)?;
    store.delete_records("t", 0, 1)?;
    store.checkpoint(COPY)?;
    assert!(disk.read_file(copied_file("log")).is_err());
    check_all_durable(&disk, &copied_file(""));
    Ok(())
}

#[test]
fn no_power_cut_brings_back_a_wrong_index_of_aborts_that_a_refresh_has_removed() -> Result<()> {
    let (other_disk, other_store) = store_with(small())?;
    abort_one(&other_store)?;
    other_store.close()?;
    let wrong_index = other_disk.read_file(segment_file(0, "txnindex"))?;

    let (disk, store) = store_with(small())?;
    append(&store, "a", "kept")?;
    store.checkpoint(COPY)?;
    disk.write_file(copied_file("txnindex"), wrong_index)?;
    store.checkpoint(COPY)?;
    assert!(disk.read_file(copied_file("txnindex")).is_err());
    check_all_durable(&disk, &copied_file(""));
    Ok(())
}

/// A topic that only the second file has would make the first one count as damaged.
#[test]
fn the_second_file_of_the_catalog_is_durably_removed_before_the_first_forgets_its_topic() -> Result<()> {
    const CATALOG: &str = "/copy/logstead-topics";
    let (disk, store) = store_with(small().append_only())?;
    store.checkpoint(COPY)?;
    let old_catalog = disk.read_file(CATALOG)?;
    store.delete_topic("t")?;
    let points = points_of(&disk, || store.checkpoint(COPY))?;
    let is_forgotten = |disk: &SimDisk| disk.read_file(CATALOG).is_ok_and(|catalog| catalog != old_catalog);
    check_order(&points, |disk| disk.read_file("/copy/logstead-settings").is_err(), is_forgotten);
    Ok(())
}

/// A refresh keeps these files without reading them.
#[test]
fn the_index_by_key_is_durable_in_a_checkpoint() -> Result<()> {
    const INDEX: &str = "/copy/t-0/keys-";
    let (disk, store) = store_with(small().index_keys(true))?;
    append(&store, "a", "indexed")?;
    assert!(store.topic("t")?.last_of("a")?.is_some());
    store.close()?;
    options(&disk).open(DIR)?.checkpoint(COPY)?;
    assert!(!paths_of(&disk, INDEX).is_empty());
    check_all_durable(&disk, INDEX);
    Ok(())
}

/// With the mark, a broker would not look for producers in the new records.
#[test]
fn a_checkpoint_durably_loses_its_clean_mark_before_it_gets_records_that_lack_a_snapshot() -> Result<()> {
    let (disk, _killed) = store_with(small())?;
    let disk = disk.kill();
    let store = options(&disk).open(DIR)?;
    let producer = store.producer_with(ProducerConfig::default().producer_name("named"))?;
    store.checkpoint(COPY)?;
    assert!(disk.read_file("/copy/.kafka_cleanshutdown").is_ok());
    producer.send(Record::to("t").value("in no snapshot"))?.wait()?;
    let points = points_of(&disk, || store.checkpoint(COPY))?;
    let has_records = |disk: &SimDisk| disk.read_file(copied_file("log")).is_ok_and(|log| !log.is_empty());
    check_order(&points, |disk| disk.read_file("/copy/.kafka_cleanshutdown").is_err(), has_records);
    Ok(())
}
