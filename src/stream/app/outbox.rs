//! Where the results of an application go, and how they are committed.

use crate::{Consumer, Offset, Producer, ProducerConfig, Record, Result, Store, Transaction};

pub(super) struct Outbox {
    producer: Producer,
    exactly_once: bool,
    /// The transaction of the next commit. It begins with its first record, and is aborted if it is dropped.
    transaction: Option<Transaction>,
}

impl Outbox {
    pub(super) fn new(store: &Store, exactly_once: bool) -> Result<Self> {
        let producer = store.producer_with(ProducerConfig::default().driven())?;
        Ok(Outbox { producer, exactly_once, transaction: None })
    }

    pub(super) fn transaction(&mut self) -> Result<&Transaction> {
        Ok(match &mut self.transaction {
            Some(transaction) => transaction,
            none => none.insert(self.producer.begin()?),
        })
    }

    /// The transaction to which results and dead letters belong, if they belong to one.
    pub(super) fn for_results(&mut self) -> Result<Option<&Transaction>> {
        if self.exactly_once { self.transaction().map(Some) } else { Ok(None) }
    }

    pub(super) fn send_result(&mut self, record: Record<'_>) -> Result<()> {
        match self.for_results()? {
            Some(transaction) => transaction.send(record).map(drop),
            None => self.producer.send(record).map(drop),
        }
    }

    /// Makes the results visible that were sent so far, unless they belong to the transaction.
    pub(super) fn flush(&self) -> Result<()> {
        self.producer.flush()
    }

    /// Commits the transaction and these offsets together, after the results outside of it. Returns `false` if there
    /// was nothing to commit.
    pub(super) fn commit(
        &mut self,
        consumer: &mut Consumer,
        offsets: &[(&str, i32, Offset)],
    ) -> Result<bool> {
        self.flush()?;
        match self.transaction.take() {
            None if offsets.is_empty() => return Ok(false),
            None => consumer.commit_offsets(offsets.iter().copied())?,
            Some(transaction) => {
                if !offsets.is_empty() {
                    transaction.commit_offsets_of(&consumer.group_metadata()?, offsets.iter().copied())?;
                }
                transaction.commit()?;
            }
        }
        Ok(true)
    }
}

impl Drop for Outbox {
    /// The next run writes uncommitted results again. So a failure to write them loses nothing, and is taken
    /// here: `Store::close` would report it otherwise.
    fn drop(&mut self) {
        self.transaction = None;
        let _ = self.flush();
    }
}
