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
    first: Option<(u64, String)>,
    has_rows: bool,
    /// Whether the first field of a row was empty.
    has_unnamed_rows: bool,
}

impl Doubts {
    /// Checks the next row, which is standard CSV. `may_be_units` is set if the table's first row is directly below a
    /// header.
    #[inline]
    pub(super) fn see(&mut self, line: u64, row: &[u8], may_be_units: bool) {
        self.totals = None;
        // The fast path: a row of totals begins with a comma or with the first letter of a word in `TOTALS`.
        let may_be_totals =
            matches!(row.first().map(u8::to_ascii_lowercase), Some(b',' | b't' | b's' | b'g'));
        if may_be_totals || !self.has_rows || self.first.is_some() {
            self.examine(line, str::from_utf8(row).unwrap_or_default(), may_be_units);
        }
    }

    /// Checks the first row for dashes, and the first two for units: text above a number. Also checks whether the row
    /// looks like totals: it is named so, or is the first one that has numbers but no name.
    fn examine(&mut self, line: u64, row: &str, may_be_units: bool) {
        if !self.has_rows {
            self.has_rows = true;
            self.has_unnamed_rows = row.starts_with(',');
            if may_be_units && is_dashes(row) {
                self.below_header = Some((line, "a row of dashes"));
                return;
            }
            let is_all_text = may_be_units && !row.split(',').any(is_figure);
            self.first = if is_all_text { Some((line, row.to_owned())) } else { None };
            // The first row below a header is not checked for totals.
            if may_be_units {
                return;
            }
        } else if let Some((line, first)) = self.first.take() {
            let is_unit = |field: &str| !MISSING.iter().any(|missing| field.eq_ignore_ascii_case(missing));
            let has_units =
                first.split(',').zip(row.split(',')).any(|(above, below)| is_unit(above) && is_figure(below));
            self.below_header = if has_units { Some((line, "the units of the columns")) } else { None };
        }
        let mut fields = row.split(',').filter(|field| !field.is_empty());
        let name = fields.next().unwrap_or_default().trim_end_matches(':');
        let is_first_unnamed = row.starts_with(',') && !self.has_unnamed_rows;
        if is_first_unnamed {
            self.has_unnamed_rows = true;
        }
        let is_totals = TOTALS.iter().any(|word| name.eq_ignore_ascii_case(word))
            || is_first_unnamed && is_number(name) && fields.all(is_number);
        self.totals = if is_totals { Some(line) } else { None };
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
