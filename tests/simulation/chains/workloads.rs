//! Small workloads for the sweep, one for each way in which a store writes.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Durability, Result, Store, StoreOptions, TopicConfig};

use super::sweep::Run;
use super::{
    DIR, Model, START_MS, abort_one, commit_to_all, compacted, fill, indexed, journaled, options, read_logs,
    send_to_all, small, turn_over,
};
use crate::common::{crash_disk, seed};

/// Returns a run with the topic `t`.
fn run_with(disk: &SimDisk, run_options: StoreOptions, config: TopicConfig) -> Result<Run> {
    let store = options(disk).open(DIR)?;
    store.create_topic("t", config)?;
    let mut model = Model::default();
    model.settle(read_logs(&store)?);
    store.close()?;
    Run::open(disk, run_options, model)
}

#[test]
fn appends_with_rolls_and_indexes_survive_two_failures() -> Result<()> {
    let disk = crash_disk(seed());
    let mut run = run_with(&disk, options(&disk).restart_interval_bytes(512), indexed())?;
    for _ in 0..4 {
        run.step(|store| fill(store, 1))?;
    }
    run.check_reader_after_each_kill();
    run.close_and_sweep()
}

#[test]
fn transactions_stay_whole_through_two_failures() -> Result<()> {
    let disk = crash_disk(seed());
    let mut run = run_with(&disk, options(&disk), small().partitions(2))?;
    run.prepare(|store| commit_to_all(store, 1).and_then(|()| store.sync()))?;
    run.step(|store| abort_one(store).and_then(|()| store.sync()))?;
    run.step(|store| commit_to_all(store, 3).and_then(|()| store.sync()))?;
    run.close_and_sweep()
}

#[test]
fn commits_through_the_journal_survive_two_failures() -> Result<()> {
    let disk = crash_disk(seed());
    let clock = ManualClock::new(START_MS);
    let mut run = run_with(&disk, journaled(&disk, &clock), small().partitions(2))?;
    run.step(send_to_all)?;
    run.step(send_to_all)?;
    run.check_reader_after_each_kill();
    run.step(|store| turn_over(store, &clock))?;
    run.step(|store| commit_to_all(store, 1).and_then(|()| store.sync()))?;
    run.close_and_sweep()
}

#[test]
fn a_compaction_that_merges_segments_survives_two_failures() -> Result<()> {
    let disk = crash_disk(seed());
    let mut run = run_with(&disk, options(&disk), compacted())?;
    run.prepare(|store| fill(store, 5))?;
    run.prepare(|store| store.update_topic("t", TopicConfig::default().segment_bytes(10_000)))?;
    run.step(|store| store.compact_now("t").map(drop))?;
    run.close_and_sweep()
}

#[test]
fn a_deletion_of_unsynced_records_survives_two_failures() -> Result<()> {
    let disk = crash_disk(seed());
    let mut run = run_with(&disk, options(&disk), indexed().durability(Durability::PageCache))?;
    run.unsynced_step(|store| fill(store, 5))?;
    run.step(|store| store.delete_records("t", 0, 4).map(drop))?;
    run.check_power_cut();
    run.close_and_sweep()
}

#[test]
fn changes_of_the_durability_survive_two_failures() -> Result<()> {
    let disk = crash_disk(seed());
    let change = |store: &Store, to| store.update_topic("t", TopicConfig::default().durability(to));
    let mut run = run_with(&disk, options(&disk), indexed().durability(Durability::PageCache))?;
    run.unsynced_step(|store| fill(store, 1))?;
    run.step(|store| change(store, Durability::Disk))?;
    run.check_power_cut();
    run.step(|store| fill(store, 1))?;
    run.step(|store| change(store, Durability::PageCache))?;
    run.unsynced_step(|store| fill(store, 1))?;
    run.step(Store::sync)?;
    run.check_power_cut();
    run.close_and_sweep()
}

#[test]
fn the_records_before_a_saved_position_survive_two_failures() -> Result<()> {
    let disk = crash_disk(seed());
    let mut run = run_with(&disk, options(&disk), indexed().durability(Durability::PageCache))?;
    run.unsynced_step(|store| fill(store, 2))?;
    run.step(|store| {
        let mut consumer = store.consumer()?;
        consumer.assign_all(["t"])?;
        consumer.seek_to_beginning()?;
        assert_eq!(consumer.poll(Duration::ZERO)?.len(), 2);
        consumer.save_positions("/reader.position")
    })?;
    run.check_power_cut();
    run.sweep();
    Ok(())
}
