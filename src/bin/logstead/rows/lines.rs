//! Decodes the input, splits it into lines of limited length, and counts them.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use memchr::memchr2;

use super::{Format, Reading, Refused, refused};

const BUFFER_BYTES: usize = 1 << 16;

/// What a decoder returns for invalid bytes, and the unassigned character that UTF-16 makes of an 8-bit line end.
const NOT_DECODED: [char; 2] = [char::REPLACEMENT_CHARACTER, '\u{a0d}'];

pub(super) const NO_TEXT: &str = "not text in a known encoding; unpack a compressed file, save a workbook as CSV, \
    and save other text as UTF-8, or name the code page in which it was saved with --encoding";

/// The limit on the size of a row. Without it, input without line ends or with an unclosed quote would be read into
/// memory as a whole.
pub(crate) const ROW_BYTES_MAX: usize = 32 << 20;

pub(super) struct Lines {
    reader: BufReader<Box<dyn Read>>,
    /// See [`Format::other_line_end`].
    other_end: u8,
    /// Whether the text comes from a decoder, which replaces what it cannot read by U+FFFD.
    is_converted: bool,
    /// The lines that [`Lines::look_ahead`] has read, and [`Lines::advance`] has not reached.
    ahead: VecDeque<Vec<u8>>,
    line: Vec<u8>,
    number: u64,
    bytes: usize,
}

impl Lines {
    /// Reads UTF-8 text that is preceded by `above` lines.
    pub(super) fn of_part(part: Vec<u8>, above: u64, format: Format) -> Lines {
        Lines { number: above, ..Lines::new(Box::new(Cursor::new(part)), format) }
    }

    /// Reads text in the encoding that its byte-order mark names, or else the user, or else in UTF-8.
    pub(super) fn decoding(input: impl Read + 'static, reading: &Reading) -> io::Result<Lines> {
        let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
        let unmarked = (reading.encoding.unwrap_or(UTF_8), 0);
        let (encoding, mark_bytes) = Encoding::for_bom(input.fill_buf()?).unwrap_or(unmarked);
        input.consume(mark_bytes);
        if encoding == UTF_8 {
            return Ok(Lines::new(Box::new(input), reading.format));
        }
        let text = DecodeReaderBytesBuilder::new().encoding(Some(encoding)).build(input);
        Ok(Lines { is_converted: true, ..Lines::new(Box::new(text), reading.format) })
    }

    fn new(input: Box<dyn Read>, format: Format) -> Lines {
        let (reader, ahead) = (BufReader::with_capacity(BUFFER_BYTES, input), VecDeque::new());
        let other_end = format.other_line_end();
        Lines { reader, other_end, is_converted: false, ahead, line: Vec::new(), number: 0, bytes: 0 }
    }

    /// Moves to the next line. Returns `false` if there is none.
    pub(super) fn advance(&mut self) -> Result<bool, Refused> {
        let buffer = std::mem::take(&mut self.line);
        self.line = self.ahead.pop_front().map_or_else(|| self.read_line(buffer), Ok)?;
        self.number += u64::from(!self.line.is_empty());
        self.bytes = self.bytes.saturating_add(self.line.len());
        Ok(!self.line.is_empty())
    }

    /// Moves to the next line that is not blank, and adds the skipped ones to `empty`. Returns `false` if there is
    /// none.
    pub(super) fn advance_to_text(&mut self, empty: &mut u64) -> Result<bool, Refused> {
        while self.advance()? {
            self.drop_file_marks();
            if !self.text()?.trim().is_empty() {
                return Ok(true);
            }
            *empty += 1;
        }
        Ok(false)
    }

    /// Removes from the current line what joining files leaves between them: a byte-order mark, or the Ctrl-Z with
    /// which `copy` of Windows ends its result.
    pub(super) fn drop_file_marks(&mut self) {
        const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
        const END_OF_FILE: u8 = 0x1a;
        while self.line.starts_with(BYTE_ORDER_MARK) {
            self.line.drain(..BYTE_ORDER_MARK.len());
        }
        self.line.pop_if(|last| *last == END_OF_FILE);
    }

    /// Adds a line to [`Lines::ahead`]. Returns `false` if there is none.
    pub(super) fn look_ahead(&mut self) -> Result<bool, Refused> {
        let line = self.read_line(Vec::new())?;
        if line.is_empty() {
            return Ok(false);
        }
        self.ahead.push_back(line);
        Ok(true)
    }

    pub(super) fn ahead(&self) -> &VecDeque<Vec<u8>> {
        &self.ahead
    }

    /// Returns whether reading one more line may block.
    pub(super) fn may_wait(&self) -> bool {
        memchr2(b'\n', self.other_end, self.reader.buffer()).is_none()
    }

    /// The number of the current line, counted from 1.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// The bytes up to the end of the current line.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The current line with its end.
    pub(super) fn raw(&self) -> &[u8] {
        &self.line
    }

    /// The current line without its end.
    pub(super) fn content(&self) -> &[u8] {
        let line = self.line.strip_suffix(b"\n").unwrap_or(&self.line);
        line.strip_suffix(b"\r").unwrap_or(line)
    }

    pub(super) fn text(&self) -> Result<&str, Refused> {
        self.as_text(self.content(), self.number)
    }

    /// Checks that the bytes of a row that begins in `line` are text. A zero byte is UTF-8, and can pad a field.
    /// But in the first line or in the first character it comes from a binary file, or from unmarked UTF-16.
    pub(super) fn as_text<'b>(&self, bytes: &'b [u8], line: u64) -> Result<&'b str, Refused> {
        let is_broken = |text: &str| self.is_converted && text.contains(NOT_DECODED);
        let start = if line == 1 { bytes } else { bytes.get(..size_of::<u16>()).unwrap_or(bytes) };
        match str::from_utf8(bytes) {
            Ok(text) if !start.contains(&0) && !is_broken(text) => Ok(text),
            // A binary file has no lines, so none of it may be stored.
            _ if line == 1 && bytes.iter().any(|byte| *byte < b'\t') => Err(Refused::NoText),
            _ => Err(refused(line, NO_TEXT)),
        }
    }

    /// Reads the next line with its end into `line`, which stays empty at the end of the input.
    fn read_line(&mut self, mut line: Vec<u8>) -> Result<Vec<u8>, Refused> {
        let number = self.number + self.ahead.len() as u64 + 1;
        let unreadable = |why: String| Refused::Rest { line: number, why };
        line.clear();
        while !line.ends_with(b"\n") {
            let buffer = self.reader.fill_buf().map_err(|error| unreadable(error.to_string()))?;
            // After a carriage return that ends the line, only a line feed belongs to it.
            if buffer.is_empty() || (line.last() == Some(&self.other_end) && buffer[0] != b'\n') {
                break;
            }
            let bytes = memchr2(b'\n', self.other_end, buffer).map_or(buffer.len(), |end| end + 1);
            if line.len() + bytes > ROW_BYTES_MAX {
                let why = "it is longer than 32 MiB, the limit of a row; is this a text file?";
                return Err(unreadable(why.to_owned()));
            }
            line.extend_from_slice(&buffer[..bytes]);
            self.reader.consume(bytes);
        }
        Ok(line)
    }
}
