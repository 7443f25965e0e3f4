//! Stream applications on a store.

mod apps;
