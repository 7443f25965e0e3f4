//! Finds rows of a table that are probably no data: units below the header, and totals at the end. They are stored like
//! all others, because only the user can know.

use super::header::is_figure;

const TOTALS: [&str; 7] = ["total", "totals", "grand total", "subtotal", "sum", "summe", "gesamt"];

/// What stands for a missing number.
const MISSING: [&str; 8] = ["", "-", "?", "na", "n/a", "nan", "null", "none"];

#[derive(Clone, Debug, Default)]
pub(crate) struct Doubts {
    /// The lines of the two rows.
    units: Option<u64>,
    totals: Option<u64>,
    /// The row below the header and its line, until the next row has come.
    first: Option<(u64, String)>,
    has_rows: bool,
    /// Whether the first field of a row was empty.
    has_unnamed_rows: bool,
}

impl Doubts {
    /// `row` is standard CSV. `may_be_units` is true if the first row is right below a header.
    #[inline]
    pub(super) fn see(&mut self, line: u64, row: &[u8], may_be_units: bool) {
        self.totals = None;
        // Most rows need no closer look.
        let may_be_totals =
            matches!(row.first().map(u8::to_ascii_lowercase), Some(b',' | b't' | b's' | b'g'));
        if may_be_totals || !self.has_rows || self.first.is_some() {
            self.examine(line, str::from_utf8(row).unwrap_or_default(), may_be_units);
        }
    }

    fn examine(&mut self, line: u64, row: &str, may_be_units: bool) {
        if !std::mem::replace(&mut self.has_rows, true) {
            self.has_unnamed_rows = row.starts_with(',');
            self.first = (may_be_units && !row.split(',').any(is_figure)).then(|| (line, row.to_owned()));
            if may_be_units {
                return;
            }
        } else if let Some((line, first)) = self.first.take() {
            let is_unit = |field: &str| !MISSING.iter().any(|missing| field.eq_ignore_ascii_case(missing));
            let has_units =
                first.split(',').zip(row.split(',')).any(|(it, below)| is_unit(it) && is_figure(below));
            self.units = has_units.then_some(line);
        }
        let mut fields = row.split(',').filter(|field| !field.is_empty());
        let name = fields.next().unwrap_or_default().trim_end_matches(':');
        let is_first_unnamed = row.starts_with(',') && !std::mem::replace(&mut self.has_unnamed_rows, true);
        let is_totals = TOTALS.iter().any(|word| name.eq_ignore_ascii_case(word))
            || is_first_unnamed && is_number(name) && fields.all(is_number);
        self.totals = is_totals.then_some(line);
    }

    /// Returns the warning for a row of units, once.
    pub(crate) fn take_units(&mut self) -> Option<String> {
        self.units.take().map(|line| warning(line, "the units of the columns"))
    }

    /// Returns the warnings that are left at the end of the input.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = String> + use<> {
        self.take_units().into_iter().chain(self.totals.take().map(|line| warning(line, "a row of totals")))
    }
}

/// The quotes are those around a number with a decimal comma.
fn is_number(field: &str) -> bool {
    is_figure(field.trim_matches('"')) && field.trim_matches('"').parse::<f64>().is_ok()
}

fn warning(line: u64, what: &str) -> String {
    format!("warning: line {line} looks like {what}, and is stored as a record")
}
