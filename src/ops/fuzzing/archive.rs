//! A round of an archive, from any bytes.

/// Reads the input as a round with a correct checksum, as its list, and as an index. Nothing may panic, and a round
/// that is accepted is the same after writing and reading it again.
pub fn archive(data: &[u8]) {
    crate::ops::archive::check_parsers(data);
    crate::ops::archive::check_index(data);
}
