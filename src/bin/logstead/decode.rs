//! Decodes keys and values for display: as text, JSON, numbers, or the windowed keys of stream applications.
//!
//! A topic does not know the types of its records, so the user names them. The changelog of a table is the exception:
//! the stored description of its application says whether it is windowed, and whether its values are counts.

use std::borrow::Cow;
use std::cell::Cell;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::ValueEnum as _;
use logstead::{RecordRef, Store};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::failure::warn;
use crate::output;
use crate::owners::meaning_of_changelog;
use crate::rows::compact;
use crate::when::Times;

// This is no doc comment, because clap would print it as the description of the command.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct Decoding {
    /// In JSON, print keys as text and values as JSON or text, instead of base64
    #[arg(long)]
    readable: bool,
    /// The type of the keys, as for --value-as. window:TYPE and session:TYPE are for results of windows
    #[arg(long, value_name = "TYPE", value_parser = key_type)]
    key_as: Option<(Option<Window>, Type)>,
    /// The type of the values
    #[arg(long, value_name = "TYPE", value_enum)]
    value_as: Option<Type>,
}

impl Decoding {
    pub(crate) fn readable() -> Decoding {
        Decoding { readable: true, ..Decoding::default() }
    }
}

/// Numbers have the bytes of Kafka's serializers.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
enum Type {
    Text,
    Json,
    Hex,
    U8,
    U16,
    U32,
    U64,
    I8,
    I16,
    I32,
    I64,
    F32,
    F64,
}

/// The layout of a windowed key.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Window {
    /// In a topic with results: the key and the start.
    Result,
    /// In a topic with results: the key, the end and the start.
    SessionResult,
    /// In a changelog: the start of a window of this size, and the key.
    Fixed(i64),
    /// In a changelog: a zero, the key, the start of a window of this size, and eight zeros.
    Sliding(i64),
    /// In a changelog: a zero, the key, the end and the start.
    Session,
}

/// Parses the value of `--key-as`: a type, which may follow `window:` or `session:`. The word `window` or `session`
/// without a type means a windowed key whose inner key is text.
fn key_type(text: &str) -> Result<(Option<Window>, Type), String> {
    let (window, inner) = match text.split_once(':').unwrap_or((text, "text")) {
        ("window", inner) => (Some(Window::Result), inner),
        ("session", inner) => (Some(Window::SessionResult), inner),
        _ => (None, text),
    };
    let why = "write text, json, hex, a number type such as i64, window:TYPE or session:TYPE";
    let ignore_case = true;
    Ok((window, Type::from_str(inner, ignore_case).map_err(|_| why)?))
}

impl Window {
    /// Splits a windowed key into the inner key, the start of the window, and its end if that is stored or follows from
    /// the size.
    fn split(self, bytes: &[u8]) -> Option<(&[u8], i64, Option<i64>)> {
        fn split_last_time(bytes: &[u8]) -> Option<(&[u8], i64)> {
            bytes.split_last_chunk().map(|(rest, time)| (rest, i64::from_be_bytes(*time)))
        }
        match self {
            // In a topic with results: the key, then the start.
            Window::Result => split_last_time(bytes).map(|(key, start)| (key, start, None)),
            // In a topic with the results of sessions: the key, the end, then the start.
            Window::SessionResult => {
                let (rest, start) = split_last_time(bytes)?;
                split_last_time(rest).map(|(key, end)| (key, start, Some(end)))
            }
            // In a changelog: the start, then the key.
            Window::Fixed(size) => {
                let (start, key) = bytes.split_first_chunk()?;
                let start = i64::from_be_bytes(*start);
                Some((key, start, start.checked_add(size)))
            }
            // In a changelog: a zero byte, the key, the start, then eight zero bytes.
            Window::Sliding(size) => {
                let (key_and_start, _zeros) = split_last_time(bytes.strip_prefix(&[0])?)?;
                let (key, start) = split_last_time(key_and_start)?;
                Some((key, start, start.checked_add(size)))
            }
            // In a changelog: a zero byte, then the layout of the results of sessions.
            Window::Session => Window::SessionResult.split(bytes.strip_prefix(&[0])?),
        }
    }

    /// Parses the window from the description of a table, such as `KSTREAM-AGGREGATE count in windows of 600000 ms
    /// every 600000 ms`.
    fn of(meaning: &str) -> Option<Window> {
        let number_after = |phrase: &str| meaning.split_once(phrase)?.1.split(' ').next()?.parse().ok();
        if let Some(size) = number_after(" in windows of ") {
            return Some(Window::Fixed(size));
        }
        if let Some(size) = number_after(" in sliding windows of ") {
            return Some(Window::Sliding(size));
        }
        if meaning.contains(" in sessions ") { Some(Window::Session) } else { None }
    }
}

/// A key or a value.
pub(crate) enum Decoded<'b> {
    /// Text, if the bytes are UTF-8.
    Bytes(&'b [u8]),
    /// JSON without line ends.
    Json(String),
    Number(String),
    Hex(String),
    Windowed {
        key: Box<Decoded<'b>>,
        start: i64,
        end: Option<i64>,
        times: &'b Times,
    },
}

impl Type {
    /// Decodes `bytes` as this type. Returns `None` if they have the wrong length or are no valid JSON.
    fn decode(self, bytes: &[u8]) -> Option<Decoded<'_>> {
        macro_rules! number {
            ($number:ty) => {
                Decoded::Number(<$number>::from_be_bytes(bytes.try_into().ok()?).to_string())
            };
        }
        Some(match self {
            Type::Text => Decoded::Bytes(bytes),
            Type::Json => Decoded::Json(compact(serde_json::from_slice::<&RawValue>(bytes).ok()?.get())),
            Type::Hex => Decoded::Hex(hex::encode(bytes)),
            Type::U8 => number!(u8),
            Type::U16 => number!(u16),
            Type::U32 => number!(u32),
            Type::U64 => number!(u64),
            Type::I8 => number!(i8),
            Type::I16 => number!(i16),
            Type::I32 => number!(i32),
            Type::I64 => number!(i64),
            Type::F32 => number!(f32),
            Type::F64 => number!(f64),
        })
    }
}

impl Decoded<'_> {
    /// Returns the text, which can still have control characters and bytes that are not UTF-8.
    pub(crate) fn bytes(&self) -> Cow<'_, [u8]> {
        match self {
            Decoded::Bytes(bytes) => Cow::Borrowed(bytes),
            Decoded::Json(text) | Decoded::Number(text) | Decoded::Hex(text) => text.as_bytes().into(),
            Decoded::Windowed { key, start, end, times } => {
                let time = |ms: i64| if ms % 1_000 == 0 { times.show_seconds(ms) } else { times.show(ms) };
                let end = end.map(|end| format!(" to {}", time(end))).unwrap_or_default();
                [&key.bytes(), format!(" @ {}{end}", time(*start)).as_bytes()].concat().into()
            }
        }
    }

    /// Returns the value as JSON text, and the name of its representation for the field `..._as`.
    pub(crate) fn json(&self) -> (String, &'static str) {
        let quoted = |text: &str| Value::from(text).to_string();
        match self {
            Decoded::Bytes(bytes) => match str::from_utf8(bytes) {
                Ok(text) => (quoted(text), "text"),
                Err(_) => (quoted(&STANDARD.encode(bytes)), "base64"),
            },
            Decoded::Json(json) => (json.clone(), "json"),
            Decoded::Number(text) if text.ends_with(|c: char| c.is_ascii_digit()) => (text.clone(), "number"),
            // JSON has no infinite numbers, and no NaN.
            Decoded::Number(text) => (quoted(text), "text"),
            Decoded::Hex(text) => (quoted(text), "hex"),
            Decoded::Windowed { key, start, end, .. } => {
                let (key, kind) = key.json();
                let end = Value::from(*end);
                (format!(r#"{{"key":{key},"key_as":"{kind}","start_ms":{start},"end_ms":{end}}}"#), "window")
            }
        }
    }
}

/// Decodes the records of one topic.
pub(crate) struct Decoder {
    asked: Decoding,
    window: Option<Window>,
    value_type: Option<Type>,
    /// In a changelog, each value begins with the time of its row.
    is_changelog: bool,
    times: Times,
    has_warned: Cell<bool>,
}

impl Decoder {
    /// Creates a decoder from the user's options and, for a changelog, from the description of its table.
    pub(crate) fn new(store: &Store, topic: &str, asked: &Decoding) -> Decoder {
        // The description of the table, such as `KSTREAM-AGGREGATE count in windows of ...`. Its second word names the
        // operation.
        let meaning = meaning_of_changelog(store, topic);
        let has_counts = meaning.as_ref().is_some_and(|meaning| meaning.split(' ').nth(1) == Some("count"));
        let stored_value_type = if has_counts { Some(Type::U64) } else { None };
        let stored_window = meaning.as_deref().and_then(Window::of);
        let asked_window = asked.key_as.and_then(|(window, _)| window);
        Decoder {
            asked: asked.clone(),
            window: stored_window.or(asked_window),
            value_type: asked.value_as.or(stored_value_type),
            is_changelog: meaning.is_some(),
            times: Times::local(),
            has_warned: Cell::new(false),
        }
    }

    /// Returns whether the user has asked for decoded keys, and for decoded values.
    pub(crate) fn asked(&self) -> (bool, bool) {
        let Decoding { readable, key_as, value_as } = &self.asked;
        (*readable || key_as.is_some(), *readable || value_as.is_some())
    }

    pub(crate) fn is_asked_for(&self) -> bool {
        self.asked() != (false, false)
    }

    /// Returns whether values are printed without decoding.
    pub(crate) fn keeps_values(&self) -> bool {
        !self.is_changelog && !self.asked().1
    }

    /// Decodes a key as the type of `--key-as`, by default as text. A windowed key is split from its window first.
    pub(crate) fn key<'b>(&'b self, bytes: &'b [u8]) -> Decoded<'b> {
        let kind = self.asked.key_as.map_or(Type::Text, |(_, kind)| kind);
        let decoded = match self.window {
            None => kind.decode(bytes),
            Some(window) => window.split(bytes).and_then(|(key, start, end)| {
                Some(Decoded::Windowed { key: Box::new(kind.decode(key)?), start, end, times: &self.times })
            }),
        };
        decoded.unwrap_or_else(|| self.undecoded_with_warning(bytes))
    }

    /// Returns whether the key `bytes` equals `text`, either raw or as it is printed without its window.
    pub(crate) fn is_key(&self, bytes: &[u8], text: &str) -> bool {
        bytes == text.as_bytes()
            || match self.key(bytes) {
                Decoded::Windowed { key, .. } => *key.bytes() == *text.as_bytes(),
                key => *key.bytes() == *text.as_bytes(),
            }
    }

    /// Decodes a value as its known type. Without one, `--readable` tries JSON, and the fallback is the plain bytes.
    pub(crate) fn value<'b>(&self, mut bytes: &'b [u8]) -> Decoded<'b> {
        // A value in a changelog begins with the timestamp of its row, which is skipped. It is a varint, so it ends
        // with the first byte whose highest bit is clear.
        if self.is_changelog
            && let Some(last) = bytes.iter().position(|byte| *byte < 0x80)
        {
            bytes = &bytes[last + 1..];
        }
        match self.value_type {
            Some(kind) => kind.decode(bytes).unwrap_or_else(|| self.undecoded_with_warning(bytes)),
            None if self.asked.readable => Type::Json.decode(bytes).unwrap_or(Decoded::Bytes(bytes)),
            None => Decoded::Bytes(bytes),
        }
    }

    /// The fallback for bytes that do not have the expected type: returns them undecoded, and warns once.
    fn undecoded_with_warning<'b>(&self, bytes: &'b [u8]) -> Decoded<'b> {
        if !self.has_warned.replace(true) {
            warn("warning: some keys or values have another type, and are printed as they are stored");
        }
        Decoded::Bytes(bytes)
    }

    /// Returns the key of a record as one line of text.
    pub(crate) fn key_line(&self, record: &RecordRef<'_>) -> String {
        line(record.key().map(|key| self.key(key)), "null")
    }

    /// Returns the value of a record as one line of text.
    pub(crate) fn value_line(&self, record: &RecordRef<'_>) -> String {
        line(
            record.value().map(|value| self.value(value)),
            if record.is_erased() { "erased" } else { "null" },
        )
    }
}

fn line(decoded: Option<Decoded<'_>>, none: &str) -> String {
    decoded.map_or_else(|| none.to_owned(), |decoded| output::text(&decoded.bytes()).into_owned())
}
