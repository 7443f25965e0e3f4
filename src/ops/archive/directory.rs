//! An archive in a directory: one file for each object.
//!
//! An object is written to a temporary file, synced, and then published under its name by a hard link, which cannot
//! replace a file. On a file system without hard links it is renamed under a lock.
//!
//! A published name is visible before its folder is synced. An archiver whose put has failed or timed out reads the
//! object back to learn whether it was stored, so such a read first completes the sync.
//!
//! The directory may contain other files too. Only files with the names of archive objects are deleted.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use super::objects::{Objects, is_random_id, random_id};
use crate::base::error::{Error, ErrorKind, Result, if_found};
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering};
use crate::disk::{EntryKind, LOCK_FILE, Open, Storage, resolve, write_new};
use crate::store::{ClosedStore, StoreOptions, sync_above};

/// The folder for files that are being written.
pub(super) const UNFINISHED: &str = "unfinished";

/// An unfinished file of this age was left by a killed process. A younger one may be that of another archiver.
const ABANDONED_MS: i64 = 3_600_000;

const OPEN_FILES: usize = 16;

/// [`Objects`] as files in a directory, which is created when the first one is written.
///
/// For an archive that survives the loss of the store's device, use a directory on another device.
#[derive(Clone)]
pub struct Directory(Arc<Inner>);

struct Inner {
    storage: Arc<dyn Storage>,
    root: PathBuf,
    is_prepared: AtomicBool,
    /// The objects that a put may have published, or has found, without syncing their folder afterwards.
    in_doubt: Mutex<BTreeSet<PathBuf>>,
    /// Serializes the renames of this process, because locking the directory fails instead of waiting.
    renaming: Mutex<()>,
}

impl Directory {
    /// Uses this directory. Only the owner can read its files. A process of root gives new files the owner of the
    /// directory that they are in.
    pub fn new(path: impl AsRef<Path>) -> Directory {
        Directory::with_options(path, StoreOptions::default())
    }

    /// Uses this directory, with the [`file_mode`](StoreOptions::file_mode) and the disk of these options.
    pub fn with_options(path: impl AsRef<Path>, options: StoreOptions) -> Directory {
        let path = path.as_ref();
        let storage = ClosedStore::storage_of(&options.max_open_files(OPEN_FILES));
        // Resolve the path now, because the process may change its current directory later.
        let root = resolve(storage.as_ref(), path).unwrap_or_else(|_| path.to_owned());
        // Register the directory as the target of a backup, so that a file system that cannot sync directories is
        // tolerated there.
        storage.use_for_copy(&root);
        Directory(Arc::new(Inner {
            storage,
            root,
            is_prepared: AtomicBool::new(false),
            in_doubt: Mutex::default(),
            renaming: Mutex::default(),
        }))
    }
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Directory").field(&self.0.root).finish()
    }
}

impl Inner {
    /// Returns the folder and the file of an object.
    fn paths(&self, name: &str) -> io::Result<(PathBuf, PathBuf)> {
        let (folder, file) = name.split_once('/').unwrap_or((name, ""));
        let folder = self.folder(folder)?;
        let file = folder.join(validate_name_part(file)?);
        Ok((folder, file))
    }

    fn folder(&self, name: &str) -> io::Result<PathBuf> {
        if self.root.as_os_str().is_empty() {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "the path is empty"))
        } else {
            Ok(self.root.join(validate_name_part(name)?))
        }
    }

    /// Recovers from a killed process: removes its abandoned temporary files, and syncs the folders so that the objects
    /// that it has published are durable.
    fn prepare(&self) -> Result<()> {
        let storage = self.storage.as_ref();
        let unfinished = self.root.join(UNFINISHED);
        storage.create_dir(&unfinished)?;
        let mut leftovers = storage.list(&unfinished)?;
        leftovers.retain(|entry| entry.kind == EntryKind::File && is_random_id(&entry.name));
        if !leftovers.is_empty() {
            let now_ms = self.file_system_time_ms()?;
            for entry in
                leftovers.iter().filter(|entry| now_ms.saturating_sub(entry.modified_ms) >= ABANDONED_MS)
            {
                // Another process may have removed it meanwhile.
                let _ = storage.remove_file(&unfinished.join(&entry.name));
            }
        }
        for entry in storage.list(&self.root)? {
            if entry.kind == EntryKind::Directory && validate_name_part(&entry.name).is_ok() {
                storage.sync_dir(&self.root.join(entry.name))?;
            }
        }
        sync_above(storage, &unfinished)
    }

    /// Reads the current time from a new temporary file, because a file server has its own clock.
    fn file_system_time_ms(&self) -> Result<i64> {
        let probe = self.new_unfinished()?;
        let now_ms = self.storage.open(&probe, Open::New).and_then(|file| file.modified_ms());
        let _ = self.storage.remove_file(&probe);
        now_ms
    }

    fn new_unfinished(&self) -> Result<PathBuf> {
        Ok(self.root.join(UNFINISHED).join(format!("{:016x}", random_id()?)))
    }

    /// Creates the object `path` durably, and creates its `folder` if needed. Fails if the object exists.
    fn put(&self, folder: &Path, path: &Path, bytes: &[u8]) -> Result<()> {
        let storage = self.storage.as_ref();
        if !self.is_prepared.load(Ordering::Acquire) {
            self.prepare()?;
            self.is_prepared.store(true, Ordering::Release);
        }
        let unfinished = self.new_unfinished()?;
        let published =
            write_new(storage, &unfinished, bytes).and_then(|()| self.publish_in(folder, &unfinished, path));
        // If removing the temporary file fails, a later process removes it.
        let _ = storage.remove_file(&unfinished);
        let put = published.and_then(|()| self.make_durable(folder, path));
        // After an error the directory may be gone, or an entry may not be durable, so the next put prepares it again.
        put.inspect_err(|_| self.is_prepared.store(false, Ordering::Release))
    }

    /// Publishes the temporary `file` as `path`, and creates its `folder` if needed. The object is then in doubt.
    fn publish_in(&self, folder: &Path, file: &Path, path: &Path) -> Result<()> {
        let was_in_doubt = !self.in_doubt.lock().insert(path.to_owned());
        let published = match self.publish(file, path) {
            // This is taken to mean that the folder does not exist yet.
            Err(error) if error.is_not_found() => {
                self.create_folder(folder).and_then(|()| self.publish(file, path))
            }
            published => published,
        };
        // An object that exists already can be that of another process, which has not synced it yet.
        let has_no_object = published.as_ref().is_err_and(|error| !error.is_already_exists_error());
        if has_no_object && !was_in_doubt {
            self.in_doubt.lock().remove(path);
        }
        published
    }

    fn create_folder(&self, folder: &Path) -> Result<()> {
        self.storage.create_dir(folder)?;
        self.storage.sync_dir(&self.root)
    }

    /// Syncs the name of an object that is published.
    fn make_durable(&self, folder: &Path, path: &Path) -> Result<()> {
        self.storage.sync_dir(folder)?;
        self.in_doubt.lock().remove(path);
        Ok(())
    }

    /// Gives the temporary `file` the name `path`, atomically. Fails if `path` exists.
    fn publish(&self, file: &Path, path: &Path) -> Result<()> {
        let is_linked = self.storage.hard_link(file, path)?;
        if is_linked {
            return Ok(());
        }
        // The file system has no hard links. A rename would replace `path`, so check for it under locks.
        let _one_thread = self.renaming.lock_unordered();
        let _one_process = self.storage.lock(&self.root.join(LOCK_FILE))?;
        match self.storage.open(path, Open::Read) {
            Err(error) if error.is_not_found() => self.storage.rename(file, path),
            Err(error) => Err(error),
            Ok(_) => Err(Error::io(path, "create", &io::ErrorKind::AlreadyExists.into())),
        }
    }

    /// Removes an object durably. Also syncs the folder of temporary files, because a power loss could bring back the
    /// object's temporary name.
    fn delete(&self, folder: &Path, path: &Path) -> Result<()> {
        self.storage.remove_file(path)?;
        self.in_doubt.lock().remove(path);
        self.storage.sync_dir(folder)?;
        self.storage.sync_dir(&self.root.join(UNFINISHED))
    }

    fn get(&self, folder: &Path, path: &Path, range: Range<u64>) -> Result<Vec<u8>> {
        let file = self.storage.open(path, Open::Read)?;
        let is_in_doubt = self.in_doubt.lock().contains(path);
        if is_in_doubt {
            self.make_durable(folder, path)?;
        }
        let len = range.end.min(file.len()?).saturating_sub(range.start);
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
        let read = file.read_at(&mut bytes, range.start)?;
        bytes.truncate(read);
        Ok(bytes)
    }
}

impl Objects for Directory {
    fn location(&self) -> String {
        self.0.root.display().to_string()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let (folder, path) = self.0.paths(name)?;
        self.0.put(&folder, &path, bytes).map_err(to_io)
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        let (folder, path) = self.0.paths(name)?;
        self.0.get(&folder, &path, range).map_err(to_io)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let entries = if_found(self.0.storage.list(&self.0.folder(folder)?)).map_err(to_io)?;
        Ok(entries.into_iter().flatten().map(|entry| entry.name).collect())
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let (folder, path) = self.0.paths(name)?;
        if_found(self.0.delete(&folder, &path)).map(drop).map_err(to_io)
    }
}

/// Returns `part` if it has only lowercase letters, digits and dashes, which every file system accepts.
fn validate_name_part(part: &str) -> io::Result<&str> {
    if !part.is_empty() && part.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-')) {
        Ok(part)
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{part:?} is no part of an object's name")))
    }
}

/// Converts an error of the storage layer to the `io::Error` that [`Objects`] returns.
fn to_io(error: Error) -> io::Error {
    // The first three lose their messages, whose advice is for a store and would be wrong for an archive.
    match error.kind() {
        ErrorKind::Full { .. } => io::ErrorKind::StorageFull.into(),
        ErrorKind::ReadOnly { .. } => io::ErrorKind::ReadOnlyFilesystem.into(),
        ErrorKind::Locked { .. } => io::ErrorKind::ResourceBusy.into(),
        ErrorKind::Io { kind, .. } => io::Error::new(*kind, error),
        ErrorKind::BadFile { .. } => io::Error::new(io::ErrorKind::InvalidInput, error),
        _ => io::Error::other(error),
    }
}
