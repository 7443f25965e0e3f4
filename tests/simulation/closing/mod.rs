//! A close beside other threads, and what it may leave for the next open.

mod cases;
mod groups;
mod threads;

use logstead::{IsolationLevel, Store};

const DIR: &str = "/s";

/// Returns the values that a reader of committed records gets from a partition.
fn committed(store: &Store, topic: &str, partition: i32) -> Vec<String> {
    let partition = store.topic(topic).unwrap().partition(partition).unwrap();
    let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
    assert_eq!(partition.last_stable_offset().unwrap(), partition.try_high_watermark().unwrap());
    let mut values = Vec::new();
    for records in partition.scan(partition.try_log_start_offset().unwrap()) {
        for record in &records.unwrap() {
            values.push(String::from_utf8(record.value().unwrap().to_vec()).unwrap());
        }
    }
    values
}
