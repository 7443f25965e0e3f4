//! Converts text into UTF-8 with line feeds, and names what a file is if it is no text.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use super::{Refused, WHOLE_INPUT, refused};

const BUFFER_BYTES: usize = 1 << 16;
/// This many bytes are enough to recognize a byte-order mark, and each file of [`other_content`].
const SIGNATURE_BYTES: usize = 10;

pub(super) const HAS_ZEROS: &str =
    "it has zero bytes, like UTF-16 without a byte-order mark or a file that is no text; save it as UTF-8";

/// Returns a reader that yields the input as UTF-8 with line feeds and without a byte-order mark. Input that needs no
/// conversion is validated later, when its rows are read.
pub(super) fn decoded(mut input: impl Read + 'static) -> Result<Box<dyn Read>, Refused> {
    let mut head = read_head(&mut input)?;
    if let Some(why) = other_content(&head) {
        return Err(refused(WHOLE_INPUT, why));
    }
    let (encoding, mark_bytes) = Encoding::for_bom(&head).unwrap_or((UTF_8, 0));
    head.drain(..mark_bytes);
    let bytes = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(head).chain(input));
    let mut text: Box<dyn BufRead> = if encoding == UTF_8 {
        Box::new(bytes)
    } else {
        let decoder = Some(encoding.new_decoder_without_bom_handling());
        Box::new(BufReader::with_capacity(BUFFER_BYTES, Decoding { bytes, decoder, text: Cursor::default() }))
    };
    Ok(if is_old_mac(text.fill_buf()?) { Box::new(OldMac(text)) } else { text })
}

/// Checks the first bytes of a file that is read in chunks. A position in it counts bytes, so nothing is converted.
/// Only in plain lines, `has_plain_lines`, can a carriage return be a part of a line.
pub(crate) fn check_unconverted(head: &[u8], has_plain_lines: bool) -> Result<(), Refused> {
    let why = if let Some(why) = other_content(head) {
        why
    } else if Encoding::for_bom(head).is_some_and(|(encoding, _)| encoding != UTF_8) {
        "it is UTF-16, but --follow needs UTF-8".to_owned()
    } else if !has_plain_lines && is_old_mac(head) {
        "its lines end with carriage returns, but --follow needs line feeds".to_owned()
    } else {
        return Ok(());
    };
    Err(refused(WHOLE_INPUT, why))
}

/// Reads the first bytes. A pipe can deliver them one by one, but a whole line must not wait for more.
fn read_head(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = vec![0; BUFFER_BYTES];
    let mut filled = 0;
    while filled < SIGNATURE_BYTES && !head[..filled].contains(&b'\n') {
        match input.read(&mut head[filled..]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    head.truncate(filled);
    Ok(head)
}

/// Returns what a file that begins with `head` is and what to do with it, unless it can be UTF-8 or marked UTF-16.
fn other_content(head: &[u8]) -> Option<String> {
    let compressed = |codec: &str| format!("it is compressed with {codec}; unpack it first with {codec} -d");
    let why = match head {
        [0x1f, 0x8b, ..] => return Some(compressed("gzip")),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => return Some(compressed("zstd")),
        [0x04, 0x22, 0x4d, 0x18, ..] => return Some(compressed("lz4")),
        [0xfd, b'7', b'z', b'X', b'Z', ..] => return Some(compressed("xz")),
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', b'&', b'S', b'Y', ..] => return Some(compressed("bzip2")),
        [b'7', b'z', 0xbc, 0xaf, ..] => "it is a compressed 7z archive; unpack it first",
        [b'P', b'K', 3, 4, ..] => {
            "it is a compressed ZIP archive, or a workbook such as .xlsx; unpack it, or save the sheet as CSV"
        }
        [0xd0, 0xcf, 0x11, 0xe0, ..] => "it is an Office file such as .xls; save the sheet as CSV",
        [b'P', b'A', b'R', b'1', 0x15, ..] => "it is a Parquet file; export it as CSV or as JSON lines",
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => "it is UTF-32: save it as UTF-8",
        _ if Encoding::for_bom(head).is_none() && has_wide_characters(head) => HAS_ZEROS,
        _ => return None,
    };
    Some(why.to_owned())
}

/// Returns whether the first line has a zero at its start or beside its end, as in UTF-16 and UTF-32. Such text is
/// often valid UTF-8 too, so nothing else would refuse it.
pub(super) fn has_wide_characters(text: &[u8]) -> bool {
    let is_beside_zero = |at: usize| text[at.saturating_sub(1)] == 0 || text.get(at + 1) == Some(&0);
    text.iter().take(2).any(|byte| *byte == 0)
        || text.iter().position(|b| *b == b'\n').is_some_and(is_beside_zero)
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

/// Converts UTF-16 as it arrives. The reader of `encoding_rs_io` would replace a broken character in silence.
struct Decoding<R> {
    bytes: R,
    /// `None` after the end of the text.
    decoder: Option<Decoder>,
    /// The converted text that was not read yet. The buffer of a caller may be too small for a character.
    text: Cursor<Vec<u8>>,
}

impl<R: BufRead> Read for Decoding<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.text.fill_buf()?.is_empty()
            && let Some(decoder) = &mut self.decoder
        {
            let bytes = self.bytes.fill_buf()?;
            let is_end = bytes.is_empty();
            let text = self.text.get_mut();
            text.resize(BUFFER_BYTES, 0);
            let (result, read, written) = decoder.decode_to_utf8_without_replacement(bytes, text, is_end);
            text.truncate(written);
            self.text.set_position(0);
            self.bytes.consume(read);
            if is_end {
                self.decoder = None;
            }
            if let DecoderResult::Malformed(..) = result {
                let why = "the text is not valid UTF-16: save it as UTF-8";
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
        }
        self.text.read(into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct ByteByByte(Cursor<Vec<u8>>);

    impl Read for ByteByByte {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            self.0.by_ref().take(1).read(into)
        }
    }

    #[test]
    fn a_text_that_arrives_byte_by_byte_is_decoded_like_a_whole_one() {
        let marked = "\u{feff}größe,🙂\n\u{fffd},2\n";
        let utf_16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        for bytes in [marked.into(), utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes)] {
            let text = io::read_to_string(decoded(ByteByByte(Cursor::new(bytes))).unwrap()).unwrap();
            assert_eq!(text, "größe,🙂\n\u{fffd},2\n");
        }
    }
}
