//! One record of a read, borrowed or shared.

use std::fmt;

#[cfg(doc)]
use super::Records;
use super::{Backing, BatchSlice};
use crate::base::error::Result;
use crate::base::types::Offset;
use crate::disk::Region;
use crate::format::cipher::{SharedKeyring, UsedKeys};
use crate::format::record::{Headers, RawRecord, RecordIter};

/// One record of a [`Records`]. It is cheap to copy, and what its methods return can outlive it.
#[derive(Clone, Copy)]
pub struct RecordRef<'a> {
    pub(super) part: &'a BatchSlice,
    pub(super) raw: RawRecord<'a>,
}

impl<'a> RecordRef<'a> {
    /// Returns the topic.
    pub fn topic(&self) -> &'a str {
        &self.part.source().topic
    }

    /// Returns the partition.
    pub fn partition(&self) -> i32 {
        self.part.source().partition
    }

    /// Returns the offset.
    #[inline]
    pub fn offset(&self) -> Offset {
        self.part.header.base_offset + Offset::from(self.raw.offset_delta)
    }

    /// Returns `true` if the key with which the record was encrypted has been deleted. Such a record has neither value
    /// nor headers. It is not a tombstone, although a reader that only looks at values treats it like one.
    ///
    /// ```
    /// # use logstead::{Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// # let orders = store.create_topic("orders", TopicConfig::default())?;
    /// # let records = ["2 apples", "1 pear"].map(|order| Record::to("orders").key("ada").value(order));
    /// # store.producer()?.send_all(records)?;
    /// for record in &orders.partition(0)?.last(10)? {
    ///     match record.value() {
    ///         Some(value) => println!("{} bytes", value.len()),
    ///         None if record.is_erased() => println!("the encryption key was deleted"),
    ///         None => println!("a tombstone"),
    ///     }
    /// }
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[inline]
    pub fn is_erased(&self) -> bool {
        let erased = self.part.keys().map(|keys| &keys.erased);
        erased.is_some_and(|erased| erased.binary_search(&self.offset()).is_ok())
    }

    /// The header of the record in an event store that says which version the erased last event of its stream had.
    pub(crate) const ERASED_VERSION: &'static str = "logstead-erased-version";

    /// Returns `true` for the records without a value that an erasure leaves in an event store.
    #[inline]
    pub(crate) fn marks_erasure(&self) -> bool {
        self.value().is_none()
            && self.part.source().has_events.load(std::sync::atomic::Ordering::Relaxed)
            && match self.key() {
                Some(_) => self.headers().get(Self::ERASED_VERSION).is_some(),
                None => self.headers().is_empty(),
            }
    }

    /// See [`SharedRecord::forgotten`].
    pub(crate) fn forgotten(&self, keyring: &SharedKeyring) -> Result<Option<SharedRecord>> {
        if self.part.may_be_forgotten(keyring)? { self.share().forgotten(keyring) } else { Ok(None) }
    }

    /// Returns `true` if the value and the headers are stored encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.part.keys().is_some()
    }

    /// Returns the timestamp in milliseconds since 1970, or -1 if the record has none.
    #[inline]
    pub fn timestamp_ms(&self) -> i64 {
        self.part.header.timestamp(self.raw.timestamp_delta)
    }

    /// Returns the key. `None` means null, which is not the same as empty.
    #[inline]
    pub fn key(&self) -> Option<&'a [u8]> {
        self.raw.key
    }

    /// Returns the value. `None` means null; in a compacted topic this deletes the key.
    #[inline]
    #[doc(alias = "payload")]
    pub fn value(&self) -> Option<&'a [u8]> {
        self.raw.value
    }

    /// Returns the headers, which are decoded by the iterator.
    #[inline]
    pub fn headers(&self) -> Headers<'a> {
        self.raw.headers
    }

    /// Returns this record as an owned value, without copying it. Its batch stays in memory.
    ///
    /// ```
    /// # use logstead::{Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// # let orders = store.create_topic("orders", TopicConfig::default())?;
    /// # let records = ["2 apples", "1 pear"].map(|order| Record::to("orders").key("ada").value(order));
    /// # store.producer()?.send_all(records)?;
    /// let records = orders.partition(0)?.last(1)?;
    /// let record = records.iter().next().unwrap().share();
    /// drop(records);
    /// assert_eq!(record.value(), Some(b"1 pear".as_slice()));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn share(&self) -> SharedRecord {
        let offset = self.offset();
        let (_, from_here) = self.part.clone().split(|record| record.offset() < offset);
        SharedRecord { part: from_here }
    }

    /// Returns the value as [`bytes::Bytes`] that share the memory of the batch.
    #[cfg(feature = "bytes")]
    pub fn value_bytes(&self) -> Option<bytes::Bytes> {
        self.raw.value.map(|value| self.part.shared_bytes(value))
    }

    /// Returns the key as [`bytes::Bytes`] that share the memory of the batch.
    #[cfg(feature = "bytes")]
    pub fn key_bytes(&self) -> Option<bytes::Bytes> {
        self.raw.key.map(|key| self.part.shared_bytes(key))
    }
}

impl fmt::Debug for RecordRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordRef")
            .field("topic", &self.topic())
            .field("partition", &self.partition())
            .field("offset", &self.offset())
            .field("timestamp_ms", &self.timestamp_ms())
            .field("key", &self.key())
            .field("value_bytes", &self.value().map(<[u8]>::len))
            .finish()
    }
}

/// An owned record: see [`RecordRef::share`].
#[derive(Clone)]
pub struct SharedRecord {
    pub(super) part: BatchSlice,
}

impl SharedRecord {
    /// Returns the first record of a part, which must have one.
    #[inline]
    pub(in crate::log) fn first_of(part: BatchSlice) -> SharedRecord {
        SharedRecord { part }
    }

    /// Returns a copy that does not keep the batch of the record in memory, nor its file open.
    pub(crate) fn detached(&self) -> SharedRecord {
        let bytes = self.part.bytes();
        let mut records = RecordIter::new(bytes);
        records.step_over(1);
        let own = bytes.get(..bytes.len() - records.rest().len()).unwrap_or_default();
        let keys = self.part.keys().map(|keys| Box::new(keys.only(self.offset())));
        let backing = Backing::new(self.part.source(), Region::heap(own.to_vec()), keys);
        let section_len = own.len() as u32;
        SharedRecord {
            part: BatchSlice { backing, section_at: 0, section_len, start: 0, len: 1, ..self.part },
        }
    }

    /// Makes this record depend on the encryption key of `letter`. With `None` it is erased.
    pub(crate) fn with_key_of(self, letter: Option<&SharedRecord>) -> SharedRecord {
        let keys = match letter {
            Some(letter) => letter.part.keys().map(|keys| keys.moved(letter.offset(), self.offset())),
            None => Some(UsedKeys::of_erased(self.offset())),
        };
        let backing = Backing::new(self.part.source(), self.part.backing.region.clone(), keys.map(Box::new));
        SharedRecord { part: BatchSlice { backing, ..self.part } }
    }

    pub(crate) fn batch_crc(&self) -> u32 {
        self.part.header.crc
    }

    /// Returns the id of its producer, if it was written in a transaction.
    pub(in crate::log) fn transaction(&self) -> Option<i64> {
        let header = &self.part.header;
        header.is_transactional().then_some(header.producer_id)
    }

    /// See [`BatchSlice::may_be_forgotten`].
    #[inline]
    pub(crate) fn may_be_forgotten(&self, keyring: &SharedKeyring) -> Result<bool> {
        self.part.may_be_forgotten(keyring)
    }

    /// If the record's encryption key was deleted since it was decrypted, returns the record as erased, as a new read
    /// would. Returns `None` if the record is still valid.
    #[inline]
    pub(crate) fn forgotten(&self, keyring: &SharedKeyring) -> Result<Option<SharedRecord>> {
        if self.may_be_forgotten(keyring)? { self.erased_if_key_is_deleted(keyring) } else { Ok(None) }
    }

    #[cold]
    fn erased_if_key_is_deleted(&self, keyring: &SharedKeyring) -> Result<Option<SharedRecord>> {
        let offset = self.offset();
        let Some(id) = self.part.keys().and_then(|keys| keys.id_at(offset)) else { return Ok(None) };
        if !keyring.has_deleted(id)? {
            return Ok(None);
        }
        let keys = Some(Box::new(UsedKeys::of_erased(offset)));
        let backing = Backing::new(self.part.source(), self.part.backing.region.clone(), keys);
        Ok(Some(SharedRecord { part: BatchSlice { backing, ..self.part } }))
    }

    /// Returns the record.
    #[inline(always)]
    pub fn record(&self) -> RecordRef<'_> {
        let raw = RecordIter::new(self.part.bytes()).next().unwrap_or_default();
        let mut record = RecordRef { part: &self.part, raw };
        // `SharedRecord::forgotten` marks a record as erased when its encryption key was deleted, but leaves its
        // decrypted value and headers in the buffer. Hide them here.
        if record.is_erased() {
            record.raw.value = None;
            record.raw.headers = Headers::default();
        }
        record
    }

    /// See [`RecordRef::topic`].
    pub fn topic(&self) -> &str {
        self.record().topic()
    }

    /// See [`RecordRef::partition`].
    pub fn partition(&self) -> i32 {
        self.record().partition()
    }

    /// See [`RecordRef::offset`].
    pub fn offset(&self) -> Offset {
        self.record().offset()
    }

    /// See [`RecordRef::timestamp_ms`].
    pub fn timestamp_ms(&self) -> i64 {
        self.record().timestamp_ms()
    }

    /// See [`RecordRef::key`].
    pub fn key(&self) -> Option<&[u8]> {
        self.record().key()
    }

    /// See [`RecordRef::value`].
    #[doc(alias = "payload")]
    pub fn value(&self) -> Option<&[u8]> {
        self.record().value()
    }

    /// See [`RecordRef::headers`].
    pub fn headers(&self) -> Headers<'_> {
        self.record().headers()
    }
}

impl SharedRecord {
    /// Returns the size of the buffer that the record keeps in memory, which is 0 for a map.
    pub(crate) fn held_bytes(&self) -> usize {
        let region = &self.part.backing.region;
        if region.is_mapped() { 0 } else { region.len() }
    }

    /// Returns the bytes that the key, the value and the headers of [`SharedRecord::record`] borrow from.
    #[inline(always)]
    pub(crate) fn encoded(&self) -> &[u8] {
        self.part.bytes()
    }
}

impl SharedRecord {
    /// Returns the first record of a batch that is not compressed, as it would be read from this log.
    pub(crate) fn unstored(log: &crate::log::Log, batch: &crate::format::record::Sealed) -> SharedRecord {
        let records = &batch.bytes()[crate::base::limits::BATCH_HEADER_BYTES..];
        let backing = Backing::new(&log.source, Region::heap(records.to_vec()), None);
        SharedRecord::first_of(BatchSlice::alone(backing, 0, batch.header()))
    }
}

impl fmt::Debug for SharedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.record().fmt(f)
    }
}
