//! The columns of a table.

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
