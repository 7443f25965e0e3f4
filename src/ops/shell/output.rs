//! Prints tables and JSON to standard output. Control characters in the user's text are escaped, so that the
//! terminal does not interpret them.

use std::borrow::Cow;
use std::io::{self, BufWriter, StdoutLock, Write as _};

use comfy_table::{CellAlignment, Table, presets};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::Value;

use crate::ops::shell::failure::Done;

pub use super::escape::{is_plain, json_text, text};

/// Returns buffered standard output, for commands that print records and end when the reader closes the pipe.
pub fn out() -> BufWriter<StdoutLock<'static>> {
    BufWriter::with_capacity(1 << 16, io::stdout().lock())
}

/// Writes to standard output. A closed pipe is ignored, so that the command continues and its exit code reports the
/// result.
pub fn bytes(bytes: &[u8]) -> Done {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

pub fn line(line: impl std::fmt::Display) -> Done {
    bytes(format!("{}\n", text(line.to_string().as_bytes())).as_bytes())
}

pub fn json(value: &Value) -> Done {
    bytes(json_text(&format!("{value:#}\n")).as_bytes())
}

/// Prints one of several JSON values, on one line.
pub fn json_line(value: &Value) -> Done {
    bytes(json_text(&format!("{value}\n")).as_bytes())
}

/// Prints the result of a command: `value` if `is_json` is set, and otherwise `text`.
pub fn said(is_json: bool, text: impl std::fmt::Display, value: &Value) -> Done {
    if is_json { json(value) } else { line(text) }
}

/// Returns a progress bar on standard error, until it is dropped. It is invisible if that is not a terminal.
pub fn progress(total: u64, doing: &'static str) -> ProgressBar {
    let bar = ProgressBar::new(total).with_message(doing).with_finish(ProgressFinish::AndClear);
    match ProgressStyle::with_template("{msg} {wide_bar} {percent}%, {eta} left") {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// Prints a table with a header line. If the name of a column begins with `>`, the column is aligned to the
/// right.
pub fn table<const N: usize>(names: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> Done {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(names.map(|name| name.trim_start_matches('>')));
    for row in rows {
        table.add_row(row.map(|cell| text(cell.as_bytes()).into_owned()));
    }
    for (column, name) in table.column_iter_mut().zip(names) {
        column.set_padding((0, 2));
        if name.starts_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    bytes(String::from_iter(table.lines().map(|line| format!("{}\n", line.trim_end()))).as_bytes())
}

/// Truncates a text that is too long for a message.
pub fn short(text: &str) -> Cow<'_, str> {
    const CHARS_MAX: usize = 240;
    text.char_indices().nth(CHARS_MAX).map_or(text.into(), |(end, _)| format!("{}…", &text[..end]).into())
}

/// Returns `-` for a figure that is not known.
pub fn or_dash(figure: Option<impl ToString>) -> String {
    figure.map_or_else(|| "-".to_owned(), |figure| figure.to_string())
}

/// Formats a number of bytes, such as `12.3 MiB`.
pub fn size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// Formats a number, such as `1,234,567`.
pub fn count(n: impl TryInto<u64>) -> String {
    n.try_into().map_or_else(|_| "-".to_owned(), |n| indicatif::HumanCount(n).to_string())
}
