//! The functions of librdkafka, on top of a [`logstead::Store`].
//!
//! A program that is written for Kafka keeps its source and its client, such as the crate `rdkafka` or Python's
//! `confluent-kafka`. Linked with this library, and with `bootstrap.servers=logstead:DIR`, it runs in one process on a
//! directory. `README.md` beside this crate is the guide.
//!
//! The module `ffi` converts between C and Rust, and has all unsafe code. The other modules are the client itself.

#![warn(clippy::undocumented_unsafe_blocks)]

#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
compile_error!("logstead-rdkafka supports only Linux on x86-64 and AArch64");

mod admin;
mod background;
mod base;
mod client;
mod consumer;
mod error;
#[allow(unsafe_code, reason = "this module is the boundary to C")]
mod ffi;
mod fork;
mod member;
mod message;
mod offsets;
mod partitioner;
mod producer;
mod queue;
mod readers;
mod settings;
mod statistics;
mod stores;
mod subscription;
#[cfg(test)]
mod tests;
mod transactions;

pub use stores::{register, unregister};
