//! Empties a view, so that its next read builds it from the first event.
//!
//! The view's *base* moves to the end of its topic, first in memory. So a release can start on a full disk. Then a
//! position with that base is synced, and the records before it are deleted. They are not read, so corrupt rows do not
//! matter. The next open or erasure finishes what a crash or a full disk has interrupted.

use super::position::{Position, Stamp};
use super::shared::{Cutting, SharedView};
use super::stored::{POSITION, RowLookup};
use crate::base::sync::Arc;
use crate::features::events::Events;
use crate::features::hashes::HashSecret;
use crate::wall::Purpose;
use crate::{Acks, Partition, Record, Result};

impl Events {
    /// Appends a position without rows, also to a full store, and syncs it.
    pub(super) fn write_position(&self, view: &Partition, position: &Position) -> Result<()> {
        let encoded = position.encode();
        let headers = encoded.headers();
        let record = Record::to(view.topic()).key(POSITION).value(&encoded.value).headers(&headers);
        let records = [record.for_purpose(Purpose::Deletion)].into_iter();
        self.append_derived(view, records, None, Acks::All, &|| Ok(true))?;
        view.topic().sync()
    }

    /// Empties a view whose last position is `old`, or cannot be read. `stamp` is that of the rows to come.
    pub(super) fn empty_view(
        &self,
        cutting: &Cutting<'_>,
        view: &Partition,
        old: Option<&Position>,
        stamp: Arc<Stamp>,
    ) -> Result<()> {
        let events_end = self.inner.partition.try_high_watermark()?;
        let target = old.map_or(events_end, |old| old.seen.max(old.target).min(events_end));
        let cuts = old.map_or(0, |old| old.cuts).wrapping_add(1);
        let secret = if self.is_encrypted() { Some(HashSecret::random()?) } else { None };
        let rows = RowLookup { base: view.try_log_end_offset()?, secret };
        let emptied = Position { stamp, rows, target, cuts, ..Position::default() };
        cutting.set_emptied(emptied.clone());
        cutting.drop_copies(view, None)?;
        self.store_emptying(view, &emptied)
    }

    /// Stores the last emptying and deletes the records before it, if that is still to do. Reads do not depend on it.
    pub(super) fn finish_emptying(&self, shared: &SharedView, view: &Partition) -> Result<()> {
        let stored = view.last_of(POSITION)?;
        let is_unstored = shared.unstored_emptying(view, stored.as_ref())?.is_some();
        if !is_unstored && view.try_log_start_offset()? >= shared.rows().base {
            return Ok(());
        }
        let cutting = shared.begin_cut();
        // A database of the old rows can have outlived the emptying.
        cutting.drop_copies(view, None)?;
        match shared.unstored_emptying(view, view.last_of(POSITION)?.as_ref())? {
            Some(emptied) => self.store_emptying(view, &emptied),
            None => {
                // The position that has the base must be durable before the old one is deleted.
                view.topic().sync()?;
                self.inner.store.delete_rows_before(view.topic().name(), 0, shared.rows().base)
            }
        }
    }

    fn store_emptying(&self, view: &Partition, emptied: &Position) -> Result<()> {
        // The position begins a segment, so the earlier ones are deleted as whole files.
        view.roll()?;
        self.write_position(view, emptied)?;
        self.inner.store.delete_rows_before(view.topic().name(), 0, emptied.rows.base)
    }
}
