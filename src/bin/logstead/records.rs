//! Prints the records of the command `read` as text, JSON, CSV or raw bytes.

use std::fmt::Write as _;
use std::io::{self, BufWriter, StdoutLock, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use logstead::reading::BatchRef;
use logstead::{IsolationLevel, Partition, RecordRef};

use crate::decode::{Decoded, Decoder};
use crate::failure::{Done, Failure};
use crate::output;
use crate::when::Times;

pub(crate) const CSV_COLUMNS: [&str; 6] = ["partition", "offset", "time", "key", "headers", "value"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    #[default]
    Text,
    Json,
    Csv,
    Raw,
}

/// A field that the text format can print before the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Field {
    Time,
    Partition,
    Offset,
    Key,
    Headers,
    All,
}

/// The transactional state of a record.
#[derive(Clone, Copy, PartialEq)]
enum State {
    Committed,
    Aborted,
    /// It is at or after the last stable offset: in an open transaction, or behind one.
    Waiting,
}

impl State {
    fn name(self) -> &'static str {
        match self {
            State::Committed => "committed",
            State::Aborted => "aborted",
            State::Waiting => "waiting",
        }
    }
}

pub(crate) struct Printer<'d> {
    decoder: &'d Decoder,
    /// Whether records that are not committed are printed too.
    shows_all: bool,
    format: Format,
    show: Vec<Field>,
    times: Times,
    out: BufWriter<StdoutLock<'static>>,
    line: String,
    /// The output of the format CSV, which leaves `out` unused.
    table: csv::Writer<BufWriter<StdoutLock<'static>>>,
    /// Which transactions of the current partition are committed.
    committed: Option<Committed>,
}

impl<'d> Printer<'d> {
    /// Checks that the options fit the format, and prints the header line for CSV.
    pub(crate) fn new(
        format: Format,
        show: &[Field],
        shows_all: bool,
        decoder: &'d Decoder,
    ) -> Result<Self, Failure> {
        if format == Format::Raw && decoder.is_asked_for() {
            return Err(Failure::Usage("--format raw prints bytes, and decodes nothing".to_owned()));
        }
        if !show.is_empty() && format != Format::Text {
            return Err(Failure::Usage(
                "--show is for --format text: json and csv always have all fields, and raw has none"
                    .to_owned(),
            ));
        }
        const ALL: [Field; 5] = [Field::Time, Field::Partition, Field::Offset, Field::Key, Field::Headers];
        let show = if show.contains(&Field::All) { ALL.to_vec() } else { show.to_vec() };
        let (out, mut table) = (output::out(), csv::Writer::from_writer(output::out()));
        if format == Format::Csv {
            write_row(&mut table, CSV_COLUMNS.into_iter().chain(shows_all.then_some("state")))?;
        }
        let (times, line) = (Times::local(), String::new());
        Ok(Printer { decoder, shows_all, format, show, times, out, line, table, committed: None })
    }

    pub(crate) fn flush(&mut self) -> Done {
        Ok(self.out.flush().and_then(|()| self.table.flush())?)
    }

    /// Prints a record in the chosen format. If uncommitted records are printed too, all formats but the raw one show
    /// its transactional state.
    pub(crate) fn print(
        &mut self,
        partition: &Partition,
        batch: &BatchRef<'_>,
        record: &RecordRef<'_>,
    ) -> Done {
        let shows_state = self.shows_all && self.format != Format::Raw;
        let state = if shows_state { Some(self.state(partition, batch, record.offset())?) } else { None };
        match self.format {
            Format::Text => self.text(record, state),
            Format::Json => self.json(batch, record, state.is_none_or(|state| state == State::Committed)),
            Format::Csv => self.csv(record, state),
            Format::Raw => {
                self.out.write_all(record.value().unwrap_or_default())?;
                Ok(self.out.write_all(b"\n")?)
            }
        }
    }

    /// Prints a record as one line: its state if that is given, the fields of `--show`, and the value, separated by
    /// tabs.
    fn text(&mut self, record: &RecordRef<'_>, state: Option<State>) -> Done {
        if let Some(state) = state {
            write!(self.out, "{}\t", state.name())?;
        }
        for field in &self.show {
            let field = match field {
                Field::Time | Field::All => self.times.show(record.timestamp_ms()),
                Field::Partition => record.partition().to_string(),
                Field::Offset => record.offset().to_string(),
                Field::Key => self.decoder.key_line(record),
                Field::Headers => headers(record),
            };
            write!(self.out, "{field}\t")?;
        }
        match record.value() {
            // The fast path: printable ASCII needs neither decoding nor escapes.
            Some(value) if self.decoder.keeps_values() && output::is_plain(value) => {
                self.out.write_all(value)?
            }
            _ => self.out.write_all(self.decoder.value_line(record).as_bytes())?,
        }
        Ok(self.out.write_all(b"\n")?)
    }

    /// Prints a record as one JSON line, in the same form as `examples/dump.rs`. The tests compare that with the output
    /// of Kafka's own classes.
    fn json(&mut self, batch: &BatchRef<'_>, record: &RecordRef<'_>, committed: bool) -> Done {
        let line = &mut self.line;
        line.clear();
        let offset = record.offset();
        let timestamp = record.timestamp_ms();
        let name = quoted(&format!("{}-{}", record.topic(), record.partition()));
        let _ = write!(
            line,
            r#"{{"type":"record","partition":{name},"offset":{offset},"timestamp":{timestamp},"key":"#
        );
        let decoder = self.decoder;
        let (decodes_key, decodes_value) = self.decoder.asked();
        push_field(line, "key", record.key(), |key| if decodes_key { Some(decoder.key(key)) } else { None });
        line.push_str(r#","value":"#);
        push_field(line, "value", record.value(), |value| {
            if decodes_value { Some(decoder.value(value)) } else { None }
        });
        line.push_str(r#","headers":["#);
        for (i, (name, value)) in record.headers().iter_bytes().enumerate() {
            let text = String::from_utf8_lossy(name);
            let _ = write!(line, "{}[{},", if i == 0 { "" } else { "," }, quoted(&text));
            push_base64_or_null(line, value);
            if text.as_bytes() != name {
                // The name is not valid UTF-8, so its bytes are added.
                line.push(',');
                push_base64_or_null(line, Some(name));
            }
            line.push(']');
        }
        let kind = batch.timestamp_type();
        let erased = if record.is_erased() { r#","erased":true"# } else { "" };
        let _ = writeln!(line, r#"],"timestamp_type":"{kind}","committed":{committed}{erased}}}"#);
        Ok(self.out.write_all(output::json_text(line).as_bytes())?)
    }

    /// Returns whether the record at `offset` is committed, aborted, or held back by an open transaction.
    fn state(&mut self, partition: &Partition, batch: &BatchRef<'_>, offset: i64) -> Result<State, Failure> {
        // Keep the lookup of committed records while the partition stays the same.
        let committed = match &mut self.committed {
            Some(committed) if committed.partition.number() == partition.number() => committed,
            other => other.insert(Committed::new(partition, offset)?),
        };
        if committed.is_committed(offset, batch.is_transactional())? {
            Ok(State::Committed)
        } else if offset < committed.last_stable_offset {
            Ok(State::Aborted)
        } else {
            Ok(State::Waiting)
        }
    }

    /// Prints a record as one CSV row. Its transactional state, if given, is the last column.
    fn csv(&mut self, record: &RecordRef<'_>, state: Option<State>) -> Done {
        let cell =
            |decoded: Option<Decoded<'_>>| decoded.map(|decoded| cell(&decoded.bytes())).unwrap_or_default();
        let fields = [
            record.partition().to_string(),
            record.offset().to_string(),
            self.times.show(record.timestamp_ms()),
            cell(record.key().map(|key| self.decoder.key(key))),
            for_spreadsheets(headers(record)),
            cell(record.value().map(|value| self.decoder.value(value))),
        ];
        write_row(&mut self.table, fields.iter().map(String::as_str).chain(state.map(State::name)))
    }
}

fn write_row<'f>(table: &mut csv::Writer<impl io::Write>, fields: impl Iterator<Item = &'f str>) -> Done {
    table.write_record(fields).map_err(|error| match error.into_kind() {
        // The conversion of the crate would hide that the reader has closed the pipe.
        csv::ErrorKind::Io(error) => Failure::Output(error),
        other => Failure::Data(format!("could not write CSV: {other:?}")),
    })
}

/// Converts bytes to the text of a CSV cell. Tabs and line ends are kept, and other control characters are escaped.
/// Text that a spreadsheet would run as a formula gets a `'` in front.
fn cell(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for part in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\t')) {
        let end =
            ["\r\n", "\n", "\t"].into_iter().find(|end| part.ends_with(end.as_bytes())).unwrap_or_default();
        text += &output::text(&part[..part.len() - end.len()]);
        text += end;
    }
    for_spreadsheets(text)
}

/// Puts a `'` in front of text that a spreadsheet would take for a formula and might run. A number is not changed.
///
/// A spreadsheet that splits at semicolons or tabs ignores the quotes of a cell that begins after a comma. So a cell
/// can begin after each of these characters, and after a line end.
fn for_spreadsheets(text: String) -> String {
    let is_number = text.ends_with(|c: char| c.is_ascii_digit()) && text.parse::<f64>().is_ok();
    let is_formula = |part: &str| part.trim_start_matches([' ', '"']).starts_with(['=', '+', '-', '@']);
    if is_number || (!is_formula(&text) && memchr::memchr3(b';', b'\t', b'\n', text.as_bytes()).is_none()) {
        return text;
    }
    let parts = text.split_inclusive([';', '\t', '\n']);
    parts.flat_map(|part| [if is_formula(part) { "'" } else { "" }, part]).collect()
}

fn headers(record: &RecordRef<'_>) -> String {
    let headers = record.headers();
    let headers = headers
        .iter_bytes()
        .map(|(name, value)| format!("{}={}", output::text(name), output::text(value.unwrap_or(b"null"))));
    headers.collect::<Vec<_>>().join(",")
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Appends a key or a value to a JSON line. If `decode` returns it decoded, a field `<name>_as` with its representation
/// follows. Otherwise it is written as base64.
fn push_field<'b>(
    line: &mut String,
    name: &str,
    bytes: Option<&'b [u8]>,
    decode: impl FnOnce(&'b [u8]) -> Option<Decoded<'b>>,
) {
    match bytes.and_then(decode) {
        None => push_base64_or_null(line, bytes),
        Some(decoded) => {
            let (json, kind) = decoded.json();
            let _ = write!(line, r#"{json},"{name}_as":"{kind}""#);
        }
    }
}

fn push_base64_or_null(line: &mut String, bytes: Option<&[u8]>) {
    match bytes {
        None => line.push_str("null"),
        Some(bytes) => {
            line.push('"');
            STANDARD.encode_string(bytes, line);
            line.push('"');
        }
    }
}

/// Determines which records of a partition are committed, by reading them again with `ReadCommitted`. It must be
/// queried in offset order.
struct Committed {
    partition: Partition,
    /// The last stable offset, as last seen.
    last_stable_offset: i64,
    /// The offsets of the committed records that were read last, up to `next_read_offset`.
    offsets: Vec<i64>,
    next_read_offset: i64,
}

const READ_BYTES: usize = 1 << 20;

impl Committed {
    fn new(partition: &Partition, from: i64) -> Result<Committed, Failure> {
        let partition = partition.clone().isolation_level(IsolationLevel::ReadCommitted);
        let last_stable_offset = partition.last_stable_offset()?;
        Ok(Committed { last_stable_offset, partition, offsets: Vec::new(), next_read_offset: from })
    }

    /// Returns whether the record at `offset` is committed. A transactional record is committed if a `ReadCommitted`
    /// read returns it.
    fn is_committed(&mut self, offset: i64, transactional: bool) -> Result<bool, Failure> {
        if offset >= self.last_stable_offset {
            self.last_stable_offset = self.partition.last_stable_offset()?;
        }
        // At or after the last stable offset nothing counts as committed.
        if offset >= self.last_stable_offset {
            return Ok(false);
        }
        if !transactional {
            return Ok(true);
        }
        // The offset is beyond what was read. Read on from there, and drop the earlier offsets.
        if offset >= self.next_read_offset {
            self.next_read_offset = offset;
            self.offsets.clear();
        }
        while offset >= self.next_read_offset {
            let records = self.partition.read(self.next_read_offset, READ_BYTES)?;
            let Some(next_read_offset) = records.next_offset() else { return Ok(false) };
            self.offsets.extend(records.iter().map(|record| record.offset()));
            self.next_read_offset = next_read_offset;
        }
        Ok(self.offsets.binary_search(&offset).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cell_is_taken_for_a_formula() {
        let cell = |text: &str| for_spreadsheets(text.to_owned());
        assert_eq!(cell("=HYPERLINK(\"x\")"), "'=HYPERLINK(\"x\")");
        assert_eq!((cell("@x"), cell("+1+1"), cell("-x")), ("'@x".into(), "'+1+1".into(), "'-x".into()));
        assert_eq!((cell("-1.5"), cell("a=b"), cell("")), ("-1.5".into(), "a=b".into(), String::new()));
    }
}
