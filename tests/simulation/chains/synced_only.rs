//! Cuts the power at each operation of a short workload, and keeps only what is synced. That state shows a missing sync
//! most surely, and is cheap enough for a sweep without sampling.

use std::cell::Cell;
use std::collections::HashSet;

use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{CleanupPolicy, Durability, Record, Result, Store, TopicConfig};

use super::{
    DIR, append, only_synced, options, padded, points_of, read_logs, small, store_with, with_long_catalog,
};
use crate::common::{crash_disk, seed, telling};

const COPY: &str = "/copy";

/// Calls `check` with each disk that a power cut in `work` or right after it leaves. Returns the last one.
fn sweep<T>(
    disk: &SimDisk,
    work: impl FnOnce() -> Result<T>,
    check: impl Fn(&SimDisk) -> Result<()>,
) -> Result<SimDisk> {
    let points = points_of(disk, work)?;
    let mut seen = HashSet::new();
    for point in &points {
        let synced = only_synced(point);
        if seen.insert(synced.content_hash()) {
            telling(|| format!("power cut at operation {}", point.op()), || check(&synced).unwrap());
        }
    }
    Ok(only_synced(points.last().unwrap()))
}

fn values(store: &Store) -> Result<Vec<String>> {
    Ok(read_logs(store)?.into_values().flat_map(|log| log.values.into_values()).collect())
}

/// A directory without an entry in the catalog would come back as a broker's topic, with default settings.
#[test]
fn a_creation_that_fails_leaves_its_topic_whole_or_absent() -> Result<()> {
    let start = crash_disk(seed());
    let store = options(&start).open(DIR)?;
    with_long_catalog(&store)?;
    store.close()?;
    for nth in 1.. {
        let disk = start.kill();
        let store = options(&disk).open(DIR)?;
        // After its first change, the catalog is appended to, which does not sync the root.
        store.create_topic("first", small())?;
        disk.fail_nth(FaultOp::Write, nth, FaultKind::Io, false);
        if store.create_topic("new", small()).is_ok() {
            break;
        }
        let synced = only_synced(&super::now(&disk));
        if let Ok(topic) = options(&synced).open(DIR)?.topic("new") {
            assert_eq!(topic.config().get_segment_bytes(), small().get_segment_bytes(), "write {nth}");
        }
    }
    Ok(())
}

/// With the marker, the next open would draw another id, and the store's own backups would belong to another store.
#[test]
fn a_checkpoint_that_was_opened_for_writing_keeps_its_new_id() -> Result<()> {
    const META: &str = "/copy/meta.properties";
    let (disk, store) = store_with(small())?;
    append(&store, "a", "copied")?;
    store.checkpoint(COPY)?;
    let has_record = |disk: &SimDisk| {
        assert_eq!(values(&options(disk).open(COPY)?)?, ["copied"]);
        Ok(())
    };
    let last = sweep(&disk, || options(&disk).open(COPY), has_record)?;
    let id = last.read_file(META)?;
    options(&last).open(COPY)?.close()?;
    assert_eq!(last.read_file(META)?, id);
    Ok(())
}

#[test]
fn a_refresh_after_a_compaction_leaves_the_old_records_or_the_new_ones() -> Result<()> {
    let (disk, store) = store_with(small().cleanup_policy(CleanupPolicy::COMPACT))?;
    for (key, value) in [("a", "old"), ("b", "kept")] {
        append(&store, key, &padded(value))?;
    }
    store.checkpoint(COPY)?;
    let before = values(&store)?;
    append(&store, "a", &padded("new"))?;
    store.compact_now("t")?;
    let after = values(&store)?;
    let has_listed_renames = Cell::new(false);
    let is_old_or_new = |disk: &SimDisk| {
        // An open skips the renames of missing files, so each file must be durable before the marker lists it.
        let marker = String::from_utf8(disk.read_file("/copy/logstead-checkpoint")?).unwrap();
        let to_rename = Vec::from_iter(marker.split_whitespace().filter(|word| word.starts_with("t-0/")));
        if !to_rename.is_empty() && !has_listed_renames.replace(true) {
            for file in to_rename {
                disk.read_file(format!("{COPY}/{file}"))?;
            }
        }
        let found = values(&options(disk).open(COPY)?)?;
        assert!(found == before || found == after, "{found:?}");
        Ok(())
    };
    let last = sweep(&disk, || store.checkpoint(COPY), is_old_or_new)?;
    assert!(has_listed_renames.get());
    assert_eq!(values(&options(&last).open(COPY)?)?, after);
    Ok(())
}

/// To make space, the store removes the values that the records of another partition replace, also the unsynced ones.
#[test]
fn a_grown_table_in_a_full_store_keeps_a_value_of_each_key() -> Result<()> {
    const STORE_BYTES: u64 = 1 << 20;
    const VALUE_BYTES: usize = 40_000;
    let disk = crash_disk(seed());
    let store = options(&disk).max_store_bytes(STORE_BYTES).open(DIR)?;
    let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT);
    let topic = store.create_topic("t", config.durability(Durability::PageCache))?;
    let keys = Vec::from_iter((0..8).map(|number| format!("key {number}")));
    let producer = store.producer()?;
    let set = |key: &String, bytes| {
        let value = format!("{key}:{}", "v".repeat(bytes));
        producer.send_all([Record::to("t").key(key).value(&value)])
    };
    for key in &keys {
        set(key, VALUE_BYTES)?;
    }
    store.update_topic("t", TopicConfig::default().partitions(2))?;
    store.sync()?;
    for key in keys.iter().filter(|key| topic.partition_for_key(key) == 1) {
        set(key, 1)?;
    }
    let exceed_limit = || {
        assert!(set(&keys[0], STORE_BYTES as usize - 2 * VALUE_BYTES).unwrap_err().is_full());
        Ok(())
    };
    let has_each_key = |disk: &SimDisk| {
        let found = values(&options(disk).open(DIR)?)?;
        for key in &keys {
            assert!(found.iter().any(|value| value.starts_with(key)), "{key}");
        }
        Ok(())
    };
    sweep(&disk, exceed_limit, has_each_key).map(drop)
}

/// Otherwise a later row could take the offset of a lost one, which the database would keep.
#[test]
fn the_database_of_a_view_saves_its_position_only_with_the_rows_before_it() -> Result<()> {
    use logstead::codec::Plain;
    use logstead::events::{Event, Events, Expected, Query, TypedView, ViewConfig};
    use logstead::state::StateStorage;

    const CACHE_BYTES: usize = 1 << 18;
    const ROWS: &str = "/data/e.view.v-0/00000000000000000000.log";
    let disk = crash_disk(seed());
    let store = options(&disk).open(DIR)?;
    let events = Events::open_with(&store, "e", TopicConfig::default().durability(Durability::PageCache))?;
    let config = ViewConfig::new(Plain).storage(StateStorage::database(CACHE_BYTES));
    let view: TypedView<String, String> = events.view_with("v", Query::all(), config, |event, rows| {
        Ok(rows.put(event.stream(), &"row".to_owned())?)
    })?;
    events.append("a", Expected::Any, [Event::new("noted", "")])?;
    view.update()?;
    let rows = disk.read_file(ROWS)?;
    drop(view);
    assert!(!rows.is_empty());
    assert_eq!(only_synced(&super::now(&disk)).read_file(ROWS)?, rows);
    Ok(())
}
