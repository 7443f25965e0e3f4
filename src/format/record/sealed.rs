//! A finished batch that is ready to be appended to a log. It lacks only its offset and its leader epoch.

use super::header::BatchHeader;
use super::layout as at;

/// A finished batch. Only its offset and leader epoch are still missing; the checksum does not cover them.
#[derive(Debug)]
pub(crate) struct Sealed {
    /// The buffer, which may be longer than the batch. It is not truncated, so that its next user need not fill it with
    /// zeros again.
    bytes: Vec<u8>,
    header: BatchHeader,
    /// The topic's size limit at the time when the records were accepted, or 0. If the limit has been lowered since,
    /// the batch is still appended.
    pub(crate) accepted_bytes: usize,
    /// Whether the batch has a keyed record whose partition was not chosen by the default partitioner.
    pub(crate) has_chosen_keys: bool,
}

impl Sealed {
    /// Creates a sealed batch from `bytes`, which must start with the batch that `header` describes, checksum included.
    pub(super) fn new(bytes: Vec<u8>, header: BatchHeader, has_chosen_keys: bool) -> Self {
        Sealed { bytes, header, accepted_bytes: 0, has_chosen_keys }
    }

    /// Returns the bytes of the whole batch.
    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.header.size()]
    }

    #[inline]
    pub(crate) fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Sets the offset and the leader epoch that the batch gets in the log.
    #[inline]
    pub(crate) fn place(&mut self, base_offset: i64, leader_epoch: i32) {
        self.header.base_offset = base_offset;
        self.header.leader_epoch = leader_epoch;
        at::put(&mut self.bytes, at::BASE_OFFSET, base_offset.to_be_bytes());
        at::put(&mut self.bytes, at::LEADER_EPOCH, leader_epoch.to_be_bytes());
    }

    /// For a duplicate: sets the offset, the leader epoch and the timestamp to those of the original batch in the log.
    pub(crate) fn place_duplicate(&mut self, base_offset: i64, leader_epoch: i32, timestamp: i64) {
        self.place(base_offset, leader_epoch);
        self.header.max_timestamp = timestamp;
    }

    /// Sets the timestamp of every record to `now`, as an append time, and updates the checksum.
    pub(crate) fn set_append_time(&mut self, now: i64) {
        self.header.attributes |= at::LOG_APPEND_TIME;
        self.header.max_timestamp = now;
        self.header.finish(&mut self.bytes[..self.header.size()]);
    }

    /// Changes the sequence numbers of the records and updates the checksum.
    pub(crate) fn renumber(&mut self, base_sequence: i32) {
        self.header.base_sequence = base_sequence;
        self.header.finish(&mut self.bytes[..self.header.size()]);
    }

    /// Returns the buffer, to be used for another batch. Its contents are unspecified.
    pub(crate) fn into_buffer(self) -> Vec<u8> {
        self.bytes
    }
}
