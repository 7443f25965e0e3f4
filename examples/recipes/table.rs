//! A small key-value table, for settings or sessions. A compacted topic keeps the last value of each key, and its index
//! by key finds that value.
//!
//! A `put` or a `delete` takes one sync, and survives a power loss once it has returned. Any number of threads can use
//! the table. To change several rows together, send them in a transaction. The index has no order, so `sorted_table.rs`
//! shows how to list the keys.

use logstead::{CleanupPolicy, Record, Store, TopicConfig};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
    let table = store.open_topic("settings", config)?;
    let producer = store.producer()?;

    let put = |key: &str, value: &str| producer.send_all([Record::to(&table).key(key).value(value)]);
    let get = |key: &str| table.last_of(key).map(|last| last?.value().map(<[u8]>::to_vec));
    let delete = |key: &str| producer.send_all([Record::to(&table).key(key)]);

    put("theme", "dark")?;
    assert_eq!(get("theme")?, Some(b"dark".to_vec()));
    delete("theme")?;
    assert_eq!(get("theme")?, None);
    Ok(store.close()?)
}
