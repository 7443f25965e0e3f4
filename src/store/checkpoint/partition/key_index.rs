//! The files of the index by keys and headers in a checkpoint. They never change, so they are shared by hard links.

use super::{Names, PartitionCopy};
use crate::key_index::range_of;
use crate::storage::{Entry, Open, copy_range};

impl PartitionCopy<'_, '_> {
    /// Copies the files for the records of the copy, and removes those that the source no longer has. An error is no
    /// reason to fail: whoever opens the copy indexes the records again.
    pub(super) fn key_index(&mut self, here: &Names) {
        // An index that was made after the cut lacks the records that were removed since.
        let (is_valid, end) = (self.snapshot.is_still_in_log(), self.snapshot.end);
        let is_index = |name: &str| is_valid && range_of(name).is_some_and(|range| range.end <= end);
        let there = self.there.values().filter(|there| range_of(&there.name).is_some());
        let (kept, stale): (Vec<&Entry>, Vec<&Entry>) = there.partition(|there| {
            let is_same = |entry: &Entry| {
                // A copy is newer than its source.
                entry.file == there.file || entry.len == there.len && entry.modified_ms <= there.modified_ms
            };
            here.get(&there.name).is_some_and(is_same)
        });
        for entry in stale {
            let _ = self.storage().remove_file(&self.to.join(&entry.name));
        }
        let kept: Vec<String> = kept.into_iter().map(|entry| entry.name.clone()).collect();
        for entry in here.values().filter(|entry| is_index(&entry.name) && !kept.contains(&entry.name)) {
            self.dirty = true;
            let (from, to) = (self.from.join(&entry.name), self.to.join(&entry.name));
            let linked = self.copier.links && self.storage().hard_link(&from, &to).unwrap_or(false);
            if !linked {
                let copied = self.storage().open(&from, Open::Read).and_then(|source| {
                    let copy = self.storage().open(&to, Open::New)?;
                    copy_range(source.as_ref(), copy.as_ref(), 0..source.len()?, &from)?;
                    copy.sync_data()
                });
                if copied.is_err() {
                    let _ = self.storage().remove_file(&to);
                }
            }
        }
    }
}
