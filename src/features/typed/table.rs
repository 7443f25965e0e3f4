//! A key-value table in a compacted topic. The index of the topic finds each row, and `keys` has their order.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use super::TypedTopic;
use super::keys::{KeyRange, SortedKeys};
use crate::base::debug::debug_fields;
use crate::features::codec::{Codec, Key, Ordered, Prefix};
use crate::{
    CleanupPolicy, Error, ErrorKind, Producer, ProducerConfig, Record, Result, Store, Topic, TopicConfig,
    Transaction,
};

/// Only closed segments are compacted, so with Kafka's default a small table would grow to 1 GiB first.
const SEGMENT_BYTES: u64 = 16 << 20;

/// A key-value table, for settings, sessions or the states of jobs. It is cheap to clone, for any number of threads.
///
/// The table is a compacted topic with an ordinary record for each change, so any Kafka tool can read it. Keys have the
/// bytes of [`Ordered`]. For strings, byte vectors and unsigned integers, these are the bytes of Kafka's serializers.
///
/// ```
/// use logstead::codec::Plain;
/// use logstead::typed::Table;
/// use logstead::{Store, TopicConfig};
///
/// let store = Store::in_memory()?;
/// let stock = Table::<String, u32>::open(&store, "stock", Plain, TopicConfig::default())?;
/// stock.put("pears", &3)?;
/// stock.put("apples", &12)?;
/// assert_eq!(stock.get("pears")?, Some(3));
///
/// stock.delete("pears")?;
/// let rows = stock.range(..).collect::<Result<Vec<_>, _>>()?;
/// assert_eq!(rows, [("apples".to_owned(), 12)]);
/// # Ok::<(), logstead::Error>(())
/// ```
///
/// The last record of a key wins, which need not be that of the transaction that is committed last. If that matters, or
/// if a new value depends on the old one, hold a lock of your own until the write or the commit has returned.
#[doc(alias = "key-value", alias = "map")]
pub struct Table<K, V>(Arc<TableInner<K, V>>);

struct TableInner<K, V> {
    topic: Topic,
    rows: TypedTopic<K, V>,
    /// In a read-only store, the error that each write returns.
    producer: Result<Producer>,
    keys: SortedKeys,
}

debug_fields!(Table<K, V>, self => name: self.0.topic.name());

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        Table(Arc::clone(&self.0))
    }
}

impl<K: Key + 'static, V: 'static> Table<K, V> {
    /// Opens the table in the topic `name`, whose values have the codec `values`. This reads no rows.
    ///
    /// It passes `config` to [`Store::declare_topic`], with compaction and the index by key added. Segments have 16 MiB
    /// unless you set their size. With a limit on the age, retention deletes old rows too. A read-only
    /// store ignores `config`, and its table follows the process that writes.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidTopic`] if the topic exists and is not compacted, and the errors of
    /// [`Store::declare_topic`]. A limit on the size without a compacting policy is [`ErrorKind::InvalidConfig`].
    /// A read-only store returns [`ErrorKind::UnknownTopic`] if there is no such topic.
    pub fn open(store: &Store, name: &str, values: impl Codec<V>, config: TopicConfig) -> Result<Self> {
        let is_compacted = |config: &TopicConfig| {
            [CleanupPolicy::COMPACT, CleanupPolicy::COMPACT_DELETE].contains(&config.get_cleanup_policy())
        };
        match store.topic(name) {
            Ok(topic) if !is_compacted(&topic.config()) => {
                let why = "it is no table, and as one it would lose all but the last record of each key; choose \
                           another name, or set cleanup.policy=compact with Store::update_topic";
                return Err(ErrorKind::InvalidTopic { topic: name.to_owned(), why }.into());
            }
            Err(error) if !matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => return Err(error),
            _ => {}
        }
        let largest_batch = config.get_max_message_bytes();
        let mut config = config.index_keys(true);
        if !is_compacted(&config) {
            if let Some(bytes) = config.get_retention_bytes() {
                let why = "replaced rows count too, so a table would lose live ones far below this limit; leave it \
                           out, and use hold_for to keep changes for a group";
                return Err(Error::invalid_config("retention.bytes", bytes, why));
            }
            let expires = config.get_retention().is_some();
            config = config.cleanup_policy(if expires {
                CleanupPolicy::COMPACT_DELETE
            } else {
                CleanupPolicy::COMPACT
            });
        }
        if !config.is_set("segment.bytes") {
            config = config.segment_bytes(SEGMENT_BYTES.max(largest_batch as u64));
        }
        let producer = store.producer_with(ProducerConfig::default().max_request_size(largest_batch));
        let topic = match &producer {
            Err(error) if matches!(error.kind(), ErrorKind::ReadOnly { .. }) => store.topic(name)?,
            _ => store.declare_topic(name, config)?,
        };
        let rows = TypedTopic::new(name, Ordered, values);
        Ok(Table(Arc::new(TableInner { topic, rows, producer, keys: SortedKeys::default() })))
    }

    /// Returns the value of a key. It has each write that has returned, and none of a transaction that is still open.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Undecodable`], and the errors of [`Topic::last_of`].
    pub fn get(&self, key: &(impl ToOwned<Owned = K> + ?Sized)) -> Result<Option<V>> {
        Ok(self.row(&bytes_of(&key.to_owned()))?.map(|(_, value)| value))
    }

    /// Sets the value of a key. When this returns, the row survives a power loss, unless you have changed the
    /// durability of the topic. Threads that write at the same time share their syncs.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Unencodable`], [`ErrorKind::ReadOnly`], and the errors of [`Producer::send_all`].
    pub fn put(&self, key: &(impl ToOwned<Owned = K> + ?Sized), value: &V) -> Result<()> {
        self.write(self.0.rows.encode(&key.to_owned(), value)?.fill(Record::to(&self.0.topic)))
    }

    /// Deletes the row of a key, if there is one. It is as durable as [`Table::put`], and works in a full store too.
    ///
    /// # Errors
    /// Returns [`ErrorKind::ReadOnly`], and the errors of [`Producer::send_all`].
    pub fn delete(&self, key: &(impl ToOwned<Owned = K> + ?Sized)) -> Result<()> {
        self.write(Record::to(&self.0.topic).key(&bytes_of(&key.to_owned())))
    }

    /// Like [`Table::put`], but takes effect only if `transaction` is committed. Until then, no read has the new value.
    ///
    /// ```
    /// # use logstead::{Record, Store, TopicConfig, codec::Plain, typed::Table};
    /// # let store = Store::in_memory()?;
    /// # store.declare_topic("orders", TopicConfig::default())?;
    /// let stock = Table::<String, u32>::open(&store, "stock", Plain, TopicConfig::default())?;
    /// let transaction = store.producer()?.begin()?;
    /// transaction.send(Record::to("orders").value("2 apples"))?;
    /// stock.put_in(&transaction, "apples", &10)?;
    /// assert_eq!(stock.get("apples")?, None);
    /// transaction.commit()?;
    /// assert_eq!(stock.get("apples")?, Some(10));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::Unencodable`], and the errors of [`Transaction::send`].
    pub fn put_in(
        &self,
        transaction: &Transaction,
        key: &(impl ToOwned<Owned = K> + ?Sized),
        value: &V,
    ) -> Result<()> {
        transaction
            .send(self.0.rows.encode(&key.to_owned(), value)?.fill(Record::to(&self.0.topic)))
            .map(drop)
    }

    /// Like [`Table::delete`], but takes effect only if `transaction` is committed.
    ///
    /// # Errors
    /// Returns the errors of [`Transaction::send`].
    pub fn delete_in(
        &self,
        transaction: &Transaction,
        key: &(impl ToOwned<Owned = K> + ?Sized),
    ) -> Result<()> {
        transaction.send(Record::to(&self.0.topic).key(&bytes_of(&key.to_owned()))).map(drop)
    }

    /// Returns the rows with these keys in their order, or all with `..`. `rev()` begins with the greatest key.
    ///
    /// Each row is read when the iterator reaches it, so you can write meanwhile, and can see a part of a transaction
    /// that is committed meanwhile. The first iteration reads the whole topic. From then on the table and its clones
    /// keep the keys in memory, with about 50 bytes more than the length of each.
    ///
    /// The items have the errors of [`Table::get`]. Only after [`ErrorKind::Undecodable`] does the iterator go on.
    pub fn range<R: RangeBounds<K>>(
        &self,
        keys: R,
    ) -> impl DoubleEndedIterator<Item = Result<(K, V)>> + use<K, V, R> {
        let keys = [keys.start_bound().map(bytes_of), keys.end_bound().map(bytes_of)];
        Rows { table: self.clone(), remaining: Some(keys) }
    }

    /// Like [`Table::range`], for the keys that begin with `prefix`.
    ///
    /// ```
    /// # use logstead::{Store, TopicConfig, codec::Plain, typed::Table};
    /// # let store = Store::in_memory()?;
    /// let guests = Table::<(u32, u32), String>::open(&store, "guests", Plain, TopicConfig::default())?;
    /// for (room, day, guest) in [(7, 9, "ada"), (7, 10, "bob"), (8, 1, "eve")] {
    ///     guests.put(&(room, day), &guest.to_owned())?;
    /// }
    /// assert_eq!(guests.prefix((7,)).next_back().transpose()?, Some(((7, 10), "bob".to_owned())));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn prefix<P: Prefix<K>>(
        &self,
        prefix: P,
    ) -> impl DoubleEndedIterator<Item = Result<(K, V)>> + use<K, V, P> {
        let mut start = Vec::new();
        prefix.write_prefix(&mut start);
        // The first key without the prefix has its last byte increased. Bytes that cannot be increased are left out.
        let last = start.iter().rposition(|byte| *byte != u8::MAX);
        let end =
            last.map_or(Bound::Unbounded, |at| Bound::Excluded([&start[..at], &[start[at] + 1]].concat()));
        Rows { table: self.clone(), remaining: Some([Bound::Included(start), end]) }
    }

    /// Returns the changes as a typed topic, for a consumer, a worker pool or a stream application. The value of a
    /// deletion is `None`. A reader that falls behind gets at least the last change of each key: see
    /// [Compaction](crate::guide::retention#compaction).
    ///
    /// ```
    /// # use logstead::{Store, TopicConfig, codec::Plain, typed::Table};
    /// # let store = Store::in_memory()?;
    /// let stock = Table::<String, u32>::open(&store, "stock", Plain, TopicConfig::default())?;
    /// stock.put("pears", &3)?;
    /// stock.delete("pears")?;
    ///
    /// let (changes, mut values) = (stock.changes(), Vec::new());
    /// store.group("shelves").catch_up([changes.name()], |record| Ok(values.push(changes.decode(record)?.value)))?;
    /// assert_eq!(values, [Some(3), None]);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[doc(alias = "feed", alias = "watch")]
    pub fn changes(&self) -> TypedTopic<K, Option<V>> {
        self.0.rows.clone().optional_values()
    }

    fn row(&self, key: &[u8]) -> Result<Option<(K, V)>> {
        let Some(last) = self.0.topic.last_of(key)?.filter(|last| last.value().is_some()) else {
            return Ok(None);
        };
        self.0.rows.decode(last.record()).map(|row| Some((row.key, row.value)))
    }

    fn write(&self, record: Record<'_>) -> Result<()> {
        self.0.producer.as_ref().map_err(Clone::clone)?.send_all([record]).map(drop)
    }
}

fn bytes_of(key: &impl Key) -> Vec<u8> {
    let mut bytes = Vec::new();
    key.write_whole(&mut bytes);
    bytes
}

struct Rows<K, V> {
    table: Table<K, V>,
    /// The keys that neither end has passed. `None` after the last item.
    remaining: Option<KeyRange>,
}

impl<K: Key + 'static, V: 'static> Rows<K, V> {
    fn read(&mut self, from_back: bool) -> Result<Option<(K, V)>> {
        let TableInner { topic, keys, .. } = &*self.table.0;
        while let Some(mut remaining) = self.remaining.take()
            && let Some(key) = keys.outermost(topic, &remaining, from_back)?
        {
            let row = self.table.row(&key);
            if row.as_ref().err().is_none_or(|error| matches!(error.kind(), ErrorKind::Undecodable { .. })) {
                remaining[usize::from(from_back)] = Bound::Excluded(key);
                self.remaining = Some(remaining);
            }
            if let Some(row) = row? {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }
}

impl<K: Key + 'static, V: 'static> Iterator for Rows<K, V> {
    type Item = Result<(K, V)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read(false).transpose()
    }
}

impl<K: Key + 'static, V: 'static> DoubleEndedIterator for Rows<K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.read(true).transpose()
    }
}
