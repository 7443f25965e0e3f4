//! An overlay on a disk, in which files are renamed, removed and created only in memory. A dry run executes the steps
//! of the real run on it, and reads their result.
//!
//! Invariant: nothing is changed on the disk below. A change that this does not support returns an error.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::{Entry, EntryKind, File, LockGuard, Open, SimDisk, Storage, forward, parent};
use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::sync::{Arc, Mutex};

#[derive(Debug)]
pub(crate) struct DryRun {
    disk: Arc<dyn Storage>,
    /// The file that each changed name leads to, or `None` if it was removed.
    changed: Mutex<BTreeMap<PathBuf, Option<Arc<dyn File>>>>,
}

impl DryRun {
    pub(crate) fn new(disk: Arc<dyn Storage>) -> DryRun {
        DryRun { disk, changed: Mutex::default() }
    }

    fn set(&self, path: &Path, file: Option<Arc<dyn File>>) {
        // Drop the previous file after the lock is released, because closing a file takes locks of the disk.
        let before = self.changed.lock().insert(path.to_owned(), file);
        drop(before);
    }
}

fn refuse<T>(path: &Path) -> Result<T> {
    Err(ErrorKind::ReadOnly { path: path.to_owned() }.into())
}

impl Storage for DryRun {
    /// Returns the listing of the disk below, with the changes of the overlay applied.
    fn list(&self, dir: &Path) -> Result<Vec<Entry>> {
        let mut entries = self.disk.list(dir)?;
        let changed = self.changed.lock().clone();
        for (path, file) in changed.into_iter().filter(|(path, _)| parent(path) == dir) {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            entries.retain(|entry| entry.name != name);
            if let Some(file) = file {
                let len = file.len()?;
                let modified_ms = file.modified_ms()?;
                entries.push(Entry {
                    name,
                    kind: EntryKind::File,
                    len,
                    file: file.id(),
                    links: 1,
                    modified_ms,
                });
            }
        }
        Ok(entries)
    }

    fn open(&self, path: &Path, how: Open) -> Result<Arc<dyn File>> {
        let changed = self.changed.lock().get(path).cloned();
        match (how, changed) {
            (Open::Read, None) => self.disk.open(path, how),
            (Open::Read, Some(file)) => {
                file.ok_or_else(|| Error::io(path, op::OPEN, &std::io::ErrorKind::NotFound.into()))
            }
            (Open::Truncate, _) => {
                // The new file lives on a disk in memory of its own, where its name does not matter.
                let file = SimDisk::in_memory().open(Path::new("file"), how)?;
                self.set(path, Some(Arc::clone(&file)));
                Ok(file)
            }
            (Open::Write | Open::New, _) => refuse(path),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let file = self.open(from, Open::Read)?;
        self.set(from, None);
        self.set(to, Some(file));
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        self.open(path, Open::Read).map(|_| self.set(path, None))
    }

    fn sync_dir(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn hard_link(&self, _: &Path, to: &Path) -> Result<bool> {
        refuse(to)
    }

    fn create_dir(&self, dir: &Path) -> Result<()> {
        refuse(dir)
    }

    fn remove_dir(&self, dir: &Path) -> Result<()> {
        refuse(dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn LockGuard>> {
        refuse(path)
    }

    forward! { disk:
        fn canonical(path: &Path) -> Result<PathBuf>;
        fn may_be_locked(path: &Path) -> bool;
        fn has_restarted_since(written_ms: i64) -> bool;
        fn has_windows_rules() -> bool;
        fn foreign_owner(dir: &Path) -> Result<Option<(u32, u32)>>;
        fn fork_detector() -> Option<&Arc<super::ForkDetector>>;
        fn free_bytes(dir: &Path) -> Option<u64>;
    }
}
