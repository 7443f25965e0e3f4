//! A record of a dead-letter topic, and what its headers say.

use std::borrow::Cow;

use crate::{Offset, RecordRef, SharedRecord};

/// The headers that describe the failure begin with this, as in Kafka Connect.
pub(super) const ERRORS: &str = "__connect.errors.";

/// The record that has failed. Several letters have the same origin after a crash, or if several groups failed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Origin {
    /// The topic of the record.
    pub topic: String,
    /// Its partition.
    pub partition: i32,
    /// Its offset.
    pub offset: Offset,
    /// Its timestamp.
    pub timestamp_ms: i64,
}

/// A record of a [`DeadLetterTopic`](super::DeadLetterTopic).
#[derive(Clone, Debug)]
pub struct DeadLetter {
    pub(super) record: SharedRecord,
    origin: Option<Origin>,
    pub(super) is_sent_back: Option<bool>,
}

impl DeadLetter {
    pub(super) fn new(record: SharedRecord) -> DeadLetter {
        let letter = DeadLetter { record, origin: None, is_sent_back: Some(false) };
        DeadLetter { origin: letter.read_origin(), ..letter }
    }

    fn read_origin(&self) -> Option<Origin> {
        let own_time = self.record().timestamp_ms();
        Some(Origin {
            topic: self.detail("topic")?.into_owned(),
            partition: self.detail("partition")?.parse().ok()?,
            offset: self.detail("offset")?.parse().ok()?,
            timestamp_ms: self.detail("timestamp").map_or(Some(own_time), |time| time.parse().ok())?,
        })
    }

    /// Returns the record as it is stored in the dead-letter topic.
    pub fn record(&self) -> RecordRef<'_> {
        self.record.record()
    }

    /// Returns where the record came from, or `None` if it does not say that, and so is no dead letter.
    pub fn origin(&self) -> Option<&Origin> {
        self.origin.as_ref()
    }

    /// Returns the group that has given the record up.
    pub fn group(&self) -> Option<Cow<'_, str>> {
        self.detail("connector.name")
    }

    /// Returns the message of the handler's error.
    pub fn cause(&self) -> Option<Cow<'_, str>> {
        self.detail("exception.message")
    }

    /// Returns the header `__connect.errors.<name>` as text. [`WorkerPool`](crate::WorkerPool) lists them.
    pub fn detail(&self, name: &str) -> Option<Cow<'_, str>> {
        self.record().headers().get(&format!("{ERRORS}{name}")).map(String::from_utf8_lossy)
    }

    /// Returns whether the record was sent back. `None` means that a call was interrupted while it sent the record, or
    /// is doing that now. The next call finds out.
    pub fn is_sent_back(&self) -> Option<bool> {
        self.is_sent_back
    }
}
