//! A worker thread of a pool: it takes a record, calls the handler and decides what happens next.
//!
//! Invariants:
//! - Every record that was taken gets an outcome, even if code of the user's panics. So no thread waits for
//!   it forever.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::context::{Failure, NextAction, Outcome, PoolContext};
use super::exactly_once::{self, FailureKind};
use super::schedule::Task;
use crate::workers::{FailureReport, HandlerError, OnError};
use crate::{Error, ErrorKind, RecordRef, Result};

/// The type of a pool's handler.
pub(super) type Handler = dyn Fn(RecordRef<'_>) -> Result<(), HandlerError> + Send + Sync;

pub(super) fn run(context: &PoolContext, thread: usize, handler: &Handler) {
    let mut last = None;
    while let Some(task) = context.next(thread, last.take()) {
        // The user's error types may panic too, in `Display` or in `Drop`.
        let work = AssertUnwindSafe(|| handle(context, thread, &task, handler));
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
    let attempts = task.failures.saturating_add(1);
    let next = NextAction::Stop(failed(context, task.record.record(), attempts, why.clone()));
    Outcome::Failed(Failure { text: why, permanent: false, panicked: true, next })
}

fn handle(context: &PoolContext, thread: usize, task: &Task, handler: &Handler) -> Outcome {
    let record = task.record.record();
    // Unwind safety is the handler's responsibility: after a panic it is called again, for this record or for
    // others.
    let error = match catch_unwind(AssertUnwindSafe(|| handler(record))) {
        Ok(Ok(())) => return Outcome::Handled,
        Ok(Err(error)) => error,
        Err(payload) => HandlerError::panicked(&*payload),
    };
    let attempts = task.failures.saturating_add(1);
    let kind = match context.exactly_once {
        Some(_) => exactly_once::classify(&error),
        None => FailureKind::Failed,
    };
    let next = match kind {
        FailureKind::Lost => NextAction::Retry,
        FailureKind::Failed | FailureKind::Full
            if !error.is_permanent() && context.config.tries_again(attempts) =>
        {
            NextAction::Retry
        }
        FailureKind::InDoubt | FailureKind::Full => {
            NextAction::Stop(failed(context, record, attempts, error.to_string()))
        }
        FailureKind::Failed => give_up(context, thread, record, attempts, &error),
    };
    let (text, permanent, panicked) = (error.to_string(), error.is_permanent(), error.is_panic());
    Outcome::Failed(Failure { text, permanent, panicked, next })
}

fn give_up(
    context: &PoolContext,
    worker: usize,
    record: RecordRef<'_>,
    attempts: u32,
    error: &HandlerError,
) -> NextAction {
    match (&context.config.on_error, &context.dead_letters) {
        (OnError::Skip, _) => match skip(context, record) {
            Ok(()) => NextAction::Skip,
            Err(error) => NextAction::Stop(error),
        },
        // A pool that receives records of its own dead-letter topic is about to stop.
        (OnError::DeadLetter(_), Some(dead)) if dead.topic() != record.topic() => {
            let failure = FailureReport { error, worker };
            let sent = match &context.exactly_once {
                // The dead letter and the offset of the record are committed together.
                Some(once) => dead.send_by(record, &failure, &|letter| {
                    once.process(record, |txn| txn.send(letter).map(drop))
                }),
                None => dead.send(record, &failure, None),
            };
            match sent {
                Ok(()) => NextAction::DeadLettered,
                Err(error) => NextAction::Stop(error),
            }
        }
        _ => NextAction::Stop(failed(context, record, attempts, error.to_string())),
    }
}

/// In a transactional pool, commits the offset of a record that is skipped.
fn skip(context: &PoolContext, record: RecordRef<'_>) -> Result<()> {
    context.exactly_once.as_ref().map_or(Ok(()), |once| once.process(record, |_| Ok(())))
}

fn failed(context: &PoolContext, record: RecordRef<'_>, attempts: u32, why: String) -> Error {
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
