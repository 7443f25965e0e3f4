//! Fills the new states of an application that has run before. It also computes the encrypted states whose rows are
//! not stored in a changelog.
//!
//! The old records are processed again, with temporary copies of the other states in memory. The input may have lost
//! records, so the copy of each stored table is then corrected to the stored rows, and these corrections are sent to
//! the later steps. So a new state is consistent with the stored tables before it.

use std::sync::Arc;

use parking_lot::Mutex;

use super::context::AppContext;
use super::engine::Engine;
use super::inputs::Inputs;
use super::plan::Plan;
use super::progress::metadata_key;
use super::resume::{Resume, RowSource, steps_before};
use super::routes::Routes;
use super::states::{RestoredState, States};
use super::unit::Unit;
use crate::features::handlers::Stoppable;
use crate::features::stream::fault::StepResult;
use crate::features::stream::ids::StateId;
use crate::features::stream::state::{LocalState, StateLookup};

/// Fills the states that are not restored from a changelog. Returns `false` if the application is stopped meanwhile, or
/// needs a new plan.
pub(super) fn fill(
    context: &AppContext,
    plan: &Plan,
    resume: &Resume,
    states: &mut States<'_>,
) -> StepResult<bool> {
    // A computed state, such as the rankings of `top`, is derived from the rows of another state, its source. In an
    // encrypted application its rows are not stored, and have to be computed at each start. A new computed state must
    // be empty while `fill_all` processes its input again, so only those from earlier runs are computed first.
    let is_restored = |id: StateId| resume.starts[id.0] == RowSource::Changelog;
    states.compute_unstored(|computed, _| is_restored(computed))?;
    // First the states that get the old input again, then those that only get the rows of stored tables.
    let is_filled = fill_all(RowSource::Rebuilt, context, plan, resume, states)?
        && fill_all(RowSource::Empty, context, plan, resume, states)?;
    super::erasure::leave_out_forgotten(context, plan, resume, states)?;
    // Now compute the states that are new, or whose source is new.
    states
        .compute_unstored(|computed, source| is_filled && !(is_restored(computed) && is_restored(source)))?;
    Ok(is_filled)
}

/// Fills the new states whose rows come from `row_source`. With `Rebuilt`, it replays the input that the application
/// has processed before, and with `Empty` it replays nothing. Then it feeds the new states the differences between the
/// replayed tables and the stored ones. Returns `false` if the application is stopped meanwhile, or needs a new plan
/// because an input topic has grown.
fn fill_all(
    row_source: RowSource,
    context: &AppContext,
    plan: &Plan,
    resume: &Resume,
    states: &mut States<'_>,
) -> StepResult<bool> {
    let topology = &plan.topology;
    let all_states = (0..resume.starts.len()).map(StateId);
    let is_new = |id: &StateId| resume.starts[id.0] == row_source;
    let upstream_steps =
        Vec::from_iter(all_states.clone().filter(is_new).flat_map(|id| steps_before(plan, id)));
    let replayed_topics =
        if row_source == RowSource::Rebuilt { topology.sources_of(&upstream_steps) } else { Vec::new() };
    // The stored tables that are upstream of the new states. A state that delays its results until a stream time (it
    // has a `close` function) is left out, because its rows are not those that the later steps have got.
    let mut stored_tables = Vec::from_iter(all_states.filter(|id| {
        let state = &topology.states[id.0];
        resume.starts[id.0] == RowSource::Changelog
            && state.close.is_none()
            && upstream_steps.contains(&state.step)
    }));
    stored_tables.sort_by_key(|id| topology.states[id.0].step);
    if replayed_topics.is_empty() && stored_tables.is_empty() {
        return Ok(true);
    }

    // Build tasks for one thread. They have the real new states, and temporary copies of all others.
    let threads = 1;
    let routes = Routes::new(plan, threads, context.config.skips());
    let mut router = states.router()?;
    let units = Unit::all(&routes, |part, partition| {
        let task = plan.new_task(part, |id| {
            if is_new(&id) {
                Arc::clone(&states.entries[id.0][partition.unsigned_abs() as usize].state)
            } else {
                let copy = LocalState::temporary(&topology.states[id.0].name);
                let copy = Arc::new(Mutex::new(copy));
                router.add(part, partition, id, &copy);
                copy
            }
        });
        task.rebuilding()
    });
    let (mut inputs, deleted) = Inputs::again(context, plan, resume, &replayed_topics)?;
    context.count(|dropped| dropped.missed += deleted);
    // Without an outbox, the engine drops the results for topics.
    let mut engine = Engine::new(context, &routes, router, units, None, &states.changed_bytes);
    // Replay the input up to the committed offsets.
    while !replayed_topics.is_empty() && !context.is_stopping() && engine.work(&mut inputs)? {}
    engine.release()?;

    // Correct each copy to the stored rows, and send these changes to the later steps.
    for entry in stored_tables.iter().flat_map(|id| &states.entries[id.0]) {
        let state = &topology.states[entry.id.0];
        let partition = entry.changelog.number();
        let Some(pass_on) = &state.pass_on else { continue };
        let replay_task = engine.task(entry.part, partition);
        let changes = replay_task.state(entry.id).changes_to(&entry.state.lock(), state.layout)?;
        for change in changes.iter().take_while(|_| !context.is_stopping()) {
            let task = engine.task(entry.part, partition);
            task.state(entry.id).restore(state.layout, &change.row, change.new.as_deref())?;
            task.detached(|task| pass_on(task, change))?;
            engine.process_pending()?;
        }
    }
    // The corrections can have produced partial counts again.
    engine.release()?;
    // The records that had moved the stream times can be erased. The copies that hold results back are closed too,
    // because the new states must get what these have emitted.
    if row_source == RowSource::Rebuilt {
        let mut continued = Vec::from_iter((0..resume.starts.len()).map(StateId).filter(|id| {
            let state = &topology.states[id.0];
            let holds_input = state.close.is_some() && upstream_steps.contains(&state.step);
            resume.keeps_clock[id.0] && (is_new(id) || holds_input)
        }));
        continued.sort_by_key(|id| topology.states[id.0].step);
        for id in continued {
            for entry in &states.entries[id.0] {
                reach_stored_clock(context, plan, resume, entry, &mut engine)?;
            }
            engine.release()?;
        }
    }
    // The run continues with the stream times that the new states have reached.
    for entry in states.entries.iter_mut().flatten().filter(|entry| is_new(&entry.id)) {
        entry.clock = *engine.task(entry.part, entry.changelog.number()).clock(entry.id);
    }
    // For each part of the topology, record whether it has stray keys, whose rows are in another task than that of
    // their hash.
    states.has_strays = (0..plan.parts.len()).map(|part| engine.router.has_strays(part)).collect();
    Ok(!context.is_stopping() && !inputs.are_outdated)
}

/// Closes the windows that the state had closed at the last commit, so that the run does not emit them again.
fn reach_stored_clock(
    context: &AppContext,
    plan: &Plan,
    resume: &Resume,
    entry: &RestoredState,
    engine: &mut Engine<'_>,
) -> StepResult {
    let partition = entry.changelog.number();
    let key = metadata_key(&plan.topology.states[entry.id.0].name, partition);
    let Some(stored) = resume.metadata.get(&key).map(|meta| meta.clock) else { return Ok(()) };
    let task = engine.task(entry.part, partition);
    let clock = task.clock(entry.id);
    clock.closed_to = clock.closed_to.max(stored.closed_to);
    if clock.now < stored.now {
        task.bound = context.config.time_bound(context.clock.now_ms());
        plan.topology.catch_up(task, entry.id, stored.now)?;
        engine.process_pending()?;
    }
    let clock = engine.task(entry.part, partition).clock(entry.id);
    clock.emitted_to = clock.emitted_to.max(stored.emitted_to);
    Ok(())
}
