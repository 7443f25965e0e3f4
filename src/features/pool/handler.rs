//! The kinds of handlers, and how each is called for the records of a task.
//!
//! Invariant: in a transactional pool, a crash note or a history is committed only by the thread that has the records
//! of its partition, and before their transaction. So it never moves an offset back.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::attempt;
use super::context::{Activity, PoolContext};
use super::exactly_once;
use super::filter::{Count, RecordFilter};
use super::schedule::Schedule;
use super::task::{Item, Task};
use crate::features::handlers::{HandlerError, Stoppable};
use crate::groups::OffsetAndMetadata;
use crate::{Producer, RecordRef, TopicPartition, Transaction};

type Handled = Result<(), HandlerError>;
type OfRecord = dyn Fn(RecordRef<'_>) -> Handled + Send + Sync;
type OfBatch = dyn Fn(&[RecordRef<'_>]) -> Handled + Send + Sync;
type InTransaction = dyn Fn(RecordRef<'_>, &Transaction) -> Handled + Send + Sync;

pub(super) enum Handler {
    Record(Box<OfRecord>),
    #[cfg_attr(not(feature = "events"), allow(dead_code, reason = "only process managers have a filter"))]
    Filtered(Box<OfRecord>, Arc<dyn RecordFilter>),
    Batch(Box<OfBatch>),
    /// With the producer that begins the transactions.
    Transactional(Box<InTransaction>, Producer),
}

/// A call that has failed.
pub(super) struct Failed {
    pub(super) error: HandlerError,
    /// The index of the record for which the call has failed, if that is known.
    pub(super) record: Option<usize>,
}

impl Handler {
    pub(super) fn filter(&self) -> Option<&Arc<dyn RecordFilter>> {
        if let Handler::Filtered(_, filter) = self { Some(filter) } else { None }
    }

    pub(super) fn producer(&self) -> Option<&Producer> {
        if let Handler::Transactional(_, producer) = self { Some(producer) } else { None }
    }

    /// Calls the handler for the records of a task, and turns a panic into an error. Returns how many records are done,
    /// counted from the first. The others were not begun, for example because the pool stops.
    pub(super) fn call(
        &self,
        context: &PoolContext,
        thread: usize,
        task: &mut Task,
    ) -> Result<usize, Failed> {
        let record = Cell::new(None);
        caught(&|| self.call_for(context, thread, task, &record)).map_err(|error| {
            // The failed call counts as an attempt for each record that the handler has got.
            task.count_call(record.get());
            Failed { error, record: record.get() }
        })
    }

    /// Calls the handler as its kind requires. If it gets one record at a time, `current` is set to the index of that
    /// record, so that the caller knows which one has failed.
    fn call_for(
        &self,
        context: &PoolContext,
        thread: usize,
        task: &Task,
        current: &Cell<Option<usize>>,
    ) -> Count {
        let items = &task.items;
        // A crash note is metadata of a committed offset that names the records which the handler has, so that the next
        // run can find a record that crashes the process. The notes cover only the calls of the handler, because a
        // crash during the beginning or the commit of a transaction is not the fault of a record.
        let call_for_records = |handler: &dyn Fn(RecordRef<'_>) -> Handled| {
            with_crash_notes(context, thread, task, &|| call_for_each(context, items, current, handler))
        };
        match self {
            Handler::Record(handler) => call_for_records(handler),
            Handler::Filtered(handler, filter) => {
                // The events of an attempt that panics count too, because its retry does not append them again.
                let (count, appended) = filter.with_appended(&|| caught(&|| call_for_records(handler)));
                if !appended.is_empty() {
                    context.schedule(|schedule| schedule.note_appended(task.first(), &appended));
                }
                count
            }
            Handler::Transactional(handler, producer) => {
                exactly_once::process(context, producer, items, |txn| {
                    call_for_records(&|record| handler(record, txn))
                })
            }
            Handler::Batch(handler) => {
                // Sets the number that `current_attempt` returns to the handler.
                attempt::set(items.iter().map(|item| item.attempts).max().unwrap_or(0).saturating_add(1));
                let records = Vec::from_iter(items.iter().map(|item| item.record.record()));
                with_crash_notes(context, thread, task, &|| handler(&records).map(|()| records.len()))
            }
        }
    }
}

/// Runs `call`. If the task needs a crash note, commits it before the call and withdraws it afterwards.
fn with_crash_notes(context: &PoolContext, thread: usize, task: &Task, call: &dyn Fn() -> Count) -> Count {
    if !task.needs_note {
        return call();
    }
    commit_notes(context, |schedule| schedule.note_begin(thread, task));
    let handled = caught(call);
    commit_notes(context, |schedule| schedule.note_end(thread, task));
    handled
}

/// Calls `handler` for one record after another, with its index in `current`, and returns how many it has processed.
/// After the first record it ends early if the pool stops, if the encryption key of the next record was deleted, or if
/// the check of that key fails.
fn call_for_each(
    context: &PoolContext,
    items: &[Item],
    current: &Cell<Option<usize>>,
    handler: &dyn Fn(RecordRef<'_>) -> Handled,
) -> Count {
    let mut count = 0;
    for item in items {
        let has_key = || matches!(item.record.forgotten(&context.keyring), Ok(None));
        if count > 0 && (context.is_stopping() || !has_key()) {
            break;
        }
        current.set(Some(count));
        attempt::set(item.attempts.saturating_add(1));
        handler(item.record.record())?;
        count += 1;
    }
    // A later failure, such as that of the commit, belongs to no single record.
    current.set(None);
    Ok(count)
}

/// Runs `call`, and turns a panic into an error. Unwind safety is the handler's responsibility: after a panic it is
/// called again, for these records or for others.
fn caught(call: &dyn Fn() -> Count) -> Count {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|payload| Err(HandlerError::panicked(&*payload)))
}

/// Commits the offsets that `note` returns, without a sync. Their metadata tells the next run which records the handler
/// has, so that it can count their crashes, and for how long records have failed. A failed commit is only reported: it
/// means that a crash or some time would not be counted, which is no reason to stop.
pub(super) fn commit_notes(
    context: &PoolContext,
    note: impl FnOnce(&mut Schedule) -> Vec<(TopicPartition, OffsetAndMetadata)>,
) {
    // The pool's polling thread commits offsets too. The turn keeps it from committing later ones after `note` has
    // chosen these, whose commit would then move an offset back.
    let _turn = context.committing.take();
    let noted = context.schedule(note);
    commit_without_sync(context, &noted);
    context.schedule(|schedule| {
        for (name, _) in &noted {
            schedule.note_committed(name);
        }
    });
}

/// Commits offsets from any thread that holds the turn `committing`. A failure is only reported.
pub(super) fn commit_without_sync(context: &PoolContext, offsets: &[(TopicPartition, OffsetAndMetadata)]) {
    let named =
        Vec::from_iter(offsets.iter().map(|(name, offset)| (&*name.topic, name.partition, offset.clone())));
    if !named.is_empty()
        && let Some(member) = context.schedule(|schedule| schedule.member.clone())
    {
        context.report(Activity::Commit, &member.commit_async(&named));
    }
}
