//! The policy for records that cannot be processed.

/// The policy for a record that still fails after all retries. The pool then *gives up* the record: it stops, skips the
/// record, or sends it to a dead-letter topic.
#[doc(alias = "poison message")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnError {
    /// The pool stops with [`ErrorKind::HandlerFailed`](crate::ErrorKind::HandlerFailed). The record is not
    /// committed, so the next pool of the group gets it again.
    #[default]
    Stop,
    /// The record is skipped and counts as done.
    Skip,
    /// The record is sent to this topic, which must exist, and counts as done when it is committed there. It
    /// keeps its key, value, headers and timestamp. Additional headers, named as in Kafka Connect, describe
    /// the failure (see [`WorkerPool`]).
    ///
    /// The topic's `max.message.bytes` does not limit a letter. One that is larger than its `segment.bytes`, or than
    /// the whole topic if that is a queue, stops the pool.
    ///
    /// While there is no space for the letter, its thread waits, and [`Store::stats`](crate::Store::stats) lists the
    /// failure. A stop during that wait leaves the record for the next pool, and returns the error of a full disk or
    /// store.
    ///
    /// A letter adds 12 headers. If the total would exceed 1,000, it omits the record's own, so put such data into the
    /// value. A pool that reads an encrypted topic refuses a dead-letter topic that is not encrypted.
    ///
    /// [`WorkerPool`]: crate::pool::WorkerPool
    DeadLetter(String),
}

impl OnError {
    /// Returns [`OnError::DeadLetter`] with this topic.
    pub fn dead_letter(topic: &str) -> Self {
        OnError::DeadLetter(topic.to_owned())
    }
}
