//! Ends a life while its actors work.

use std::path::Path;

use logstead::Store;
use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};
use logstead::testing::SimDisk;

use super::life::{Life, Phase};
use super::plan::{Ending, STORE};
use super::world::{PATIENCE, TICK};

const CHECKPOINT: &str = "/checkpoint";

/// Makes the actors stop. Returns the disk of the next life, if that is another one.
pub(super) fn end(life: &Life, ending: Ending) -> Option<SimDisk> {
    life.tell(format!("the life ends with {ending:?}"));
    let copy: fn(&Life) -> Option<SimDisk> = match ending {
        Ending::CatchUp => {
            life.enter(Phase::CatchingUp);
            return None;
        }
        Ending::Close => {
            life.enter(Phase::Closing);
            life.attempt(life.store.clone().close());
            return None;
        }
        Ending::Kill => |life| Some(life.disk.kill()),
        Ending::PowerCut => |life| Some(cut_power(life)),
        Ending::Checkpoint => checkpoint,
        Ending::Restore => restore,
    };
    life.enter(Phase::Copying);
    // A backup can fail in an outage.
    let next_disk = copy(life).unwrap_or_else(|| cut_power(life));
    life.enter(Phase::Dead);
    life.attempt(life.store.clone().close());
    Some(next_disk)
}

fn cut_power(life: &Life) -> SimDisk {
    life.disk.crash(life.below(u64::MAX))
}

fn checkpoint(life: &Life) -> Option<SimDisk> {
    let path = format!("{CHECKPOINT}-{}", life.below(u64::MAX));
    life.attempt(life.store.checkpoint(&path))?;
    life.tell("the checkpoint is complete");
    let old_disk = cut_power(life);
    let new_disk = SimDisk::new(life.below(u64::MAX));
    for file in old_disk.files() {
        if let Ok(name) = file.strip_prefix(&path) {
            new_disk.write_file(Path::new(STORE).join(name), old_disk.read_file(&file).unwrap()).unwrap();
        }
    }
    Some(new_disk)
}

fn restore(life: &Life) -> Option<SimDisk> {
    let place = Directory::with_options("/archive", Store::options().disk(&SimDisk::in_memory()));
    let config = ArchiveConfig::default().interval(30 * TICK);
    let archiver = life.attempt(life.store.archive_to(place.clone(), config))?;
    // A second round builds on the first.
    for _ in 0..life.pick(&[1, 2]) {
        life.attempt(archiver.wait_timeout(PATIENCE))?;
    }
    life.tell("the archive is complete");
    let new_disk = SimDisk::new(life.below(u64::MAX));
    let latest = Restore::latest().options(Store::options().disk(&new_disk));
    let restored = Archive::new(place).restore(STORE, latest);
    life.require(restored.is_ok(), "an archive can be restored", restored.err());
    Some(new_disk)
}
