//! Copies of a store: backups, repairs, and transfers to and from a broker. The floor copies all frames.

use std::path::Path;

use logstead::archive::{Archive, ArchiveConfig, Directory, Repair, Restore};
use logstead::{Store, TopicConfig};

use crate::floor::{Frames, drain};
use crate::input::{fill, pairs};
use crate::run::{Result, Run};

pub fn rows(run: &mut Run) -> Result {
    let store = run.store()?;
    let config = TopicConfig::keep_all().partitions(6);
    let all = pairs(run.size);
    let count = all.len();
    fill(&store, &store.create_topic("parcels", config.clone())?, &all)?;
    let frames = Frames::new(&run.path("floor"), &all)?;
    let copy = || frames.copy();
    let [data, checkpoint, objects, restored, broker] =
        ["data", "checkpoint", "archive", "restored", "broker"].map(|name| run.path(name));

    run.row("verify", count, || drain([Store::verify(&data)]), || frames.skim())?;
    run.once("checkpoint", count, || drain([store.checkpoint(&checkpoint)]), copy)?;
    let write_archive = || {
        let archiver = store.archive_to(Directory::new(&objects), ArchiveConfig::default().interval(None))?;
        archiver.wait()?;
        drain([archiver.stop()])
    };
    run.once("archive", count, write_archive, copy)?;
    let archive = Archive::new(Directory::new(&objects));
    run.once("restore", count, || drain([archive.restore(&restored, Restore::latest())]), copy)?;

    let other = Store::open(run.path("other"))?;
    let backup = Store::open_read_only(&checkpoint)?;
    run.once("restore_topic", count, || Ok(other.restore_topic("parcels", &backup)?), copy)?;
    other.delete_topic("parcels")?;
    backup.close()?;

    make_broker(&broker, config)?;
    run.once("hand_to_broker", count, || drain([store.hand_to_broker("parcels", &broker)]), copy)?;
    // This stands for a start and a stop of the broker.
    Store::open(&broker)?.close()?;
    let take = || drain([other.take_from_broker(&broker, "parcels", TopicConfig::keep_all())]);
    run.once("take_from_broker", count, take, copy)?;

    store.close()?;
    for (name, repair) in [
        ("repair-checkpoint", Repair::from_checkpoint(&checkpoint)),
        ("repair-archive", Repair::from_archive(&archive)),
    ] {
        corrupt(&data.join("parcels-0/00000000000000000000.log"))?;
        let execute = || {
            let report = repair.execute(&data)?;
            assert!(report.is_complete() && !report.repaired.is_empty());
            Ok(())
        };
        run.once(name, count, execute, copy)?;
    }
    Ok(())
}

/// Makes the directory of a stopped broker that has an empty topic.
fn make_broker(dir: &Path, config: TopicConfig) -> Result {
    let broker = Store::open(dir)?;
    broker.create_topic("parcels", config)?;
    broker.close()?;
    std::fs::remove_file(dir.join("logstead-settings"))?;
    Ok(std::fs::remove_file(dir.join("logstead-topics"))?)
}

fn corrupt(segment: &Path) -> Result {
    let mut bytes = std::fs::read(segment)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    Ok(std::fs::write(segment, bytes)?)
}
