//! The files of the index by keys and headers in a checkpoint. They never change, so they are shared by hard links.

use std::path::Path;

use super::{Names, PartitionCopy};
use crate::error::Result;
use crate::key_index::{Run, range_of};
use crate::storage::{Entry, Open, copy_range};

impl PartitionCopy<'_, '_> {
    /// Copies the files for the records of the copy, and removes those that the source no longer has. An error is no
    /// reason to fail: whoever opens the copy indexes the records again.
    pub(super) fn key_index(&mut self, here: &Names) {
        // An index that was made after the cut lacks the records that were removed since.
        let is_valid = self.snapshot.is_still_in_log();
        let end = self.snapshot.end;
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
            let tmp = self.to.join(format!("{}.tmp", entry.name));
            if self.put_key_index(&entry.name, &tmp).is_err() {
                let _ = self.storage().remove_file(&tmp);
            }
        }
    }

    /// The file gets its name when it is durable, because a later refresh does not read it.
    fn put_key_index(&mut self, name: &str, tmp: &Path) -> Result<()> {
        let storage = self.copier.storage;
        let from = self.from.join(name);
        // A crash can have left an incomplete file in the source.
        if Run::open(storage, self.from, name)?.is_none_or(|run| run.check().is_err()) {
            return Ok(());
        }
        let source = storage.open(&from, Open::Read)?;
        self.dirty = true;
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
