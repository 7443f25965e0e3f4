//! Timers that are set and cancelled in a transaction of the program.
//!
//! The changes stay in memory until the commit. So a transaction that is open for long delays no timer.

use std::fmt;
use std::time::Duration;

use super::due::DueTime;
use super::shared::{Hold, SharedTimers};
use super::timer::Change;
use crate::base::sync::{Arc, Mutex};
use crate::wall::Deferred;
use crate::{Producer, Record, Result, Transaction};

/// Sets and cancels timers as a part of a transaction. Created by [`Timers::within`](super::Timers::within).
///
/// The changes take effect in their order when the transaction is committed. Until then a timer can still fire.
#[derive(Clone, Copy)]
pub struct TransactionTimers<'t> {
    pub(super) shared: &'t Arc<SharedTimers>,
    pub(super) transaction: &'t Transaction,
}

impl TransactionTimers<'_> {
    /// Like [`Timers::send_at`](super::Timers::send_at).
    ///
    /// # Errors
    /// Returns the errors for a record that cannot be sent, and the reason if the transaction was aborted.
    /// [`ErrorKind::InvalidRecord`](crate::ErrorKind::InvalidRecord) also means that it belongs to another store.
    pub fn send_at(&self, id: &str, due: impl Into<DueTime>, record: Record<'_>) -> Result<()> {
        self.add(Change::set(&self.shared.store, &self.shared.topic, id, due.into(), record)?)
    }

    /// Like [`Timers::send_after`](super::Timers::send_after). The delay counts from this call.
    ///
    /// # Errors
    /// Returns the errors of [`TransactionTimers::send_at`].
    pub fn send_after(&self, id: &str, delay: Duration, record: Record<'_>) -> Result<()> {
        self.send_at(id, self.shared.after(delay), record)
    }

    /// Cancels the timer with this id, if there is one when the transaction is committed. That also ends its
    /// repetition.
    ///
    /// # Errors
    /// Returns an error if the transaction was aborted or belongs to another store.
    pub fn cancel(&self, id: &str) -> Result<()> {
        self.add(Change::cancel(id))
    }

    /// Adds a change to those that the transaction sends when it is committed.
    fn add(&self, change: Change) -> Result<()> {
        let shared = self.shared;
        let new_list =
            || Changes { shared: Arc::clone(shared), changes: Mutex::default(), hold: Mutex::default() };
        // The transaction has one list of changes for each name of timers, found by the address of `shared`.
        let list = self.transaction.deferred(&shared.store, Arc::as_ptr(shared).addr(), new_list)?;
        list.changes.lock().push(change);
        Ok(())
    }
}

impl fmt::Debug for TransactionTimers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TransactionTimers").field(&self.shared.topic.name()).field(self.transaction).finish()
    }
}

/// The changes of one transaction to the timers of one name.
struct Changes {
    shared: Arc<SharedTimers>,
    changes: Mutex<Vec<Change>>,
    /// Held from the beginning of the commit until the transaction is dropped.
    hold: Mutex<Option<Hold>>,
}

impl Deferred for Changes {
    /// Sends the changes of timers that the transaction has collected. It is called when the transaction commits.
    fn send(&self, producer: &Producer) -> Result<()> {
        let changes = std::mem::take(&mut *self.changes.lock());
        self.shared.check_free_space(&changes)?;
        // Keep the timers with these ids from firing while their records are written. The hold lasts until the
        // transaction is dropped.
        let ids = changes.iter().map(|change| self.shared.hash(change.id.as_bytes())).collect();
        let hold = Hold::for_commit(&self.shared, ids);
        *self.hold.lock() = Some(hold);
        for change in &changes {
            producer.send(change.record(&self.shared.topic))?;
        }
        Ok(())
    }
}
