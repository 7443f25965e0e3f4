//! Archivers and restores, with faults and crashes on the disks of the store, of the archive and of the restore.

use logstead::archive::{Archive, ArchiveConfig, Archiver, Directory, Restore, Round};
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Store};

use super::copies::audit_copy;
use super::{Step, step};
use crate::ledger::mishap::{Disturbed, Mishaps};
use crate::ledger::world::{World, add};
use crate::outcome::{Outcome, Stop, require, require_equal};
use crate::plan::Dice;
use crate::world::COPY_DIR;

pub(super) const ARCHIVE: Step = step!(archive, 1);
pub(super) const STEPS: &[Step] = &[ARCHIVE];

fn directory(disk: &SimDisk) -> Directory {
    Directory::with_options("/archive", Store::options().disk(disk))
}

fn archive(world: &mut World, dice: &mut Dice) -> Outcome {
    // A crash of the store can take records that the archive has, so each archiver takes the archive over.
    let config = ArchiveConfig::default().interval(None).take_over(true).without_pauses();
    let archiver = world.store().archive_to(directory(&world.archive_disk), config);
    let archiver = world.call("round", archiver)?;
    let round = make_round(world, dice, &archiver);
    let after_power_cut = world.archive_disk.crash(dice.next());
    // The last round of the archiver is not audited.
    let _ = archiver.stop();
    restore(world, dice, &after_power_cut, round?)
}

/// Adds a round, and at times drops the history. If the disk of the archive fails, the call is repeated.
fn make_round(world: &mut World, dice: &mut Dice, archiver: &Archiver) -> Outcome<Round> {
    let drops_history = dice.one_in(4);
    let call = || if drops_history { archiver.drop_history() } else { archiver.wait() };
    let mut round = None;
    if dice.one_in(2) {
        add!(world, "archive:");
        let Disturbed { answer, disk } = world.disturb(dice, &world.archive_disk.clone(), Mishaps::Any, call);
        world.archive_disk = disk;
        round = answer.ok_or(Stop::Refused)?.ok();
    }
    let round = world.call("round", round.map_or_else(call, Ok))?;
    if drops_history {
        let history = Archive::new(directory(&world.archive_disk)).history()?;
        require(history.damaged.is_empty(), "no round is damaged", history.damaged)?;
        require_equal(history.rounds, vec![round], "a dropped history is gone")?;
    }
    Ok(round)
}

/// Restores a round, at times after a first attempt that is disturbed, and audits the result.
fn restore(world: &mut World, dice: &mut Dice, archive_disk: &SimDisk, round: Round) -> Outcome {
    let archive = Archive::new(directory(archive_disk));
    let restore_to = |disk: &SimDisk| {
        archive.restore(COPY_DIR, Restore::round(round.number).options(Store::options().disk(disk)))
    };
    let target = SimDisk::new(dice.next());
    if dice.one_in(2) {
        restore_to(&target)?;
        return audit_copy(world, dice, &target, COPY_DIR);
    }
    add!(world, "restore:");
    let Disturbed { answer, disk } = world.disturb(dice, &target, Mishaps::Any, || restore_to(&target));
    if !matches!(answer, Some(Ok(_))) {
        match restore_to(&disk) {
            // The first attempt has completed the store. Its open makes the last step durable.
            Err(error) if matches!(error.kind(), ErrorKind::RestoreRefused { .. }) => {
                world.options_on(&disk).open(COPY_DIR)?.close()?;
            }
            repeated => drop(repeated?),
        }
    }
    audit_copy(world, dice, &disk, COPY_DIR)
}
