//! A flipped bit in a closed store: in an index, which is rebuilt, or in a log, which is repaired from a checkpoint.

use std::path::PathBuf;

use logstead::IsolationLevel;
use logstead::archive::Repair;

use super::{Step, crashes, step};
use crate::ledger::audit::{Audit, right_or_error};
use crate::ledger::world::{World, add};
use crate::outcome::{Outcome, Stop, require};
use crate::plan::Dice;
use crate::world::DIR;

pub(super) const STEPS: &[Step] = &[step!(corrupt, 1)];

fn corrupt(world: &mut World, dice: &mut Dice) -> Outcome {
    if !world.is_reliable() || !world.trap.is_idle() || world.may_have_lost_pages {
        return Err(Stop::Impossible);
    }
    world.reader = None;
    world.handles.writers.clear();
    if !crashes::close(world)? {
        return Err(Stop::Refused);
    }
    if dice.one_in(2) {
        return corrupt_log(world, dice);
    }
    let hint = flip_bit(world, dice, &["index", ".snapshot"])?;
    world.corrupt_hints.push(hint);
    Ok(())
}

/// Flips a bit in a file with one of these endings, and returns its path in the store.
fn flip_bit(world: &mut World, dice: &mut Dice, endings: &[&str]) -> Outcome<PathBuf> {
    let size_of = |file: &PathBuf| world.disk.read_file(file).unwrap().len();
    let has_ending = |file: &PathBuf| endings.iter().any(|ending| file.to_str().unwrap().ends_with(ending));
    let mut files = world.disk.files();
    files.retain(|file| file.starts_with(DIR) && has_ending(file) && size_of(file) > 0);
    let file = files.get(dice.below(files.len())).ok_or(Stop::Impossible)?;
    let position = dice.below(size_of(file));
    let mask = 1 << dice.below(8);
    add!(world, "{file:?} at {position} ^ {mask}");
    world.disk.rot(file, position as u64, mask)?;
    Ok(file.strip_prefix(DIR).unwrap().to_owned())
}

fn corrupt_log(world: &mut World, dice: &mut Dice) -> Outcome {
    let backup = format!("/backup-{}", world.next_number());
    world.options().open_read_only(DIR)?.checkpoint(&backup)?;
    flip_bit(world, dice, &[".log"])?;
    read_past_errors(world)?;
    // Neither compaction nor maintenance may hide the corruption, whether they succeed or not.
    if let Ok(writer) = world.options_on(&world.disk.kill()).open(DIR) {
        for name in writer.topic_names() {
            let _ = writer.compact_now(&name);
        }
        let _ = writer.maintain();
        right_or_error(world.audit(dice, &writer, Audit::CorruptCopy))?;
    }
    add!(world, "repair");
    let report = Repair::from_checkpoint(backup).options(world.options()).execute(DIR)?;
    require(report.is_complete(), "a checkpoint repairs a log", report)?;
    world.verify(&world.disk.clone(), DIR)
}

fn read_past_errors(world: &mut World) -> Outcome {
    const MOST_ANSWERS: usize = 2_000;
    let reader = world.options().open_read_only(DIR)?;
    for name in world.ledger.live.clone().into_keys() {
        for partition in reader.topic(name)?.iter_partitions() {
            let Ok(answers) = partition.isolation_level(IsolationLevel::ReadCommitted).range(..) else {
                continue;
            };
            for record in answers.take(MOST_ANSWERS).flatten() {
                world.check_read(record.record())?;
            }
        }
    }
    Ok(())
}
