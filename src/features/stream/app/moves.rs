//! Moves restored rows to the tasks that get the records of their keys, after the topology or its topics have changed.
//!
//! The first commit stores these changes together with the new description. Until then the changelogs are unchanged.

use super::plan::{Plan, SubTopology};
use super::progress::Placement;
use super::router::KeyTasks;
use super::states::{RestoredState, States};
use super::topics::{numbers, read_last_keys};
use crate::features::stream::clock::{Clock, UNKNOWN};
use crate::features::stream::fault::{Fault, StepResult};
use crate::features::stream::state::{Layout, StoredRow};
use crate::wall::partition_of;
use crate::{Offset, Result};

/// Moves the restored rows that are in the wrong task, and aligns the clocks of the tasks. Returns
/// [`Fault::DuplicateRow`] if two tasks have a row with the same key.
pub(super) fn move_rows(plan: &Plan, states: &mut States<'_>) -> StepResult {
    let topology = &plan.topology;
    // A part is a sub-topology: steps that run together, with one task for each partition.
    for (index, part) in plan.parts.iter().enumerate() {
        // Stray keys are those that are not in the task of their hash. The flag is computed again from the rows below.
        let had_strays = std::mem::take(&mut states.has_strays[index]);
        let may_be_misplaced = had_strays || part.learns_partitions || !part.moved.is_empty();
        // Whether an input sends new keys to the task of their partition, and makes rows that depend on the stream time
        // of that task.
        let has_time_for_each_partition =
            part.inputs.iter().any(|id| plan.topics[id.0].has_own_tasks && plan.topics[id.0].is_timed);
        let mut key_tasks =
            if part.learns_partitions { recent_keys(plan, part)? } else { KeyTasks::default() };
        // The first row of a key decides its task. States with windows come first, because their rows depend on the
        // stream time of their task and should stay there.
        let mut ids = part.states.clone();
        ids.sort_by_key(|id| topology.states[id.0].layout.retention().is_none());
        for id in ids {
            let spec = &topology.states[id.0];
            let entries = &mut states.entries[id.0];
            if let Some(closing) = spec.closing {
                for entry in entries.iter_mut() {
                    entry.clock.complete(closing);
                }
            }
            // A new task starts at the time of the old ones, unless its windows follow the time of its own partition.
            // Nothing is known about that time, and a new partition may lag behind all others.
            let follows_partition_time =
                spec.closing.is_some() && !spec.shares_time && has_time_for_each_partition;
            if !follows_partition_time {
                start_clocks(entries);
            }
            match part.placement_of(id) {
                // The state is that of a processor which all tasks now share, so all its rows go to task 0.
                Placement::Shared if part.moved.contains(&id) => {
                    move_state(entries, spec.layout, &mut |_, _| 0)?
                }
                // A row goes to the task of its hash, unless the part keeps each key in the task that has its rows
                // (`follows_partitions`). Then the row goes to the task that `key_tasks` has for its key. A key that is
                // not there yet is entered with the row's present task.
                Placement::Hash(count, _)
                    if may_be_misplaced && part.can_move() && !topology.is_of_processor(id) =>
                {
                    move_state(entries, spec.layout, &mut |row, task| {
                        let key = spec.task_key(row, part.has_windows);
                        let hashed = partition_of(key, count) as i32;
                        let task = if part.follows_partitions { key_tasks.get_or(key, task) } else { hashed };
                        states.has_strays[index] |= task != hashed;
                        task
                    })?;
                }
                _ => {}
            }
            // A processor that all tasks share continues at the greatest stream time of all tasks.
            if part.shared.contains(&id) {
                let now = entries.iter().map(|entry| entry.clock.now).fold(UNKNOWN, i64::max);
                for entry in entries.iter_mut() {
                    entry.clock.now = now;
                }
            } else if spec.shares_time {
                level_clocks(entries);
            }
            // A moved row of a join can be older than all others of its new task.
            if may_be_misplaced {
                for entry in entries.iter_mut() {
                    entry.clock.oldest = None;
                }
            }
        }
    }
    Ok(())
}

/// Starts the clock of each new task at that of the slowest old task, so that it reopens no window that all old tasks
/// had closed.
fn start_clocks(entries: &mut [RestoredState]) {
    // Only a task that existed at the last commit has stored metadata.
    let old_tasks = entries.iter().filter(|entry| entry.meta.is_some() && entry.clock.now != UNKNOWN);
    if let Some(slowest) = old_tasks.map(|entry| entry.clock).min_by_key(|clock| clock.now) {
        for entry in entries.iter_mut().filter(|entry| entry.meta.is_none()) {
            entry.clock = Clock { oldest: None, due: None, ..slowest };
        }
    }
}

/// For a state whose tasks share a stream time: raises `closed_to` and `emitted_to`, the times up to which windows are
/// closed and emitted, to their maximum over all tasks. A task updates them only when it has a record or results to
/// emit. So a task that is behind would emit the rows that were moved to it a second time, and a longer grace period
/// would open its windows again.
fn level_clocks(entries: &mut [RestoredState]) {
    let Some(now) = entries.iter().map(|entry| entry.clock.now).max() else { return };
    // Do this only if all tasks have the same stream time. Earlier versions of this crate stored a separate time for
    // each task, and such clocks are left to catch up.
    if entries.iter().all(|entry| entry.clock.now == now) {
        let greatest = |field: fn(&Clock) -> i64| {
            entries.iter().map(|entry| field(&entry.clock)).fold(i64::MIN, i64::max)
        };
        let closed_to = greatest(|clock| clock.closed_to);
        let emitted_to = greatest(|clock| clock.emitted_to);
        for entry in entries.iter_mut() {
            entry.clock = Clock { closed_to, emitted_to, ..entry.clock };
        }
    }
}

/// Moves each row of one state to the task that `task_of` returns. `entries` has the state of each task, indexed by the
/// task's number. `task_of` gets the key of the row and its current task.
fn move_state(
    entries: &mut [RestoredState],
    layout: Layout,
    task_of: &mut dyn FnMut(&[u8], i32) -> i32,
) -> StepResult {
    for from in 0..entries.len() {
        let mut leaving = Vec::new();
        entries[from].state.lock().for_each_row(|key, row| {
            let to = task_of(key, from as i32).unsigned_abs() as usize;
            if to != from {
                leaving.push((to, StoredRow { key: key.to_owned(), value: row.to_owned() }));
            }
        })?;
        for (to, row) in leaving {
            let bound = entries[from].state.lock().remove_moved_row(layout, &row.key)?;
            let was_present = entries[to].state.lock().add_moved_row(layout, &row, bound)?;
            if was_present {
                return Err(Box::new(Fault::DuplicateRow(entries[to].id)));
            }
            // A task that has no stream time yet takes that of the task from which its first row comes.
            if entries[to].clock.now == UNKNOWN {
                entries[to].clock = Clock { due: entries[to].clock.due, oldest: None, ..entries[from].clock };
            }
        }
    }
    Ok(())
}

/// Reads the latest records of the inputs of `part`, a sub-topology, and assigns each of their keys to the task of its
/// partition.
fn recent_keys(plan: &Plan, part: &SubTopology) -> Result<KeyTasks> {
    let mut tasks = KeyTasks::default();
    let mut buffer = Vec::new();
    let inputs = part.inputs.iter().map(|id| &plan.topics[id.0]);
    // Only those inputs are read whose new keys go to the task of their partition, and whose rows depend on the stream
    // time of that task.
    for planned in inputs.filter(|topic| topic.has_own_tasks && topic.is_timed) {
        let Some(topic) = &planned.stored else { continue };
        // The first entry of a key stays, so a key that is in several partitions gets the one with the highest number.
        for number in numbers(planned.partitions).rev() {
            let mut add = |key: &[u8], _| {
                tasks.get_or(planned.task_key(Some(key), &mut buffer).unwrap_or(key), number);
            };
            // Only the last records are read. The rows of a key that is not among them stay in their present task.
            read_last_keys(topic, number, 0..Offset::MAX, &mut add)?;
        }
    }
    Ok(tasks)
}
