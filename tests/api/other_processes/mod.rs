//! Access beside the process that writes: read-only stores and the inbox.

mod follow;
mod inbox;
