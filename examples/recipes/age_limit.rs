//! An age limit for a queue, which otherwise keeps its jobs until they are done. Call `delete_jobs_before` at
//! intervals, for example once a minute.
//!
//! A log can only lose its beginning, so the deletion ends at the first job that is not old enough. A pool goes on with
//! the first job that is left, and counts the deleted offsets in `PoolProgress::missed`.
//!
//! No handler sees a deleted job. If jobs have a state, as in `jobs_with_ids.rs`, let the handler compare
//! `job.timestamp_ms()` with the clock instead, and set the state `expired`.

use logstead::{Record, Result, Store, TopicConfig};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn delete_jobs_before(store: &Store, topic: &str, time_ms: i64) -> Result<()> {
    for partition in store.topic(topic)?.iter_partitions() {
        // The end comes first, so that a job that arrives during the search stays.
        let end = partition.try_high_watermark()?;
        let first_young = partition.offset_for_time(time_ms)?.map_or(end, |(offset, _)| offset);
        store.delete_records(topic, partition.number(), first_young)?;
    }
    Ok(())
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let jobs = store.declare_topic("jobs", TopicConfig::queue_for("workers", 20_000_000))?;
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as i64;
    let day_ms = Duration::from_secs(86_400).as_millis() as i64;
    let old = Record::to("jobs").value("old").timestamp_ms(now_ms - 2 * day_ms);
    store.producer()?.send_all([old, Record::to("jobs").value("new")])?;

    delete_jobs_before(&store, "jobs", now_ms - day_ms)?;
    assert_eq!(jobs.partition(0)?.try_log_start_offset()?, 1);
    Ok(store.close()?)
}
