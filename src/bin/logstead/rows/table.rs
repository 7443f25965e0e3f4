//! The rows of a table, below its header. The value of a row is the row as standard CSV: with commas, and with quotes
//! where they are needed.

use std::cell::RefCell;
use std::io;

use memchr::{memchr, memchr_iter};

use super::fields::Fields;
use super::lines::Lines;
use super::times::TimeColumn;
use super::{Layout, Notes, Reading, Refused, Row, refused};

const MAY_BE_TITLE: &str = "it can be a row, or the title of the header that comes again below it; \
    store each table from its own file";

pub(super) struct Table {
    layout: Layout,
    fields: Fields,
    trims: bool,
    writer: csv::Writer<Written>,
    value: Vec<u8>,
    times: TimeColumn,
    /// The line of the latest row, if its last field is empty. A spreadsheet saves a title like that.
    short_row: Option<u64>,
}

/// The output of a CSV writer, which lends it only as a shared reference.
#[derive(Default)]
struct Written(RefCell<Vec<u8>>);

impl io::Write for Written {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Table {
    pub(super) fn new(layout: Layout, reading: &Reading) -> Table {
        let writer = csv::Writer::from_writer(Written::default());
        let times = TimeColumn::new(reading);
        let fields = Fields::new(layout.separator, !reading.dialect.no_quotes);
        let trims = reading.dialect.trims;
        Table { layout, fields, trims, writer, value: Vec::new(), times, short_row: None }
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
            if self.is_standard(lines.content()) {
                let value = lines.text()?;
                self.short_row = value.ends_with(',').then_some(line);
                let field = |column: Option<usize>| plain_field(value, self.layout.width, column?);
                let time_ms = self.times.read(field(self.layout.time)).map_err(|why| refused(line, why))?;
                return Ok(Some((line, Row::of_text(value, field(self.layout.key), time_ms))));
            }
            self.fields.split(lines)?;
            let record = &self.fields.record;
            if self.layout.is_header_again(record, line)? {
                if let Some(line) = self.short_row.filter(|_| self.layout.line > 1) {
                    return Err(Refused::Rest { line, why: MAY_BE_TITLE.to_owned() });
                }
                notes.repeated_headers += 1;
            } else if record.iter().all(is_blank) {
                notes.empty_rows += 1;
            } else {
                lines.as_text(self.fields.bytes(), line)?;
                if lines.number() > line {
                    let (joined_rows, _first_line) = notes.joined.get_or_insert((0, line));
                    *joined_rows += 1;
                }
                let is_short = record.get(self.layout.width.saturating_sub(1)).is_some_and(is_blank);
                self.short_row = is_short.then_some(line);
                return Ok(Some((line, self.row().map_err(|why| refused(line, why))?)));
            }
        }
        Ok(None)
    }

    /// Returns whether the line is its own value: it has the right number of commas and no quotes, and is neither blank
    /// nor the header. Most lines are, and then they need not be split and joined again.
    fn is_standard(&self, line: &[u8]) -> bool {
        self.layout.separator == b','
            && !self.trims
            && memchr(b'"', line).is_none()
            && memchr_iter(b',', line).count() + 1 == self.layout.width
            && line.iter().any(u8::is_ascii_alphanumeric)
            && !line.split(|byte| *byte == b',').all(|field| self.layout.is_name(field))
    }

    /// Checks the number of fields, and joins them to a row in standard CSV.
    fn row(&mut self) -> Result<Row<'_>, String> {
        let Table { layout, fields: Fields { record, .. }, writer, value, times, .. } = self;
        // Allow extra fields if they are blank, because exports often end each row with an empty column.
        if record.len() < layout.width || !(layout.width..record.len()).all(|extra| is_blank(&record[extra]))
        {
            return Err(layout.other_width(record.len()));
        }
        record.truncate(layout.width);
        if self.trims {
            record.trim();
        }
        let record = &*record;
        let field = |column: usize| str::from_utf8(&record[column]).unwrap_or_default();
        let time_ms = times.read(layout.time.map(field))?;
        writer.write_byte_record(record).and_then(|()| Ok(writer.flush()?)).map_err(|why| why.to_string())?;
        value.clear();
        value.append(&mut writer.get_ref().0.borrow_mut());
        let without_end = str::from_utf8(&value[..value.len() - 1]).unwrap_or_default();
        Ok(Row::of_text(without_end, layout.key.map(field), time_ms))
    }
}

fn is_blank(field: &[u8]) -> bool {
    str::from_utf8(field).is_ok_and(|field| field.trim().is_empty())
}

/// Returns the field `column` of a line that has `width` fields and no quotes. The search begins at the nearer end of
/// the line.
fn plain_field(line: &str, width: usize, column: usize) -> Option<&str> {
    let fields_after = width.checked_sub(column + 1)?;
    let mut commas = memchr_iter(b',', line.as_bytes());
    let start = match column {
        0 => 0,
        _ if column < fields_after => commas.nth(column - 1)? + 1,
        _ => commas.nth_back(fields_after)? + 1,
    };
    let rest = &line[start..];
    Some(memchr(b',', rest.as_bytes()).map_or(rest, |end| &rest[..end]))
}
