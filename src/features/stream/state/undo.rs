//! The undo log of a state: its rows as they were before the current record, so that a failed record can be rolled
//! back.

use std::ops::Range;

use super::changes::Changes;
use crate::features::handlers::HandlerError;

pub(super) struct Undo {
    /// `newest_row_time` and `sequence` of the state.
    counters: (i64, i64),
    bytes: Vec<u8>,
    /// One for each write, in their order.
    rows: Vec<OldRow>,
}

/// A row whose parts are in [`Undo::bytes`].
struct OldRow {
    key: Range<usize>,
    value: Option<Range<usize>>,
    is_logged: bool,
}

impl Undo {
    pub(super) fn new(counters: (i64, i64)) -> Self {
        Undo { counters, bytes: Vec::new(), rows: Vec::new() }
    }

    pub(super) fn clear(&mut self, counters: (i64, i64)) {
        self.counters = counters;
        self.bytes.clear();
        self.rows.clear();
    }

    /// Writes the old rows, and returns the old counters.
    pub(super) fn apply(&self, rows: &mut Changes) -> Result<(i64, i64), HandlerError> {
        for OldRow { key, value, is_logged } in self.rows.iter().rev() {
            let value = value.clone().map(|value| &self.bytes[value]);
            set(&mut None, rows, &self.bytes[key.clone()], value, *is_logged)?;
        }
        Ok(self.counters)
    }
}

/// Writes or removes a row, after saving its old value in `undo`. `is_logged` says whether the change goes to the
/// changelog.
#[inline]
pub(super) fn set(
    undo: &mut Option<Undo>,
    rows: &mut Changes,
    key: &[u8],
    value: Option<&[u8]>,
    is_logged: bool,
) -> Result<(), HandlerError> {
    if let Some(undo) = undo {
        let key_start = undo.bytes.len();
        let key_end = undo.bytes.len() + key.len();
        undo.bytes.extend_from_slice(key);
        let existed = rows.get(key, &mut undo.bytes)?;
        let value = existed.then_some(key_end..undo.bytes.len());
        undo.rows.push(OldRow { key: key_start..key_end, value, is_logged });
    }
    if is_logged { rows.set(key, value) } else { rows.set_unlogged(key, value) }
}
