//! Who writes and reads topics: producers with their transactions, and consumers with their groups.
//! It imports `topic` and what is below.

pub(crate) mod consumer;
pub(crate) mod group;
pub(crate) mod producer;
pub(crate) mod txn;
