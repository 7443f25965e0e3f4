//! Compatibility with Kafka, as far as it can be tested without Java. `tests/kafka` has the other tests.

#[allow(dead_code, unreachable_pub, reason = "the tests use only a part of the example")]
#[path = "../../../examples/dump.rs"]
mod dump;
#[allow(dead_code, reason = "only the program `kafka` runs Kafka's classes")]
#[path = "../../kafka/support/oracle.rs"]
mod oracle;
#[path = "../../kafka/consumers/player.rs"]
mod player;
#[allow(dead_code, reason = "the program `kafka` uses the rest")]
#[path = "../../kafka/support/reading.rs"]
mod reading;
#[path = "../../kafka/consumers/replay.rs"]
mod replay;

mod broker;
mod consumer_scripts;
// These tests copy sparse files with GNU `cp`.
#[cfg(target_os = "linux")]
mod golden;
mod leftovers;
mod legacy;
mod open_transactions;
mod store_behaviour;
