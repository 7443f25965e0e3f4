//! The catalog of topics, their settings, and their indexes by keys and headers.

mod catalog;
mod changes;
mod declared;
mod keys;
mod refusals;
mod settings;
