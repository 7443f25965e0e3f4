//! The rows of a table, below its header. The value of a row is the row as standard CSV: with commas, and with quotes
//! where they are needed.

use super::encoding::{HAS_ZEROS, has_wide_characters};
use super::fields::{Fields, LineEnd, write_row};
use super::lines::{Lines, not_utf_8};
use super::times::TimeColumn;
use super::{Layout, Notes, Reading, Refused, Row, refused};

const MAY_BE_TITLE: &str = "it can be a row, or the title of the header that comes again below it; \
    store each table from its own file";

pub(super) struct Table {
    layout: Layout,
    fields: Fields,
    value: Vec<u8>,
    times: TimeColumn,
    /// The length of a line with the names of the columns and no quotes, in whatever order. 0 without a header.
    header_bytes: usize,
    /// The line of the latest row, if its last field is empty. A spreadsheet saves a title like that.
    short_row: Option<u64>,
}

impl Table {
    pub(super) fn new(layout: Layout, reading: &Reading) -> Table {
        let fields = Fields::new(layout.separator, !reading.dialect.no_quotes);
        let times = TimeColumn::new(reading);
        let header_bytes = layout.names.as_ref().map_or(0, |names| names.join(",").len());
        Table { layout, fields, value: Vec::new(), times, header_bytes, short_row: None }
    }

    /// Returns the next row that is not blank, and its first line. A row with quoted line ends spans several lines.
    pub(super) fn next<'a>(
        &'a mut self,
        lines: &'a mut Lines,
        notes: &mut Notes,
    ) -> Result<Option<(u64, Row<'a>)>, Refused> {
        while lines.advance()? {
            let line = lines.number();
            lines.drop_file_marks();
            // The fast path: the line has commas, the right number of fields, and no quotes or padding, so it is used
            // as it is.
            if self.is_standard(lines.content()) && !self.may_be_header(lines.content()) {
                self.short_row = lines.content().ends_with(b",").then_some(line);
                return Ok(Some((line, self.standard_row(lines.text()?).map_err(|why| refused(line, why))?)));
            }
            self.split_row(lines)?;
            if self.layout.is_header_again(&self.fields, line)? {
                if self.layout.line > 1
                    && let Some(line) = self.short_row
                {
                    return Err(Refused::Rest { line, why: MAY_BE_TITLE.to_owned() });
                }
                notes.repeated_headers += 1;
                continue;
            }
            if !self.fields.iter().all(is_blank) {
                // Count the rows that span several lines, and remember the line of the first.
                if lines.number() > line {
                    let (joined_rows, _first_line) = notes.joined.get_or_insert((0, line));
                    *joined_rows += 1;
                }
                let is_short =
                    self.fields.iter().nth(self.layout.width.saturating_sub(1)).is_some_and(is_blank);
                self.short_row = is_short.then_some(line);
                return Ok(Some((line, self.row().map_err(|why| refused(line, why))?)));
            }
            notes.empty_rows += 1;
        }
        Ok(None)
    }

    /// Splits the row that begins in the current line into `self.fields`.
    fn split_row(&mut self, lines: &mut Lines) -> Result<(), Refused> {
        let line = lines.number();
        // PowerShell appends UTF-16 to a file of any encoding.
        if lines.raw().contains(&0) && has_wide_characters(lines.raw()) {
            return Err(refused(line, HAS_ZEROS));
        }
        self.fields.clear();
        loop {
            match self.fields.add_line(lines.raw()) {
                Ok(LineEnd::EndOfRow) => return Ok(()),
                Ok(LineEnd::InsideQuotes) if lines.advance()? => {}
                Ok(LineEnd::InsideQuotes) => return Err(Refused::OpenQuote { line }),
                // A stray quote may have joined any number of valid rows.
                Err(why) if lines.number() > line => return Err(Refused::Rest { line, why }),
                // The next lines may be the inside of a field.
                Err(why) if lines.raw().iter().filter(|byte| **byte == b'"').count() % 2 == 1 => {
                    return Err(Refused::Rest { line, why });
                }
                Err(why) => return Err(refused(line, why)),
            }
        }
    }

    /// A quick test for a line in standard CSV, which few rows of data pass.
    fn may_be_header(&self, line: &[u8]) -> bool {
        line.len() == self.header_bytes
            && line.split(|byte| *byte == b',').all(|field| self.layout.is_name(field))
    }

    /// Returns whether the line is already a row in standard CSV, with the right number of fields and no quotes or
    /// padding. This is the fast path, which most lines take.
    fn is_standard(&self, line: &[u8]) -> bool {
        let has_no_padding = |text: &str| {
            !text.contains(['"', '\r', '\0'])
                && text.split(',').all(|field| field.trim().len() == field.len())
        };
        self.layout.separator == b','
            && line.len() >= self.layout.width
            && commas(line) + 1 == self.layout.width
            && (is_plain(line) || str::from_utf8(line).is_ok_and(has_no_padding))
    }

    fn standard_row<'a>(&mut self, value: &'a str) -> Result<Row<'a>, String> {
        let Layout { width, key, time, .. } = self.layout;
        let field = |column: Option<usize>| plain_field(value, width, column?);
        Ok(Row::of_text(value, field(key), self.times.read(field(time))?))
    }

    /// Validates the parsed fields, and joins them to a row in standard CSV. Unquoted fields are trimmed.
    fn row(&mut self) -> Result<Row<'_>, String> {
        let Table { layout, fields, value, times, .. } = self;
        for (column, field) in fields.iter().enumerate() {
            str::from_utf8(field)
                .map_err(|error| format!("field {} is {}", column + 1, not_utf_8(error.valid_up_to())))?;
        }
        // Allow extra fields if they are blank, because exports often end each row with an empty column.
        if fields.len() < layout.width || !fields.iter().skip(layout.width).all(is_blank) {
            return Err(layout.other_width(fields.len()));
        }
        let fields = &*fields;
        let field = |column: usize| {
            let text = str::from_utf8(fields.get(column)).unwrap_or_default();
            if fields.is_quoted(column) { text } else { text.trim() }
        };
        let time_ms = times.read(layout.time.map(field))?;
        value.clear();
        write_row(value, (0..layout.width).map(field));
        Ok(Row::of_text(str::from_utf8(value).unwrap_or_default(), layout.key.map(field), time_ms))
    }
}

fn is_blank(field: &[u8]) -> bool {
    str::from_utf8(field).is_ok_and(|field| field.trim().is_empty())
}

/// Returns true if a line consists of visible ASCII characters without quotes. Many lines do, and then there are no
/// spaces around their fields.
fn is_plain(line: &[u8]) -> bool {
    // This loop has no branches, so the compiler can vectorize it.
    line.iter().fold(true, |plain, byte| plain & byte.is_ascii_graphic() & (*byte != b'"'))
}

fn commas(line: &[u8]) -> usize {
    // The count of a chunk fits into a byte, so the compiler can vectorize it.
    let count = |chunk: &[u8]| chunk.iter().fold(0_u8, |sum, byte| sum + u8::from(*byte == b','));
    line.chunks(128).map(|chunk| usize::from(count(chunk))).sum()
}

/// Returns the field `column` of a line that has `width` fields and no quotes. The search begins at the nearer end of
/// the line.
fn plain_field(line: &str, width: usize, column: usize) -> Option<&str> {
    let fields_after = width.checked_sub(column + 1)?;
    if column < fields_after {
        return line.split(',').nth(column);
    }
    // Search from the end.
    let mut fields_to_skip = fields_after;
    let mut end = line.len();
    for (at, byte) in line.bytes().enumerate().rev() {
        if byte == b',' {
            if fields_to_skip == 0 {
                return line.get(at + 1..end);
            }
            fields_to_skip -= 1;
            end = at;
        }
    }
    line.get(..end)
}
