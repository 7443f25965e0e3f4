//! A store that uses every feature at once: transactions, the index by key, compaction, event stores with views,
//! snapshots and erasure, a stream application, groups, named producers, and encryption with a key for each customer.

mod archive;
mod billing;
mod damage;
mod jobs;
mod kill;
mod policy;
mod program;
mod questions;
mod upgrade;
