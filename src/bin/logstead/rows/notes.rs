//! The notes on the input for the summary of `write`: how it was parsed, and which lines were not stored.

use serde_json::{Map, Value, json};

use super::Layout;
use crate::output::{count, short};

/// The text of this many title lines is kept.
const TITLES_MAX: usize = 30;

#[derive(Clone, Debug, Default)]
pub(crate) struct Notes {
    pub(crate) layout: Option<Layout>,
    /// The number of lines before the header or the first row, and those of them that have text.
    pub(super) lines_above: u64,
    pub(super) titles: Vec<String>,
    pub(super) empty_rows: u64,
    /// How often the header comes again.
    pub(super) repeated_headers: u64,
    /// The rows that `--skip-invalid` has left out.
    pub(crate) invalid_rows: u64,
    /// Whether the rows are exported records.
    pub(crate) is_export: bool,
    /// The number of rows that span several lines, and the line of the first. They are reported because two stray
    /// quotes have the same effect.
    pub(super) joined: Option<(u64, u64)>,
    /// The numbers of exported records that were skipped because they are uncommitted, or erased.
    pub(super) uncommitted: u64,
    pub(super) erased: u64,
}

impl Notes {
    pub(super) fn add_title(&mut self, number: u64, line: &[u8]) {
        self.lines_above = number;
        let text = String::from_utf8_lossy(line.trim_ascii());
        if !text.is_empty() && self.titles.len() < TITLES_MAX {
            self.titles.push(short(&text).into_owned());
        }
    }

    /// Returns the lines of the summary.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(Layout { separator, line, names, .. }) = &self.layout {
            lines.push(match names {
                Some(names) => format!("header (line {line}): {}", short(&names.join(", "))),
                None => "header: none".to_owned(),
            });
            lines.push(format!("separator: {:?}", char::from(*separator)));
        }
        lines.extend(self.joined_line());
        match self.lines_above {
            0 => {}
            1 => lines.push(format!("left out: line 1: {}", self.titles.join(" / "))),
            last => lines.push(format!("left out: lines 1 to {last}: {}", self.titles.join(" / "))),
        }
        lines.extend(self.left_out());
        lines
    }

    /// Returns only the lines of the summary that concern rows, for input that is followed without end.
    pub(crate) fn lines_about_rows(&self) -> impl Iterator<Item = String> {
        self.joined_line().into_iter().chain(self.left_out())
    }

    fn joined_line(&self) -> Option<String> {
        self.joined
            .map(|(rows, first)| format!("rows of several lines: {}, the first in line {first}", count(rows)))
    }

    fn left_out(&self) -> impl Iterator<Item = String> {
        let counts = [
            (self.empty_rows, "empty rows"),
            (self.repeated_headers, "repetitions of the header"),
            (self.invalid_rows, "invalid rows"),
            (self.uncommitted, "records that were not committed"),
            (self.erased, "erased records"),
        ];
        let counts = counts.into_iter().filter(|(rows, _)| *rows > 0);
        counts.map(|(rows, what)| format!("left out: {what}: {}", count(rows)))
    }

    /// Returns the notes as the fields of the JSON summary.
    pub(crate) fn json(&self) -> Map<String, Value> {
        let mut fields = Map::new();
        if let Some(Layout { separator, line, names, .. }) = &self.layout {
            fields.insert("header".to_owned(), json!(names));
            fields.insert("header_line".to_owned(), json!(names.as_ref().map(|_| line)));
            fields.insert("separator".to_owned(), json!(char::from(*separator)));
            fields.insert("rows_of_several_lines".to_owned(), json!(self.joined.map_or(0, |(rows, _)| rows)));
        }
        let left_out = json!({
            "lines_above": self.lines_above, "titles": self.titles, "empty_rows": self.empty_rows,
            "uncommitted": self.uncommitted, "erased": self.erased, "repeated_headers": self.repeated_headers,
            "invalid_rows": self.invalid_rows,
        });
        fields.insert("left_out".to_owned(), left_out);
        fields
    }
}
