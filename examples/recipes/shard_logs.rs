//! The write-ahead logs of a database, one for each shard. The database appends to many of them, syncs once, and
//! releases what it has applied. The offsets are its own sequence numbers.
//!
//! `Store::sync` is one sync for all shards while the store uses its journal, which it begins when such syncs are
//! frequent. `Partition::release_before` writes nothing, and the store deletes whole segments later. `live_bytes` shows
//! which shard should write its files next. Unlike some write-ahead logs, this one cannot be truncated at its end.

use logstead::{Acks, Record, Store, TopicConfig};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let topic = store.declare_topic("wal", TopicConfig::default().partitions(8))?;
    let shards: Vec<_> = topic.iter_partitions().collect();

    for shard in &shards {
        let applied = shard.try_log_start_offset()?; // a database takes this from the shard's own files
        if applied > shard.try_log_end_offset()? {
            // The shard has loaded a snapshot that is newer than its log.
            store.sync()?; // a deletion takes only committed records
            store.delete_records("wal", shard.number(), -1)?;
            shard.skip_to(applied)?;
        }
        for entries in shard.scan(applied) {
            println!("replaying {} entries", entries?.len());
        }
        shard.release_before(applied)?;
    }

    for shard in &shards {
        shard.append([Record::without_topic().value("put a 1")], None, Acks::Leader)?;
    }
    store.sync()?; // now the entries of all shards are durable

    // The first shard has written its entries to its own files.
    shards[0].release_before(shards[0].try_log_end_offset()?)?;
    assert_eq!(shards[0].live_bytes()?, 0);
    Ok(store.close()?)
}
