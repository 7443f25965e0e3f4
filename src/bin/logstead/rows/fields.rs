//! Splits a row of CSV into its fields, and joins fields to a row.
//!
//! Lenient CSV readers continue after a misplaced quote, and so join rows or drop characters. This one returns an error
//! instead.

use super::ROW_BYTES_MAX;

const FIELDS_MAX: usize = 65_536;

pub(super) const QUOTES_ARE_TEXT: &str = "if quotes are ordinary text in this input, add --no-quotes";

/// Where a line ends within its row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LineEnd {
    EndOfRow,
    /// A quoted field continues in the next line.
    InsideQuotes,
}

/// The fields of one row.
pub(super) struct Fields {
    separator: u8,
    has_quotes: bool,
    /// The fields without their quotes, one after the other, and where each of them ends.
    text: Vec<u8>,
    ends: Vec<usize>,
    quoted: Vec<bool>,
    is_in_quotes: bool,
}

impl Fields {
    pub(super) fn new(separator: u8, has_quotes: bool) -> Fields {
        Fields {
            separator,
            has_quotes,
            text: Vec::new(),
            ends: Vec::new(),
            quoted: Vec::new(),
            is_in_quotes: false,
        }
    }

    pub(super) fn clear(&mut self) {
        self.text.clear();
        self.ends.clear();
        self.quoted.clear();
        self.is_in_quotes = false;
    }

    /// Parses one line, including its line end, into fields of the current row.
    pub(super) fn add_line(&mut self, mut rest: &[u8]) -> Result<LineEnd, String> {
        if self.text.len() + rest.len() > ROW_BYTES_MAX {
            return Err(format!(
                "a quote is not closed within 32 MiB, the limit of a row; {QUOTES_ARE_TEXT}"
            ));
        }
        loop {
            // Each iteration parses one field. Spaces before an opening quote are skipped.
            if !self.is_in_quotes && self.has_quotes {
                let spaces = rest.iter().take_while(|byte| **byte == b' ' && self.separator != b' ').count();
                if let [b'"', inside @ ..] = &rest[spaces..] {
                    rest = inside;
                    self.is_in_quotes = true;
                }
            }
            let is_quoted = self.is_in_quotes;
            while self.is_in_quotes {
                let (inside, after_quote) = split(rest, b'"');
                self.text.extend_from_slice(inside);
                match after_quote {
                    None => return Ok(LineEnd::InsideQuotes),
                    // A doubled quote stands for one quote.
                    Some([b'"', after_quote @ ..]) => {
                        self.text.push(b'"');
                        rest = after_quote;
                    }
                    Some(after_quote) => {
                        rest = after_quote;
                        self.is_in_quotes = false;
                    }
                }
            }
            let (field, after_separator) = split(rest, self.separator);
            self.end_field(field.trim_ascii_end(), is_quoted)?;
            let Some(after_separator) = after_separator else { return Ok(LineEnd::EndOfRow) };
            rest = after_separator;
        }
    }

    /// Validates and completes the current field. `outside` is its text outside of quotes.
    fn end_field(&mut self, outside: &[u8], is_quoted: bool) -> Result<(), String> {
        let number = self.ends.len() + 1;
        if is_quoted && !outside.is_empty() {
            return Err(format!("field {number} has text after its closing quote; {QUOTES_ARE_TEXT}"));
        }
        if outside.contains(&b'\r') {
            return Err(format!(
                "field {number} has a carriage return outside of quotes; use one kind of line end"
            ));
        }
        if number > FIELDS_MAX {
            return Err("it has more than 65,536 fields, the limit of a row".to_owned());
        }
        self.text.extend_from_slice(outside);
        self.ends.push(self.text.len());
        self.quoted.push(is_quoted);
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn get(&self, column: usize) -> &[u8] {
        let start = column.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.text[start..self.ends[column]]
    }

    pub(super) fn is_quoted(&self, column: usize) -> bool {
        self.quoted[column]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|column| self.get(column))
    }
}

/// Splits `bytes` at the first occurrence of `byte`. The second part is `None` if there is none.
fn split(bytes: &[u8], byte: u8) -> (&[u8], Option<&[u8]>) {
    const LONG_LINE_BYTES: usize = 128;
    // For a long line `contains` is many times faster than the loop.
    if bytes.len() >= LONG_LINE_BYTES && !bytes.contains(&byte) {
        return (bytes, None);
    }
    match bytes.iter().position(|other| *other == byte) {
        Some(at) => (&bytes[..at], Some(&bytes[at + 1..])),
        None => (bytes, None),
    }
}

/// Appends a row as standard CSV, without a line end.
pub(crate) fn write_row<'f>(row: &mut Vec<u8>, fields: impl Iterator<Item = &'f str>) {
    for (i, field) in fields.enumerate() {
        if i > 0 {
            row.push(b',');
        }
        if field.bytes().any(|byte| matches!(byte, b',' | b'"' | b'\n' | b'\r')) {
            row.push(b'"');
            row.extend_from_slice(field.replace('"', "\"\"").as_bytes());
            row.push(b'"');
        } else {
            row.extend_from_slice(field.as_bytes());
        }
    }
}
