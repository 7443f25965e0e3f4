//! The writers and readers of topics: producers with their transactions, and consumers with their groups. This folder
//! may import `base`, `disk`, `format`, `log` and `topic`.
//!
//! `producer` and `consumer` are the handles for users, and may import `txn` and `group`. There are no other imports
//! among these four. A type whose name ends in `Cell` has state that several handles share.

pub(crate) mod consumer;
pub(crate) mod group;
pub(crate) mod producer;
pub(crate) mod txn;
