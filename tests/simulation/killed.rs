//! A program that is killed and never closes its store. A start reads about what was written since the last one.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::events::{Event, Events, Expected};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, ConsumerConfig, Durability, IsolationLevel, Record, Result, Store, TopicConfig};

use crate::common::{self, after_power_cut, manual};

const MIB: u64 = 1 << 20;

/// Takes the place of the 4 MiB between restart points, so that the logs can be small.
const RESTART_INTERVAL_BYTES: u64 = 64 << 10;

/// Opens the store, calls `work`, and kills the program. Returns the bytes that were read until then.
fn run(disk: &mut SimDisk, work: impl FnOnce(&Store, &ManualClock) -> Result<()>) -> Result<u64> {
    let clock = ManualClock::new(1_800_000_000_000);
    let before = disk.counts().bytes_read;
    // Without maps, the disk can count what is read.
    let options = manual(&clock).memory_maps(false).restart_interval_bytes(RESTART_INTERVAL_BYTES);
    let store = options.disk(disk).open("/data")?;
    work(&store, &clock)?;
    let bytes_read = disk.counts().bytes_read - before;
    *disk = disk.kill();
    Ok(bytes_read)
}

fn maintain(store: &Store, clock: &ManualClock) -> Result<()> {
    clock.advance(Duration::from_secs(10));
    store.maintain().map(drop)
}

/// Appends records of 10 KB to the `PageCache` topic `t`.
fn append(store: &Store, count: usize) -> Result<()> {
    let topic = store.open_topic("t", TopicConfig::keep_all().durability(Durability::PageCache))?;
    for _ in 0..count {
        topic.partition(0)?.append([Record::to("t").value(&[7; 10_000])], None, Acks::All)?;
    }
    Ok(())
}

fn committed_values(store: &Store, from: i64) -> Result<Vec<Vec<u8>>> {
    let config = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
    let mut consumer = store.consumer_with(config)?;
    consumer.assign([("t", 0)])?;
    consumer.seek("t", 0, from)?;
    let mut values = Vec::new();
    while !consumer.is_caught_up()? {
        values.extend(consumer.poll(Duration::ZERO)?.iter().map(|record| record.value().unwrap().to_vec()));
    }
    Ok(values)
}

#[test]
fn the_first_command_after_a_kill_reads_only_the_events_since_the_index_was_saved() -> Result<()> {
    let mut disk = SimDisk::new(1);
    run(&mut disk, |store, clock| {
        let events = Events::open(store, "notes")?;
        let text = common::value(1, 1, 500_000);
        for note in 0..40 {
            events.append(format!("note-{note}"), 0, [Event::new("saved", text.clone())])?;
            maintain(store, clock)?;
        }
        Ok(())
    })?;
    let bytes_read = run(&mut disk, |store, _| {
        let events = Events::open(store, "notes")?;
        events.append("new", Expected::Any, [Event::new("opened", "")])?;
        assert_eq!(events.version("note-3")?, 1);
        assert_eq!(events.version("note-39")?, 1);
        Ok(())
    })?;
    // The events have 19 MiB, and the index was saved after 16.
    assert!(bytes_read < 10 * MIB, "{bytes_read}");
    Ok(())
}

#[test]
fn a_start_does_not_scan_what_the_last_recovery_has_scanned() -> Result<()> {
    type Work = fn(&Store) -> Result<()>;
    let nothing: Work = |store| append(store, 0);
    let send: Work = |store| append(store, 1);
    let read_last: Work = |store| committed_values(store, 299).map(|values| assert_eq!(values.len(), 1));
    for work in [nothing, send, read_last] {
        let mut disk = SimDisk::new(1);
        run(&mut disk, |store, _| append(store, 300))?;
        let first_start = run(&mut disk, |store, _| work(store))?;
        assert!(first_start > 3_000_000, "{first_start}");
        for _ in 0..2 {
            let later_start = run(&mut disk, |store, _| work(store))?;
            assert!(later_start < first_start / 10, "{later_start} of {first_start}");
        }
    }
    Ok(())
}

#[test]
fn aborted_records_stay_hidden_when_later_starts_skip_their_markers() -> Result<()> {
    for has_power_cuts in [false, true] {
        let mut disk = SimDisk::new(1);
        run(&mut disk, |store, _| {
            append(store, 0)?;
            let producer = store.producer()?;
            let transaction = producer.begin()?;
            transaction.send(Record::to("t").value("aborted"))?.wait()?;
            transaction.abort()?;
            append(store, 30)
        })?;
        for _ in 0..3 {
            let last_disk = disk.clone();
            last_disk.record_states(has_power_cuts);
            run(&mut disk, |store, _| {
                let values = committed_values(store, 0)?;
                assert!(values.len() == 30 && values.iter().all(|value| value != b"aborted"));
                Ok(())
            })?;
            if has_power_cuts {
                disk = after_power_cut(&last_disk);
            }
        }
    }
    Ok(())
}

/// After the truncation of the failed write, no unproven byte shows that the sync has lost the last page.
#[test]
fn records_after_a_failed_write_and_a_failed_sync_reach_the_device() -> Result<()> {
    const WRITTEN_BYTES: usize = 20;
    let open = |disk: &SimDisk| manual(&ManualClock::new(1_800_000_000_000)).disk(disk).open("/data");
    let append = |store: &Store, value: &str| {
        store.topic("t")?.partition(0)?.append([Record::to("t").value(value)], None, Acks::All).map(drop)
    };
    let disk = SimDisk::new(1);
    let store = open(&disk)?;
    store.create_topic("t", TopicConfig::keep_all())?;
    append(&store, "before")?;
    disk.fail_write_short(1, FaultKind::NoSpace, WRITTEN_BYTES);
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    append(&store, "refused").unwrap_err();
    store.sync().unwrap_err();

    let disk = disk.kill();
    let store = open(&disk)?;
    append(&store, "after")?;
    store.close()?;
    let report = Store::options().disk(&after_power_cut(&disk)).verify("/data")?;
    assert!(report.is_sound(), "{report}");
    Ok(())
}
