//! A round of an archive, from any bytes.

/// Reads the input as a round with a correct checksum, or as its list. Nothing may panic, and what is accepted is the
/// same after writing and reading it again.
pub fn archive(data: &[u8]) {
    crate::archive::check_parsers(data);
}
