//! An iterator that polls repeatedly.

use std::time::Duration;

use super::Consumer;
use crate::base::error::{ErrorKind, Result};
use crate::log::Records;

impl Consumer {
    /// Returns an iterator that blocks until there are records and returns them batch by batch. It ends when
    /// the [`Waker`](crate::Waker) is used or the store is closed. If `poll` returns an error, the iterator
    /// returns it again and again until its cause is gone: seek, change the assignment, or end the loop.
    ///
    /// ```
    /// # use logstead::{Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// # store.create_topic("t", TopicConfig::default())?;
    /// # let producer = store.producer()?;
    /// # for value in ["a", "b", "stop"] { producer.send(Record::to("t").value(value))?; }
    /// # producer.flush()?;
    /// # let mut consumer = store.consumer()?;
    /// # consumer.assign_all(["t"])?;
    /// # consumer.seek_to_beginning()?;
    /// let stop = consumer.waker();
    /// let mut seen = 0;
    /// for records in consumer.batches() {
    ///     for record in &records? {
    ///         seen += 1;
    ///         if record.value() == Some(b"stop") {
    ///             stop.wake();
    ///         }
    ///     }
    /// }
    /// assert_eq!(seen, 3);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[doc(hidden)]
    pub fn batches(&mut self) -> Batches<'_> {
        Batches { consumer: self, done: false }
    }
}

/// An iterator over batches of records, returned by [`Consumer::batches`].
#[derive(Debug)]
#[doc(hidden)]
pub struct Batches<'c> {
    consumer: &'c mut Consumer,
    done: bool,
}

impl Iterator for Batches<'_> {
    type Item = Result<Records>;

    fn next(&mut self) -> Option<Result<Records>> {
        while !self.done {
            match self.consumer.poll(POLL_TIMEOUT) {
                Ok(records) if records.is_empty() => {}
                Err(error) if matches!(error.kind(), ErrorKind::Woken | ErrorKind::Closed) => {
                    self.done = true
                }
                polled => return Some(polled),
            }
        }
        None
    }
}

/// The timeout of each poll of [`Batches`]. New records end it earlier.
const POLL_TIMEOUT: Duration = Duration::from_secs(3_600);
