//! What programs build on a store: event stores, streams, worker pools, timers, typed topics and encryption keys. This
//! folder may import `store`, the folders before it and the exports of `lib.rs`, but neither `log` nor
//! `format::segment`.
//!
//! A feature reaches a log only through the public methods of a topic and `topic/internal.rs`. To find the partition of
//! a key, it also uses `topic/growth/` and `topic/partitioner.rs`. State that exists once for each store is kept by
//! `store/attached.rs`.
//!
//! Inside the folder, a module imports only from earlier lines of this list:
//! 1. `codec`, which only converts bytes, and so imports nothing but `base`
//! 2. `handlers` and `state`
//! 3. `typed`, with the table
//! 4. `pool`, `timers`, `encryption`, `stream` and `catch_up`
//! 5. `events`, whose process managers run on a pool and on timers
//! 6. `forgetting`, which takes forgotten subjects out of all of them

pub(crate) mod catch_up;
pub mod codec;
#[cfg(feature = "encryption")]
pub mod encryption;
#[cfg(feature = "events")]
pub mod events;
#[cfg(feature = "encryption")]
mod forgetting;
pub(crate) mod handlers;
pub mod pool;
#[cfg(any(feature = "events", feature = "stream"))]
pub mod state;
#[cfg(feature = "stream")]
pub mod stream;
pub mod timers;
pub mod typed;
