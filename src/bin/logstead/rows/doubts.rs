//! Detects rows of a table that are probably not data: units or dashes below the header, and totals at the end. They
//! cause a warning but are stored like all others, because only the user can decide.

use super::header::is_figure;

const TOTALS: [&str; 7] = ["total", "totals", "grand total", "subtotal", "sum", "summe", "gesamt"];

/// Placeholders for a missing number.
const MISSING: [&str; 8] = ["", "-", "?", "na", "n/a", "nan", "null", "none"];

#[derive(Clone, Debug, Default)]
pub(crate) struct Doubts {
    /// The line of a suspicious row directly below the header, and what it looks like.
    below_header: Option<(u64, &'static str)>,
    /// The line of the latest row, if it looks like totals.
    totals: Option<u64>,
    /// The first row and its line, if it has only text. It is kept for comparison with the second row.
    first_text_row: Option<(u64, String)>,
    has_rows: bool,
    /// Whether the first field of a row was empty.
    has_unnamed_rows: bool,
}

impl Doubts {
    /// Checks the next row, which is standard CSV. `has_header` is set if the table's first row is directly below a
    /// header.
    #[inline]
    pub(super) fn see(&mut self, line: u64, row: &[u8], has_header: bool) {
        self.totals = None;
        // The fast path: a row of totals begins with a comma or with the first letter of a word in `TOTALS`.
        let may_be_totals =
            matches!(row.first().map(u8::to_ascii_lowercase), Some(b',' | b't' | b's' | b'g'));
        if may_be_totals || !self.has_rows || self.first_text_row.is_some() {
            self.examine(line, str::from_utf8(row).unwrap_or_default(), has_header);
        }
    }

    /// Looks for signs that a row is not data. The first row below a header is suspicious if it has only dashes, or if
    /// it seems to name the units of the columns: it has only text, and the second row has a number below such a text.
    /// All remaining rows are checked for being a row of totals.
    fn examine(&mut self, line: u64, row: &str, has_header: bool) {
        if !self.has_rows {
            self.has_rows = true;
            // A row is unnamed if its first field is empty.
            self.has_unnamed_rows = row.starts_with(',');
            if has_header && is_dashes(row) {
                self.below_header = Some((line, "a row of dashes"));
                return;
            }
            let is_all_text = has_header && !row.split(',').any(is_figure);
            self.first_text_row = if is_all_text { Some((line, row.to_owned())) } else { None };
            // The first row below a header is not checked for totals.
            if has_header {
                return;
            }
        } else if let Some((first_line, first)) = self.first_text_row.take() {
            // The row is the second one, and the first one had only text. Any text counts as a unit, except a
            // placeholder for a missing number.
            let is_unit = |field: &str| !MISSING.iter().any(|missing| field.eq_ignore_ascii_case(missing));
            let has_units =
                first.split(',').zip(row.split(',')).any(|(above, below)| is_unit(above) && is_figure(below));
            self.below_header = has_units.then_some((first_line, "the units of the columns"));
        }
        self.check_for_totals(line, row);
    }

    /// Remembers the line if the row looks like a row of totals. One sign is that its first filled field is a word such
    /// as "total". Another is that it has only numbers and is unnamed (its first field is empty), while no earlier row
    /// was unnamed.
    fn check_for_totals(&mut self, line: u64, row: &str) {
        let mut fields = row.split(',').filter(|field| !field.is_empty());
        let first_filled = fields.next().unwrap_or_default().trim_end_matches(':');
        let is_first_unnamed = row.starts_with(',') && !self.has_unnamed_rows;
        if is_first_unnamed {
            self.has_unnamed_rows = true;
        }
        let is_named_totals = TOTALS.iter().any(|word| first_filled.eq_ignore_ascii_case(word));
        let is_unnamed_totals = is_first_unnamed && is_number(first_filled) && fields.all(is_number);
        self.totals = (is_named_totals || is_unnamed_totals).then_some(line);
    }

    /// Returns the warning for the row below the header, once.
    pub(crate) fn take_below_header(&mut self) -> Option<String> {
        self.below_header.take().map(|(line, what)| warning(line, what))
    }

    /// Returns the warnings that are left at the end of the input.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = String> + use<> {
        self.take_below_header()
            .into_iter()
            .chain(self.totals.take().map(|line| warning(line, "a row of totals")))
    }
}

/// Returns `true` if the row has only dashes and empty fields. In Markdown, colons around the dashes align a column.
fn is_dashes(row: &str) -> bool {
    const DASHES: [char; 3] = ['-', '–', '—'];
    row.contains(DASHES) && row.chars().all(|c| DASHES.contains(&c) || ",: \t\"".contains(c))
}

/// Returns whether a field is a number, ignoring the quotes that a decimal comma puts around it.
fn is_number(field: &str) -> bool {
    is_figure(field.trim_matches('"')) && field.trim_matches('"').parse::<f64>().is_ok()
}

fn warning(line: u64, what: &str) -> String {
    format!("warning: line {line} looks like {what}, and is stored as a record")
}
