//! The settings of a topic's index by keys and headers.

use super::{TopicConfig, table};
use crate::base::config::check;
use crate::base::error::Result;

/// The keys and headers by which records are indexed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexedBy {
    pub(crate) keys: bool,
    pub(crate) headers: Vec<String>,
    /// The former numbers of partitions, which earlier versions of this crate recorded when the topic grew. Only
    /// `topic::growth` reads them.
    pub(crate) earlier_partitions: Vec<u32>,
}

/// The largest number of indexed headers. Each of them costs time for each record.
const HEADERS_MAX: usize = 16;

impl TopicConfig {
    /// `logstead.index.keys`: whether records can be found by their keys, with
    /// [`Partition::last_of`](crate::Partition::last_of) and [`Partition::of_key`](crate::Partition::of_key).
    /// Default `false`.
    ///
    /// You can switch the index on for a topic that has records, and the first search then waits until they are
    /// indexed. The index is only a hint: each record is compared with the key, and missing or corrupt index files are
    /// rebuilt.
    ///
    /// Each key and each indexed header takes 12 to 14 bytes on disk. Indexing a large backlog takes up to 32 MiB of
    /// memory beyond `StoreOptions::index_memory_bytes`. The index is saved by a close and after each 16 MiB of
    /// records, so the first search after a kill reads at most that much of a partition, and the unsynced records of a
    /// `PageCache` topic.
    ///
    /// ```
    /// use logstead::{Acks, Record, Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// let topic = store.create_topic("carts", TopicConfig::default().index_keys(true))?;
    /// topic.partition(0)?.append([Record::to(&topic).key("cart-1").value("2 apples")], None, Acks::All)?;
    /// assert_eq!(topic.last_of("cart-1")?.unwrap().record().value(), Some(b"2 apples".as_slice()));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[doc(alias = "logstead.index.keys")]
    #[must_use]
    pub fn index_keys(mut self, index: bool) -> Self {
        self.index.keys = index;
        self.name(table::INDEX_KEYS)
    }

    /// `logstead.index.headers`: the names of headers by whose values records can be found, with
    /// [`Partition::of_header`](crate::Partition::of_header). At most 16. Default: none.
    #[doc(alias = "logstead.index.headers")]
    #[must_use]
    pub fn index_headers<'h>(mut self, names: impl IntoIterator<Item = &'h str>) -> Self {
        self.index.headers = names.into_iter().map(str::to_owned).collect();
        self.index.headers.sort();
        self.index.headers.dedup();
        self.name(table::INDEX_HEADERS)
    }
}

impl IndexedBy {
    /// Whether there is an index at all.
    pub(crate) fn is_on(&self) -> bool {
        self.keys || !self.headers.is_empty()
    }

    /// Returns a checksum of these settings. It detects an index that was built for other settings.
    pub(crate) fn checksum(&self) -> u32 {
        // Names cannot contain a comma.
        crc32c::crc32c(format!("{},{}", self.keys, self.headers.join(",")).as_bytes())
    }

    pub(super) fn validate(&self) -> Result<()> {
        for name in &self.headers {
            // The names are saved as a comma-separated list in one line of the catalog.
            let is_plain = |c: char| !c.is_whitespace() && !c.is_control() && c != ',';
            let is_valid = (1..=249).contains(&name.len()) && name.chars().all(is_plain);
            let why = "it must have 1 to 249 bytes, and no spaces, commas or control characters";
            check(is_valid, table::INDEX_HEADERS, name, why)?;
        }
        let count = self.headers.len();
        check(count <= HEADERS_MAX, table::INDEX_HEADERS, count, "there can be at most 16 names")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_of_an_index_are_read_as_they_were_saved() {
        let config = TopicConfig::default().index_keys(true).index_headers(["type", "tag", "tag"]);
        let mut read = TopicConfig::default();
        for (name, value) in config.values() {
            read.set(name, &value).unwrap();
        }
        assert_eq!(read, config);
    }

    #[test]
    fn header_names_must_fit_into_the_catalog() {
        for bad in ["", "a b", "a,b", "a\n", &"x".repeat(250)] {
            assert!(TopicConfig::default().index_headers([bad]).validate().is_err(), "{bad:?}");
        }
        let names: Vec<String> = (0..17).map(|i| i.to_string()).collect();
        let config = |count| TopicConfig::default().index_headers(names[..count].iter().map(String::as_str));
        config(16).validate().unwrap();
        assert!(config(17).validate().is_err());
    }

    #[test]
    fn the_checksum_depends_on_what_is_indexed_and_not_on_its_order() {
        let sum = |keys, names: &[&'static str]| {
            TopicConfig::default().index_keys(keys).index_headers(names.iter().copied()).index.checksum()
        };
        assert_eq!(sum(true, &["a", "b"]), sum(true, &["b", "a"]));
        assert_ne!(sum(true, &["a"]), sum(false, &["a"]));
        assert_ne!(sum(true, &["a"]), sum(true, &["a", "b"]));
    }
}
