//! Producers and transactions, and the batches that they store.

mod awaited;
mod codecs;
mod delays;
mod page_cache;
mod producer;
mod repeating;
mod sent;
mod slow_hook;
mod stored_batches;
mod transactions;
mod visible;
