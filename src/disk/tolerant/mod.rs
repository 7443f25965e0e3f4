//! Lets files be removed, replaced and moved while they are in use, which Windows refuses. This layer wraps both the
//! real disk and the simulated one, so the crash tests run the same code as Windows does.
//!
//! - A call that another program blocks is repeated for about a second. A sync never is.
//! - A removed file is first renamed, which is always allowed, to a *trash* name in the locked directory, which
//!   listings omit. So its name and its directory are free at once. If it is mapped, it is deleted later.
//! - A file that is in use is replaced in two steps: it is renamed to a backup name (`trash::replaced`), and then the
//!   new file gets its name. While that name is missing, the backup stands in for it. So readers, and the next open
//!   after a crash, find the old or the new file.
//! - A directory that cannot be renamed is moved file by file. A crash can interrupt that.
//!
//! On other systems the calls pass through. The leftovers of a crash on Windows are handled there too.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::retry::{PAUSES, is_mapped, may_be_in_use, while_in_use};
use super::{Entry, EntryKind, File, LockGuard, Open, Storage, Watch, detach, forward, parent, trash};
use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering, Rank, Weak};

/// How often a rename over a file is retried before it falls back to two steps. Readers have small files open only for
/// a moment.
const PAUSES_BEFORE_TWO_STEPS: u32 = 3;

/// A disk that makes each call once, without the retries and workarounds of [`Tolerant`].
pub(crate) trait RawStorage: Storage {
    /// Returns the kind and the length of the entry at `path`, if there is one. A symbolic link is not followed.
    fn look_up(&self, path: &Path) -> Result<Option<(EntryKind, u64)>>;
    /// Returns true if a file has several names (`cp -al` creates such copies), and must be replaced by a copy before
    /// it is written to.
    fn needs_own_copy(&self, _path: &Path) -> bool {
        false
    }
    /// Waits for another program to close a file.
    fn pause(&self, time: Duration);
}

#[derive(Debug)]
pub(crate) struct Tolerant<S: RawStorage> {
    pub(super) raw: S,
    /// Whether a missing file may be in the middle of a replacement.
    may_be_replacing: AtomicBool,
    /// Held during the steps of a replacement, and while an interrupted one is finished.
    replacing: Mutex<()>,
    /// The directories whose locks are held. Only in these may the leftovers of other processes be removed.
    locked: Mutex<Vec<Weak<Path>>>,
    /// Removed files that could not be deleted yet.
    trash: Mutex<Vec<PathBuf>>,
    /// The [note](LockGuard::note) of each lock.
    note: Option<&'static str>,
}

#[derive(Debug)]
struct Guard {
    _dir: Arc<Path>,
    raw: Box<dyn LockGuard>,
}

impl LockGuard for Guard {
    forward! { raw:
        fn note(note: &'static str);
        fn lacks_mode() -> bool;
        fn set_mode(path: &Path) -> Result<()>;
    }
}

impl<S: RawStorage> Drop for Tolerant<S> {
    fn drop(&mut self) {
        self.empty_trash();
    }
}

impl<S: RawStorage> Tolerant<S> {
    pub(crate) fn with_note(mut self, note: Option<&'static str>) -> Self {
        self.note = note;
        self
    }

    pub(crate) fn above(raw: S) -> Self {
        Tolerant {
            may_be_replacing: AtomicBool::new(raw.has_windows_rules()),
            raw,
            note: None,
            replacing: Mutex::ranked(Rank::Replacing, ()),
            locked: Mutex::default(),
            trash: Mutex::default(),
        }
    }

    fn with_retries<R>(&self, pauses: u32, call: impl FnMut() -> Result<R>) -> Result<R> {
        while_in_use(if self.raw.has_windows_rules() { pauses } else { 0 }, |time| self.raw.pause(time), call)
    }

    fn patiently<R>(&self, call: impl FnMut() -> Result<R>) -> Result<R> {
        self.with_retries(PAUSES, call)
    }

    fn kind(&self, path: &Path) -> Result<Option<EntryKind>> {
        Ok(self.patiently(|| self.raw.look_up(path))?.map(|(kind, _)| kind))
    }

    fn locked_dir_of(&self, path: &Path) -> Option<Arc<Path>> {
        self.locked.lock().iter().filter_map(Weak::upgrade).find(|dir| path.starts_with(dir))
    }

    /// Removes a regular file, which may be in use. With the rules of Windows, it is moved to the trash first.
    fn discard(&self, path: &Path) -> Result<()> {
        if !self.raw.has_windows_rules() {
            return self.raw.remove_file(path);
        }
        let move_to_trash_in = |dir: &Path| {
            let trash_path = trash::name_in(dir);
            self.patiently(|| self.raw.rename(path, &trash_path)).map(|()| trash_path)
        };
        // Prefer the locked directory for the trash, so that the file does not keep its own directory from being
        // removed.
        let moved = match move_to_trash_in(self.locked_dir_of(path).as_deref().unwrap_or(parent(path))) {
            // The file is in a partition on another disk, behind a symbolic link.
            Err(error) if crosses_devices(&error) => move_to_trash_in(parent(path)),
            moved => moved,
        };
        match moved {
            // The name is free now. If the deletion fails, `delete` queues the file for later, so its result is not
            // needed.
            Ok(trash_path) => self.delete(trash_path),
            // On a full disk there may be no space for the new directory entry.
            Err(error) if error.is_full() => return self.patiently(|| self.raw.remove_file(path)),
            Err(error) => return Err(error),
        };
        Ok(())
    }

    /// Tries to delete a file in the trash, and queues it for `empty_trash` if that fails. Returns true if it was
    /// deleted now.
    fn delete(&self, path: PathBuf) -> bool {
        match self.raw.remove_file(&path) {
            Ok(()) => return true,
            Err(error) if error.is_not_found() => {}
            Err(_) => {
                let mut trash = self.trash.lock();
                trash.retain(|other| *other != path);
                trash.push(path);
            }
        }
        false
    }

    /// Replaces the file `to`, which is in use, by `from`: moves the old file to its backup name, renames the new one,
    /// and removes the backup.
    #[cold]
    fn replace_in_two_steps(&self, from: &Path, to: &Path) -> Result<()> {
        let _replacing = self.replacing.lock();
        let backup = trash::replaced(to);
        self.patiently(|| self.raw.rename(to, &backup))?;
        if let Err(error) = self.patiently(|| self.raw.rename(from, to)) {
            // Roll back. If that fails too, the backup stands in for the file.
            let _ = self.raw.rename(&backup, to);
            return Err(error);
        }
        // The file is replaced, so only a failed sync is the caller's concern. After any other error, the next change
        // of this name removes the backup first.
        match self.end_replacement(to) {
            Err(error) if matches!(error.kind(), ErrorKind::Io { op: op::SYNC_DIRECTORY, .. }) => Err(error),
            _ => Ok(()),
        }
    }

    /// Ends a replacement of `path` in two steps, which first renames the old file to a backup name, and then gives the
    /// new file the name `path`. If the new file has that name, removes the backup. If no file has it, renames the
    /// backup back. Does nothing if there is no backup.
    fn end_replacement(&self, path: &Path) -> Result<()> {
        let backup = trash::replaced(path);
        match (self.kind(&backup)?, self.kind(path)?) {
            (None, _) => return Ok(()),
            (Some(_), None) => self.patiently(|| self.raw.rename(&backup, path))?,
            (Some(_), Some(_)) => {
                // The new name must be durable before the backup is removed.
                self.raw.sync_dir(parent(path))?;
                self.discard(&backup)?;
            }
        }
        // Make the end of the backup durable. If the backup came back after a crash and `path` were removed later,
        // readers would take the backup for `path`.
        self.raw.sync_dir(parent(path))
    }

    /// Finishes or rolls back an interrupted replacement of `path`. Called before that name is changed or its file is
    /// written to.
    fn finish_interrupted_replacement(&self, path: &Path) -> Result<()> {
        // A replacement in two steps keeps the old file under a backup name, so it is unfinished if that name exists. A
        // failed lookup counts as no backup, because it also fails if `path` is too long for the suffix of that name.
        if self.may_be_replacing.load(Ordering::Acquire)
            && self.raw.look_up(&trash::replaced(path)).is_ok_and(|found| found.is_some())
        {
            let _replacing = self.replacing.lock();
            self.end_replacement(path)?;
        }
        Ok(())
    }

    /// Moves a directory entry by entry, because it has open files or belongs to the image of a container, and cannot
    /// be renamed.
    #[cold]
    fn move_files(&self, from: &Path, to: &Path) -> Result<()> {
        if to.starts_with(from) || self.kind(to)?.is_some() {
            return Err(Error::io(from, "rename", &io::ErrorKind::InvalidInput.into()));
        }
        let entries = self.list(from)?;
        self.raw.create_dir(to)?;
        for entry in entries {
            self.rename(&from.join(&entry.name), &to.join(&entry.name))?;
        }
        self.remove_dir(from)
    }

    /// Cleans up a listing. Leaves out the trash, the removed files that are not deleted yet. A backup, the old file of
    /// an unfinished replacement, is listed under its original name if no other file has that name, and is left out
    /// otherwise. If this process holds the lock of the directory, it also deletes the trash and ends the replacements.
    #[cold]
    fn without_leftovers(&self, dir: &Path, mut entries: Vec<Entry>) -> Result<Vec<Entry>> {
        let holds_lock = self.locked_dir_of(dir).is_some();
        // Take the backups and the trash out of `entries`.
        let backups: Vec<Entry> =
            entries.extract_if(.., |entry| trash::name_before(&entry.name).is_some()).collect();
        for entry in entries.extract_if(.., |entry| trash::is_trash(&entry.name)) {
            if holds_lock {
                self.delete(dir.join(entry.name));
            }
        }
        for backup in backups {
            // From now on, opens and changes also look for backups, even without the rules of Windows.
            self.may_be_replacing.store(true, Ordering::Release);
            let name = trash::name_before(&backup.name).unwrap_or_default().to_owned();
            if holds_lock {
                self.finish_interrupted_replacement(&dir.join(&name))?;
            }
            let is_original_missing = entries.iter().all(|entry| entry.name != name);
            if is_original_missing {
                entries.push(Entry { name, ..backup });
            }
        }
        Ok(entries)
    }
}

fn crosses_devices(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Io { kind: io::ErrorKind::CrossesDevices, .. })
}

impl<S: RawStorage> Storage for Tolerant<S> {
    fn list(&self, dir: &Path) -> Result<Vec<Entry>> {
        let entries = self.patiently(|| self.raw.list(dir))?;
        let has_leftovers = entries
            .iter()
            .any(|entry| trash::is_trash(&entry.name) || trash::name_before(&entry.name).is_some());
        if has_leftovers { self.without_leftovers(dir, entries) } else { Ok(entries) }
    }

    /// Opens a file, with retries while it is in use. While a file is being replaced, a reader gets the old file, which
    /// has a temporary backup name then. A writer gets a new file or a copy if the file is mapped or hard-linked.
    fn open(&self, path: &Path, how: Open) -> Result<Arc<dyn File>> {
        if how != Open::Read {
            self.finish_interrupted_replacement(path)?;
        }
        let open = || self.patiently(|| self.raw.open(path, how));
        match (how, open()) {
            (Open::Read, Err(error))
                if error.is_not_found() && self.may_be_replacing.load(Ordering::Acquire) =>
            {
                // A replacement may be under way, so open the backup. If that is missing too, the new file has got the
                // name meanwhile.
                self.raw.open(&trash::replaced(path), how).or_else(|_| open())
            }
            // The file is mapped or hard-linked, so it cannot be emptied in place. Remove it and create a new one.
            (Open::Truncate, Err(error)) if is_mapped(&error) || self.raw.needs_own_copy(path) => {
                self.discard(path)?;
                open()
            }
            // The file is hard-linked, so write to a copy.
            (Open::Write, Err(_)) if self.raw.needs_own_copy(path) => {
                let len = self.open(path, Open::Read)?.len()?;
                detach(self, path, len)?;
                open()
            }
            (_, opened) => opened,
        }
    }

    /// Renames with retries. If Windows keeps refusing, or if the rename would cross devices, a directory is moved file
    /// by file, and a file in use is replaced in two steps.
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.finish_interrupted_replacement(from)?;
        self.finish_interrupted_replacement(to)?;
        let rename = || self.raw.rename(from, to);
        let Err(error) = self.with_retries(PAUSES_BEFORE_TWO_STEPS, rename) else { return Ok(()) };
        // The plain rename has failed. Fall back if a file is in use, or if the rename would cross devices.
        let is_in_use = self.raw.has_windows_rules() && may_be_in_use(&error);
        if !is_in_use && !crosses_devices(&error) {
            return Err(error);
        }
        match (self.kind(from)?, self.kind(to)?) {
            (Some(EntryKind::Directory), _) => self.move_files(from, to),
            (Some(EntryKind::File), Some(EntryKind::File)) if is_in_use => {
                self.replace_in_two_steps(from, to)
            }
            (_, Some(EntryKind::Directory)) => Err(error),
            _ => self.patiently(rename),
        }
    }

    fn hard_link(&self, from: &Path, to: &Path) -> Result<bool> {
        self.finish_interrupted_replacement(to)?;
        self.patiently(|| self.raw.hard_link(from, to))
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        self.finish_interrupted_replacement(path)?;
        if self.raw.has_windows_rules() && self.kind(path)? == Some(EntryKind::File) {
            self.discard(path)
        } else {
            self.raw.remove_file(path)
        }
    }

    fn remove_dir(&self, dir: &Path) -> Result<()> {
        self.patiently(|| self.raw.remove_dir(dir))
    }

    fn empty_trash(&self) -> u64 {
        let waiting = std::mem::take(&mut *self.trash.lock());
        let freed = |path: PathBuf| {
            let len = self.raw.look_up(&path).ok().flatten().map_or(0, |(_, len)| len);
            if self.delete(path) { len } else { 0 }
        };
        waiting.into_iter().map(freed).sum()
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn LockGuard>> {
        let raw = self.patiently(|| self.raw.lock(path))?;
        let dir = Arc::from(parent(path));
        if let Some(note) = self.note {
            raw.note(note);
        }
        let mut locked = self.locked.lock();
        locked.retain(|dir| dir.strong_count() > 0);
        // The guard holds the only strong reference, so the entry expires when the lock is released.
        locked.push(Arc::downgrade(&dir));
        Ok(Box::new(Guard { _dir: dir, raw }))
    }

    forward! { raw:
        fn create_dir(dir: &Path) -> Result<()>;
        fn canonical(path: &Path) -> Result<PathBuf>;
        fn sync_dir(dir: &Path) -> Result<()>;
        fn follow_access(dir: &Path) -> Result<()>;
        fn may_be_locked(path: &Path) -> bool;
        fn has_restarted_since(written_ms: i64) -> bool;
        fn has_windows_rules() -> bool;
        fn foreign_owner(dir: &Path) -> Result<Option<(u32, u32)>>;
        fn use_for_copy(dir: &Path);
        fn fork_detector() -> Option<&Arc<super::ForkDetector>>;
        fn free_bytes(dir: &Path) -> Option<u64>;
        fn settle_free_bytes(dir: &Path);
        fn free_inodes(dir: &Path) -> Option<u64>;
        fn open_files() -> usize;
        fn max_open_files() -> usize;
        fn dir_stamp(dir: &Path) -> Option<super::DirStamp>;
        fn watch() -> Box<dyn Watch>;
    }
}

#[cfg(test)]
mod tests;
