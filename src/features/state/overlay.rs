//! Changes in memory that shadow the rows of a store.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::{KeyRange, Visit};
use crate::Result;

/// The newest value of each changed row, or `None` if it was removed.
#[derive(Default)]
pub(crate) struct Overlay(pub(crate) BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl<'a> KeyRange<'a> {
    /// Returns the bounds of the range. The end is never before the start, because the maps refuse that.
    pub(super) fn bounds(&self) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
        let end = self.to.map_or(Bound::Unbounded, |to| Bound::Excluded(to.max(self.from)));
        (Bound::Included(self.from), end)
    }
}

impl Overlay {
    /// Returns how many rows of a range these changes write.
    #[cfg(feature = "events")]
    pub(crate) fn count(&self, range: KeyRange<'_>) -> usize {
        self.0.range::<[u8], _>(range.bounds()).filter(|(_, value)| value.is_some()).count()
    }

    /// Calls `visit` with the rows of a range, until it returns `false`. It merges these changes into the rows that
    /// `scan_below` finds in the underlying store: a change replaces or hides the row with its key.
    pub(crate) fn scan(
        &self,
        range: KeyRange<'_>,
        scan_below: impl FnOnce(&mut Visit<'_>) -> Result<()>,
        visit: &mut Visit<'_>,
    ) -> Result<()> {
        let mut changes = self.0.range::<[u8], _>(range.bounds());
        let next = || if range.is_backward { changes.next_back() } else { changes.next() };
        let mut changes = std::iter::from_fn(next).peekable();
        let mut wants_more = true;
        scan_below(&mut |key, value| {
            // First visit the changes up to this row, in the direction of the scan. Removed rows are skipped.
            let is_reached =
                |changed_key: &[u8]| if range.is_backward { changed_key >= key } else { changed_key <= key };
            let mut is_hidden = false;
            while wants_more
                && let Some((changed_key, new_value)) =
                    changes.next_if(|(changed_key, _)| is_reached(changed_key))
            {
                is_hidden = changed_key == key;
                wants_more = new_value.as_ref().is_none_or(|new_value| visit(changed_key, new_value));
            }
            wants_more = wants_more && (is_hidden || visit(key, value));
            wants_more
        })?;
        // The changes beyond the last row of the store.
        while wants_more && let Some((changed_key, new_value)) = changes.next() {
            wants_more = new_value.as_ref().is_none_or(|new_value| visit(changed_key, new_value));
        }
        Ok(())
    }
}
