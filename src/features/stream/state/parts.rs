//! Reads the rows that expire or close together in parts, because they may not fit into memory.
//!
//! A sweep removes a part of the expired rows with each write. Closed windows that exceed one part are all left to the
//! engine, so a rollback of the record that has closed them has nothing to take back. The engine takes their parts
//! before it commits or moves any row.

use super::LocalState;
use crate::features::stream::fault::StepResult;

const PART_ROWS: usize = 1_024;

#[derive(Default)]
pub(in crate::features::stream) struct Parts {
    /// Whether closed windows may be emitted in parts. Tasks take turns with them, so a later table could get the
    /// results of a new window first, and drop those of an older one as late.
    pub(in crate::features::stream) may_emit: bool,
    /// The stored key at which the next part of the closed windows begins.
    pub(in crate::features::stream) unemitted: Option<Vec<u8>>,
    /// Has that key instead while the engine asks for the part.
    pub(in crate::features::stream) requested: Option<Vec<u8>>,
    /// The stored key at which a sweep continues.
    pub(in crate::features::stream) unswept: Option<Vec<u8>>,
}

impl LocalState {
    /// Returns what `read` makes of the rows from the key `from` on, until it returns `None`. After `limit` rows it
    /// also returns the key of the next one.
    pub(super) fn read_part<T>(
        &self,
        from: &[u8],
        limit: usize,
        read: impl Fn(&Self, &[u8], &[u8]) -> StepResult<Option<T>>,
    ) -> StepResult<(Vec<T>, Option<Vec<u8>>)> {
        let (mut rows, mut next) = (Vec::new(), None);
        self.scan_from(from, |key, value| {
            let Some(row) = read(self, key, value)? else { return Ok(false) };
            if rows.len() < limit {
                rows.push(row);
            } else {
                next = Some(key.to_owned());
            }
            Ok(next.is_none())
        })?;
        Ok((rows, next))
    }

    /// Reads the closed windows that are to be emitted now. They begin at the key `first`.
    pub(super) fn read_closed<T>(
        &mut self,
        first: &[u8],
        read: impl Fn(&Self, &[u8], &[u8]) -> StepResult<Option<T>>,
    ) -> StepResult<Vec<T>> {
        if let Some(from) = self.parts.requested.take() {
            let (rows, next) = self.read_part(&from, PART_ROWS, read)?;
            self.parts.unemitted = next;
            return Ok(rows);
        }
        if self.parts.unemitted.is_none() {
            let limit = if self.parts.may_emit { PART_ROWS } else { usize::MAX };
            if let (rows, None) = self.read_part(first, limit, read)? {
                return Ok(rows);
            }
            self.parts.unemitted = Some(first.to_owned());
        }
        Ok(Vec::new())
    }

    /// Returns the keys of the expired rows in the next part of a sweep, which begins at the key `first`. `is_expired`
    /// returns `None` for the first row after the end of the sweep.
    pub(super) fn sweep(
        &mut self,
        first: &[u8],
        is_expired: impl Fn(&Self, &[u8]) -> StepResult<Option<bool>>,
    ) -> StepResult<Vec<Vec<u8>>> {
        let from = self.parts.unswept.take().unwrap_or_default();
        let (keys, next) = self.read_part(first.max(&from), PART_ROWS, |state, key, _| {
            Ok(is_expired(state, key)?.map(|is_expired| is_expired.then(|| key.to_owned())))
        })?;
        self.parts.unswept = next;
        Ok(keys.into_iter().flatten().collect())
    }
}
