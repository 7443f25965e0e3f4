//! Copies rows of a SQLite table to a topic, and records of a topic to a table. Each is copied once, even if the program
//! is killed at any moment and runs again: the place where to continue is stored in the same transaction as the copies.
//!
//! | direction | the place where to continue |
//! |---|---|
//! | [`to_topic()`] | a record in the topic `positions`, in the same transaction as the records of the rows |
//! | [`to_table()`] | a row in the table `copied`, in the same transaction as the rows of the records |
//!
//! A record has the primary key of its row as key, and the row as a JSON object. Bytes become an array of numbers. A key
//! of several columns is a JSON array of their values.

mod table;
mod times;
mod to_table;
mod to_topic;

use std::error::Error;

pub use to_table::{Write, to_table};
pub use to_topic::to_topic;

/// The errors of SQLite, of the store, and of rows that cannot be copied.
pub type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The number of rows in a transaction.
const BATCH: usize = 500;
