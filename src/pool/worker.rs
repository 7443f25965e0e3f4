//! A worker thread of a pool: it takes records, calls the handler and decides what happens next.
//!
//! Invariants:
//! - Every record that was taken gets an outcome, even if code of the user's panics. So no thread waits for
//!   it forever.
//! - Only a record that has failed alone is given up.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use super::context::{CLOCK_CHECK_INTERVAL, Failure, NextAction, Outcome, PoolContext};
use super::exactly_once::{self, FailureKind};
use super::handler::{Failed, Handler, commit_notes};
use super::task::Task;
use crate::workers::{FailureReport, HandlerError, OnError, Stoppable, TurnGuard};
use crate::{Error, ErrorKind, Result};

/// How long a suspect of a crash waits for that of another pool, whose handler may hang or wait for this pool.
const SUSPECT_WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) fn run(context: &PoolContext, thread: usize, handler: &Handler) {
    let mut last = None;
    while let Some(mut task) = context.next(thread, last.take()) {
        // The user's error types may panic too, in `Display` or in `Drop`.
        let work = AssertUnwindSafe(|| handle(context, thread, &mut task, handler));
        let outcome = catch_unwind(work).unwrap_or_else(|payload| stop(context, &task, payload));
        last = Some((task, outcome));
    }
}

/// The outcome of a record whose error value panicked. It is not known whether the record was given up
/// completely, so the pool stops.
fn stop(context: &PoolContext, task: &Task, payload: Box<dyn Any + Send>) -> Outcome {
    let text = HandlerError::panicked(&*payload).to_string();
    // Dropping the payload could run the user's code and panic again.
    std::mem::forget(payload);
    let why = format!("the handler's error panicked: {text}");
    let next = NextAction::Stop(failed(context, task, why.clone()));
    Outcome::Failed(Failure { text: why, is_expected: false, panicked: true, next })
}

fn handle(context: &PoolContext, thread: usize, task: &mut Task, handler: &Handler) -> Outcome {
    let crashes = task.first().crashes;
    let (Failed { error, record }, kind) =
        if context.config.crashes_max().is_some_and(|limit| crashes >= limit) {
            if context.config.on_error == OnError::Stop {
                // The next pool tries the record again, as after any other failure.
                context.schedule(|schedule| schedule.note_begin(thread, task));
                commit_notes(context, |schedule| schedule.note_end(thread, task));
            }
            (Failed { error: HandlerError::crashed(crashes), record: None }, FailureKind::Failed)
        } else {
            let _turn = task.is_suspect.then(|| wait_for_other_suspects(context));
            let Err(failed) = handler.call(context, thread, task) else { return Outcome::Handled };
            let kind =
                handler.producer().map_or(FailureKind::Failed, |_| exactly_once::classify(&failed.error));
            (failed, kind)
        };
    let is_batch = task.items.len() > 1;
    let tries_again = !error.is_permanent() && context.config.tries_again(task.failures().saturating_add(1));
    let next = match (kind, record) {
        (FailureKind::Lost, _) => NextAction::Retry(None),
        (FailureKind::Full, _) if tries_again => NextAction::Retry(None),
        (FailureKind::InDoubt | FailureKind::Full, _) => {
            NextAction::Stop(failed(context, task, error.to_string()))
        }
        (FailureKind::Failed, Some(number)) if is_batch => NextAction::Isolate(number),
        // The whole batch has had its retries, and each record that fails alone gets its own.
        _ if is_batch && task.first().is_split && error.retry_wait().is_none() => NextAction::Split,
        _ if tries_again => NextAction::Retry(error.retry_wait()),
        _ if is_batch => NextAction::Split,
        _ => give_up(context, thread, task, &error),
    };
    let is_expected = error.is_permanent() || error.retry_wait().is_some();
    Outcome::Failed(Failure { text: error.to_string(), is_expected, panicked: error.is_panic(), next })
}

/// Otherwise a slow record of one pool could be blamed for each crash that a record of another pool causes.
fn wait_for_other_suspects(context: &PoolContext) -> Option<TurnGuard<'_>> {
    let given_up = Instant::now() + SUSPECT_WAIT_MAX;
    loop {
        let turn = context.suspects.take_until(Instant::now() + CLOCK_CHECK_INTERVAL);
        if turn.is_some() || context.is_stopping() || Instant::now() >= given_up {
            return turn;
        }
    }
}

fn give_up(context: &PoolContext, worker: usize, task: &Task, error: &HandlerError) -> NextAction {
    let record = task.first().record.record();
    match (&context.config.on_error, &context.dead_letters) {
        (OnError::Skip, _) => match skip(context, task) {
            Ok(()) => NextAction::Skip,
            Err(error) => NextAction::Stop(error),
        },
        // A pool that receives records of its own dead-letter topic is about to stop.
        (OnError::DeadLetter(_), Some(dead)) if dead.topic() != record.topic() => {
            let failure = FailureReport { error, worker };
            let sent = match &context.exactly_once {
                // The dead letter and the offset of the record are committed together.
                Some(producer) => dead.send_by(record, &failure, &|letter| {
                    exactly_once::process(context, producer, &task.items, |txn| txn.send(letter).map(drop))
                }),
                None => dead.send(record, &failure, None),
            };
            match sent {
                Ok(()) => NextAction::DeadLettered,
                Err(error) => NextAction::Stop(error),
            }
        }
        _ => NextAction::Stop(failed(context, task, error.to_string())),
    }
}

/// In a transactional pool, commits the offset of a record that is skipped.
fn skip(context: &PoolContext, task: &Task) -> Result<()> {
    let Some(producer) = &context.exactly_once else { return Ok(()) };
    exactly_once::process(context, producer, &task.items, |_| Ok(()))
}

fn failed(context: &PoolContext, task: &Task, why: String) -> Error {
    let (record, attempts) = (task.first().record.record(), task.first().attempts);
    ErrorKind::HandlerFailed {
        group: context.group.id().to_owned(),
        topic: record.topic().to_owned(),
        partition: record.partition(),
        offset: record.offset(),
        attempts,
        why,
    }
    .into()
}
