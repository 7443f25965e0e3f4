//! The columns of a table.

use csv::ByteRecord;

use super::{Refused, refused};

/// How the rows of a table are read.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    pub(crate) separator: u8,
    /// The number of columns, without those at the end that have no name.
    pub(crate) width: usize,
    pub(crate) key: Option<usize>,
    pub(crate) time: Option<usize>,
    /// The line of the header, or that of the first row if there is none.
    pub(crate) line: u64,
    pub(crate) names: Option<Vec<String>>,
}

impl Layout {
    /// Returns whether a field is the name of a column.
    pub(super) fn is_name(&self, field: &[u8]) -> bool {
        let field = field.trim_ascii();
        self.names.iter().flatten().any(|name| name.as_bytes().eq_ignore_ascii_case(field))
    }

    /// Returns whether a row is the header again, as in files that were joined. It is an error if the row has the
    /// names in another order, or if it may as well be data.
    pub(super) fn is_header_again(&self, row: &ByteRecord, line: u64) -> Result<bool, Refused> {
        let Some(names) = &self.names else { return Ok(false) };
        if row.len() < self.width || !row.iter().all(|field| self.is_name(field) || field.is_empty()) {
            return Ok(false);
        }
        let plain = |field: &[u8]| field.trim_ascii().to_ascii_lowercase();
        let mut found: Vec<_> = row.iter().take(self.width).map(plain).collect();
        let mut expected: Vec<_> = names.iter().map(|name| plain(name.as_bytes())).collect();
        if found == expected && self.width == 1 {
            let why = format!(
                "it can be the header again, or a value; to store it, add --no-header --skip-lines {}",
                self.line
            );
            return Err(refused(line, why));
        }
        if found == expected {
            return Ok(true);
        }
        found.sort();
        expected.sort();
        if found == expected { Err(Refused::OtherOrder { line }) } else { Ok(false) }
    }

    /// Returns the error for a row with another number of fields.
    pub(super) fn other_width(&self, fields: usize) -> String {
        let Layout { width, line, separator, .. } = self;
        let first = if self.names.is_some() { "the header" } else { "the first row" };
        format!(
            "it has {fields} fields, but {first} has {width} (line {line}, separator {:?}); text that contains the \
             separator must be in quotes, and --skip-lines leaves out lines above the table",
            char::from(*separator)
        )
    }
}
