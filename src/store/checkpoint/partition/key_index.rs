//! The files of the index by keys and headers in a checkpoint. They never change, so they are shared by hard links.

use std::path::Path;

use super::{Names, PartitionCopy};
use crate::error::Result;
use crate::key_index::{Run, range_of};
use crate::storage::{Entry, Open, copy_range};

impl PartitionCopy<'_, '_> {
    /// Copies the key index files that cover records of the copy, and removes those that the source no longer has.
    /// Errors are ignored, because opening the copy indexes the missing records again.
    pub(super) fn key_index(&mut self, in_source: &Names) {
        // An index that was made after the cut lacks the records that were removed since.
        let is_valid = self.snapshot.is_still_in_log();
        let end = self.snapshot.end;
        let is_index = |name: &str| is_valid && range_of(name).is_some_and(|range| range.end <= end);
        let in_copy = self.in_copy.values().filter(|in_copy| range_of(&in_copy.name).is_some());
        // A file of the copy is kept if it is a hard link of the source's, or has the same length and is not older.
        let (kept, stale): (Vec<&Entry>, Vec<&Entry>) = in_copy.partition(|in_copy| {
            let is_same = |entry: &Entry| {
                // A copy is newer than its source.
                entry.file == in_copy.file
                    || entry.len == in_copy.len && entry.modified_ms <= in_copy.modified_ms
            };
            in_source.get(&in_copy.name).is_some_and(is_same)
        });
        for entry in stale {
            let _ = self.storage().remove_file(&self.to.join(&entry.name));
        }
        let kept: Vec<String> = kept.into_iter().map(|entry| entry.name.clone()).collect();
        for entry in in_source.values().filter(|entry| is_index(&entry.name) && !kept.contains(&entry.name)) {
            let tmp = self.to.join(format!("{}.tmp", entry.name));
            if self.put_key_index(&entry.name, &tmp).is_err() {
                let _ = self.storage().remove_file(&tmp);
            }
        }
    }

    /// Links or copies one key index file, unless it is invalid. It gets its final name only when it is durable,
    /// because a later refresh trusts it without reading it.
    fn put_key_index(&mut self, name: &str, tmp: &Path) -> Result<()> {
        let storage = self.copier.storage;
        let from = self.from.join(name);
        // A crash can have left an incomplete file in the source.
        if Run::open(storage, self.from, name)?.is_none_or(|run| run.check().is_err()) {
            return Ok(());
        }
        let source = storage.open(&from, Open::Read)?;
        self.dirty = true;
        // Sync before linking, so that the file is durable when it gets its final name.
        let link = || source.sync_data().and_then(|()| storage.hard_link(&from, &self.to.join(name)));
        if self.copier.links && link().unwrap_or(false) {
            return Ok(());
        }
        let copy = storage.open(tmp, Open::Truncate)?;
        copy_range(source.as_ref(), copy.as_ref(), 0..source.len()?, &from)?;
        copy.sync_data()?;
        drop(copy);
        self.rename(tmp, name)
    }
}
