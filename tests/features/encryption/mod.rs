//! Encrypted topics and their keys.

mod python;
mod secrets;
mod topics;
mod uses;
