//! How long single writes of 1 KiB take while a store removes old values in the background. The writes replace the
//! values of a fixed number of keys. The plain file only grows.

use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use logstead::{Acks, CleanupPolicy, Durability, Record, Store, TopicConfig};

use crate::step::{Group, Step, Workload, report, scatter, values};

pub const GROUP: Group = Group::of(&[
    Workload { id: "delay-relaxed", sides, run: |step| run(step, "delay-relaxed", Durability::PageCache) },
    Workload { id: "delay-durable", sides, run: |step| run(step, "delay-durable", Durability::Disk) },
]);

const BYTES: usize = 1024;
/// The least time from the start of a write to the next one.
const PACE: Duration = Duration::from_micros(25);

fn sides() -> Vec<&'static str> {
    vec!["logstead", "SQLite", "fjall", "plain file"]
}

fn run(step: &Step<'_>, id: &str, durability: Durability) {
    let (dir, is_durable) = (step.dir.join(id), durability == Durability::Disk);
    std::fs::create_dir(&dir).unwrap();
    let (writes, keys) = if is_durable { (12_000, 1_000) } else { (120_000, 10_000) };
    let measure = |write: &mut dyn FnMut(&[u8], &[u8])| delays(id, writes, keys, write);
    match step.side {
        "logstead" => {
            let store = Store::open(dir).unwrap();
            let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).durability(durability);
            let topic = store.create_topic("t", config).unwrap();
            let partition = topic.partition(0).unwrap();
            measure(&mut |key, value| {
                partition.append([Record::to(&topic).key(key).value(value)], None, Acks::All).unwrap();
            });
            let bytes = store.stats().topics[0].partitions[0].figures.bytes;
            assert!(
                bytes < writes * BYTES as u64 * 3 / 4,
                "the log has {bytes} bytes, so little was compacted"
            );
        }
        "SQLite" => {
            let db = super::sqlite(&dir, is_durable, "CREATE TABLE t (key BLOB PRIMARY KEY, value BLOB)");
            let sql = "INSERT INTO t VALUES (?1, ?2) ON CONFLICT DO UPDATE SET value = excluded.value";
            let mut upsert = db.prepare(sql).unwrap();
            measure(&mut |key, value| assert_eq!(upsert.execute([key, value]), Ok(1)));
        }
        "fjall" => {
            let db = fjall::Database::builder(dir).open().unwrap();
            let items = db.keyspace("t", fjall::KeyspaceCreateOptions::default).unwrap();
            measure(&mut |key, value| {
                items.insert(key, value).unwrap();
                if is_durable {
                    db.persist(fjall::PersistMode::SyncData).unwrap();
                }
            });
        }
        _ => {
            let mut file = File::create(dir.join("file")).unwrap();
            measure(&mut |_, value| {
                file.write_all(value).unwrap();
                if is_durable {
                    file.sync_data().unwrap();
                }
            });
        }
    }
}

fn delays(id: &str, writes: u64, keys: u64, write: &mut dyn FnMut(&[u8], &[u8])) {
    let (values, mut delays) = (values(BYTES), Vec::with_capacity(writes as usize));
    for number in 0..writes {
        let (key, value) = (scatter(number) % keys, &values[number as usize % values.len()]);
        let start = Instant::now();
        write(&key.to_be_bytes(), value);
        delays.push(start.elapsed());
        while start.elapsed() < PACE {
            std::hint::spin_loop();
        }
    }
    delays.sort();
    let seconds = |per_mille: usize| delays[(delays.len() - 1) * per_mille / 1_000].as_secs_f64();
    report(&format!("{id}-median"), seconds(500) * 1e6);
    report(&format!("{id}-99.9"), seconds(999) * 1e6);
    report(&format!("{id}-max"), seconds(1_000) * 1e3);
}
