//! Reads the input: a CSV file of flights as spreadsheets and other programs save it, or any file of lines.

#![allow(clippy::disallowed_types, reason = "the input file does not belong to a store")]

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use csv::{ByteRecord, StringRecord};
use encoding_rs::{Encoding, UTF_8};
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use logstead::ErrorKind;

use crate::Result;
use crate::options::Input;

const KEY: &str = "tailnum";
const TIME: &str = "time_hour";
/// The header must be within the first bytes and rows. A title may come before it.
const HEAD_BYTES: u64 = 64 << 10;
const HEAD_ROWS: usize = 30;
/// Without a limit, a file without line ends would be read into memory as a whole.
const LINE_BYTES_MAX: u64 = 64 << 20;

#[derive(Default)]
pub(crate) struct Row {
    line: u64,
    key: String,
    pub(crate) timestamp_ms: i64,
    /// The line, or the row of a table with commas between its fields.
    pub(crate) value: String,
}

impl Row {
    /// The flights have `NA` where a value is missing.
    pub(crate) fn key(&self) -> Option<&[u8]> {
        match self.key.as_str() {
            "" | "NA" => None,
            key => Some(key.as_bytes()),
        }
    }

    /// Adds the line to an error of `send`, if this row is its cause.
    pub(crate) fn blame(&self, error: logstead::Error) -> Box<dyn std::error::Error> {
        match error.kind() {
            ErrorKind::RecordTooLarge { .. } | ErrorKind::InvalidTimestamp { .. } => self.bad(error),
            _ => error.into(),
        }
    }

    fn bad(&self, why: impl ToString) -> Box<dyn std::error::Error> {
        BadLine { line: self.line, why: why.to_string() }.into()
    }
}

#[derive(Debug, thiserror::Error)]
#[error("line {line}: {why}")]
pub(crate) struct BadLine {
    line: u64,
    why: String,
}

pub(crate) struct Rows {
    source: Source,
    row: Row,
}

enum Source {
    Lines(BufReader<Box<dyn Read>>),
    Table(Box<Table>),
}

impl Rows {
    /// Reads a file once to its end first, so that a bad file is refused before anything of it is stored.
    pub(crate) fn open(input: &Input) -> Result<Rows> {
        let refused = |why| format!("{input}: {why}; nothing was stored");
        let open = || -> Result<Rows> {
            let bytes: Box<dyn Read> = match input {
                Input::Stdin => Box::new(io::stdin()),
                Input::File(path) => Box::new(File::open(path).map_err(|error| format!("{input}: {error}"))?),
            };
            Ok(Rows::new(bytes).map_err(refused)?)
        };
        if *input != Input::Stdin {
            let mut rows = open()?;
            while rows.next().map_err(refused)?.is_some() {}
        }
        open()
    }

    fn new(bytes: Box<dyn Read>) -> Result<Rows> {
        let (head, rest) = decode(bytes)?;
        let header = Header::find(&head)?;
        let text = Cursor::new(head).chain(rest);
        let source = match header {
            Some(header) => Source::Table(Box::new(Table::new(text, header)?)),
            None => Source::Lines(BufReader::new(Box::new(text))),
        };
        Ok(Rows { source, row: Row::default() })
    }

    pub(crate) fn next(&mut self) -> Result<Option<&Row>> {
        let more = match &mut self.source {
            Source::Lines(lines) => read_line(lines, &mut self.row)?,
            Source::Table(table) => table.read_row(&mut self.row)?,
        };
        Ok(if more { Some(&self.row) } else { None })
    }
}

/// Returns the head of the text and its rest, as UTF-8 without a byte-order mark and with `\n` in each line end.
/// Text that has to be converted for this is read into memory as a whole.
fn decode(mut rest: Box<dyn Read>) -> Result<(Vec<u8>, Box<dyn Read>)> {
    let mut head = Vec::new();
    rest.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    let (encoding, mark_bytes) = Encoding::for_bom(&head).unwrap_or((UTF_8, 0));
    head.drain(..mark_bytes);
    if encoding != UTF_8 {
        rest.read_to_end(&mut head)?;
        let text = encoding.decode_without_bom_handling_and_without_replacement(&head);
        head = text.ok_or("the text is not valid UTF-16: save it as UTF-8")?.into_owned().into();
    }
    if head.iter().take_while(|byte| **byte != b'\n').any(|byte| *byte == 0) {
        let why = "it has zero bytes, like a compressed file, UTF-32, or UTF-16 without a byte-order mark";
        return Err(format!("{why}; unpack it, or save it as UTF-8").into());
    }
    if !head.contains(&b'\n') && head.split_last().is_some_and(|(_, before)| before.contains(&b'\r')) {
        rest.read_to_end(&mut head)?;
        for byte in &mut head {
            if *byte == b'\r' {
                *byte = b'\n';
            }
        }
    }
    Ok((head, rest))
}

fn not_utf_8(valid_bytes: usize) -> String {
    let advice = "save the file as UTF-8, or convert it with iconv -f WINDOWS-1252 -t UTF-8 FILE";
    format!("not UTF-8 at byte {}; {advice}", valid_bytes + 1)
}

/// Returns `false` at the end of the text.
fn read_line(text: &mut impl BufRead, row: &mut Row) -> Result<bool> {
    let mut bytes = std::mem::take(&mut row.value).into_bytes();
    bytes.clear();
    row.line += 1;
    match text.take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes)? as u64 {
        0 => return Ok(false),
        LINE_BYTES_MAX => return Err(row.bad("it is longer than 64 MiB; is this a text file?")),
        _ => {}
    }
    if bytes.pop_if(|last| *last == b'\n').is_some() {
        bytes.pop_if(|last| *last == b'\r');
    }
    row.value = String::from_utf8(bytes).map_err(|e| row.bad(not_utf_8(e.utf8_error().valid_up_to())))?;
    row.timestamp_ms = Timestamp::now().as_millisecond();
    Ok(true)
}

// ───────── CSV

fn csv_reader<R: Read>(text: R, separator: u8) -> csv::Reader<R> {
    // With the default terminator, the reader would count the lines of a Windows file wrong.
    let end = csv::Terminator::Any(b'\n');
    csv::ReaderBuilder::new()
        .delimiter(separator)
        .terminator(end)
        .has_headers(false)
        .flexible(true)
        .from_reader(text)
}

/// Ignores case, a byte-order mark, and the difference between spaces, dashes and underscores.
fn is_name(field: &str, name: &str) -> bool {
    let plain = |c: char| if c == ' ' || c == '-' { '_' } else { c.to_ascii_lowercase() };
    field.trim_start_matches('\u{feff}').trim().chars().map(plain).eq(name.chars())
}

struct Header {
    separator: u8,
    rows_above: usize,
    /// The number of columns, without unnamed ones at the end.
    width: usize,
    key: usize,
    time: usize,
}

impl Header {
    /// Returns `None` if the text has neither of the two columns, and an error if it has only one.
    fn find(head: &[u8]) -> Result<Option<Header>> {
        let mut incomplete = None;
        for separator in *b",;\t|" {
            let rows = csv_reader(head, separator).into_records().take(HEAD_ROWS).map_while(|row| row.ok());
            for (rows_above, mut row) in rows.enumerate() {
                row.trim();
                let column = |name| row.iter().position(|field| is_name(field, name));
                match (column(KEY), column(TIME)) {
                    (Some(key), Some(time)) => {
                        let width = row.len() - row.iter().rev().take_while(|name| name.is_empty()).count();
                        return Ok(Some(Header { separator, rows_above, width, key, time }));
                    }
                    (None, None) => {}
                    _ => incomplete = incomplete.or(Some(row.iter().collect::<Vec<_>>().join(", "))),
                }
            }
        }
        let Some(names) = incomplete else { return Ok(None) };
        Err(format!("the first rows have no header with {KEY:?} and {TIME:?}; the columns are: {names}")
            .into())
    }
}

struct Table {
    reader: csv::Reader<Box<dyn Read>>,
    header: Header,
    fields: StringRecord,
}

impl Table {
    fn new(text: impl Read + 'static, header: Header) -> Result<Table> {
        // The numbers of the lines rely on a line end after each row, also after the last one.
        let text: Box<dyn Read> = Box::new(text.chain(&b"\n"[..]));
        let mut reader = csv_reader(text, header.separator);
        for _ in 0..=header.rows_above {
            reader.read_byte_record(&mut ByteRecord::new())?;
        }
        Ok(Table { reader, header, fields: StringRecord::new() })
    }

    /// Reads the next row that is not empty. Returns `false` at the end of the table.
    fn read_row(&mut self, row: &mut Row) -> Result<bool> {
        let Header { width, key, time, .. } = self.header;
        loop {
            let mut bytes = std::mem::take(&mut self.fields).into_byte_record();
            if !self.reader.read_byte_record(&mut bytes)? {
                return Ok(false);
            }
            let line_ends = 1 + bytes.as_slice().iter().filter(|byte| **byte == b'\n').count();
            row.line = self.reader.position().line().saturating_sub(line_ends as u64);
            self.fields = StringRecord::from_byte_record(bytes).map_err(|error| {
                let error = error.utf8_error();
                row.bad(format!("field {} is {}", error.field() + 1, not_utf_8(error.valid_up_to())))
            })?;
            // Files that were joined have their header again.
            let is_header = self.fields.get(time).is_some_and(|field| is_name(field, TIME));
            if !is_header && !self.fields.as_slice().trim().is_empty() {
                break;
            }
        }
        let fields = &self.fields;
        if fields.len() < width || fields.iter().skip(width).any(|field| !field.trim().is_empty()) {
            let advice = "text that contains the separator must be in quotes";
            return Err(
                row.bad(format!("it has {} fields, but the header has {width}; {advice}", fields.len()))
            );
        }
        let time = fields[time].trim();
        row.timestamp_ms = parse_time(time).ok_or_else(|| {
            let advice = "write 2013-02-04T10:00:00Z, \"2013-02-04 10:00\", or seconds since 1970";
            row.bad(format!("{TIME} {time:?} is not a time; {advice}"))
        })?;
        fields[key].trim().clone_into(&mut row.key);
        row.value.clear();
        for field in fields.iter().take(width).map(str::trim) {
            if field.contains([',', '"', '\n', '\r']) {
                row.value.extend(["\"", &field.replace('"', "\"\""), "\","]);
            } else {
                row.value.extend([field, ","]);
            }
        }
        row.value.pop();
        Ok(true)
    }
}

/// A time without an offset is in the user's time zone. A number counts as seconds or milliseconds since 1970,
/// unless it can be a year, a spreadsheet's day or a date without separators.
fn parse_time(text: &str) -> Option<i64> {
    let local = || TimeZone::system().to_timestamp(text.parse::<DateTime>().ok()?).ok();
    if let Some(time) = text.parse::<Timestamp>().ok().or_else(local) {
        return Some(time.as_millisecond());
    }
    let number: i64 = text.parse().ok()?;
    let is_date = ["%Y%m%d%H", "%Y%m%d%H%M", "%Y%m%d%H%M%S"].iter().any(|form| {
        text.len() == form.len() + 2 && DateTime::strptime(form, text).is_ok_and(|time| time.year() >= 1970)
    });
    if is_date || (1_000..100_000_000).contains(&number) {
        return None;
    }
    Some(if number.unsigned_abs() < 100_000_000_000 { number * 1_000 } else { number })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row as `key time value`, or the error.
    fn read(bytes: impl Into<Vec<u8>>) -> Result<Vec<String>> {
        let mut rows = Rows::new(Box::new(Cursor::new(bytes.into())))?;
        let mut found = Vec::new();
        while let Some(row) = rows.next()? {
            let key = String::from_utf8_lossy(row.key().unwrap_or(b"-"));
            found.push(format!("{key} {} {}", row.timestamp_ms, row.value));
        }
        Ok(found)
    }

    const TABLE: &str = "tailnum,to,time_hour\nN1,Zürich,1\nNA,\"a,\"\"b\",1970-01-01T01:00:02+01:00\n";

    #[test]
    fn a_table_gives_the_same_rows_however_it_is_saved() {
        let utf_16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        let marked = format!("\u{feff}{TABLE}");
        let forms: [Vec<u8>; 12] = [
            TABLE.into(),
            TABLE.trim_end().into(),
            TABLE.replace('\n', "\r\n").into(),
            TABLE.replace('\n', "\r").into(),
            TABLE.replace('\n', ",\n , ,\n\n").into(),
            TABLE.replace(',', ";").replace("a;", "a,").into(),
            TABLE.replace("N1,", " N1 , ").into(),
            format!("Flights\n\n{}", TABLE.replace("time_hour", "Time Hour")).into(),
            utf_16(&marked, u16::to_le_bytes),
            utf_16(&marked, u16::to_be_bytes),
            TABLE.replace("NA,", "\u{feff}tailnum,to,time_hour\nNA,").into(),
            marked.into(),
        ];
        for form in forms {
            let expected = ["N1 1000 N1,Zürich,1", "- 2000 NA,\"a,\"\"b\",1970-01-01T01:00:02+01:00"];
            assert_eq!(read(&*form).unwrap(), expected, "{:?}", String::from_utf8_lossy(&form));
        }
    }

    #[test]
    fn other_files_are_read_line_by_line() {
        let rows = read("a,b\r\n\n \"c").unwrap();
        let values: Vec<_> = rows.iter().filter_map(|row| row.strip_prefix("- ")?.split_once(' ')).collect();
        assert!(values.iter().map(|(_, value)| *value).eq(["a,b", "", " \"c"]), "{rows:?}");
    }

    #[test]
    fn a_bad_file_is_refused_with_the_line_and_the_cause() {
        for (bytes, why) in [
            (&b"fine\n\xff\n"[..], "line 2: not UTF-8 at byte 1"),
            (b"tailnum,time_hour\nN\xff,1\n", "line 2: field 1 is not UTF-8 at byte 2"),
            (b"tailnum,time_hour\r\n\r\n\"N\r\n1\",1\r\nN2", "line 5: it has 1 fields, but the header has 2"),
            (b"tailnum,time_hour\nN1,01/02/2013\n", "line 2: time_hour \"01/02/2013\" is not a time"),
            (b"tailnum,hour\n", "the first rows have no header with \"tailnum\" and \"time_hour\""),
            (b"\xff\xfea\0b", "the text is not valid UTF-16"),
            (b"\xff\xfe\0\0", "it has zero bytes"),
            (b"a\0b\0", "it has zero bytes"),
            (b"\x1f\x8b\x08\0", "it has zero bytes, like a compressed file"),
            (b"tailnum,time_hour\nN1,202603140930\n", "line 2: time_hour \"202603140930\" is not a time"),
        ] {
            let error = read(bytes).unwrap_err().to_string();
            assert!(error.starts_with(why), "{error}");
        }
    }
}
