//! Compatibility with Kafka, as far as it can be tested without Java. `tests/kafka` has the other tests.

mod broker;
mod open_transactions;
mod store_behaviour;
