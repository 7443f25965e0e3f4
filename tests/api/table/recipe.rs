//! The table of `docs/table.md`.

use logstead::{Acks, CleanupPolicy, Offset, Partition, Record, Result, Store, TopicConfig};
use std::collections::BTreeMap;

pub(crate) struct Table {
    log: Partition,
    /// Where the value of each key is.
    offsets: BTreeMap<Vec<u8>, Offset>,
}

impl Table {
    pub(crate) fn open(store: &Store, name: &str) -> Result<Table> {
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
        let log = store.open_topic(name, config)?.partition(0)?;
        let mut offsets = BTreeMap::new();
        for records in log.scan(log.try_log_start_offset()?) {
            for record in &records? {
                let key = record.key().unwrap_or_default();
                match record.value() {
                    Some(_) => offsets.insert(key.to_vec(), record.offset()),
                    None => offsets.remove(key),
                };
            }
        }
        Ok(Table { log, offsets })
    }

    pub(crate) fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let Some(offset) = self.offsets.get(key.as_bytes()) else { return Ok(None) };
        Ok(self.log.get(*offset)?.and_then(|record| record.value().map(<[u8]>::to_vec)))
    }

    pub(crate) fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        let receipt = self.log.append([Record::without_topic().key(key).value(value)], None, Acks::All)?;
        self.offsets.insert(key.into(), receipt.offsets.start);
        Ok(())
    }

    pub(crate) fn delete(&mut self, key: &str) -> Result<()> {
        if self.offsets.contains_key(key.as_bytes()) {
            self.log.append([Record::without_topic().key(key)], None, Acks::All)?;
            self.offsets.remove(key.as_bytes());
        }
        Ok(())
    }

    /// Returns the keys with a prefix, in order: `next` is the first, and `next_back` the last.
    pub(crate) fn keys(&self, prefix: &str) -> impl DoubleEndedIterator<Item = String> {
        let end = [prefix.as_bytes(), &[0xff]].concat(); // no text has this byte
        let keys = self.offsets.range(prefix.as_bytes().to_vec()..end);
        keys.map(|(key, _)| String::from_utf8_lossy(key).into_owned())
    }

    pub(crate) fn count(&self) -> usize {
        self.offsets.len()
    }
}
