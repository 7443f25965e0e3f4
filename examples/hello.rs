//! A short tour: partitions, a group of two consumers, a second start, retention and compaction.
//!
//! Run it with `cargo run --example hello`. Its store is in a temporary directory.

use std::error::Error;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::{CleanupPolicy, Record, RecordRef, Store, TopicConfig};

const START_MS: u64 = 1_800_000_000_000;
const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    // With this clock, weeks can pass at once. Other programs call `Store::open(dir)`.
    let clock = ManualClock::new(START_MS);
    let open = || Store::options().clock(clock.clone()).open(dir.path());

    println!("A topic has two partitions, and the two consumers of a group share them:");
    let store = open()?;
    store.declare_topic("orders", TopicConfig::default().partitions(2).retention(WEEK))?;
    let billing = store.group("billing");
    let mut consumers = [("A", billing.consume(["orders"])?), ("B", billing.consume(["orders"])?)];
    // Consumers join their group, and hand partitions over, when they poll.
    while consumers.iter().any(|(_, consumer)| consumer.assignment().count() != 1) {
        for (_, consumer) in &mut consumers {
            consumer.poll(Duration::ZERO)?;
        }
    }
    // The key chooses the partition, so the orders of one customer stay in order.
    send(&store, "orders", &[("alice", "2 apples"), ("bob", "1 pear"), ("alice", "3 plums")])?;
    for (name, mut consumer) in consumers {
        for record in &consumer.poll(Duration::ZERO)? {
            println!("  consumer {name} gets {}", describe(record));
        }
        consumer.commit()?;
    }
    send(&store, "orders", &[("bob", "4 figs")])?;
    store.close()?;

    println!("After a second start, the group continues with the order that it has not had:");
    let store = open()?;
    store.group("billing").catch_up(["orders"], |record| {
        println!("  {}", describe(record));
        Ok(())
    })?;

    println!("Reading removes nothing. Retention deletes these orders when they are a week old:");
    let partition = store.topic("orders")?.partition(0)?;
    println!("  today, partition 0 begins at offset {}", partition.try_log_start_offset()?);
    clock.advance(2 * WEEK);
    store.run_retention_now()?; // otherwise a background thread does it a moment later
    println!("  two weeks later, it begins at offset {}", partition.try_log_start_offset()?);

    println!("Compaction keeps the last record of each key. Of three prices, these remain:");
    let prices =
        store.declare_topic("prices", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT))?;
    send(&store, "prices", &[("apple", "40 cents"), ("pear", "55 cents"), ("apple", "45 cents")])?;
    store.compact_now("prices")?;
    for price in prices.partition(0)?.range(..)? {
        println!("  {}", describe(price?.record()));
    }
    Ok(store.close()?)
}

/// Returns when the records are on the disk.
fn send(store: &Store, topic: &str, pairs: &[(&str, &str)]) -> logstead::Result<()> {
    let records = pairs.iter().map(|(key, value)| Record::to(topic).key(key).value(value));
    store.producer()?.send_all(records)?;
    Ok(())
}

fn describe(record: RecordRef<'_>) -> String {
    let key = String::from_utf8_lossy(record.key().unwrap_or_default());
    let value = String::from_utf8_lossy(record.value().unwrap_or_default());
    format!("{key}: {value} (partition {}, offset {})", record.partition(), record.offset())
}
