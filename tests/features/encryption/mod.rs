//! Encrypted topics and their keys.

mod aborted;
mod copies;
mod dead_letters;
mod erasure_model;
mod forgetting;
mod index;
mod keys;
mod passphrase;
mod python;
mod row_keys;
mod shop;
mod topics;
mod uses;
