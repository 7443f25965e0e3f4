//! What programs build on a store: event stores, streams, worker pools, timers and typed topics.
//! It reaches a log only through the public methods of a topic and `topic/internal.rs`.

pub(crate) mod catch_up;
pub mod codec;
#[cfg(feature = "encryption")]
pub mod encryption;
#[cfg(feature = "events")]
pub mod events;
pub(crate) mod handlers;
pub mod pool;
#[cfg(any(feature = "events", feature = "stream"))]
pub mod state;
#[cfg(feature = "stream")]
pub mod stream;
pub mod timers;
pub mod typed;
