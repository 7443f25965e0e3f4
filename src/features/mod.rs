//! What programs build on a store: event stores, streams, worker pools, timers, typed topics and encryption keys. This
//! folder imports only `base`, `wall` and the exports of `lib.rs`.
//!
//! Inside the folder, a module imports only from earlier lines of this list:
//! 1. `codec`, which only converts bytes, and so imports nothing but `base`
//! 2. `hashes`
//! 3. `handlers` and `state`
//! 4. `typed`, with the table
//! 5. `pool`, `timers` and `encryption`
//! 6. `stream` and `catch_up`
//! 7. `events`, whose process managers run on a pool and on timers
//! 8. `forgetting`, which takes forgotten subjects out of all of them

pub(crate) mod catch_up;
pub mod codec;
#[cfg(feature = "encryption")]
pub mod encryption;
#[cfg(feature = "events")]
pub mod events;
#[cfg(feature = "encryption")]
mod forgetting;
pub(crate) mod handlers;
#[cfg(any(feature = "encryption", feature = "events", feature = "stream"))]
#[cfg_attr(not(all(feature = "encryption", feature = "events")), allow(dead_code))]
mod hashes;
pub mod pool;
#[cfg(any(feature = "events", feature = "stream"))]
pub mod state;
#[cfg(feature = "stream")]
pub mod stream;
pub mod timers;
pub mod typed;
