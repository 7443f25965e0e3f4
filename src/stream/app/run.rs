//! The main thread of an application: it restores the states, processes records, and commits.
//!
//! Invariants:
//! - One commit has the positions of all inputs, and the rows, clocks and timers of all tasks.
//! - After an error nothing more is committed. Everything in memory is dropped, and a new run starts from the last
//!   commit. The same happens when an encryption key was deleted, so that no forgotten row is stored again.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use super::context::{AppContext, DroppedRecords, KeyState};
use super::engine::Engine;
use super::inputs::{self, Inputs};
use super::moves::move_rows;
use super::outbox::Outbox;
use super::plan::Plan;
use super::progress::Progress;
use super::rebuild;
use super::resume::{Resume, Start};
use super::routes::Routes;
use super::states::States;
use super::unit::Unit;
use crate::stream::fault::{Fault, StepResult};
use crate::stream::graph::TimerClock;
use crate::stream::ids::StateId;
use crate::time::{self, WALL_CLOCK_SLEEP};
use crate::workers::{Stoppable, commit_pause};
use crate::{Consumer, Error, ErrorKind, Result};

/// How long tasks hold partial counts while there are records to process.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// The number of changed rows after which the application commits early, so that the list of changes stays
/// small.
const CHANGES_MAX: usize = 250_000;
/// The pauses before the application starts again after errors that may pass. It ends with the next one, unless it
/// has committed records in between.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(50), Duration::from_millis(250)];

/// The plan, the stored progress and the clients with which a run starts.
pub(super) struct PreparedRun {
    plan: Plan,
    resume: Resume,
    consumer: Consumer,
    outbox: Outbox,
    keys: KeyState,
}

impl PreparedRun {
    pub(super) fn new(context: &AppContext, plan: Plan, stored: Progress) -> Result<Self> {
        let keys = context.note_keys()?;
        if !plan.topology.states.is_empty() && plan.is_encrypted() {
            context.config.storage.check_plain_values()?;
        }
        let outbox = Outbox::new(&context.store, &plan, context.config.exactly_once)?;
        let resume = Resume::new(&plan, stored, &context.store)?;
        let consumer = inputs::subscribe(context, &plan, &resume)?;
        context.wake_with(consumer.waker());
        Ok(PreparedRun { plan, resume, consumer, outbox, keys })
    }
}

/// These values are kept from one run to the next.
#[derive(Default)]
struct Committed {
    /// The counts at the last commit. What was dropped after it is counted again by the next run.
    dropped: DroppedRecords,
    /// How many runs have failed since records were last committed.
    failures: usize,
    /// The states that were found to have the same row in two tasks, and were not built again.
    split: Vec<StateId>,
    /// The processors of a run that has ended because a topic has grown, each with its state and its task.
    processors: Vec<(StateId, usize, Box<dyn Any + Send>)>,
}

/// Runs the application until it is stopped or fails.
pub(super) fn run(context: &AppContext, first: PreparedRun) {
    let _ends = EndGuard(context);
    let mut first = Some(first);
    let mut committed = Committed::default();
    while !context.is_stopping() {
        let again = || {
            let stored = Progress::read(&context.store, context.name())?;
            let plan =
                Plan::new(&context.topology, stored.description.as_ref(), &committed.split, &context.store)?;
            PreparedRun::new(context, plan, stored)
        };
        let prepared = match first.take() {
            Some(prepared) => Ok(prepared),
            None => again(),
        };
        let ran = prepared.map_err(Box::from).and_then(|prepared| {
            context.hide_tables();
            run_once(context, prepared, &mut committed)
        });
        let Err(fault) = ran else { continue };
        context.hide_tables();
        if matches!(*fault, Fault::KeyDeleted) {
            context.count(|dropped| *dropped = committed.dropped);
            continue;
        }
        if let Fault::Split(state) = *fault
            && !committed.split.contains(&state)
        {
            committed.split.push(state);
            continue;
        }
        let error = fault.into_error(context.name(), Some("its state".to_owned()), context.is_encrypted);
        context.report(&Err(error.clone()));
        match PAUSES.get(committed.failures) {
            Some(pause) if is_transient(&error) && context.pause(*pause) => committed.failures += 1,
            _ => return context.fail(error),
        }
        context.count(|dropped| *dropped = committed.dropped);
    }
}

/// Whether a new run may succeed.
fn is_transient(error: &Error) -> bool {
    use ErrorKind::{NotAssigned, NotOwner, TopicDeleted, TransactionAborted};
    error.is_retriable()
        || matches!(
            error.kind(),
            TransactionAborted { .. } | NotOwner { .. } | NotAssigned { .. } | TopicDeleted { .. }
        )
}

/// Runs from the last commit until the application is stopped, or until it needs a new plan.
fn run_once(context: &AppContext, prepared: PreparedRun, committed: &mut Committed) -> StepResult {
    let PreparedRun { plan, resume, consumer, outbox, keys } = prepared;
    committed.split.retain(|id| resume.starts[id.0] == Start::Changelog);
    for id in &committed.split {
        let changelog = resume.changelogs[id.0].name();
        context.store.failures().warn(format_args!(
"a processor of the stream application {:?} may not get all records of a key, because several tasks have \
             stored the same row for it; delete the topic {changelog:?} to start with one processor for all tasks",
context.name()
));
    }
    let Some(mut states) = States::restore(context, &plan, &resume)? else { return Ok(()) };
    move_rows(&plan, &mut states).inspect_err(|_| states.abandon())?;
    if !rebuild::fill(context, &plan, &resume, &mut states)? {
        return Ok(());
    }
    for (id, task, processor) in committed.processors.drain(..) {
        if let Some(entry) = states.entries[id.0].get(task) {
            entry.state.lock().processor = Some(processor);
        }
    }
    let routes = Routes::new(&plan, context.config.threads, context.config.skips());
    let now = context.clock.now_ms();
    let units = Unit::all(&routes, |part, partition| {
        let planned = &plan.parts[part];
        let number = partition.unsigned_abs();
        let entry = |id: StateId| {
            &states.entries[id.0][if planned.shared.contains(&id) { 0 } else { number as usize }]
        };
        let mut task = plan.new_task(part, |id| Arc::clone(&entry(id).state));
        for id in &planned.states {
            *task.clock(*id) = entry(*id).clock;
        }
        plan.topology.start_timers(&mut task, now);
        for id in planned.states.iter().filter(|id| number >= planned.tasks_with(**id)) {
            task.clock(*id).due = None;
        }
        task
    });
    let tables = states.entries.iter().map(|all| all.iter().map(|entry| Arc::clone(&entry.state)).collect());
    context.show_tables(tables.collect(), keys.clone());
    let inputs = Inputs::resume(context, &plan, &resume, consumer)?;
    std::thread::scope(|scope| {
        let engine = Engine::new(context, &routes, states.router()?, units, Some(outbox));
        engine.start_threads(scope)?;
        let committed_at = context.clock.monotonic();
        let mut run = Run {
            context,
            engine,
            inputs,
            states,
            committed,
            keys,
            committed_at,
            started_at: committed_at,
            started_ms: now,
            has_worked: false,
        };
        let done = run.work();
        if done.is_err() {
            run.states.abandon();
        }
        // Tables outlive the run, but a processor is dropped with it unless the next one continues from here.
        for (task, entry) in run.states.entries.iter().flat_map(|all| all.iter().enumerate()) {
            let processor = entry.state.lock().processor.take();
            if let Some(processor) = processor
                && done.is_ok()
            {
                run.committed.processors.push((entry.id, task, processor));
            }
        }
        done.and_then(|()| Ok(run.inputs.consumer.close()?))
    })
}

struct Run<'a> {
    context: &'a AppContext,
    engine: Engine<'a>,
    inputs: Inputs<'a>,
    states: States<'a>,
    committed: &'a mut Committed,
    keys: KeyState,
    committed_at: Duration,
    started_at: Duration,
    started_ms: i64,
    /// Whether records were processed or timers were called since the last commit.
    has_worked: bool,
}

impl Run<'_> {
    fn work(&mut self) -> StepResult {
        let context = self.context;
        let has_timers = context.topology.timers.iter().any(|timer| timer.clock == TimerClock::Wall);
        // New states and timers, and the positions of new inputs, are stored before anything depends on them.
        self.commit()?;
        let mut released_at = self.committed_at;
        while !context.is_stopping() && !self.inputs.have_grown {
            self.check_keys()?;
            let now = context.clock.now_ms();
            let is_due = has_timers && self.next_due().is_some_and(|due| due <= now);
            self.has_worked |= is_due;
            // Timers that are not due yet notice that the clock was set back.
            if is_due || has_timers && now != self.started_ms {
                self.engine.fire(now)?;
            }
            let is_busy = self.engine.work(&mut self.inputs)?;
            self.has_worked |= is_busy;
            let time = context.clock.monotonic();
            if !is_busy || time.saturating_sub(released_at) >= RELEASE_INTERVAL {
                self.engine.release()?;
                released_at = time;
            }
            let is_due = time >= self.commit_at() || self.engine.needs_commit();
            // The results of a transaction need a commit to become visible. Uncommitted work is dropped when a key is
            // deleted, and cannot be repeated for the records of that key.
            let commits_when_idle = context.config.exactly_once || context.is_encrypted;
            if is_due || !is_busy && commits_when_idle || self.states.changed() > CHANGES_MAX {
                self.commit()?;
            }
            if !is_busy && !self.inputs.have_grown {
                self.wait_for_records()?;
            }
        }
        self.commit()
    }

    /// When the next timer that follows the wall clock is due. As at the first start, an interval that ends with the
    /// millisecond of the start has not passed yet.
    fn next_due(&self) -> Option<i64> {
        self.engine.next_due().map(|due| due.saturating_add(i64::from(due == self.started_ms)))
    }

    /// Makes the results visible, and waits for records, the next commit or the next timer.
    fn wait_for_records(&mut self) -> Result<()> {
        let AppContext { clock, watch, .. } = self.context;
        if let Some(outbox) = &self.engine.outbox {
            outbox.flush()?;
        }
        self.inputs.update_positions()?;
        if !self.has_worked {
            self.context.report(&Ok(()));
        }
        let commit = if self.has_worked || self.inputs.have_moved() {
            Some(self.commit_at().saturating_sub(clock.monotonic()))
        } else {
            None
        };
        let timer = self.next_due().map(|due| time::between(clock.now_ms(), due).min(WALL_CLOCK_SLEEP));
        let timeout =
            commit.into_iter().chain(timer).min().map_or(Duration::MAX, |left| watch.sleep_time(left));
        if self.context.set_idle(self.inputs.positions(), self.next_due()) {
            self.inputs.wait(timeout)?;
        }
        self.context.wake_up();
        Ok(())
    }

    fn commit_at(&self) -> Duration {
        let AppContext { store, topology, config, .. } = self.context;
        let interval = store.commit_interval(&topology.name, config.get_commit_interval());
        self.committed_at.saturating_add(commit_pause(interval, self.started_at, self.committed_at))
    }

    fn check_keys(&self) -> StepResult {
        if self.keys.is_outdated()? { Err(Box::new(Fault::KeyDeleted)) } else { Ok(()) }
    }

    fn commit(&mut self) -> StepResult {
        self.engine.release()?;
        self.check_keys()?;
        self.states.write(&mut self.engine)?;
        if self.context.is_encrypted {
            // The rows get their keys when they are written.
            if let Some(outbox) = &self.engine.outbox {
                outbox.write()?;
            }
            self.check_keys()?;
        }
        let Some(outbox) = &mut self.engine.outbox else { return Ok(()) };
        if self.inputs.commit(|consumer, offsets| outbox.commit(consumer, offsets))? {
            self.committed_at = self.context.clock.monotonic();
        }
        self.committed.dropped = self.context.dropped();
        if std::mem::take(&mut self.has_worked) {
            self.committed.failures = 0;
        }
        if self.committed.failures == 0 {
            self.context.report(&Ok(()));
        }
        self.states.committed()
    }
}

/// Ends the application when its main thread ends for any reason, a panic included.
struct EndGuard<'s>(&'s AppContext);

impl Drop for EndGuard<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}
