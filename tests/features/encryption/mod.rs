//! Encrypted topics and their keys.

mod aborted;
mod forgetting;
mod keys;
mod passphrase;
mod python;
mod secrets;
mod topics;
mod uses;
