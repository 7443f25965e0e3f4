//! The frame of this crate's small binary files.
//!
//! ```text
//! CRC-32C of the rest: u32 | version: i16 | body
//! ```
//! The numbers are big-endian.

use super::{Input, crc32c};

/// Returns the content of a file with this body.
pub(crate) fn encode(version: i16, body: &[u8]) -> Vec<u8> {
    let checked = [&version.to_be_bytes(), body].concat();
    [&crc32c(&checked).to_be_bytes(), checked.as_slice()].concat()
}

/// Returns the body of a file, or `None` if the file is damaged or has another version.
pub(crate) fn decode(version: i16, bytes: &[u8]) -> Option<&[u8]> {
    let mut rest = Input(bytes);
    if rest.number::<u32>()? != crc32c(rest.0) || rest.number::<i16>()? != version {
        return None;
    }
    Some(rest.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_frame_of_the_same_version_is_read() {
        let bytes = encode(1, b"body");
        assert_eq!(decode(1, &bytes), Some(&b"body"[..]));
        assert_eq!(decode(2, &bytes), None);
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!(decode(1, &flipped), None, "byte {at}");
            assert_eq!(decode(1, &bytes[..at]), None, "{at} bytes");
        }
    }
}
