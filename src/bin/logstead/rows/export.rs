//! Reads the records that `read --format json` has printed.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use logstead::inspect::encode_headers;
use serde::de::{Deserialize, Deserializer, Error as _, SeqAccess, Visitor};

use super::json::fields;
use super::lines::Lines;
use super::{Layout, Notes, Refused, Row, refused};
use crate::records::CSV_COLUMNS;

/// The most headers that a record can have.
const HEADERS_MAX: usize = 1_000;

pub(super) const NEEDS_FORMAT: &str = "it is an export of \"read --format json\"; add --format records, \
    without --key and --time, to store its records, or --format jsonl to store its lines as they are";
pub(super) const TABLE_IS_NO_COPY: &str = "this is the header of \"read --format csv\", which cannot restore \
    the records; export them with --format json, or add --format csv to store the rows as they are";

/// Returns whether the next line with text is an exported record. Consumes nothing, and waits for one line at most.
pub(super) fn comes_next(lines: &mut Lines) -> Result<bool, Refused> {
    const EMPTY_LINES_MAX: usize = 100;
    while lines.look_ahead()? {
        let line = lines.ahead().back().map(|line| line.trim_ascii()).unwrap_or_default();
        if !line.is_empty() {
            let names = ["type", "partition", "offset", "timestamp", "key", "value", "headers"];
            let found = str::from_utf8(line).ok().and_then(|line| fields(line, names).ok());
            return Ok(found.is_some_and(|found| found[0] == Some("\"record\"") && !found.contains(&None)));
        }
        if lines.may_wait() || lines.ahead().len() >= EMPTY_LINES_MAX {
            break;
        }
    }
    Ok(false)
}

/// Returns whether a table has the columns that `read --format csv` prints.
pub(super) fn is_table(layout: &Layout) -> bool {
    layout.names.iter().flatten().take(CSV_COLUMNS.len()).eq(CSV_COLUMNS)
}

/// The record that was read last.
#[derive(Default)]
pub(super) struct Export {
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Option<Vec<u8>>,
    time_ms: Option<i64>,
    partition: Option<i32>,
}

impl Export {
    /// Returns the next exported record and its line. Skips empty lines, and records that are uncommitted or erased.
    pub(super) fn next(
        &mut self,
        lines: &mut Lines,
        notes: &mut Notes,
    ) -> Result<Option<(u64, Row<'_>)>, Refused> {
        while lines.advance_to_text(&mut notes.empty_rows)? {
            if self.read(lines.text()?.trim(), notes).map_err(|why| refused(lines.number(), why))? {
                let row = Row {
                    key: self.key.as_deref(),
                    value: self.value.as_deref(),
                    headers: self.headers.as_deref(),
                    time_ms: self.time_ms,
                    partition: self.partition,
                };
                return Ok(Some((lines.number(), row)));
            }
        }
        Ok(None)
    }

    /// Parses one exported line into `self`. Returns `false`, and counts the record in `notes`, if it must be skipped
    /// because it is uncommitted or erased.
    fn read(&mut self, line: &str, notes: &mut Notes) -> Result<bool, String> {
        let names = [
            "key",
            "value",
            "headers",
            "timestamp",
            "partition",
            "committed",
            "erased",
            "key_as",
            "value_as",
        ];
        let [key, value, headers, time, partition, committed, erased, key_as, value_as] =
            fields(line, names)?;
        if key_as.is_some() || value_as.is_some() {
            return Err(
                "its key or value is decoded; export it without --readable, --key-as and --value-as, or \
                        add --format jsonl to store the lines as they are"
                    .to_owned(),
            );
        }
        // A missing field must not be taken for null, which would be a tombstone.
        let value = value
            .ok_or("it has no field \"value\"; --format records takes what \"read --format json\" prints")?;
        self.key = decode_base64("key", parse("key", key, "base64 or null")?)?;
        self.value = decode_base64("value", parse("value", Some(value), "base64 or null")?)?;
        self.headers = encoded(parse("headers", headers, "a list of up to 1,000 names and values")?)?;
        self.time_ms = parse("timestamp", time, "a number of milliseconds")?;
        const NO_TIMESTAMP: i64 = -1;
        if self.time_ms.is_some_and(|ms| ms < NO_TIMESTAMP) {
            return Err("its timestamp is before 1970, and no record can have such a time".to_owned());
        }
        self.partition = partition_of(partition)?;
        if parse("committed", committed, "true or false")? == Some(false) {
            notes.uncommitted += 1;
            return Ok(false);
        }
        let is_erased = parse("erased", erased, "true or false")? == Some(true);
        notes.erased += u64::from(is_erased);
        Ok(!is_erased)
    }
}

/// Decodes a field. It is `None` if it is missing or null.
fn parse<'t, T: Deserialize<'t>>(name: &str, json: Option<&'t str>, what: &str) -> Result<Option<T>, String> {
    serde_json::from_str(json.unwrap_or("null")).map_err(|_| format!("its field {name:?} is not {what}"))
}

fn decode_base64(name: &str, base64: Option<String>) -> Result<Option<Vec<u8>>, String> {
    base64.map(|text| STANDARD.decode(text)).transpose().map_err(|_| format!("its {name} is not base64"))
}

/// Reads the number from the name of a partition, such as `orders-3`, or the number itself.
fn partition_of(json: Option<&str>) -> Result<Option<i32>, String> {
    const WHAT: &str = "a partition like \"orders-3\"";
    let name = match parse::<String>("partition", json, WHAT) {
        Ok(None) => return Ok(None),
        Ok(Some(name)) => name,
        // It is not a string, so it has to be the number.
        Err(_) => {
            let number = parse::<u16>("partition", json, WHAT)?.unwrap_or_default();
            return Ok(Some(number.into()));
        }
    };
    match name.rsplit_once('-').and_then(|(_, number)| number.parse().ok()) {
        Some(number) => Ok(Some(number)),
        None => Err(format!("its field \"partition\" is not {WHAT}")),
    }
}

/// Converts the exported headers to the form of `encode_headers`. Each is a list of its name, its value in base64, and
/// the name in base64 if that is not UTF-8.
fn encoded(list: Option<AtMost<AtMost<Option<String>, 3>, HEADERS_MAX>>) -> Result<Option<Vec<u8>>, String> {
    let headers: Vec<_> =
        list.into_iter().flat_map(|AtMost(list)| list).map(decode_header).collect::<Result<_, String>>()?;
    Ok(if headers.is_empty() { None } else { Some(encode_headers(&headers)) })
}

/// Returns the name and the value of one exported header. A third part, the name in base64, replaces the first.
fn decode_header(AtMost(parts): AtMost<Option<String>, 3>) -> Result<(Vec<u8>, Option<Vec<u8>>), String> {
    let mut parts = parts.into_iter();
    let (Some(Some(name)), Some(value)) = (parts.next(), parts.next()) else {
        return Err("a header is not a name and a value".to_owned());
    };
    let name = decode_base64("header name", parts.next().flatten())?.unwrap_or(name.into_bytes());
    Ok((name, decode_base64("header value", value)?))
}

/// A list that is refused as soon as it has more than `N` items.
struct AtMost<T, const N: usize>(Vec<T>);

impl<'t, T: Deserialize<'t>, const N: usize> Deserialize<'t> for AtMost<T, N> {
    fn deserialize<D: Deserializer<'t>>(list: D) -> Result<Self, D::Error> {
        list.deserialize_seq(AtMost(Vec::new()))
    }
}

impl<'t, T: Deserialize<'t>, const N: usize> Visitor<'t> for AtMost<T, N> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {N} items")
    }

    fn visit_seq<A: SeqAccess<'t>>(mut self, mut list: A) -> Result<Self, A::Error> {
        while let Some(item) = list.next_element()? {
            if self.0.len() == N {
                return Err(A::Error::invalid_length(N + 1, &self));
            }
            self.0.push(item);
        }
        Ok(self)
    }
}
