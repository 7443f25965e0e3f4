//! Topics whose keys and values have types, for producers, consumers, worker pools and stream applications.
//!
//! A [`TypedTopic`] is the name of a topic with a [`Codec`] for its keys and one for its values. The records are
//! ordinary ones, so any other program can read and write them.
//!
//! ```
//! use std::time::Duration;
//! use logstead::codec::Plain;
//! use logstead::typed::TypedTopic;
//! use logstead::{Store, TopicConfig};
//!
//! let store = Store::in_memory()?;
//! let delays = TypedTopic::<String, i32>::new("delays", Plain, Plain);
//! store.create_topic(delays.name(), TopicConfig::default())?;
//! delays.send(&store.producer()?, &"UA".to_owned(), &12)?.wait()?;
//!
//! let mut consumer = store.consumer()?;
//! consumer.assign_all([delays.name()])?;
//! consumer.seek_to_beginning()?;
//! for delay in delays.read(&consumer.poll(Duration::ZERO)?) {
//!     let delay = delay?;
//!     assert_eq!((delay.key.as_str(), delay.value, delay.record.offset()), ("UA", 12, 0));
//! }
//! # Ok::<(), logstead::Error>(())
//! ```
//!
//! For a worker pool, see [`TypedTopic::handler`]. A [`Table`] keeps the last value of each key.

mod field;
mod keys;
mod table;

use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use crate::features::codec::{self, Codec, CodecError};
use crate::features::handlers::HandlerError;
use crate::{Delivery, Error, ErrorKind, Producer, Record, RecordRef, Records, Result};
use field::{Absent, Field, Optional, Required};

pub use table::Table;

/// The largest encoding buffer that a thread keeps for its next record.
const BUFFER_MAX: usize = 64 * 1024;

/// The name of a topic, with the types of its keys and values. It is cheap to clone, and belongs to no store.
pub struct TypedTopic<K, V> {
    name: Arc<str>,
    pub(crate) keys: Arc<dyn Field<K>>,
    pub(crate) values: Arc<dyn Field<V>>,
}

/// A record that was decoded.
#[derive(Debug)]
#[non_exhaustive]
pub struct TypedRecord<'a, K, V> {
    /// The key.
    pub key: K,
    /// The value.
    pub value: V,
    /// The stored record, with its offset, timestamp and headers.
    pub record: RecordRef<'a>,
}

/// The bytes of a key and a value, from [`TypedTopic::encode`].
#[derive(Clone, Debug)]
pub struct EncodedRecord {
    topic: Arc<str>,
    bytes: Vec<u8>,
    /// The length of the key, if there is one.
    key: Option<usize>,
    has_value: bool,
}

impl EncodedRecord {
    /// Returns the record, which can get headers, a partition or a timestamp before it is sent.
    pub fn record(&self) -> Record<'_> {
        self.fill(Record::to(&*self.topic))
    }

    /// Gives `record` this key and value.
    fn fill<'a>(&'a self, record: Record<'a>) -> Record<'a> {
        let (key, value) = self.bytes.split_at(self.key.unwrap_or(0));
        let record = if self.key.is_some() { record.key(key) } else { record };
        if self.has_value { record.value(value) } else { record }
    }
}

impl<V: 'static> TypedTopic<(), V> {
    /// Describes a topic whose keys do not matter. Records are written without one, and read with or without one.
    pub fn without_keys(name: impl Into<String>, values: impl Codec<V>) -> Self {
        TypedTopic { name: name.into().into(), keys: Arc::new(Absent), values: Arc::new(Required(values)) }
    }
}

impl<K: 'static, V: 'static> TypedTopic<K, V> {
    /// Describes a topic in which each record has a key and a value. This does not create the topic.
    pub fn new(name: impl Into<String>, keys: impl Codec<K>, values: impl Codec<V>) -> Self {
        let keys = Arc::new(Required(keys));
        let values = Arc::new(Required(values));
        TypedTopic { name: name.into().into(), keys, values }
    }

    /// Allows records without a key. Their key is `None`.
    pub fn optional_keys(self) -> TypedTopic<Option<K>, V> {
        TypedTopic { name: self.name, keys: Arc::new(Optional(self.keys)), values: self.values }
    }

    /// Allows records without a value, such as those that delete a key of a compacted topic. Their value is `None`.
    pub fn optional_values(self) -> TypedTopic<K, Option<V>> {
        TypedTopic { name: self.name, keys: self.keys, values: Arc::new(Optional(self.values)) }
    }

    /// Returns the name of the topic.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Encodes a record and passes it to [`Producer::send`].
    ///
    /// # Errors
    /// Returns the errors of [`TypedTopic::encode`] and [`Producer::send`].
    pub fn send(&self, producer: &Producer, key: &K, value: &V) -> Result<Delivery> {
        self.send_with(key, value, |record| producer.send(record))
    }

    /// Like [`TypedTopic::send`], for a record with this timestamp, in milliseconds since 1970.
    ///
    /// # Errors
    /// Returns the errors of [`TypedTopic::send`].
    pub fn send_at(&self, producer: &Producer, key: &K, value: &V, timestamp_ms: i64) -> Result<Delivery> {
        self.send_with(key, value, |record| producer.send(record.timestamp_ms(timestamp_ms)))
    }

    fn send_with(
        &self,
        key: &K,
        value: &V,
        send: impl FnOnce(Record<'_>) -> Result<Delivery>,
    ) -> Result<Delivery> {
        thread_local!(static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
        let encoded = self.encode_into(BUFFER.try_with(Cell::take).unwrap_or_default(), key, value)?;
        let sent = send(encoded.record());
        if encoded.bytes.capacity() <= BUFFER_MAX {
            // This fails only while the thread is exiting.
            let _ = BUFFER.try_with(|buffer| buffer.set(encoded.bytes));
        }
        sent
    }

    /// Encodes a record, for a [`Transaction`](crate::Transaction), a [`Partition`](crate::Partition), or to add
    /// headers.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Unencodable`] if a codec fails, or would not read the key or the value back.
    pub fn encode(&self, key: &K, value: &V) -> Result<EncodedRecord> {
        self.encode_into(Vec::new(), key, value)
    }

    /// Encodes the key and then the value into `bytes`, whose memory is reused.
    fn encode_into(&self, mut bytes: Vec<u8>, key: &K, value: &V) -> Result<EncodedRecord> {
        let unencodable = |part: &str, why: CodecError| {
            Error::from(ErrorKind::Unencodable {
                topic: self.name().to_owned(),
                why: format!("its {part}: {why}"),
            })
        };
        bytes.clear();
        let has_key =
            codec::as_key(|| self.keys.write(key, &mut bytes)).map_err(|why| unencodable("key", why))?;
        // The value follows the key in `bytes`, so the record keeps the length of the key.
        let key = has_key.then_some(bytes.len());
        let has_value = self.values.write(value, &mut bytes).map_err(|why| unencodable("value", why))?;
        Ok(EncodedRecord { topic: Arc::clone(&self.name), bytes, key, has_value })
    }

    /// Decodes a record, which can also come from another topic with the same types.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Undecodable`], with the topic, the partition and the offset of the record, if a codec fails
    /// or if the key or the value is missing.
    pub fn decode<'a>(&self, record: RecordRef<'a>) -> Result<TypedRecord<'a, K, V>> {
        let undecodable = |part: &str, why: CodecError, is_encrypted: bool| {
            let why = codec::reason(&*why, is_encrypted);
            let topic = record.topic().to_owned();
            let partition = record.partition();
            let offset = record.offset();
            Error::from(ErrorKind::Undecodable {
                topic,
                partition,
                offset,
                why: format!("its {part}: {why}"),
            })
        };
        // Keys are never encrypted, so the error may quote one.
        let is_key_encrypted = false;
        let key = self.keys.read(record.key()).map_err(|why| undecodable("key", why, is_key_encrypted))?;
        let value = self
            .values
            .read(record.value())
            .map_err(|why| undecodable("value", why, record.is_encrypted()))?;
        Ok(TypedRecord { key, value, record })
    }

    /// Decodes the records of this topic among those of a poll or a read. After an error it continues with the next
    /// record. Records whose encryption key was forgotten are left out, unless the values are optional.
    ///
    /// The records of other topics are left unseen, so `Consumer::commit` does not cover them unless you read them too.
    pub fn read<'a>(&'a self, records: &'a Records) -> impl Iterator<Item = Result<TypedRecord<'a, K, V>>> {
        let own = records.by_partition().filter(|(topic, ..)| *topic == self.name());
        own.flat_map(|(.., records)| records)
            .filter(|record| !self.skips(record))
            .map(|record| self.decode(record))
    }

    /// Like [`TypedTopic::handler`], for [`Group::run_batches`](crate::Group::run_batches). A batch is never empty. The
    /// pool splits one with a record that cannot be decoded, so only that record fails.
    ///
    /// ```
    /// # use logstead::{Store, TopicConfig, codec::Plain, pool::PoolConfig, typed::TypedTopic};
    /// # let store = Store::in_memory()?;
    /// # store.declare_topic("readings", TopicConfig::default())?;
    /// let readings = TypedTopic::<String, f64>::new("readings", Plain, Plain);
    /// let handler = readings.batch_handler(|batch| {
    ///     println!("the sum is {}", batch.iter().map(|reading| reading.value).sum::<f64>());
    ///     Ok(())
    /// });
    /// let group = store.group("upload");
    /// let pool = group.run_batches(group.consume([readings.name()])?, PoolConfig::service(), handler)?;
    /// # pool.stop()?;
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn batch_handler<H>(
        &self,
        handler: H,
    ) -> impl Fn(&[RecordRef<'_>]) -> Result<(), HandlerError> + Send + Sync + use<K, V, H>
    where
        H: Fn(Vec<TypedRecord<'_, K, V>>) -> Result<(), HandlerError> + Send + Sync + 'static,
    {
        let topic = self.clone();
        move |records| {
            let decoded =
                records.iter().filter(|record| !topic.skips(record)).map(|record| topic.decode(*record));
            let batch = decoded.collect::<Result<Vec<_>>>().map_err(HandlerError::permanent)?;
            if batch.is_empty() { Ok(()) } else { handler(batch) }
        }
    }

    /// Returns whether typed readers skip a record: one whose key was deleted, unless values are optional, and the
    /// empty record that ends an erasure.
    pub(crate) fn skips(&self, record: &RecordRef<'_>) -> bool {
        record.is_erased() && !self.values.is_optional() || record.marks_erasure()
    }
}

impl<K, V> Clone for TypedTopic<K, V> {
    fn clone(&self) -> Self {
        TypedTopic {
            name: Arc::clone(&self.name),
            keys: Arc::clone(&self.keys),
            values: Arc::clone(&self.values),
        }
    }
}

impl<K, V> fmt::Debug for TypedTopic<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedTopic").field(&self.name).finish()
    }
}
