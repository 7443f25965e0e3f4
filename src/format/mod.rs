//! The bytes of batches, segments and key indexes, and the encryption of batches. This folder knows no log, and may
//! import `base` and `disk`.
//!
//! `record` only converts bytes, so it imports nothing but `base`. `segment`, `key_runs` and `cipher` may import
//! `record`, but not each other.

pub(crate) mod cipher;
pub(crate) mod key_runs;
pub(crate) mod record;
pub(crate) mod segment;
