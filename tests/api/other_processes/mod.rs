//! Access beside the process that writes: read-only stores and the inbox.

mod beside;
mod costs;
mod deleted_topics;
mod follow;
mod handles;
mod inbox;
