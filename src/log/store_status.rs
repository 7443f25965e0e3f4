//! Determines whether a store is closed, in use or crashed, for readers, checks, backups, the inbox and recovery.
//!
//! The answer follows from the locks that are held, and from the files that mark a store as complete. It depends
//! neither on the time of a file nor on whether the lock file exists, because a copy may keep neither.

use std::path::{Path, PathBuf};

use super::origin;
use crate::base::error::{Result, if_found};
use crate::disk::{LOCK_FILE, Open, Storage, remove_if_exists};

/// The mark of a clean stop, a file in the root of a store. The next writer removes it before its first change.
pub(crate) const CLEAN_MARK: &str = ".kafka_cleanshutdown";

/// The file in the root of a store that marks it as a checkpoint of another one.
pub(crate) const CHECKPOINT_MARK: &str = "logstead-checkpoint";

/// An empty file in the root, which says that the holder of the lock has not recovered the store yet.
const RECOVERY_MARK: &str = ".logstead-recovering";

/// File systems and file managers create these names in any directory, besides names that begin with a dot.
const SYSTEM_NAMES: [&str; 7] = [
    "lost+found",
    "desktop.ini",
    "Thumbs.db",
    "$RECYCLE.BIN",
    "System Volume Information",
    "@eaDir",
    "#recycle",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreState {
    /// The directory is missing or empty. Whether other files are those of a store is checked when it is opened.
    NoStore,
    /// It was shut down cleanly, or it is a checkpoint. Its files say where its logs end.
    Closed,
    /// A process has its lock, or that cannot be ruled out. It can still have the mark of a clean stop.
    InUse,
    /// Its last writer is not known to have closed it. Its logs end where a recovery ends them.
    Crashed,
}

impl StoreState {
    /// Returns the state at this moment. It takes no lock and changes nothing.
    pub(crate) fn of(storage: &dyn Storage, root: &Path) -> Result<StoreState> {
        if is_in_use(storage, root) {
            return Ok(StoreState::InUse);
        }
        if !has(storage, root, origin::FILE_NAME)? && is_empty(storage, root)? {
            return Ok(StoreState::NoStore);
        }
        // A store that is marked as a checkpoint of another one counts as closed, like one that was stopped cleanly.
        if is_marked_clean(storage, root)? || has(storage, root, CHECKPOINT_MARK)? {
            return Ok(StoreState::Closed);
        }
        // A writer may have opened the store and removed the mark since the lock was tested.
        Ok(if is_in_use(storage, root) { StoreState::InUse } else { StoreState::Crashed })
    }
}

/// Returns true if a store that is in use still has to be read like a crashed one.
pub(crate) fn is_being_recovered(storage: &dyn Storage, root: &Path) -> Result<bool> {
    has(storage, root, RECOVERY_MARK)
}

/// A guard that keeps [`RECOVERY_MARK`] in a crashed store until it is recovered. Without the mark, the logs would seem
/// to readers to get shorter when the lock is taken, until their ends are published again. The mark is not synced,
/// because it only counts while the lock is held.
pub(crate) struct RecoveryMark<'s> {
    storage: &'s dyn Storage,
    path: Option<PathBuf>,
}

impl<'s> RecoveryMark<'s> {
    /// Called just before the lock is taken. Errors are ignored, because a store must open on a full disk.
    pub(crate) fn set_if_crashed(storage: &'s dyn Storage, root: &Path) -> Self {
        if !matches!(StoreState::of(storage, root), Ok(StoreState::Crashed)) {
            return RecoveryMark { storage, path: None };
        }
        let path = root.join(RECOVERY_MARK);
        let _ = storage.open(&path, Open::New);
        RecoveryMark { storage, path: Some(path) }
    }

    /// Removes the file, also if another process has left it. This must succeed before anything is appended.
    pub(crate) fn remove(mut self, root: &Path) -> Result<()> {
        if is_being_recovered(self.storage, root)? {
            remove_if_exists(self.storage, &root.join(RECOVERY_MARK))?;
        }
        self.path = None;
        Ok(())
    }
}

impl Drop for RecoveryMark<'_> {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            // If this fails, the next writer removes it.
            let _ = self.storage.remove_file(path);
        }
    }
}

/// Returns true if the state is [`StoreState::InUse`].
pub(crate) fn is_in_use(storage: &dyn Storage, root: &Path) -> bool {
    storage.may_be_locked(&root.join(LOCK_FILE))
}

/// Returns true if the transactions and groups of a store can go on without a recovery: it is in use, or it is a
/// checkpoint, which gets more from its source with each refresh.
pub(crate) fn may_continue(storage: &dyn Storage, root: &Path) -> bool {
    is_in_use(storage, root) || has(storage, root, CHECKPOINT_MARK).unwrap_or(true)
}

/// Returns true if nothing has changed since a clean shutdown. The result stays valid only for the holder of the lock.
pub(crate) fn is_marked_clean(storage: &dyn Storage, root: &Path) -> Result<bool> {
    has(storage, root, CLEAN_MARK)
}

/// Returns `true` for hidden, temporary and system files, which are ignored when deciding if a directory is empty.
pub(crate) fn is_neutral(name: &str) -> bool {
    name.starts_with('.') || name.ends_with(".tmp") || SYSTEM_NAMES.contains(&name)
}

fn is_empty(storage: &dyn Storage, root: &Path) -> Result<bool> {
    let Some(entries) = if_found(storage.list(root))? else { return Ok(true) };
    Ok(entries.iter().all(|entry| is_neutral(&entry.name)))
}

/// Returns true if the root has a file of this name, even if it cannot be read.
fn has(storage: &dyn Storage, root: &Path, name: &str) -> Result<bool> {
    match storage.open(&root.join(name), Open::Read) {
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) if !error.is_corrupt() && !error.is_not_permitted() => Err(error),
        _ => Ok(true),
    }
}
