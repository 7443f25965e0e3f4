//! Seals batches, numbers them, and appends them to a partition in order.
//!
//! Invariants:
//! - Batches are appended in the order in which they were sealed.
//! - The records of a producer have consecutive sequence numbers, by which the log detects duplicate batches.
//!   If a batch is not appended, the next one gets its numbers, so there is no gap.
//! - After a log was reopened, the log itself decides at which number the producer continues, because it may
//!   have lost batches or contain some that counted as failed.

use crate::base::error::{ErrorKind, Result};
use crate::base::sync::Arc;
use crate::format::record::{BatchBuilder, Compression, Sealed, increment_sequence};
use crate::log::{AppendOutcome, Identity, Log, LogId};

/// A codec and its level.
pub(crate) type Codec = (Compression, Option<i32>);

/// Sealed batches that are not appended yet. Each has an `owner` value that the caller gets back with it.
#[derive(Debug)]
pub(crate) struct Appender<O> {
    batches: Vec<Sealed>,
    owners: Vec<O>,
    /// The log to which `next` applies. `None` if `next` has to be read from the log.
    log: Option<LogId>,
    /// The sequence number for the next record that is appended.
    next: i32,
    /// Empty buffers for the next batches.
    empty_buffers: Vec<Vec<u8>>,
}

impl<O> Default for Appender<O> {
    fn default() -> Self {
        Appender { batches: Vec::new(), owners: Vec::new(), log: None, next: 0, empty_buffers: Vec::new() }
    }
}

impl<O> Appender<O> {
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.batches.iter().map(|batch| batch.bytes().len()).sum()
    }

    /// Seals a batch and queues it. An idempotent producer, which has an `identity`, gives it the next sequence number.
    /// After an error the builder still has its records, and `owner` is returned.
    pub(crate) fn seal(
        &mut self,
        builder: &mut BatchBuilder,
        codec: Codec,
        identity: Option<&Identity>,
        owner: O,
    ) -> Result<(), (O, crate::base::error::Error)> {
        if let Some(identity) = identity {
            builder.producer(identity.id, identity.epoch, self.next_to_seal());
        }
        match seal(builder, codec, &mut self.empty_buffers.pop().unwrap_or_default()) {
            Ok(sealed) => {
                self.batches.push(sealed);
                self.owners.push(owner);
                Ok(())
            }
            Err(error) => Err((owner, error)),
        }
    }

    /// Records in the newest batch the size limit that applied when its records were accepted.
    pub(crate) fn accept_last(&mut self, limit: usize) {
        if let Some(batch) = self.batches.last_mut() {
            batch.accepted_bytes = limit;
        }
    }

    pub(crate) fn owners(&self) -> &[O] {
        &self.owners
    }

    fn next_to_seal(&self) -> i32 {
        self.batches.last().map_or(self.next, |last| increment_sequence(last.header().last_sequence(), 1))
    }

    /// Reads the producer's next sequence number from `log`, if that is a new log. If some of the waiting batches
    /// are already in the log, all keep their numbers, so that the log detects the duplicates. In any other case they
    /// are renumbered from the log's number.
    pub(crate) fn follow(&mut self, log: &Arc<Log>, identity: Option<&Identity>) -> Result<()> {
        let Some(identity) = identity else { return Ok(()) };
        if self.log == Some(log.id()) {
            return Ok(());
        }
        self.next = log.producers.next_sequence(identity.id, identity.epoch)?;
        self.log = Some(log.id());
        let Some(first) = self.batches.first() else { return Ok(()) };
        let waiting_records =
            self.batches.iter().fold(0, |sum: i32, batch| sum.saturating_add(batch.header().count));
        // How far the log is ahead of the first waiting batch, modulo 2^31. If it is behind, this wraps to a large
        // number.
        let records_in_log = self.next.wrapping_sub(first.header().base_sequence) & i32::MAX;
        if records_in_log > waiting_records {
            self.renumber();
        }
        Ok(())
    }

    /// Renumbers the waiting batches, starting with `next`.
    fn renumber(&mut self) {
        let mut next = self.next;
        for batch in &mut self.batches {
            if batch.header().base_sequence != next {
                batch.renumber(next);
            }
            next = increment_sequence(batch.header().last_sequence(), 1);
        }
    }

    /// Passes the batches to [`Log::append`] or a similar function. The caller then removes the appended ones with
    /// [`Appender::take`].
    pub(crate) fn append(
        &mut self,
        append: impl FnOnce(&mut [Sealed]) -> Result<AppendOutcome>,
    ) -> Result<AppendOutcome> {
        let outcome = append(&mut self.batches)?;
        if let Some(last) = outcome.count().checked_sub(1).and_then(|last| self.batches.get(last)) {
            self.next = increment_sequence(last.header().last_sequence(), 1);
        }
        Ok(outcome)
    }

    /// Removes the first batches. If none is left, the appender uses no memory.
    pub(crate) fn take(&mut self, count: usize) -> impl Iterator<Item = (Sealed, O)> + use<O> {
        let later_batches = self.batches.split_off(count);
        let later_owners = self.owners.split_off(count);
        let batches = std::mem::replace(&mut self.batches, later_batches);
        let owners = std::mem::replace(&mut self.owners, later_owners);
        batches.into_iter().zip(owners)
    }

    /// Keeps the buffer of a batch for reuse.
    pub(crate) fn recycle(&mut self, batch: Sealed) {
        self.empty_buffers.push(batch.into_buffer());
    }

    /// Removes the first batch, because it will never be appended. The following batches get its sequence
    /// numbers.
    pub(crate) fn give_up_first(&mut self) -> Option<(Sealed, O)> {
        if self.is_empty() {
            return None;
        }
        let batch = self.batches.remove(0);
        let owner = self.owners.remove(0);
        let has_sequence_numbers = batch.header().producer_id >= 0;
        if has_sequence_numbers {
            self.next = batch.header().base_sequence;
            self.renumber();
        }
        Some((batch, owner))
    }

    /// Removes all batches, because none of them will be appended. The next sequence number is then requested
    /// from the log.
    pub(crate) fn give_up_all(&mut self) -> impl Iterator<Item = (Sealed, O)> + use<O> {
        self.log = None;
        self.take(self.batches.len())
    }
}

/// Returns `true` if the error concerns only one batch, so that the following ones can still be appended.
pub(crate) fn concerns_one(error: &crate::base::error::Error) -> bool {
    matches!(error.kind(), ErrorKind::RecordTooLarge { .. })
}

/// Seals a batch. If its records compress so well that readers would refuse to decompress them, it is stored
/// uncompressed.
pub(crate) fn seal(
    builder: &mut BatchBuilder,
    (codec, level): Codec,
    scratch: &mut Vec<u8>,
) -> Result<Sealed> {
    let sealed = builder.seal(codec, level, scratch);
    Ok(sealed.or_else(|_| builder.seal(Compression::None, None, scratch))?)
}
