//! The journal for commits over several partitions.

mod cases;
mod model;

use logstead::{IsolationLevel, Result, SimDisk, Store};

const DIR: &str = "/s";
const JOURNAL: &str = "/s/logstead-journal";

fn has_journal(disk: &SimDisk) -> bool {
    disk.files().iter().any(|file| file.starts_with(JOURNAL))
}

/// Returns the numbers with which the committed values of a partition begin.
fn numbers(store: &Store, topic: &str, partition: i32) -> Result<Vec<usize>> {
    let partition = store.topic(topic)?.partition(partition)?;
    let mut numbers = Vec::new();
    for records in partition.isolation_level(IsolationLevel::ReadCommitted).scan(0) {
        for record in &records? {
            let value = String::from_utf8_lossy(record.value().unwrap());
            numbers.push(value.split(' ').next().unwrap().parse().unwrap());
        }
    }
    Ok(numbers)
}
