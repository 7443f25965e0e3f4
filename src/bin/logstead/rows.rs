//! Reads files of rows as people save them: lines, CSV, and one JSON object a line.
//!
//! A file is read right or refused with the cause, never guessed at. Read right are: UTF-8 with or without a
//! byte-order mark, UTF-16, any line ends, commas, semicolons, tabs or bars between fields, quotes, a title
//! above the header, column names in another letter case, empty rows, and times in any usual form.
//!
//! The value of a CSV row is the row itself as standard CSV: with commas, and quotes where they are needed.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

/// The format of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Each line is a row.
    Lines,
    /// A header names the columns.
    Csv,
    /// Each line is a JSON object.
    JsonLines,
}

/// The names of the columns with the key and the time of a row.
#[derive(Clone, Debug, Default)]
pub(crate) struct Columns {
    pub(crate) key: Option<String>,
    pub(crate) time: Option<String>,
}

/// One row: the key, the value and the time of a record.
#[derive(Debug, PartialEq)]
pub(crate) struct Row<'a> {
    pub(crate) value: &'a str,
    /// `None` where the column is empty.
    pub(crate) key: Option<Cow<'a, str>>,
    /// In milliseconds since 1970, or `None` if no column has the time.
    pub(crate) time_ms: Option<i64>,
}

/// The reason why a file cannot be read.
#[derive(Debug)]
pub(crate) enum Refused {
    /// The content is invalid. `line` counts from 1, and is 0 if the whole file is concerned.
    Text { line: u64, why: String },
    /// The operating system returned an error.
    Io(io::Error),
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refused::Text { line: 0, why } => f.write_str(why),
            Refused::Text { line, why } => write!(f, "line {line}: {why}"),
            Refused::Io(error) => write!(f, "{error}"),
        }
    }
}

impl From<io::Error> for Refused {
    fn from(error: io::Error) -> Self {
        Refused::Io(error)
    }
}

fn refused(line: u64, why: impl Into<String>) -> Refused {
    Refused::Text { line, why: why.into() }
}

/// How much of a file is read to detect its format.
const HEAD_BYTES: usize = 64 * 1024;
/// The header must be within this many rows. A title or details of an export may come before it.
const HEADER_WITHIN: usize = 30;
const SEPARATORS: [u8; 4] = [b',', b';', b'\t', b'|'];

/// The rows of a file, one after the other.
pub(crate) struct Rows(Rest);

enum Rest {
    Lines(Lines),
    JsonLines(Lines, Columns),
    Table(Box<Table>),
}

impl Rows {
    /// For lines, this waits only for the first bytes, because the input may come from a program that
    /// continues to write.
    pub(crate) fn new(input: impl Read + 'static, kind: Kind, columns: &Columns) -> Result<Rows, Refused> {
        let mut text = utf_8(input)?;
        if is_old_mac(text.fill_buf()?) {
            text = Box::new(BufReader::new(OldMac(text)));
        }
        let mut head = Vec::new();
        if let Some(header) = Header::read(&mut text, &mut head, kind, columns)? {
            return Ok(Rows(Rest::Table(Box::new(Table::new(head, text, header)?))));
        }
        let reader: Box<dyn BufRead> =
            if head.is_empty() { text } else { Box::new(Cursor::new(head).chain(text)) };
        let lines = Lines { reader, line: Vec::new(), number: 0 };
        Ok(Rows(match kind {
            Kind::JsonLines => Rest::JsonLines(lines, columns.clone()),
            _ => Rest::Lines(lines),
        }))
    }

    pub(crate) fn next(&mut self) -> Result<Option<Row<'_>>, Refused> {
        match &mut self.0 {
            Rest::Lines(lines) => {
                let line = lines.next()?;
                Ok(line.map(|value| Row { value, key: None, time_ms: None }))
            }
            Rest::JsonLines(lines, columns) => lines.next_object(columns),
            Rest::Table(table) => table.next(),
        }
    }

    /// Returns the numbers of the columns of a table with the key and the time of a row.
    pub(crate) fn columns(&self) -> (Option<usize>, Option<usize>) {
        match &self.0 {
            Rest::Table(table) => (table.header.key, table.header.time),
            _ => (None, None),
        }
    }

    /// Returns the number of the line that was read last, counted from 1.
    pub(crate) fn line(&self) -> u64 {
        match &self.0 {
            Rest::Lines(lines) | Rest::JsonLines(lines, _) => lines.number,
            Rest::Table(table) => table.line,
        }
    }
}

// ───────── lines

/// Without a limit, a file without line ends would be read into memory as a whole.
const LINE_BYTES_MAX: u64 = 64 << 20;

struct Lines {
    reader: Box<dyn BufRead>,
    line: Vec<u8>,
    number: u64,
}

impl Lines {
    fn next(&mut self) -> Result<Option<&str>, Refused> {
        if !self.advance()? {
            return Ok(None);
        }
        self.cut_end();
        let line = str::from_utf8(&self.line);
        line.map(Some).map_err(|error| refused(self.number, not_utf_8(error.valid_up_to())))
    }

    /// Reads the next line, including its line end. Returns `false` if there is none.
    fn advance(&mut self) -> Result<bool, Refused> {
        self.line.clear();
        let read = self.reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line)? as u64;
        self.number += u64::from(read > 0);
        if read == LINE_BYTES_MAX {
            return Err(refused(self.number, "it is longer than 64 MiB; is this a text file?"));
        }
        Ok(read > 0)
    }

    fn cut_end(&mut self) {
        if self.line.last() == Some(&b'\n') {
            self.line.pop();
            if self.line.last() == Some(&b'\r') {
                self.line.pop();
            }
        }
    }

    /// Returns the line that was read last.
    fn text(&self) -> &str {
        str::from_utf8(&self.line).unwrap_or_default()
    }

    /// Reads the next line of a table with `width` columns. Its end is cut off only if the line is a row that can be
    /// used as it stands.
    fn next_plain(&mut self, width: usize) -> Result<Found, Refused> {
        if !self.advance()? {
            return Ok(Found::End);
        }
        let line = self.line.strip_suffix(b"\n").unwrap_or(&self.line);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if line.is_empty() {
            return Ok(Found::Empty);
        }
        if !is_plain(line) {
            let Ok(text) = str::from_utf8(line) else { return Ok(Found::Other) };
            if text.contains(['"', '\r']) || !text.split(',').all(is_trimmed) {
                return Ok(Found::Other);
            }
        }
        let commas = commas(line);
        let is_empty = commas == line.len();
        if commas + 1 != width {
            return Ok(Found::Other);
        }
        self.cut_end();
        Ok(if is_empty { Found::Empty } else { Found::Row })
    }

    fn next_object(&mut self, columns: &Columns) -> Result<Option<Row<'_>>, Refused> {
        let line = loop {
            match self.next()? {
                None => return Ok(None),
                Some(line) if line.trim().is_empty() => {}
                Some(_) => break self.number,
            }
        };
        let value = str::from_utf8(&self.line).unwrap_or_default().trim();
        if value.starts_with('[') {
            let why =
                "it begins a JSON array, but each line must be an object; jq -c '.[]' FILE converts the file";
            return Err(refused(line, why));
        }
        let object: serde_json::Map<String, serde_json::Value> = serde_json::from_str(value)
            .map_err(|error| refused(line, format!("not a JSON object: {error}")))?;
        let field = |name: &Option<String>| match name {
            None => Ok(None),
            Some(name) => match object.get(name) {
                None => Err(refused(line, format!("it has no field {name:?}"))),
                Some(serde_json::Value::Null) => Ok(None),
                Some(serde_json::Value::String(text)) => Ok(Some(text.clone())),
                Some(other) => Ok(Some(other.to_string())),
            },
        };
        let key = field(&columns.key)?.filter(|key| !key.is_empty()).map(Cow::Owned);
        let time_ms = match (&columns.time, field(&columns.time)?) {
            (Some(name), time) => {
                Some(time_of(name, &time.unwrap_or_default()).map_err(|why| refused(line, why))?)
            }
            (None, _) => None,
        };
        Ok(Some(Row { value, key, time_ms }))
    }
}

/// Returns true if a line consists of visible ASCII characters without quotes. Many lines do, and then there are no
/// spaces around their fields.
fn is_plain(line: &[u8]) -> bool {
    // Such loops without branches compare many bytes at once.
    line.iter().fold(true, |plain, byte| plain & byte.is_ascii_graphic() & (*byte != b'"'))
}

fn commas(line: &[u8]) -> usize {
    // The sum of a chunk fits into a byte, so that many bytes are counted at once.
    let count = |chunk: &[u8]| chunk.iter().fold(0_u8, |sum, byte| sum + u8::from(*byte == b','));
    line.chunks(128).map(|chunk| usize::from(count(chunk))).sum()
}

fn is_trimmed(field: &str) -> bool {
    field.trim().len() == field.len()
}

fn not_utf_8(at: usize) -> String {
    format!(
        "not UTF-8 at byte {}; save the file as UTF-8, or convert it with iconv -f WINDOWS-1252 -t UTF-8 FILE",
        at + 1
    )
}

// ───────── CSV

/// The position and the content of the header of a CSV file.
#[derive(Clone, Debug, PartialEq)]
struct Header {
    separator: u8,
    /// The number of rows up to the header, including it.
    rows: usize,
    /// The number of columns that have a name.
    width: usize,
    key: Option<usize>,
    time: Option<usize>,
    time_name: String,
}

/// Returns the name of a column in lower case, with `_` between words.
fn plain(name: &str) -> String {
    name.trim().to_lowercase().replace([' ', '-'], "_")
}

fn is_empty(row: &csv::StringRecord) -> bool {
    row.iter().all(|field| field.trim().is_empty())
}

/// The fields are not trimmed, so the last one of a Windows file ends with `\r`.
fn table<R: Read>(text: R, separator: u8) -> csv::Reader<R> {
    let mut reader = csv::ReaderBuilder::new();
    // With `Terminator::CRLF` the reader would count the lines of a Windows file wrong.
    reader.terminator(csv::Terminator::Any(b'\n')).has_headers(false).flexible(true).delimiter(separator);
    reader.buffer_capacity(1 << 16).from_reader(text)
}

/// Returns the first rows, up to the first one that cannot be read.
fn first_rows(head: &[u8], separator: u8) -> Vec<csv::StringRecord> {
    let rows = table(head, separator).into_records().take(HEADER_WITHIN).map_while(Result::ok);
    rows.map(|mut row| {
        row.trim();
        row
    })
    .collect()
}

impl Header {
    /// Reads the beginning of a file into `head` until that contains the header, and returns the header.
    /// Returns `None` if the file is not a table.
    fn read(
        text: &mut dyn Read,
        head: &mut Vec<u8>,
        kind: Kind,
        columns: &Columns,
    ) -> Result<Option<Header>, Refused> {
        if matches!(kind, Kind::Lines | Kind::JsonLines) {
            return Ok(None);
        }
        let mut piece = vec![0; HEAD_BYTES];
        loop {
            let read = text.read(&mut piece)?;
            head.extend_from_slice(piece.get(..read).unwrap_or_default());
            let is_all = read == 0 || head.len() >= HEAD_BYTES;
            let last_end = head.iter().rposition(|byte| matches!(byte, b'\n' | b'\r'));
            let whole = if is_all { head.len() } else { last_end.map_or(0, |end| end + 1) };
            match Header::find_wanted(head.get(..whole).unwrap_or_default(), columns) {
                Ok(Some(header)) => return Ok(Some(header)),
                _ if !is_all => {}
                _ => return Header::find(head, columns).map(Some),
            }
        }
    }

    /// Returns the header if it has the wanted columns, and `None` if it has none of them. If only some are
    /// missing, this is an error.
    fn find_wanted(head: &[u8], columns: &Columns) -> Result<Option<Header>, Refused> {
        let wanted: Vec<&String> = columns.key.iter().chain(&columns.time).collect();
        let mut nearest: Option<(usize, String)> = None;
        for separator in SEPARATORS {
            for (above, row) in first_rows(head, separator).iter().enumerate() {
                let names: Vec<String> = row.iter().map(plain).collect();
                let position = |name: &Option<String>| {
                    name.as_ref().and_then(|name| names.iter().position(|other| *other == plain(name)))
                };
                let (key, time) = (position(&columns.key), position(&columns.time));
                let found = usize::from(key.is_some()) + usize::from(time.is_some());
                if found == wanted.len() && found > 0 {
                    let width = names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
                    let time_name = columns.time.clone().unwrap_or_default();
                    return Ok(Some(Header { separator, rows: above + 1, width, key, time, time_name }));
                }
                if found > nearest.as_ref().map_or(0, |(found, _)| *found) {
                    nearest = Some((found, row.iter().collect::<Vec<_>>().join(", ")));
                }
            }
        }
        match nearest {
            None => Ok(None),
            Some((_, names)) => Err(refused(0, missing(&wanted, &names))),
        }
    }

    /// Returns the header of a file that must have one.
    fn find(head: &[u8], columns: &Columns) -> Result<Header, Refused> {
        if let Some(header) = Header::find_wanted(head, columns)? {
            return Ok(header);
        }
        // Uses the separator with which a row has the most columns. The first row with all columns is the
        // header, and what comes before it is a title.
        let widths = SEPARATORS.map(|separator| {
            let rows = first_rows(head, separator);
            let width = |row: &csv::StringRecord| row.iter().filter(|field| !field.is_empty()).count();
            let widest = rows.iter().map(width).max().unwrap_or(0);
            let above = rows.iter().position(|row| width(row) == widest).unwrap_or(0);
            (widest, std::cmp::Reverse(above), separator, rows.get(above).cloned().unwrap_or_default())
        });
        // If several separators give the same result, the first one is used.
        let best = widths.into_iter().rev().max_by_key(|(widest, above, ..)| (*widest, *above));
        let Some((width @ 1.., std::cmp::Reverse(above), separator, row)) = best else {
            return Err(refused(0, "it is empty: a CSV file begins with the names of its columns"));
        };
        let wanted: Vec<&String> = columns.key.iter().chain(&columns.time).collect();
        if !wanted.is_empty() {
            return Err(refused(0, missing(&wanted, &row.iter().collect::<Vec<_>>().join(", "))));
        }
        let width =
            (0..row.len()).rfind(|column| row.get(*column) != Some("")).map_or(width, |last| last + 1);
        Ok(Header { separator, rows: above + 1, width, key: None, time: None, time_name: String::new() })
    }
}

fn missing(wanted: &[&String], names: &str) -> String {
    let wanted: Vec<String> = wanted.iter().map(|name| format!("{name:?}")).collect();
    format!("the first rows have no header with {}; the columns are: {names}", wanted.join(" and "))
}

/// The rows below a header.
///
/// A row without quotes and spaces around its fields is its own standard form, so it is used as it stands. From the
/// first other row on, the CSV reader takes over, because a quoted field may contain line ends.
struct Table {
    rows: Below,
    header: Header,
    line: u64,
    value: Vec<u8>,
    times: TimeColumn,
}

enum Below {
    Plain(Lines),
    Csv {
        reader: csv::Reader<Box<dyn Read>>,
        row: csv::StringRecord,
        /// The number of lines before the first one of the reader.
        above: u64,
    },
}

/// The content of a line of a table.
enum Found {
    End,
    Empty,
    Row,
    /// The line must be read by the CSV reader.
    Other,
}

impl Table {
    /// `head` is the beginning of the file, with the whole header, and `text` the rest.
    fn new(head: Vec<u8>, text: Box<dyn BufRead>, mut header: Header) -> Result<Table, Refused> {
        let mut above = table(head.as_slice(), header.separator);
        let mut row = csv::StringRecord::new();
        for _ in 0..header.rows {
            above.read_record(&mut row).map_err(|error| refused(0, error.to_string()))?;
        }
        let (position, above) = (above.position().byte(), above.position().line() - 1);
        let mut head = Cursor::new(head);
        head.set_position(position);
        let reader: Box<dyn BufRead> = Box::new(head.chain(text));
        let lines = Lines { reader, line: Vec::new(), number: above };
        let rows = match header.separator {
            b',' => Below::Plain(lines),
            separator => Below::csv(lines, separator),
        };
        let times = TimeColumn { name: std::mem::take(&mut header.time_name), last: Default::default() };
        Ok(Table { rows, header, line: 0, value: Vec::new(), times })
    }

    fn next(&mut self) -> Result<Option<Row<'_>>, Refused> {
        while let Below::Plain(lines) = &mut self.rows {
            let found = lines.next_plain(self.header.width)?;
            self.line = lines.number;
            match found {
                Found::End => return Ok(None),
                Found::Empty => {}
                Found::Row => return self.plain_row().map(Some),
                Found::Other => {
                    let nothing = Lines { reader: Box::new(io::empty()), line: Vec::new(), number: 0 };
                    let mut lines = std::mem::replace(lines, nothing);
                    let line = Cursor::new(std::mem::take(&mut lines.line));
                    lines.reader = Box::new(line.chain(lines.reader));
                    lines.number -= 1;
                    self.rows = Below::csv(lines, self.header.separator);
                }
            }
        }
        self.next_csv()
    }

    /// Returns the line that was read last, whose fields can be used as they are.
    fn plain_row(&mut self) -> Result<Row<'_>, Refused> {
        let Below::Plain(lines) = &self.rows else { return Err(refused(self.line, "it is not plain")) };
        let Header { width, key, time, .. } = self.header;
        let value = lines.text();
        let field = |column: Option<usize>| plain_field(value, width, column?);
        let key = field(key).filter(|key| !key.is_empty()).map(Cow::Borrowed);
        let time_ms = self.times.read(field(time)).map_err(|why| refused(self.line, why))?;
        Ok(Row { value, key, time_ms })
    }

    fn next_csv(&mut self) -> Result<Option<Row<'_>>, Refused> {
        let Below::Csv { reader, row, above } = &mut self.rows else { return Ok(None) };
        loop {
            let mut bytes = std::mem::take(row).into_byte_record();
            let more = reader.read_byte_record(&mut bytes).map_err(|error| match error.into_kind() {
                csv::ErrorKind::Io(error) => Refused::Io(error),
                other => refused(0, format!("{other:?}")),
            })?;
            if !more {
                return Ok(None);
            }
            // The position of the row itself is that of the empty lines before it, which the reader skips.
            let inside = bytes.as_slice().iter().filter(|byte| **byte == b'\n').count() as u64;
            self.line = (*above + reader.position().line() - 1).saturating_sub(inside);
            *row = csv::StringRecord::from_byte_record(bytes).map_err(|error| {
                let error = error.utf8_error();
                let why = format!("field {} is {}", error.field() + 1, not_utf_8(error.valid_up_to()));
                refused(self.line, why)
            })?;
            if !is_empty(row) {
                break;
            }
        }
        let Below::Csv { row, .. } = &self.rows else { return Ok(None) };
        let Header { width, key, time, .. } = self.header;
        // Exports put an empty column at the end of each row.
        if row.len() < width || row.iter().skip(width).any(|field| !field.trim().is_empty()) {
            let why = format!("it has {} fields, but the header has {width}", row.len());
            return Err(refused(
                self.line,
                format!("{why}; text that contains the separator must be in quotes"),
            ));
        }
        let field = |column: Option<usize>| row.get(column?).map(str::trim);
        let time_ms = self.times.read(field(time)).map_err(|why| refused(self.line, why))?;
        self.value.clear();
        write_row(&mut self.value, row.iter().take(width).map(str::trim));
        let value = str::from_utf8(&self.value).unwrap_or_default();
        let key = field(key).filter(|key| !key.is_empty()).map(Cow::Borrowed);
        Ok(Some(Row { value, key, time_ms }))
    }
}

/// Returns a field of a line without quotes. The search begins at the nearer end of the line.
fn plain_field(line: &str, width: usize, column: usize) -> Option<&str> {
    let behind = width.checked_sub(column + 1)?;
    if column < behind {
        return line.split(',').nth(column);
    }
    let (mut left, mut end) = (behind, line.len());
    for (at, byte) in line.bytes().enumerate().rev() {
        if byte == b',' {
            if left == 0 {
                return line.get(at + 1..end);
            }
            (left, end) = (left - 1, at);
        }
    }
    line.get(..end)
}

impl Below {
    fn csv(lines: Lines, separator: u8) -> Below {
        // With a line end behind the last row, each row ends with one, which the number of a line relies on.
        let text: Box<dyn Read> = Box::new(lines.reader.chain(&b"\n"[..]));
        Below::Csv { reader: table(text, separator), row: csv::StringRecord::new(), above: lines.number }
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

// ───────── times

/// The column with the times of a table.
struct TimeColumn {
    name: String,
    /// Some of the last texts with their times. In most files many rows have the same one.
    last: [(String, i64); 16],
}

impl TimeColumn {
    fn read(&mut self, field: Option<&str>) -> Result<Option<i64>, String> {
        let Some(text) = field else { return Ok(None) };
        let place = text.bytes().fold(0_u8, u8::wrapping_add) % 16;
        let Some((last, time_ms)) = self.last.get_mut(usize::from(place)) else { return Ok(None) };
        if last.as_str() != text || text.is_empty() {
            *time_ms = time_of(&self.name, text)?;
            text.clone_into(last);
        }
        Ok(Some(*time_ms))
    }
}

/// Returns the time in a column in milliseconds since 1970. A time without an offset is in the user's time
/// zone.
fn time_of(column: &str, text: &str) -> Result<i64, String> {
    parse_time(text).ok_or_else(|| {
        format!(
            "{column} {text:?} is not a time; write 2013-02-04T10:00:00Z, \"2013-02-04 10:00\", or seconds \
             since 1970"
        )
    })
}

/// Parses a time in any common form, and returns it in milliseconds since 1970. A number counts as seconds if
/// the result is before the year 5138, and otherwise as milliseconds.
fn parse_time(text: &str) -> Option<i64> {
    const SECONDS_BELOW: i64 = 100_000_000_000;
    let text = text.trim();
    if let Ok(time) = text.parse::<Timestamp>() {
        return Some(time.as_millisecond());
    }
    if let Ok(time) = text.parse::<DateTime>() {
        return Some(TimeZone::system().to_timestamp(time).ok()?.as_millisecond());
    }
    let number: i64 = text.parse().ok()?;
    Some(if number.abs() < SECONDS_BELOW { number * 1_000 } else { number })
}

// ───────── encodings

/// Returns the text of a file as UTF-8 without a byte-order mark. If there was no mark, the text is checked
/// when its rows are read.
fn utf_8(input: impl Read + 'static) -> Result<Box<dyn BufRead>, Refused> {
    let mut input = BufReader::with_capacity(1 << 16, input);
    let (little, big) = (u16::from_le_bytes as fn([u8; 2]) -> u16, u16::from_be_bytes as fn([u8; 2]) -> u16);
    let (mark, unit) = match *input.fill_buf()? {
        [0xef, 0xbb, 0xbf, ..] => (3, None),
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err(refused(0, "it is UTF-32: save it as UTF-8"));
        }
        [0xff, 0xfe, ..] => (2, Some(little)),
        [0xfe, 0xff, ..] => (2, Some(big)),
        // There is no mark, but UTF-16 text usually begins with two ASCII characters.
        [a, 0, b, 0, ..] if a != 0 && b != 0 => (0, Some(little)),
        [0, a, 0, b, ..] if a != 0 && b != 0 => (0, Some(big)),
        _ => (0, None),
    };
    input.consume(mark);
    Ok(match unit {
        None => Box::new(input),
        Some(unit) => Box::new(BufReader::new(Utf16 { input, unit, text: Cursor::default() })),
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
        into.iter_mut().take(read).filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
        Ok(read)
    }
}

/// Converts UTF-16 into UTF-8.
struct Utf16<R> {
    input: R,
    unit: fn([u8; 2]) -> u16,
    text: Cursor<Vec<u8>>,
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.text.read(into)?;
        if read > 0 || into.is_empty() {
            return Ok(read);
        }
        let mut bytes = Vec::new();
        self.input.by_ref().take(8_192).read_to_end(&mut bytes)?;
        let units = |bytes: &[u8]| {
            bytes.chunks_exact(2).map(|pair| (self.unit)([pair[0], pair[1]])).collect::<Vec<_>>()
        };
        let mut found = units(&bytes);
        if found.last().is_some_and(|last| (0xd800..0xdc00).contains(last)) {
            // Reads the second half of the surrogate pair.
            let mut more = Vec::new();
            self.input.by_ref().take(2).read_to_end(&mut more)?;
            found.extend(units(&more));
        }
        let text = String::from_utf16(&found).ok().filter(|_| bytes.len().is_multiple_of(2));
        let Some(text) = text else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the text is not valid UTF-16: save it as UTF-8",
            ));
        };
        self.text = Cursor::new(text.into_bytes());
        self.text.read(into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: String) -> Result<Vec<(u64, String)>, Refused> {
        let columns = Columns { key: Some("b".to_owned()), time: None };
        let mut rows = Rows::new(Cursor::new(text.into_bytes()), Kind::Csv, &columns)?;
        let mut values = Vec::new();
        while let Some(Row { value, key, .. }) = rows.next()? {
            let found = format!("{value} {key:?}");
            values.push((rows.line(), found));
        }
        Ok(values)
    }

    /// The first quoted field changes the way in which the rest of the file is read.
    #[test]
    fn rows_are_the_same_before_and_behind_a_quoted_field() {
        let rows =
            ["1,2,3", "ä,ö,ü", ",,", "4,,6", " 7 , 8,9", "\u{a0}x,y,z", "a,b,c,", "-1.5,;,|", "q,'r',s"];
        for end in ["\n", "\r\n"] {
            for row in rows {
                let below = [row, "", "  ", row, "", "last,one,"];
                let plain = values([&["title", "a,b,c"], &below[..]].concat().join(end)).unwrap();
                let behind =
                    values([&["title", "a,b,c", "\"0\",0,0"], &below[..]].concat().join(end)).unwrap();
                let moved: Vec<_> = plain.into_iter().map(|(line, value)| (line + 1, value)).collect();
                assert_eq!(behind.get(1..), Some(&*moved), "{row:?}{end:?}");
            }
        }
        for row in ["1,2", "1,2,3,4"] {
            let plain = values(format!("a,b,c\n{row}\n")).unwrap_err().to_string();
            let behind = values(format!("a,b,c\n\"0\",0,0\n{row}\n")).unwrap_err().to_string();
            assert_eq!(plain.replace("line 2", "line 3"), behind);
        }
    }

    #[test]
    fn an_error_names_the_line_below_empty_lines_and_fields_of_several_lines() {
        for end in ["\n", "\r\n", "\r"] {
            for last in ["", end] {
                let text = ["a,b,c", "\"1\",2,3", "", "", "\"4", "", "4\",5,6", "", "7,8"].join(end) + last;
                assert_eq!(
                    values(text.clone()).unwrap_err().to_string().split(':').next(),
                    Some("line 9"),
                    "{text:?}"
                );
            }
        }
        let mut rows = values("a,b\n\"1\",2\n\n\"x\ny\",3\n4,5".to_owned()).unwrap().into_iter();
        assert!(rows.by_ref().map(|(line, _)| line).eq([2, 4, 6]));
    }
}
