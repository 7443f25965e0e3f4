//! Random bytes from the operating system, for ids and secrets. Numbers that only spread load come from `fastrand`.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use super::error::{Error, Result, op};

/// Returns bytes that cannot be predicted. There is no fallback: a known secret would let the author of records make
/// their hashes collide, and a repeated id would mix up two topics or producers.
pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::io(Path::new("getrandom"), op::READ, &error.into()))?;
    Ok(bytes)
}

/// Returns a number that the program cannot seed, for a caller that cannot return an error.
pub(crate) fn random_number() -> u64 {
    // The keys of each such hasher are new, and come from the operating system.
    RandomState::new().hash_one(())
}
