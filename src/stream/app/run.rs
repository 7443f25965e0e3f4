//! The main thread of an application: it restores the states, processes records, and commits.
//!
//! Invariants:
//! - One commit has the positions of all inputs, and the rows, clocks and timers of all tasks.
//! - After an error nothing more is committed. Everything in memory is dropped, and a new run starts from the last
//!   commit.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::engine::Engine;
use super::inputs::{self, Inputs};
use super::outbox::Outbox;
use super::plan::Plan;
use super::resume::{Resume, Start, steps_before};
use super::shared::{Dropped, Shared};
use super::states::States;
use super::unit::Routes;
use crate::stream::fault::Done;
use crate::stream::graph::TimerClock;
use crate::stream::ids::{StateId, TopicId};
use crate::stream::state::{MemoryStore, SharedState, State};
use crate::stream::task::Task;
use crate::{Consumer, Error, ErrorKind, Result};

/// How long a poll waits while there is nothing to do. Records end it earlier, but not the end of a transaction.
const IDLE: Duration = Duration::from_secs(1);
/// The longest wait while something is to be committed or a timer runs. The clock may be one that is moved by
/// hand.
const BUSY: Duration = Duration::from_millis(50);
/// The number of changed rows after which the application commits early, so that the list of changes stays
/// small.
const CHANGES_MAX: usize = 250_000;
/// The pauses before the application starts again after errors that may pass. It ends with the next one, unless it
/// has committed records in between.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(50), Duration::from_millis(250)];

/// What a run starts with.
pub(super) struct Prepared {
    plan: Plan,
    resume: Resume,
    consumer: Consumer,
    outbox: Outbox,
}

impl Prepared {
    pub(super) fn new(shared: &Shared, plan: Plan) -> Result<Self> {
        let outbox = Outbox::new(&shared.store, shared.config.exactly_once)?;
        let resume = Resume::new(&plan, &shared.store)?;
        let consumer = inputs::subscribe(shared, &plan, &resume)?;
        shared.wake_with(consumer.waker());
        Ok(Prepared { plan, resume, consumer, outbox })
    }
}

/// What outlasts a run.
#[derive(Default)]
struct Committed {
    /// The counts at the last commit. What was dropped after it is counted again by the next run.
    dropped: Dropped,
    /// How many runs have failed since records were last committed.
    failures: usize,
}

/// Runs the application until it is stopped or fails.
pub(super) fn run(shared: &Shared, first: Prepared) {
    shared.enter();
    let _ends = Ends(shared);
    let (mut first, mut committed) = (Some(first), Committed::default());
    while !shared.is_stopping() {
        let again = || Prepared::new(shared, Plan::new(&shared.topology, &shared.store)?);
        let ran = first.take().map_or_else(again, Ok).and_then(|prepared| {
            shared.hide_tables();
            let ran = run_once(shared, prepared, &mut committed);
            ran.map_err(|fault| fault.into_error(shared.name(), Some("its state".to_owned())))
                .inspect_err(|_| shared.hide_tables())
        });
        let Err(error) = ran else { continue };
        match PAUSES.get(committed.failures).filter(|_| may_pass(&error)) {
            Some(pause) if shared.pause(*pause) => committed.failures += 1,
            _ => return shared.fail(error),
        }
        shared.count(|dropped| *dropped = committed.dropped);
    }
}

/// Whether a new run may succeed.
fn may_pass(error: &Error) -> bool {
    use ErrorKind::{NotAssigned, NotOwner, TopicDeleted, TransactionAborted};
    error.is_retriable()
        || matches!(
            error.kind(),
            TransactionAborted { .. } | NotOwner { .. } | NotAssigned { .. } | TopicDeleted { .. }
        )
}

/// Runs from the last commit until the application is stopped, or until it needs a new plan.
fn run_once(shared: &Shared, prepared: Prepared, committed: &mut Committed) -> Done {
    let Prepared { plan, resume, consumer, outbox } = prepared;
    let Some(mut states) = States::restore(shared, &plan, &resume)? else { return Ok(()) };
    if resume.starts.contains(&Start::Rebuilt) && !rebuild(shared, &plan, &resume, &mut states)? {
        return Ok(());
    }
    let routes = Routes::new(&plan, shared.config.threads, shared.config.skips());
    let now = shared.clock.now_ms();
    let units = routes.units(|part, partition| {
        let held = |id: StateId| &states.held[id.0][partition.unsigned_abs() as usize];
        let mut task = new_task(&plan, part, |id| Arc::clone(&held(id).state));
        plan.parts[part].states.iter().for_each(|id| *task.clock(*id) = held(*id).clock);
        plan.topology.start_timers(&mut task, now);
        task
    });
    let tables = states.held.iter().map(|held| held.iter().map(|held| Arc::clone(&held.state)).collect());
    shared.show_tables(tables.collect());
    let inputs = Inputs::resume(shared, &plan, &resume, consumer)?;
    std::thread::scope(|scope| {
        let engine = Engine::new(shared, &routes, units, Some(outbox));
        engine.start_threads(scope)?;
        let committed_at = shared.clock.monotonic();
        let mut run = Run {
            shared,
            engine,
            inputs,
            states,
            committed,
            committed_at,
            started_ms: now,
            has_worked: false,
        };
        let done = run.work();
        if done.is_err() {
            run.states.abandon();
        }
        done.and_then(|()| Ok(run.inputs.consumer.close()?))
    })
}

fn new_task(plan: &Plan, part: usize, mut state: impl FnMut(StateId) -> SharedState) -> Task {
    let ids = (0..plan.topology.states.len()).map(StateId);
    Task::new(
        plan.topology.memories,
        ids.map(|id| plan.parts[part].states.contains(&id).then(|| state(id))).collect(),
    )
}

/// Fills new states from the records that were processed before. The other states are computed too, because the new
/// ones can depend on them, but only in memory. Returns `false` if the application is stopped meanwhile.
fn rebuild(shared: &Shared, plan: &Plan, resume: &Resume, states: &mut States<'_>) -> Result<bool> {
    let is_rebuilt = |id: &StateId| resume.starts[id.0] == Start::Rebuilt;
    let routes = Routes::new(plan, 1, shared.config.skips());
    let units = routes.units(|part, partition| {
        let task = new_task(plan, part, |id| match is_rebuilt(&id) {
            true => Arc::clone(&states.held[id.0][partition.unsigned_abs() as usize].state),
            false => {
                let name = &plan.topology.states[id.0].name;
                Arc::new(Mutex::new(State::new(name, Box::new(MemoryStore::default()), false)))
            }
        });
        task.rebuilding()
    });
    let rebuilt = (0..resume.starts.len()).map(StateId).filter(is_rebuilt);
    let topics: Vec<TopicId> =
        rebuilt.flat_map(|id| plan.topology.sources_of(&steps_before(plan, id))).collect();
    let (mut inputs, gone) = Inputs::again(shared, plan, resume, &topics)?;
    shared.count(|dropped| dropped.missed += gone);
    let mut engine = Engine::new(shared, &routes, units, None);
    while !shared.is_stopping() && engine.work(&mut inputs)? {}
    for held in states.held.iter_mut().flatten().filter(|held| is_rebuilt(&held.id)) {
        held.clock = *engine.task(held.part, held.changelog.number()).clock(held.id);
    }
    Ok(!shared.is_stopping() && !inputs.have_grown)
}

struct Run<'a> {
    shared: &'a Shared,
    engine: Engine<'a>,
    inputs: Inputs<'a>,
    states: States<'a>,
    committed: &'a mut Committed,
    committed_at: Duration,
    started_ms: i64,
    /// Whether records were processed or timers were called since the last commit.
    has_worked: bool,
}

impl Run<'_> {
    fn work(&mut self) -> Done {
        let shared = self.shared;
        let has_timers = shared.topology.timers.iter().any(|timer| timer.clock == TimerClock::Wall);
        // New states and timers, and the positions of new inputs, are stored before anything depends on them.
        self.commit()?;
        while !shared.is_stopping() && !self.inputs.have_grown {
            let now = shared.clock.now_ms();
            let is_due = has_timers && self.next_due().is_some_and(|due| due <= now);
            self.has_worked |= is_due;
            // Timers that are not due yet notice that the clock was set back.
            if is_due || has_timers && now != self.started_ms {
                self.engine.fire(now)?;
            }
            let is_busy = self.engine.work(&mut self.inputs)?;
            self.has_worked |= is_busy;
            let is_due =
                shared.clock.monotonic().saturating_sub(self.committed_at) >= shared.config.commit_interval();
            // The results of a transaction need a commit to become visible.
            if is_due || !is_busy && shared.config.exactly_once || self.states.changed() > CHANGES_MAX {
                self.commit()?;
            }
            if !is_busy && !self.inputs.have_grown {
                self.rest(if self.has_worked || has_timers { BUSY } else { IDLE })?;
            }
        }
        self.commit()
    }

    /// When the next timer that follows the wall clock is due. As at the first start, an interval that ends with the
    /// millisecond of the start has not passed yet.
    fn next_due(&self) -> Option<i64> {
        self.engine.next_due().map(|due| due.saturating_add(i64::from(due == self.started_ms)))
    }

    /// Makes the results visible, and waits for records.
    fn rest(&mut self, timeout: Duration) -> Result<()> {
        self.engine.outbox.as_ref().map_or(Ok(()), Outbox::flush)?;
        self.inputs.note_positions()?;
        if self.shared.rest(self.inputs.positions(), self.next_due()) {
            self.inputs.wait(timeout)?;
        }
        self.shared.wake_up();
        Ok(())
    }

    fn commit(&mut self) -> Done {
        self.states.write(&mut self.engine)?;
        let Some(outbox) = &mut self.engine.outbox else { return Ok(()) };
        if self.inputs.commit(|consumer, offsets| outbox.commit(consumer, offsets))? {
            self.committed_at = self.shared.clock.monotonic();
        }
        self.committed.dropped = self.shared.dropped();
        if std::mem::take(&mut self.has_worked) {
            self.committed.failures = 0;
        }
        self.states.committed()
    }
}

/// Ends the application when its main thread ends for any reason, a panic included.
struct Ends<'s>(&'s Shared);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}
