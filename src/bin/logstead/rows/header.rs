//! Detects the separator and the header of a table from its first lines.
//!
//! The header is the first row, unless there is evidence for a title above it. Ambiguous input is refused, and the
//! error names the option that resolves it.

use super::fields::{Fields, QUOTES_ARE_TEXT};
use super::lines::Lines;
use super::{Format, Layout, Notes, Reading, Refused, WHOLE_INPUT, refused};
use crate::output::short;

/// This many lines are examined, or fewer if they have this many bytes.
const HEAD_LINES: usize = 100;
const HEAD_BYTES: usize = 1 << 20;
/// The header must be within this many rows. A title or details of an export may come before it.
const HEADER_WITHIN: usize = 30;
/// Only the beginning of a field is examined.
const NAME_BYTES: usize = 1_024;
const SEPARATORS: [u8; 4] = [b',', b';', b'\t', b'|'];

/// The user's options for a table. Whatever is not set is detected.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dialect {
    pub(crate) separator: Option<u8>,
    /// The separator that the name of the file suggests.
    pub(crate) likely_separator: Option<u8>,
    pub(crate) has_header: Option<bool>,
    pub(crate) no_quotes: bool,
    pub(crate) trims: bool,
}

/// A non-empty row among the first lines.
struct HeadRow {
    /// Its first line, and the one after its last.
    line: u64,
    end: u64,
    fields: Vec<String>,
    /// Why it cannot be split.
    fault: Option<String>,
    is_below_empty_row: bool,
}

impl HeadRow {
    /// The number of fields, without the empty ones at the end.
    fn filled(&self) -> usize {
        self.fields.iter().rposition(|field| !field.is_empty()).map_or(0, |last| last + 1)
    }

    /// Returns the index of the column `name`. Without an exact match, case and the difference between spaces, dashes
    /// and underscores are ignored.
    fn column(&self, name: &str) -> Option<usize> {
        let plain = |name: &str| name.trim().to_lowercase().replace([' ', '-'], "_");
        let exact = self.fields.iter().position(|field| field == name);
        exact.or_else(|| self.fields.iter().position(|field| plain(field) == plain(name)))
    }

    /// Returns how many of `names` are columns of this row.
    fn count_columns(&self, names: &[&str]) -> usize {
        names.iter().filter(|name| self.column(name).is_some()).count()
    }

    fn shown(&self) -> String {
        short(&self.fields[..self.filled()].join(", ")).into_owned()
    }
}

/// Returns true for a number, a date or a time, which the name of a column rarely is.
pub(super) fn is_figure(field: &str) -> bool {
    field.trim_start_matches(['-', '+']).starts_with(|c: char| c.is_ascii_digit())
        && field.chars().all(|c| c.is_ascii_digit() || " .,:/+-%TZeE".contains(c))
}

/// The first lines, parsed with one candidate separator.
struct Split {
    separator: u8,
    rows: Vec<HeadRow>,
}

impl Split {
    /// Parses the lines that were read ahead, from the index `from` on, with `separator`. Empty rows are dropped.
    fn new(lines: &Lines, from: usize, separator: u8, dialect: &Dialect) -> Split {
        let head = lines.ahead().iter().skip(from).flatten().copied().collect();
        let mut head = Lines::of_part(head, lines.number() + from as u64, Format::Csv);
        let mut fields = Fields::new(separator, !dialect.no_quotes);
        let mut rows = Vec::new();
        let mut is_below_empty_row = false;
        while head.advance().unwrap_or(false) {
            let line = head.number();
            head.drop_file_marks();
            let fault = match fields.split(&mut head) {
                // The rest of the row may follow the lines that were read ahead.
                Err(Refused::OpenQuote { .. }) if !rows.is_empty() => break,
                Err(Refused::OpenQuote { .. }) => Some(format!("a quote is never closed; {QUOTES_ARE_TEXT}")),
                Err(Refused::Text { why, .. } | Refused::Rest { why, .. }) => Some(why),
                _ => None,
            };
            let name = |field: &[u8]| {
                String::from_utf8_lossy(&field[..field.len().min(NAME_BYTES)]).trim().to_owned()
            };
            let names = if fault.is_none() { fields.record.iter().map(name).collect() } else { Vec::new() };
            let end = head.number() + 1;
            let row = HeadRow { line, end, fields: names, fault, is_below_empty_row };
            is_below_empty_row = row.fault.is_none() && row.filled() == 0;
            if !is_below_empty_row {
                rows.push(row);
            }
        }
        Split { separator, rows }
    }
}

/// A candidate for the first row of the table, with the rows above and below it.
#[derive(Clone, Copy)]
struct Start<'s> {
    separator: u8,
    above: &'s [HeadRow],
    row: &'s HeadRow,
    below: &'s [HeadRow],
    width: usize,
}

impl<'s> Start<'s> {
    /// Returns the first row for which `accepts` is true, among those that can be the start of the table. A title can
    /// precede only a header, and `--skip-lines` says where the title ends. In the other cases the first row is the
    /// start.
    fn first(split: &'s Split, reading: &Reading, accepts: impl Fn(&HeadRow) -> bool) -> Option<Start<'s>> {
        let has_header = reading.dialect.has_header != Some(false);
        let may_have_title = has_header && reading.skip_lines.is_none();
        let row_limit = if may_have_title { HEADER_WITHIN } else { 1 };
        let index = split.rows.iter().take(row_limit).position(accepts)?;
        let (above, rest) = split.rows.split_at(index);
        let (row, below) = rest.split_first()?;
        let width = if has_header { row.filled() } else { row.fields.len() };
        Some(Start { separator: split.separator, above, row, below, width })
    }

    /// Returns whether all rows below have this row's width, apart from empty fields at their ends.
    fn fits(&self) -> bool {
        self.below.iter().all(|row| row.fields.len() >= self.width && row.filled() <= self.width)
    }

    /// Returns whether the candidate row is certainly a header below a title, and not a row of a table with one column.
    /// That is so if there are rows below it, all of them have its width, and either an empty row precedes it or one of
    /// its columns has only numbers or dates.
    fn is_below_title(&self) -> bool {
        let has_figures = |column: usize| {
            let mut fields =
                self.below.iter().filter_map(|row| row.fields.get(column)).filter(|f| !f.is_empty());
            fields.next().is_some_and(|first| is_figure(first)) && fields.all(|field| is_figure(field))
        };
        !self.below.is_empty()
            && self.fits()
            && (self.row.is_below_empty_row || (0..self.width).any(has_figures))
    }

    /// Returns the error for a row that may or may not be the header. `option` is further advice.
    fn unsure(&self, option: &str) -> Refused {
        let why = format!(
            "it is not certain whether this is the header, and the lines above are a title; add --skip-lines {} if \
             so{option}",
            self.row.line - 1
        );
        refused(self.row.line, why)
    }
}

/// Detects the layout of a table, and consumes its title and header. For a stream it decides as soon as the lines that
/// have arrived allow it, instead of blocking for more.
pub(super) fn read(
    lines: &mut Lines,
    reading: &Reading,
    is_stream: bool,
    notes: &mut Notes,
) -> Result<Layout, Refused> {
    // A line that was already read ahead may be enough, and the next one may be long in coming.
    let mut has_unseen_line = !lines.ahead().is_empty();
    let (layout, first_data_line) = loop {
        let has_read_line = std::mem::take(&mut has_unseen_line) || lines.look_ahead()?;
        let count = lines.ahead().len();
        let bytes = lines.ahead().iter().map(Vec::len).sum::<usize>();
        if !has_read_line || count >= HEAD_LINES || bytes >= HEAD_BYTES {
            break find(lines, reading)?;
        }
        // Decide early if reading on would block, provided that a data row has already arrived.
        if is_stream
            && lines.may_wait()
            && let Ok(found @ (_, first_data_line)) = &find(lines, reading)
            && *first_data_line <= lines.number() + count as u64
        {
            break found.clone();
        }
    };
    // Consume the lines before the first data row. Those above the header are the title.
    while lines.number() + 1 < first_data_line && lines.advance()? {
        if lines.number() < layout.line {
            notes.add_title(lines.number(), lines.raw());
        }
    }
    Ok(layout)
}

/// Detects the layout from the lines that were read ahead. Also returns the line of the first data row.
fn find(lines: &Lines, reading: &Reading) -> Result<(Layout, u64), Refused> {
    let dialect = &reading.dialect;
    // No advice on separators would help with a file that is no text.
    lines.ahead().front().map(|first| lines.as_text(first, lines.number() + 1)).transpose()?;
    // Spreadsheets accept a first line that names the separator.
    let declared_separator = match lines.ahead().front().map(|line| line.trim_ascii_end()) {
        Some([b's', b'e', b'p', b'=', separator]) if separator.is_ascii_punctuation() => Some(*separator),
        _ => None,
    };
    let separators =
        dialect.separator.or(declared_separator).map_or(SEPARATORS.to_vec(), |separator| vec![separator]);
    // A line that declares the separator is no part of the table, so it is skipped.
    let split = |separator| Split::new(lines, usize::from(declared_separator.is_some()), separator, dialect);
    let splits: Vec<Split> = separators.into_iter().map(split).collect();
    // The names of the columns that `--key` and `--time` ask for.
    let wanted: Vec<&str> = reading.key.iter().chain(&reading.time).map(String::as_str).collect();
    let has_header = dialect.has_header != Some(false);
    let start = if has_header && !wanted.is_empty() {
        by_names(&splits, reading, &wanted)?
    } else {
        by_shape(&splits, reading)?
    };
    let Start { separator, row, width, .. } = start;
    // Neither `--header` nor a column name says that this row is a header. If it has a number or a date, refuse to
    // guess.
    if dialect.has_header.is_none()
        && wanted.is_empty()
        && let Some(figure) = row.fields.iter().find(|field| is_figure(field))
    {
        let why = format!(
            "{:?} looks like data, not like the name of a column; add --no-header if this line is a row, --header if \
             it is the header, or --skip-lines if it is a title",
            short(figure)
        );
        return Err(refused(row.line, why));
    }
    let is_twice = |name: &str| row.fields.iter().filter(|field| *field == name).count() > 1;
    let column = |name: &Option<String>| match name {
        None => Ok(None),
        Some(name) if has_header && is_twice(name) => {
            let why = format!(
                "two columns are named {name:?}; rename one, or give its number with --no-header --skip-lines {}",
                row.end - 1
            );
            Err(refused(row.line, why))
        }
        Some(name) if has_header => Ok(row.column(name)),
        Some(number) => column_by_number(number, &start).map(Some),
    };
    let key = column(&reading.key)?;
    let time = column(&reading.time)?;
    let names = if has_header { Some(row.fields[..width].to_vec()) } else { None };
    let first_line = if has_header { row.end } else { row.line };
    Ok((Layout { separator, width, key, time, line: row.line, names }, first_line))
}

/// Resolves `--key` or `--time` in a table without a header, where `name` is a column number from 1, to an index.
fn column_by_number(name: &str, start: &Start<'_>) -> Result<usize, Refused> {
    let Start { row, width, .. } = *start;
    match name.parse::<usize>() {
        Ok(number) if (1..=width).contains(&number) => Ok(number - 1),
        _ => Err(refused(row.line, format!("without a header the columns are 1 to {width}, not {name:?}"))),
    }
}

/// Finds the header as the first row that has all `wanted` column names. A row with at least two columns is preferred.
fn by_names<'s>(splits: &'s [Split], reading: &Reading, wanted: &[&str]) -> Result<Start<'s>, Refused> {
    let starts = |min_columns: usize| {
        let accepts =
            |row: &HeadRow| row.count_columns(wanted) == wanted.len() && row.filled() >= min_columns;
        splits.iter().filter_map(|split| Start::first(split, reading, accepts)).collect::<Vec<_>>()
    };
    let start = match choose(&starts(2), reading)? {
        Some(start) => start,
        None => *starts(1).first().ok_or_else(|| no_header_with(wanted, splits))?,
    };
    // If a row above is just as wide, this one may be a data row that happens to contain the names.
    if start.above.iter().any(|row| row.filled() >= start.width) { Err(start.unsure("")) } else { Ok(start) }
}

/// Returns the error for input in which no row has all `wanted` names. It lists the columns of the closest row.
fn no_header_with(wanted: &[&str], splits: &[Split]) -> Refused {
    let rows = splits.iter().flat_map(|split| split.rows.iter().take(HEADER_WITHIN));
    let nearest =
        rows.max_by_key(|row| (row.count_columns(wanted), row.filled() > 1, std::cmp::Reverse(row.line)));
    let Some(row) = nearest.filter(|row| row.fault.is_none()) else { return no_row(splits) };
    let wanted: Vec<String> = wanted.iter().map(|name| format!("{name:?}")).collect();
    let wanted = wanted.join(" and ");
    let names = row.shown();
    refused(row.line, format!("the first rows have no header with {wanted}; the columns are: {names}"))
}

/// Finds the first row of a table from the numbers of fields, when no column names are given. `splits` has the first
/// lines of the input, parsed once with each possible separator. The function prefers a top row with several fields,
/// then a header below a title, and last a table with one column.
fn by_shape<'s>(splits: &'s [Split], reading: &Reading) -> Result<Start<'s>, Refused> {
    // The top row for each separator, unless it cannot be parsed.
    let firsts = splits.iter().filter_map(|split| Start::first(split, reading, |_| true));
    let firsts: Vec<Start<'_>> = firsts.filter(|start| start.row.fault.is_none()).collect();
    let wide: Vec<Start<'_>> = firsts.iter().copied().filter(|start| start.width > 1).collect();
    if let Some(start) = choose(&wide, reading)? {
        return Ok(start);
    }
    match header_below_title(splits, reading)? {
        Some(start) => Ok(start),
        None => single_column(splits, &firsts),
    }
}

/// Searches for a header with several fields below a first row that has only one. Returns `None` if no row that can be
/// the start of the table has several fields, and an error if one has but the lines above it are not certainly a title.
fn header_below_title<'s>(splits: &'s [Split], reading: &Reading) -> Result<Option<Start<'s>>, Refused> {
    let wide = splits.iter().filter_map(|split| Start::first(split, reading, |row| row.filled() > 1));
    let candidates: Vec<Start<'_>> = wide.collect();
    // The lines above `start` look like a table, and not like a title, if the separator of `start` cannot parse one of
    // them, and an earlier candidate is followed by a row that is at least as wide as that candidate.
    let is_in_table = |start: &Start<'_>| {
        let has_row =
            |other: &Start<'_>| other.below.first().is_some_and(|row| row.fields.len() >= other.width);
        start.above.iter().any(|row| row.fault.is_some())
            && candidates.iter().any(|other| other.row.end < start.row.line && has_row(other))
    };
    let certain = Vec::from_iter(
        candidates.iter().copied().filter(|start| start.is_below_title() && !is_in_table(start)),
    );
    if let Some(start) = choose(&certain, reading)? {
        return Ok(Some(start));
    }
    // No candidate is certainly a header. The error names the most plausible one.
    if let Some(start) =
        candidates.iter().min_by_key(|start| (is_in_table(start), !start.fits(), start.row.line))
    {
        return Err(
            start.unsure(", or --separator with a character that no row has, if the table has one column")
        );
    }
    Ok(None)
}

/// Returns the start of a table with one column. `splits` has the first lines of the input, parsed once with each
/// possible separator, and `firsts` has the top row of each split that could parse it.
fn single_column<'s>(splits: &[Split], firsts: &[Start<'s>]) -> Result<Start<'s>, Refused> {
    // The rows may end with a separator, which adds an empty field. So choose the separator that gives the top row the
    // most fields. With `rev`, the earliest separator wins a tie.
    let start =
        firsts.iter().rev().max_by_key(|start| start.row.fields.len()).ok_or_else(|| no_row(splits))?;
    // If the separator was only guessed, any row with several fields contradicts the single column, and is an error.
    let is_separator_guessed = splits.len() > 1;
    match splits.iter().flat_map(|split| &split.rows).find(|row| is_separator_guessed && row.filled() > 1) {
        None => Ok(*start),
        Some(row) => {
            let why = format!(
                "it has several fields, but line {} has one; add --separator or --skip-lines",
                start.row.line
            );
            Err(refused(row.line, why))
        }
    }
}

/// Chooses among candidates with different separators: the only one, else the only one whose rows have a consistent
/// width, else the one that the file name suggests. Returns an error if that leaves several.
fn choose<'s>(starts: &[Start<'s>], reading: &Reading) -> Result<Option<Start<'s>>, Refused> {
    let likely = starts.iter().find(|start| Some(start.separator) == reading.dialect.likely_separator);
    // `fits` compares the rows below a candidate with its width, which leaves out the empty fields at the end of a
    // header. But the candidate may be a data row whose last fields are empty, so `is_even` also accepts it if all rows
    // have the same number of fields, empty ones included.
    let is_even =
        |start: &Start<'_>| start.below.iter().all(|row| row.fields.len() == start.row.fields.len());
    let fitting: Vec<Start<'_>> =
        starts.iter().copied().filter(|start| start.fits() || is_even(start)).collect();
    let [first, ..] = starts else { return Ok(None) };
    if starts.len() == 1 {
        return Ok(Some(*first));
    }
    if let [only] = fitting.as_slice() {
        return Ok(Some(*only));
    }
    if let Some(likely) = likely {
        return Ok(Some(*likely));
    }
    let names: Vec<String> =
        starts.iter().map(|start| format!("{:?}", char::from(start.separator))).collect();
    let why = format!("the separator can be {}; name it with --separator", names.join(" or "));
    Err(refused(first.row.line, why))
}

/// Returns the error for input whose first row cannot be read.
fn no_row(splits: &[Split]) -> Refused {
    let fault =
        |split: &Split| split.rows.first().and_then(|row| Some(refused(row.line, row.fault.clone()?)));
    let empty = || refused(WHOLE_INPUT, "it is empty: a CSV file begins with the names of its columns");
    splits.iter().find_map(fault).unwrap_or_else(empty)
}
