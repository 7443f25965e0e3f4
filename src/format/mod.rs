//! The bytes of batches, segments and key indexes, and their encryption. It knows no log.
//! It imports `base` and `disk`.

pub(crate) mod cipher;
pub(crate) mod key_runs;
pub(crate) mod record;
pub(crate) mod segment;
