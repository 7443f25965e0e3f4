//! Reads lines with one JSON object each. Only the wanted fields are decoded, so a line needs little more memory than
//! its text, and numbers keep all their digits.

use std::fmt;

use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::lines::Lines;
use super::times::TimeColumn;
use super::{Notes, Reading, Refused, Row, refused};

pub(super) struct Objects {
    /// The names of the fields with the key and the time.
    names: [Option<String>; 2],
    key: Option<String>,
    times: TimeColumn,
}

impl Objects {
    pub(super) fn new(reading: &Reading) -> Objects {
        Objects {
            names: [reading.key.clone(), reading.time.clone()],
            key: None,
            times: TimeColumn::new(reading),
        }
    }

    pub(super) fn next<'a>(
        &'a mut self,
        lines: &'a mut Lines,
        notes: &mut Notes,
    ) -> Result<Option<(u64, Row<'a>)>, Refused> {
        if !lines.advance_to_text(&mut notes.empty_rows)? {
            return Ok(None);
        }
        let row = self.row(lines.text()?.trim()).map_err(|why| refused(lines.number(), why))?;
        Ok(Some((lines.number(), row)))
    }

    /// Makes a row of a JSON object. Its value is the whole line, and its key and time come from the named fields.
    fn row<'a>(&'a mut self, value: &'a str) -> Result<Row<'a>, String> {
        let [key_name, time_name] = self.names.each_ref().map(Option::as_deref);
        let [key, time] = fields(value, [key_name, time_name].map(Option::unwrap_or_default))?;
        let field = |name: &str, found: Option<&'a str>| {
            found.or_else(|| nested(value, name)).ok_or_else(|| format!("it has no field {name:?}"))
        };
        self.key = key_name.map(|name| text_of(field(name, key)?)).transpose()?;
        let time = time_name.map(|name| time_text(field(name, time)?)).transpose()?;
        let time_ms = self.times.read(time.as_deref())?;
        Ok(Row::of_text(value, self.key.as_deref(), time_ms))
    }
}

/// Returns the JSON text of the field that a path such as `meta.at` names. A name in it can contain dots too.
fn nested<'t>(object: &'t str, path: &str) -> Option<&'t str> {
    let field = |object, name| fields(object, [name]).ok()?[0];
    path.match_indices('.').find_map(|(dot, _)| {
        let (inner, rest) = (field(object, &path[..dot])?, &path[dot + 1..]);
        field(inner, rest).or_else(|| nested(inner, rest))
    })
}

/// Like [`text_of`], but unwraps the dates of MongoDB's extended JSON, whose numbers are always milliseconds.
fn time_text(json: &str) -> Result<String, String> {
    let Some(Ok([Some(date)])) = json.starts_with('{').then(|| fields(json, ["$date"])) else {
        return text_of(json);
    };
    let text = text_of(nested(json, "$date.$numberLong").unwrap_or(date))?;
    let time = text.parse().ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    Ok(time.map_or(text, |time| time.to_string()))
}

/// Converts a JSON value to the text of a key or a time: the content of a string, an empty text for `null`, and compact
/// JSON for other values.
fn text_of(json: &str) -> Result<String, String> {
    /// A floating-point number keeps this many decimal digits.
    const EXACT_DIGITS: usize = 15;
    const DECODED_BYTES_MAX: usize = 1 << 16;
    if json.starts_with('"') {
        return serde_json::from_str(json).map_err(|error| format!("not a JSON string: {error}"));
    }
    // No number in the text is longer than the run of digits and points that contains it.
    let mut numbers = json.split(|c: char| !c.is_ascii_digit() && c != '.');
    let can_decode_exactly =
        json.len() < DECODED_BYTES_MAX && numbers.all(|number| number.len() <= EXACT_DIGITS);
    if !can_decode_exactly {
        return Ok(compact(json));
    }
    // Normalize by decoding, so that equal values such as 1.10 and 1.1 get the same text. This is safe because no
    // number is long enough to lose digits.
    Ok(match serde_json::from_str(json) {
        Ok(Value::Null) => String::new(),
        Ok(value) => value.to_string(),
        Err(_) => compact(json),
    })
}

/// Returns valid JSON without the white space between its tokens.
pub(crate) fn compact(json: &str) -> String {
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut compacted = String::new();
    for c in json.chars() {
        if c == '"' && !is_escaped {
            is_in_string = !is_in_string;
        }
        is_escaped = c == '\\' && !is_escaped;
        if is_in_string || !c.is_ascii_whitespace() {
            compacted.push(c);
        }
    }
    compacted
}

/// Checks that `text` is a JSON object, and returns the JSON text of the fields with these names.
pub(super) fn fields<'t, const N: usize>(
    text: &'t str,
    names: [&str; N],
) -> Result<[Option<&'t str>; N], String> {
    if text.starts_with('[') {
        return Err(
            "it begins a JSON array, but each line must be an object; jq -c '.[]' FILE converts the file"
                .into(),
        );
    }
    if !text.starts_with('{') {
        return Err("not a JSON object: it does not begin with {".to_owned());
    }
    let mut parser = serde_json::Deserializer::from_str(text);
    let found = parser.deserialize_map(Wanted(names)).and_then(|found| parser.end().map(|()| found));
    found.map_err(|error| {
        if error.is_eof() {
            "not a JSON object: it does not end in this line; jq -c . FILE puts each object on one line"
                .to_owned()
        } else {
            format!("not a JSON object: {}", error.to_string().replace("at line 1 column", "at column"))
        }
    })
}

/// A visitor that extracts the raw JSON of the fields with these names, and skips the others.
struct Wanted<'n, const N: usize>([&'n str; N]);

impl<'t, const N: usize> Visitor<'t> for Wanted<'_, N> {
    type Value = [Option<&'t str>; N];

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'t>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut found = [None; N];
        while let Some((name, value)) = object.next_entry::<String, &RawValue>()? {
            for (field, _) in found.iter_mut().zip(self.0).filter(|(_, wanted)| *wanted == name) {
                *field = Some(value.get());
            }
        }
        Ok(found)
    }
}
