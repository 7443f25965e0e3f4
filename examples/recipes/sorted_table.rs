//! A key-value table that can list and count its keys. It keeps them in a sorted map in memory, each with the offset of
//! its value in a compacted topic.
//!
//! Only one `Table` may write to a topic, so put it behind a lock for several threads. Keys are sorted as text, so give
//! the numbers in them a fixed width. To change several rows together, pass their records to one `Partition::append`.
//!
//! A `put` or a `delete` takes one sync, and has happened completely or not at all after a crash. In a full store,
//! `put` returns an error, but `delete` still works and frees space. After `ErrorKind::Poisoned`, call `Store::recover`
//! and open the table again. A corrupt record makes `open` fail until the store is repaired, because going on could
//! bring back an old value.
//!
//! A `get` reads one batch, and each key takes about 50 bytes of memory more than its length. `open` scans the topic,
//! which must take less than `delete.retention.ms`. Take redb or fjall instead if the keys do not fit into memory, if a
//! start must not read all rows, or if you need transactions that read rows.

use logstead::{Acks, CleanupPolicy, Offset, Partition, Record, Result, Store, TopicConfig};
use std::collections::BTreeMap;

struct Table {
    log: Partition,
    /// Where the value of each key is.
    offsets: BTreeMap<Vec<u8>, Offset>,
}

impl Table {
    fn open(store: &Store, name: &str) -> Result<Table> {
        let topic = store.open_topic(name, TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT))?;
        // Tombstones take space until they are removed, by default after a day. Only the scan below needs them.
        let minute = std::time::Duration::from_secs(60);
        if topic.config().get_delete_retention() > minute {
            store.update_topic(name, TopicConfig::default().delete_retention(minute))?;
        }
        let log = topic.partition(0)?;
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

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let Some(offset) = self.offsets.get(key.as_bytes()) else { return Ok(None) };
        Ok(self.log.get(*offset)?.and_then(|record| record.value().map(<[u8]>::to_vec)))
    }

    fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        let receipt = self.log.append([Record::without_topic().key(key).value(value)], None, Acks::All)?;
        self.offsets.insert(key.into(), receipt.offsets.start);
        Ok(())
    }

    fn delete(&mut self, key: &str) -> Result<()> {
        if self.offsets.contains_key(key.as_bytes()) {
            self.log.append([Record::without_topic().key(key)], None, Acks::All)?;
            self.offsets.remove(key.as_bytes());
        }
        Ok(())
    }

    /// Returns the keys with a prefix, in order: `next` is the first, and `next_back` the last.
    fn keys(&self, prefix: &str) -> impl DoubleEndedIterator<Item = String> {
        let end = [prefix.as_bytes(), &[0xff]].concat(); // no text has this byte
        let keys = self.offsets.range(prefix.as_bytes().to_vec()..end);
        keys.map(|(key, _)| String::from_utf8_lossy(key).into_owned())
    }

    fn count(&self) -> usize {
        self.offsets.len()
    }
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let mut table = Table::open(&store, "messages")?;
    for key in ["ada/001", "ada/002", "ada/003", "bob/001"] {
        table.put(key, b"hello")?;
    }
    table.delete("ada/003")?;

    let table = Table::open(&store, "messages")?; // as at the next start
    assert_eq!(table.get("bob/001")?.as_deref(), Some(b"hello".as_slice()));
    assert_eq!(table.keys("ada/").next().as_deref(), Some("ada/001"));
    assert_eq!(table.keys("ada/").next_back().as_deref(), Some("ada/002"));
    assert_eq!(table.count(), 3);
    Ok(store.close()?)
}
