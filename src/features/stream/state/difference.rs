//! Finds the changes that turn the rows of one state of a table into those of another.

use std::collections::BTreeMap;

use super::{Layout, LocalState, read_time};
use crate::features::handlers::HandlerError;
use crate::features::stream::fault::StepResult;
use crate::features::stream::serde::{Stored, bytes_of};

pub(in crate::features::stream) struct RowChange {
    /// The key as the table has it, and (`row`) as the state has it.
    pub(in crate::features::stream) key: Vec<u8>,
    pub(in crate::features::stream) row: Vec<u8>,
    /// The bytes of the row, with its timestamp.
    pub(in crate::features::stream) new: Option<Vec<u8>>,
    old: Option<Vec<u8>>,
    pub(in crate::features::stream) time: i64,
}

impl RowChange {
    /// Decodes the new and the old value of the row. Returns `None` if they are equal.
    #[allow(clippy::type_complexity, reason = "two values")]
    pub(in crate::features::stream) fn values<V: Stored>(
        &self,
    ) -> Result<Option<(Option<V>, Option<V>)>, HandlerError> {
        let value = |row: &Option<Vec<u8>>| row.as_deref().map(|row| V::load(read_time(row)?.1)).transpose();
        let new = value(&self.new)?;
        let old = value(&self.old)?;
        // Compare the values after encoding both again. The stored bytes can differ although the values are equal, for
        // example if the type has gained a field since the old row was written.
        if let (Some(new), Some(old)) = (&new, &old)
            && let (Ok(new), Ok(old)) = (bytes_of(new), bytes_of(old))
            && new == old
        {
            return Ok(None);
        }
        Ok(Some((new, old)))
    }
}

impl LocalState {
    /// Returns the changes that give this state the values of `target`, in the order of their timestamps. Windows that
    /// have expired in `target` are left as they are.
    pub(in crate::features::stream) fn changes_to(
        &self,
        target: &LocalState,
        layout: Layout,
    ) -> StepResult<Vec<RowChange>> {
        let mut own_rows = BTreeMap::new();
        self.scan_from(&[], |stored_key, time_and_value| {
            own_rows.insert(stored_key.to_vec(), time_and_value.to_vec());
            Ok(true)
        })?;
        let mut changes = Vec::new();
        // Notes the change of one row, unless it has expired or differs only in its timestamp.
        let mut add_change = |row: &[u8], new: Option<&[u8]>, old: Option<Vec<u8>>| -> StepResult<bool> {
            // Convert the stored key to the key that the table has. Entries that are no rows of the table, such as
            // those of the time index, have none and are skipped.
            let Some((key, expiry_time)) = layout.key_of_table(row) else { return Ok(true) };
            let read = |bytes| read_time(bytes).map_err(|error| target.fault(&error));
            let after = new.map(read).transpose()?;
            let before = old.as_deref().map(read).transpose()?;
            let has_expired =
                layout.retention().is_some_and(|retention| expiry_time <= target.expired(retention));
            let has_new_value = after.map(|(_, value)| value) != before.map(|(_, value)| value);
            // A deletion gets the timestamp of the deleted row.
            if let Some((time, _)) = after.or(before)
                && has_new_value
                && !has_expired
            {
                changes.push(RowChange { key, row: row.to_vec(), new: new.map(<[u8]>::to_vec), old, time });
            }
            Ok(true)
        };
        // Each row of `target` is taken out of `own_rows`, so the rows that are left there have to be deleted.
        target.scan_from(&[], |row, bytes| add_change(row, Some(bytes), own_rows.remove(row)))?;
        for (row, bytes) in own_rows {
            add_change(&row, None, Some(bytes))?;
        }
        changes.sort_by_key(|change| change.time);
        Ok(changes)
    }
}
