//! Parses the input of `write` into rows: lines, CSV, JSON lines, and exported records.
//!
//! Each row is either returned, or the input is refused with the line and the cause. Lines that are no rows, such as a
//! title or an empty line, are counted in [`Notes`] for the command's summary.

mod dates;
mod doubts;
mod export;
mod fields;
mod header;
mod json;
mod layout;
mod lines;
mod notes;
mod table;
mod times;

use std::fmt;
use std::io::{self, Read};

pub(crate) use doubts::Doubts;
pub(crate) use header::Dialect;
pub(crate) use json::compact;
pub(crate) use layout::Layout;
pub(crate) use lines::ROW_BYTES_MAX;
pub(crate) use notes::Notes;
pub(crate) use times::time_format;

use lines::Lines;

/// The format of the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Each line is a record
    Lines,
    /// A table with commas or another separator
    Csv,
    /// Each line is a JSON object
    Jsonl,
    /// What "read --format json" prints
    Records,
}

impl Format {
    /// Returns the byte that ends a line besides the line feed. A plain line can contain carriage returns, as the log
    /// of a progress bar does, so it has no other.
    pub(crate) fn other_line_end(self) -> u8 {
        if self == Format::Lines { b'\n' } else { b'\r' }
    }
}

/// The user's options for parsing the input.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    pub(crate) format: Format,
    /// Whether the user has named the format. Otherwise an export is recognized by its first line.
    pub(crate) is_format_named: bool,
    /// The columns or fields with the key and the time of a row.
    pub(crate) key: Option<String>,
    pub(crate) time: Option<String>,
    pub(crate) time_format: Option<String>,
    pub(crate) skip_lines: Option<u64>,
    pub(crate) encoding: Option<&'static encoding_rs::Encoding>,
    pub(crate) dialect: Dialect,
}

impl Reading {
    /// Returns the options of a command that names only the format.
    #[cfg(test)]
    pub(crate) fn of(format: Format) -> Reading {
        let dialect = Dialect::default();
        Reading {
            format,
            is_format_named: true,
            key: None,
            time: None,
            time_format: None,
            skip_lines: None,
            encoding: None,
            dialect,
        }
    }

    pub(crate) fn has_columns(&self) -> bool {
        self.key.is_some() || self.time.is_some()
    }
}

/// How the input arrives.
#[derive(Clone, Copy, PartialEq)]
enum Arrival {
    Whole,
    /// It is still being written, so a detection waits for as few lines as possible.
    Stream,
    /// Only the first chunk has the first line, so the options alone must say how the others are parsed.
    Chunks,
}

/// One row, as the parts of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Row<'a> {
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) value: Option<&'a [u8]>,
    /// From [`encode_headers`](logstead::inspect::encode_headers), or `None` if it has none.
    pub(crate) headers: Option<&'a [u8]>,
    /// In milliseconds since 1970.
    pub(crate) time_ms: Option<i64>,
    pub(crate) partition: Option<i32>,
}

impl<'a> Row<'a> {
    /// Creates a row from text. An empty key becomes `None`.
    fn of_text(value: &'a str, key: Option<&'a str>, time_ms: Option<i64>) -> Row<'a> {
        let key = key.filter(|key| !key.is_empty()).map(str::as_bytes);
        Row { key, value: Some(value.as_bytes()), time_ms, ..Row::default() }
    }
}

/// The line number of a refusal that concerns the whole input.
const WHOLE_INPUT: u64 = 0;

/// The reason why the input cannot be read.
#[derive(Debug)]
pub(crate) enum Refused {
    /// The content is invalid. `line` counts from 1, or is [`WHOLE_INPUT`]. After this error of
    /// [`Rows::next`], the next row can be read.
    Text { line: u64, why: String },
    /// From this line on it is unknown where the rows begin, or which lines are rows.
    Rest { line: u64, why: String },
    /// This line has the columns of the header in another order, so the rows below it would be misread.
    OtherOrder { line: u64 },
    /// The input ends inside the quotes of a row that begins in this line.
    OpenQuote { line: u64 },
    /// The first line is that of a binary file, or of UTF-16 without a byte-order mark.
    NoText,
    /// The operating system returned an error.
    Io(io::Error),
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refused::Text { line: WHOLE_INPUT, why } => f.write_str(why),
            Refused::Text { line, why } | Refused::Rest { line, why } => write!(f, "line {line}: {why}"),
            Refused::OtherOrder { line } => write!(
                f,
                "line {line}: it has the columns of the header in another order; store each table from its own file"
            ),
            Refused::OpenQuote { line } => {
                write!(f, "line {line}: a quote is never closed; {}", fields::QUOTES_ARE_TEXT)
            }
            Refused::NoText => write!(f, "it is {}", lines::NO_TEXT),
            Refused::Io(error) => write!(f, "{error}"),
        }
    }
}

impl From<io::Error> for Refused {
    fn from(error: io::Error) -> Self {
        Refused::Io(error)
    }
}

pub(crate) fn refused(line: u64, why: impl Into<String>) -> Refused {
    Refused::Text { line, why: why.into() }
}

/// How much of the input was read.
pub(crate) struct Consumed {
    /// The number of the last line that was read.
    pub(crate) last_line: u64,
    /// The bytes up to its end.
    pub(crate) bytes: usize,
}

/// The rows of the input, one after the other.
pub(crate) struct Rows {
    lines: Lines,
    parser: Parser,
    notes: Notes,
    pub(crate) doubts: Doubts,
    /// Whether the first row is right below a header.
    has_header: bool,
}

enum Parser {
    Lines,
    Table(Box<table::Table>),
    Objects(Box<json::Objects>),
    Export(export::Export),
}

impl Rows {
    /// Reads a whole file, in any encoding that it may have.
    pub(crate) fn of_file(input: impl Read + 'static, reading: &Reading) -> Result<Rows, Refused> {
        Rows::begin(Lines::decoding(input, reading)?, reading, Arrival::Whole)
    }

    /// Reads the output of a program that is still writing. It blocks for no more lines than it needs.
    pub(crate) fn of_stream(input: impl Read + 'static, reading: &Reading) -> Result<Rows, Refused> {
        Rows::begin(Lines::decoding(input, reading)?, reading, Arrival::Stream)
    }

    /// Reads the first chunk of a UTF-8 file, including its title and header.
    pub(crate) fn of_first_part(part: Vec<u8>, reading: &Reading) -> Result<Rows, Refused> {
        Rows::begin(Lines::of_part(part, 0, reading.format), reading, Arrival::Chunks)
    }

    /// Reads a later chunk of a file, which is preceded by `above` lines. `layout` is that of the first chunk.
    pub(crate) fn of_later_part(
        part: Vec<u8>,
        above: u64,
        reading: &Reading,
        layout: Option<Layout>,
    ) -> Rows {
        Rows::with(Lines::of_part(part, above, reading.format), reading, Notes { layout, ..Notes::default() })
    }

    /// Creates the reader of the rows. Skips the lines of `--skip-lines` and, for CSV, detects and consumes the header.
    fn begin(mut lines: Lines, reading: &Reading, arrival: Arrival) -> Result<Rows, Refused> {
        let mut notes = Notes { is_export: reading.format == Format::Records, ..Notes::default() };
        while lines.number() < reading.skip_lines.unwrap_or(0) && lines.advance()? {
            // Remember the skipped line, which is usually a title, for the notes that the user gets on how the file was
            // read.
            notes.add_title(lines.number(), lines.raw());
        }
        if !reading.is_format_named && export::comes_next(&mut lines)? {
            if reading.has_columns() || arrival == Arrival::Chunks {
                return Err(refused(WHOLE_INPUT, export::NEEDS_FORMAT));
            }
            notes.is_export = true;
        } else if reading.format == Format::Csv {
            let layout = header::read(&mut lines, reading, arrival == Arrival::Stream, &mut notes)?;
            if !reading.is_format_named && !reading.has_columns() && export::is_table(&layout) {
                return Err(refused(layout.line, export::TABLE_IS_NO_COPY));
            }
            notes.layout = Some(layout);
        }
        let has_header = notes.layout.as_ref().is_some_and(|layout| layout.names.is_some());
        Ok(Rows { has_header, ..Rows::with(lines, reading, notes) })
    }

    /// Chooses the parser: that for tables if a layout was detected, and else the one of the format.
    fn with(lines: Lines, reading: &Reading, notes: Notes) -> Rows {
        let parser = match (&notes.layout, reading.format) {
            (Some(layout), _) => Parser::Table(Box::new(table::Table::new(layout.clone(), reading))),
            (None, format) if notes.is_export || format == Format::Records => {
                Parser::Export(Default::default())
            }
            (None, Format::Jsonl) => Parser::Objects(Box::new(json::Objects::new(reading))),
            (None, _) => Parser::Lines,
        };
        Rows { lines, parser, notes, doubts: Doubts::default(), has_header: false }
    }

    /// Returns the number of the line in which the next row begins, and that row. A CSV row (`Parser::Table`) is also
    /// checked for signs that it holds units or totals instead of data.
    pub(crate) fn next(&mut self) -> Result<Option<(u64, Row<'_>)>, Refused> {
        let Rows { lines, parser, notes, doubts, has_header } = self;
        match parser {
            Parser::Lines => plain_line(lines),
            Parser::Table(table) => table.next(lines, notes).inspect(|next| {
                if let Some((line, row)) = next {
                    doubts.see(*line, row.value.unwrap_or_default(), *has_header);
                }
            }),
            Parser::Objects(objects) => objects.next(lines, notes),
            Parser::Export(export) => export.next(lines, notes),
        }
    }

    pub(crate) fn consumed(&self) -> Consumed {
        Consumed { last_line: self.lines.number(), bytes: self.lines.bytes() }
    }

    /// Counts the row that was just refused as left out, and returns the words that tell the user so.
    pub(crate) fn leave_out(&mut self, why: &Refused) -> String {
        self.notes.invalid_rows += 1;
        let last = self.lines.number();
        match why {
            Refused::Text { line, .. } if *line < last => {
                format!("{why}; lines {line} to {last} are left out")
            }
            _ => format!("{why}; it is left out"),
        }
    }

    pub(crate) fn notes(&self) -> &Notes {
        &self.notes
    }
}

/// Returns the next line as a row without a key and a time.
fn plain_line(lines: &mut Lines) -> Result<Option<(u64, Row<'_>)>, Refused> {
    if !lines.advance()? {
        return Ok(None);
    }
    lines.drop_file_marks();
    // Only the last line has no end, so nothing follows one that had only a mark.
    if lines.raw().is_empty() {
        return Ok(None);
    }
    let text = lines.text()?;
    if lines.number() == 1 && !lines.raw().ends_with(b"\n") && text.contains('\r') {
        return Err(refused(
            WHOLE_INPUT,
            "it has carriage returns but no line feed; save it with line feeds",
        ));
    }
    Ok(Some((lines.number(), Row::of_text(text, None, None))))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    fn values(text: String) -> Result<Vec<(u64, String)>, Refused> {
        let reading = Reading { key: Some("b".to_owned()), ..Reading::of(Format::Csv) };
        let mut rows = Rows::of_file(Cursor::new(text.into_bytes()), &reading)?;
        let mut values = Vec::new();
        while let Some((line, Row { value, key, .. })) = rows.next()? {
            values.push((line, format!("{value:?} {key:?}")));
        }
        Ok(values)
    }

    /// A pipe that delivers a byte-order mark, and then single bytes.
    struct ByteByByte(Cursor<Vec<u8>>);

    impl Read for ByteByByte {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let bytes = if self.0.position() == 0 { 3 } else { 1 };
            self.0.by_ref().take(bytes).read(into)
        }
    }

    #[test]
    fn a_text_that_arrives_byte_by_byte_is_read_like_a_whole_one() {
        let marked = "\u{feff}a;b\r\ngröße;\"🙂\r\n\"\r\n1;2";
        let utf_16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        for bytes in [marked.into(), utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes)] {
            let input = ByteByByte(Cursor::new(bytes));
            let mut rows = Rows::of_stream(input, &Reading::of(Format::Csv)).unwrap();
            for (line, value) in [(2, "größe,\"🙂\r\n\""), (4, "1,2")] {
                assert_eq!(rows.next().unwrap(), Some((line, Row::of_text(value, None, None))));
            }
            assert_eq!(rows.next().unwrap(), None);
        }
    }

    /// Rows without quotes take a shorter way through the code.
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
