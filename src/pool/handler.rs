//! The kinds of handlers, and how each is called for the records of a task.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::attempt;
use super::context::PoolContext;
use super::exactly_once;
use super::task::Item;
use crate::workers::HandlerError;
use crate::{Producer, RecordRef, Transaction};

type Handled = Result<(), HandlerError>;
type OfRecord = dyn Fn(RecordRef<'_>) -> Handled + Send + Sync;
type OfBatch = dyn Fn(&[RecordRef<'_>]) -> Handled + Send + Sync;
type InTransaction = dyn Fn(RecordRef<'_>, &Transaction) -> Handled + Send + Sync;

pub(super) enum Handler {
    Record(Box<OfRecord>),
    Batch(Box<OfBatch>),
    /// With the producer that begins the transactions.
    Transactional(Box<InTransaction>, Producer),
}

/// A call that has failed.
pub(super) struct Failed {
    pub(super) error: HandlerError,
    /// The number of the record for which it has failed, if that is known.
    pub(super) record: Option<usize>,
}

impl Handler {
    pub(super) fn producer(&self) -> Option<&Producer> {
        if let Handler::Transactional(_, producer) = self { Some(producer) } else { None }
    }

    /// Calls the handler, and counts an attempt for each record that it gets.
    pub(super) fn call(&self, context: &PoolContext, items: &mut [Item]) -> Result<(), Failed> {
        let mut record = None;
        // Unwind safety is the handler's responsibility: after a panic it is called again, for these records or for
        // others.
        let called = catch_unwind(AssertUnwindSafe(|| self.call_for(context, items, &mut record)));
        let error = match called {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error,
            Err(payload) => HandlerError::panicked(&*payload),
        };
        let tried = record.map_or(items.len(), |number| number + 1);
        for item in &mut items[..tried] {
            (item.attempts, item.crashes) = (item.attempts.saturating_add(1), 0);
        }
        Err(Failed { error, record })
    }

    /// `current` is the number of the record that the handler has, if it gets one at a time.
    fn call_for(&self, context: &PoolContext, items: &[Item], current: &mut Option<usize>) -> Handled {
        let mut each = |handler: &dyn Fn(RecordRef<'_>) -> Handled| {
            for (number, item) in items.iter().enumerate() {
                *current = Some(number);
                attempt::set(item.attempts.saturating_add(1));
                handler(item.record.record())?;
            }
            *current = None;
            Ok(())
        };
        match self {
            Handler::Record(handler) => each(handler),
            Handler::Transactional(handler, producer) => {
                exactly_once::process(context, producer, items, |txn| each(&|record| handler(record, txn)))
            }
            Handler::Batch(handler) => {
                attempt::set(items.iter().map(|item| item.attempts).max().unwrap_or(0).saturating_add(1));
                handler(&Vec::from_iter(items.iter().map(|item| item.record.record())))
            }
        }
    }
}
