//! Converts text into UTF-8 with line feeds.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use super::{Refused, WHOLE_INPUT, refused};

/// Returns a reader that yields the input as UTF-8 with line feeds and without a byte-order mark. Input that needs no
/// conversion is validated later, when its rows are read.
pub(super) fn decoded(input: impl Read + 'static) -> Result<Box<dyn Read>, Refused> {
    let mut text = utf_8(input)?;
    Ok(if is_old_mac(text.fill_buf()?) { Box::new(OldMac(text)) } else { text })
}

/// Detects the encoding from the first bytes, skips a byte-order mark, and converts UTF-16 to UTF-8.
fn utf_8(input: impl Read + 'static) -> Result<Box<dyn BufRead>, Refused> {
    let mut input = BufReader::with_capacity(1 << 16, input);
    let little = u16::from_le_bytes as fn([u8; 2]) -> u16;
    let big = u16::from_be_bytes as fn([u8; 2]) -> u16;
    let (mark_bytes, decode_utf_16_unit) = match *input.fill_buf()? {
        [0xef, 0xbb, 0xbf, ..] => (3, None),
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err(refused(WHOLE_INPUT, "it is UTF-32: save it as UTF-8"));
        }
        [0xff, 0xfe, ..] => (2, Some(little)),
        [0xfe, 0xff, ..] => (2, Some(big)),
        // There is no mark, but UTF-16 text usually begins with two ASCII characters.
        [a, 0, b, 0, ..] if a != 0 && b != 0 => (0, Some(little)),
        [0, a, 0, b, ..] if a != 0 && b != 0 => (0, Some(big)),
        _ => (0, None),
    };
    input.consume(mark_bytes);
    Ok(match decode_utf_16_unit {
        None => Box::new(input),
        Some(decode_unit) => Box::new(BufReader::new(Utf16 {
            input,
            decode_unit,
            undecoded: Vec::new(),
            text: Cursor::default(),
        })),
    })
}

/// Returns true if the lines of a text that begins with `head` end with `\r` alone.
fn is_old_mac(head: &[u8]) -> bool {
    !head.contains(&b'\n') && head.windows(2).any(|pair| pair[0] == b'\r')
}

/// Replaces `\r` by `\n`.
struct OldMac<R>(R);

impl<R: Read> Read for OldMac<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(into)?;
        for byte in into.iter_mut().take(read) {
            if *byte == b'\r' {
                *byte = b'\n';
            }
        }
        Ok(read)
    }
}

/// Converts UTF-16 into UTF-8, as it arrives.
struct Utf16<R> {
    input: R,
    decode_unit: fn([u8; 2]) -> u16,
    /// The bytes of an incomplete character, whose rest has not arrived yet.
    undecoded: Vec<u8>,
    text: Cursor<Vec<u8>>,
}

impl<R: BufRead> Read for Utf16<R> {
    /// Returns converted text. When that is used up, converts the next buffer of the input.
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let invalid =
            || io::Error::new(io::ErrorKind::InvalidData, "the text is not valid UTF-16: save it as UTF-8");
        loop {
            let read = self.text.read(into)?;
            if read > 0 || into.is_empty() {
                return Ok(read);
            }
            let more = self.input.fill_buf()?;
            if more.is_empty() {
                return if self.undecoded.is_empty() { Ok(0) } else { Err(invalid()) };
            }
            let taken = more.len();
            self.undecoded.extend_from_slice(more);
            self.input.consume(taken);
            let mut units: Vec<u16> =
                self.undecoded.as_chunks().0.iter().map(|pair| (self.decode_unit)(*pair)).collect();
            // Keep the first half of a surrogate pair until the second has arrived.
            units.pop_if(|last| (0xd800..0xdc00).contains(last));
            self.undecoded.drain(..2 * units.len());
            self.text = Cursor::new(String::from_utf16(&units).map_err(|_| invalid())?.into_bytes());
        }
    }
}
