//! Reads the fields of a row with the crate `csv`.
//!
//! That reader continues after a misplaced quote, and so joins rows or drops characters. Therefore it gets one row at a
//! time, whose quotes were checked.

use std::io::{self, Cursor};

use csv::ByteRecord;
use memchr::{memchr, memchr_iter};

use super::lines::Lines;
use super::{ROW_BYTES_MAX, Refused, refused};

const FIELDS_MAX: usize = 65_536;

pub(super) const QUOTES_ARE_TEXT: &str = "if quotes are ordinary text in this input, add --no-quotes";

/// The fields of the row that was split last.
pub(super) struct Fields {
    reader: csv::Reader<Cursor<Vec<u8>>>,
    pub(super) record: ByteRecord,
    separator: u8,
    has_quotes: bool,
}

/// Where a line ends within its row.
#[derive(Clone, Copy, PartialEq)]
enum LineEnd {
    EndOfRow,
    InsideQuotes,
}

impl Fields {
    pub(super) fn new(separator: u8, has_quotes: bool) -> Fields {
        let mut builder = csv::ReaderBuilder::new();
        builder.has_headers(false).flexible(true).delimiter(separator).quoting(has_quotes);
        Fields {
            reader: builder.from_reader(Cursor::default()),
            record: ByteRecord::new(),
            separator,
            has_quotes,
        }
    }

    /// The text of the row.
    pub(super) fn bytes(&self) -> &[u8] {
        self.reader.get_ref().get_ref()
    }

    /// Splits the row that begins in the current line into `self.record`, and moves to its last line.
    pub(super) fn split(&mut self, lines: &mut Lines) -> Result<(), Refused> {
        self.record.clear();
        // The reader would skip an empty line, and take that for the end of its input.
        if lines.content().is_empty() {
            return Ok(());
        }
        let line = lines.number();
        self.gather_row(lines)?;
        self.reader.get_mut().get_mut().push(b'\n');
        self.reader.get_mut().set_position(0);
        self.reader.read_byte_record(&mut self.record).map_err(io::Error::from)?;
        if self.record.len() > FIELDS_MAX {
            return Err(refused(line, "it has more than 65,536 fields, the limit of a row"));
        }
        Ok(())
    }

    /// Makes the lines of one row the input of the reader.
    fn gather_row(&mut self, lines: &mut Lines) -> Result<(), Refused> {
        let line = lines.number();
        self.reader.get_mut().get_mut().clear();
        let mut end = self.add_line(lines.raw(), LineEnd::EndOfRow);
        while end == Some(LineEnd::InsideQuotes) {
            if !lines.advance()? {
                return Err(Refused::OpenQuote { line });
            }
            if self.bytes().len() + lines.raw().len() > ROW_BYTES_MAX {
                let why =
                    format!("a quote is not closed within 32 MiB, the limit of a row; {QUOTES_ARE_TEXT}");
                return Err(Refused::Rest { line, why });
            }
            end = self.add_line(lines.raw(), LineEnd::InsideQuotes);
        }
        if end.is_some() {
            return Ok(());
        }
        let why = format!("a field has text after its closing quote; {QUOTES_ARE_TEXT}");
        // A stray quote may have joined any number of valid rows, or the next lines may be the inside of a field.
        let is_end_unknown = lines.number() > line || memchr_iter(b'"', lines.raw()).count() % 2 == 1;
        Err(if is_end_unknown { Refused::Rest { line, why } } else { refused(line, why) })
    }

    /// Appends a line to the row, without the spaces outside the quotes of a field, as in `a, "b"`. `above` is the end
    /// of the previous line. Returns `None` if text follows a closing quote.
    fn add_line(&mut self, mut rest: &[u8], above: LineEnd) -> Option<LineEnd> {
        let row = self.reader.get_mut().get_mut();
        let is_padding = |byte: &&u8| **byte == b' ' && self.separator != b' ';
        let mut is_in_quotes = above == LineEnd::InsideQuotes;
        while self.has_quotes
            && let Some(quote) = memchr(b'"', rest)
        {
            row.extend_from_slice(&rest[..quote]);
            rest = &rest[quote + 1..];
            if !is_in_quotes {
                // Only at the start of a field does a quote open it. Elsewhere it is text, as in `5" disk`.
                let unpadded = row.len() - row.iter().rev().take_while(is_padding).count();
                is_in_quotes = row[..unpadded].last().is_none_or(|byte| *byte == self.separator);
                row.truncate(if is_in_quotes { unpadded } else { row.len() });
            } else if let Some(after_doubled_quote) = rest.strip_prefix(b"\"") {
                row.push(b'"');
                rest = after_doubled_quote;
            } else {
                is_in_quotes = false;
                rest = &rest[rest.iter().take_while(is_padding).count()..];
                if rest.first().is_some_and(|byte| ![self.separator, b'\r', b'\n'].contains(byte)) {
                    return None;
                }
            }
            row.push(b'"');
        }
        row.extend_from_slice(rest);
        Some(if is_in_quotes { LineEnd::InsideQuotes } else { LineEnd::EndOfRow })
    }
}
