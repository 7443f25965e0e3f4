//! Finding records by their keys and headers, in a partition and in a topic.

use std::ops::{Range, RangeBounds};

use super::growth::KeyRange;
use super::{Partition, Topic};
use crate::base::config::IsolationLevel;
use crate::base::error::Result;
use crate::base::types::{Offset, offset_range};
use crate::log::key_index::KeyRecords;
use crate::log::{SearchTerm, SharedRecord, Visible};

impl Partition {
    /// Returns the last record with this key. The topic needs an index:
    /// [`TopicConfig::index_keys`](crate::TopicConfig::index_keys).
    ///
    /// The record can be a tombstone, which has no value. Everything that was committed before the call is found,
    /// also behind a transaction that is still open. See [Finding records by
    /// key](crate::guide::records#finding-records-by-key).
    ///
    /// With `IsolationLevel::ReadUncommitted`, the search also returns the records of open and aborted transactions. It
    /// returns an error if the key might be in a corrupt record. A read-only store keeps the index entries that the
    /// writer has not saved in memory, up to `StoreOptions::index_memory_bytes`.
    ///
    /// ```
    /// use logstead::{Acks, Record, Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// let topic = store.create_topic("carts", TopicConfig::default().index_keys(true))?;
    /// let partition = topic.partition(0)?;
    /// for value in ["1 apple", "2 apples"] {
    ///     partition.append([Record::to(&topic).key("cart-1").value(value)], None, Acks::All)?;
    /// }
    /// assert_eq!(partition.last_of("cart-1")?.unwrap().record().value(), Some(b"2 apples".as_slice()));
    /// assert!(partition.last_of("cart-2")?.is_none());
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::NotIndexed`](crate::ErrorKind::NotIndexed) if the topic has no index by key, and
    /// otherwise the errors of [`Partition::read`]. In a read-only store, and on a full disk, it can also return
    /// [`ErrorKind::IndexBehind`](crate::ErrorKind::IndexBehind).
    pub fn last_of<K: AsRef<[u8]> + ?Sized>(&self, key: &K) -> Result<Option<SharedRecord>> {
        let wanted = || SearchTerm::Key(key.as_ref().to_vec());
        self.with_log(|log| log.key_index().last_of(wanted(), Visible::at(self.isolation_level)))
    }

    /// Returns the records with this key and with offsets in `offsets`, in order. `rev()` returns the last one
    /// first.
    ///
    /// ```
    /// # use logstead::{Acks, Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// # let topic = store.create_topic("carts", TopicConfig::default().index_keys(true))?;
    /// # let partition = topic.partition(0)?;
    /// for key in ["cart-1", "cart-2", "cart-1"] {
    ///     partition.append([Record::to(&topic).key(key)], None, Acks::All)?;
    /// }
    /// let mut offsets = Vec::new();
    /// for record in partition.of_key("cart-1", ..)? {
    ///     offsets.push(record?.record().offset());
    /// }
    /// assert_eq!(offsets, [0, 2]);
    /// assert_eq!(partition.of_key("cart-1", ..2)?.rev().count(), 1);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Partition::last_of`]. If the iterator returns an error about corrupt records, it can
    /// continue after them.
    pub fn of_key<K: AsRef<[u8]> + ?Sized>(
        &self,
        key: &K,
        offsets: impl RangeBounds<Offset>,
    ) -> Result<KeyRecords> {
        self.find(&SearchTerm::Key(key.as_ref().to_vec()), offset_range(&offsets))
    }

    /// Returns the records that have a header with this name and value, like [`Partition::of_key`]. The topic needs
    /// an index of this header: [`TopicConfig::index_headers`](crate::TopicConfig::index_headers).
    ///
    /// ```
    /// # use logstead::{Acks, Record, Store, TopicConfig, header};
    /// # let store = Store::in_memory()?;
    /// let topic = store.create_topic("orders", TopicConfig::default().index_headers(["tag"]))?;
    /// let partition = topic.partition(0)?;
    /// let tags = [header("tag", "fruit"), header("tag", "urgent")];
    /// partition.append([Record::to(&topic).value("2 apples").headers(&tags)], None, Acks::All)?;
    /// assert_eq!(partition.of_header("tag", "urgent", ..)?.count(), 1);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Partition::of_key`].
    pub fn of_header<V: AsRef<[u8]> + ?Sized>(
        &self,
        name: &str,
        value: &V,
        offsets: impl RangeBounds<Offset>,
    ) -> Result<KeyRecords> {
        let wanted = SearchTerm::Header(name.to_owned(), value.as_ref().to_vec());
        self.find(&wanted, offset_range(&offsets))
    }

    fn find(&self, wanted: &SearchTerm, offsets: Range<Offset>) -> Result<KeyRecords> {
        self.with_log(|log| {
            log.key_index().find(wanted.clone(), offsets.clone(), Visible::at(self.isolation_level))
        })
    }
}

impl Topic {
    /// Returns a handle whose searches treat open transactions as this level says. By default they return only
    /// committed records, also those behind an open transaction. With [`IsolationLevel::ReadUncommitted`] they return
    /// the records of open transactions too. No search of a topic returns a record of an aborted transaction.
    ///
    /// The partitions that the handle returns have this level too: see [`Partition::isolation_level`].
    ///
    /// ```
    /// # use logstead::{IsolationLevel, Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// let accounts = store.create_topic("accounts", TopicConfig::default().index_keys(true))?;
    /// let uncommitted = accounts.clone().isolation_level(IsolationLevel::ReadUncommitted);
    /// let producer = store.producer()?;
    /// let transaction = producer.begin()?;
    /// transaction.send(Record::to(&accounts).key("ada").value("100"))?.wait()?;
    /// assert!(accounts.last_of("ada")?.is_none());
    /// assert!(uncommitted.last_of("ada")?.is_some());
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[must_use]
    pub fn isolation_level(mut self, level: IsolationLevel) -> Self {
        self.isolation_level = level;
        self
    }

    /// Returns the last record with this key, from the partition of the key: see [`Partition::last_of`].
    /// The record can be a tombstone, which has no value. So a deleted key is `Some` until compaction removes that.
    ///
    /// If the topic has got more partitions, this also searches those to which the key belonged before. For records
    /// that a producer put into another partition, use [`Partition::last_of`]. Records of aborted transactions are left
    /// out, and [`Topic::isolation_level`] decides about those of open ones.
    ///
    /// Deletions treat each partition alone, so after the newest record of a key is deleted, this can return an older
    /// one from the key's former partition. If a sender still writes the key there, the records are ordered by their
    /// timestamps. If a broker has added the partitions, those in the key's current partition count as the newest.
    ///
    /// ```
    /// # use logstead::{Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// let prices = store.create_topic("prices", TopicConfig::default().index_keys(true))?;
    /// store.producer()?.send_all(["40", "45"].map(|cents| Record::to("prices").key("apple").value(cents)))?;
    /// assert_eq!(prices.last_of("apple")?.unwrap().value(), Some(b"45".as_slice()));
    /// assert!(prices.last_of("pear")?.is_none());
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Partition::last_of`].
    pub fn last_of<K: AsRef<[u8]> + ?Sized>(&self, key: &K) -> Result<Option<SharedRecord>> {
        // In a topic that has got more partitions, the key can be in several of them. The last record is in the last
        // group that has any. The newest group is searched again at the end, because a record that it has got
        // meanwhile can have replaced those in the others.
        let groups = self.ranges_of(key.as_ref())?;
        for group in groups.iter().rev().chain(groups.last().filter(|_| groups.len() > 1)) {
            // A single range that covers a whole partition needs only one lookup in its index.
            let last = match group[..] {
                [(partition, Range { start: 0, end: Offset::MAX })] => {
                    let wanted = || SearchTerm::Key(key.as_ref().to_vec());
                    let visible = Visible::without_aborted(self.isolation_level);
                    self.inner.with_log(partition, |log| log.key_index().last_of(wanted(), visible))?
                }
                _ => self.search(key.as_ref(), group, &(0..Offset::MAX))?.next_back().transpose()?,
            };
            if let Some(record) = last {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Returns the records with this key, from the partition of the key: see [`Partition::of_key`].
    ///
    /// If the topic has got more partitions, the records come from several of them, and those from before the
    /// partitions were added come first. `offsets` applies to each partition.
    ///
    /// ```
    /// # use logstead::{Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// let prices = store.create_topic("prices", TopicConfig::default().index_keys(true))?;
    /// store.producer()?.send_all(["40", "45"].map(|cents| Record::to("prices").key("apple").value(cents)))?;
    /// let newest_first = prices.of_key("apple", ..)?.rev().collect::<Result<Vec<_>, _>>()?;
    /// assert_eq!(newest_first[1].value(), Some(b"40".as_slice()));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Partition::of_key`].
    pub fn of_key<K: AsRef<[u8]> + ?Sized>(
        &self,
        key: &K,
        offsets: impl RangeBounds<Offset>,
    ) -> Result<KeyRecords> {
        let offsets = offset_range(&offsets);
        let mut records = KeyRecords::none();
        // The groups are in the order of their writes, and `search` merges the records of one group by their
        // timestamps.
        for group in &self.ranges_of(key.as_ref())? {
            records = records.and(self.search(key.as_ref(), group, &offsets)?);
        }
        Ok(records)
    }

    /// Returns the records that have a header with this name and value, from all partitions: see
    /// [`Partition::of_header`]. They come partition by partition, and `offsets` applies to each of them.
    ///
    /// ```
    /// # use logstead::{Record, Store, TopicConfig, header};
    /// # let store = Store::in_memory()?;
    /// let topic = store.create_topic("orders", TopicConfig::default().partitions(4).index_headers(["tag"]))?;
    /// let urgent = [header("tag", "urgent")];
    /// let records = ["ada", "bob", "eve"].map(|customer| Record::to(&topic).key(customer).headers(&urgent));
    /// store.producer()?.send_all(records)?;
    /// assert_eq!(topic.of_header("tag", "urgent", ..)?.count(), 3);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Partition::of_header`].
    pub fn of_header<V: AsRef<[u8]> + ?Sized>(
        &self,
        name: &str,
        value: &V,
        offsets: impl RangeBounds<Offset>,
    ) -> Result<KeyRecords> {
        let offsets = offset_range(&offsets);
        let wanted = SearchTerm::Header(name.to_owned(), value.as_ref().to_vec());
        self.inner.follow_growth()?;
        let partitions = i32::try_from(self.inner.partitions()).unwrap_or(i32::MAX);
        let mut records = self.find_in(0, wanted.clone(), offsets.clone())?;
        for partition in 1..partitions {
            records = records.and(self.find_in(partition, wanted.clone(), offsets.clone())?);
        }
        Ok(records)
    }

    fn find_in(&self, partition: i32, wanted: SearchTerm, offsets: Range<Offset>) -> Result<KeyRecords> {
        let visible = Visible::without_aborted(self.isolation_level);
        self.inner.with_log(partition, |log| log.key_index().find(wanted.clone(), offsets.clone(), visible))
    }

    /// Returns the offset ranges that can have the key, each with its partition, in groups. All records of a group were
    /// written before those of the next group.
    fn ranges_of(&self, key: &[u8]) -> Result<Vec<Vec<KeyRange>>> {
        self.inner.follow_growth()?;
        Ok(self.inner.history()?.ranges_of(key))
    }

    /// Returns the records of a key that are in the ranges of `group` and in `offsets`, merged by their timestamps.
    fn search(&self, key: &[u8], group: &[KeyRange], offsets: &Range<Offset>) -> Result<KeyRecords> {
        let search = |(partition, range): &KeyRange| {
            let start = range.start.max(offsets.start);
            let end = range.end.min(offsets.end).max(start);
            self.find_in(*partition, SearchTerm::Key(key.to_vec()), start..end)
        };
        group.iter().map(search).collect::<Result<_>>().map(KeyRecords::merged)
    }
}
