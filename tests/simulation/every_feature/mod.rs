//! A store that uses every feature at once: transactions, the index by key, compaction, event stores with views,
//! snapshots and erasure, a stream application, groups, named producers, and encryption with a key for each customer.

mod ages;
mod archive;
mod billing;
mod damage;
mod jobs;
mod kill;
mod members;
mod policy;
mod program;
mod questions;
mod upgrade;
