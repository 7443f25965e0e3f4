//! A directory as it was at one moment, while another process changes it.
//!
//! Invariants:
//! - The listing never changes, and a name always leads to the file that it had at that moment.
//! - A file ends where it ended then, even if it has grown since.
//! - Nothing in the directory can be changed. All other directories are used as they are.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::{Contents, Entry, File, LockGuard, Open, Storage, Watch, forward};
use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::sync::Arc;

/// How a snapshot gets at the content of a file.
#[derive(Clone, Debug)]
pub(crate) enum Kept {
    /// The content was read into memory.
    Bytes(Arc<[u8]>),
    /// The file is open, and can be read even if it is unlinked.
    Open(Arc<dyn File>),
    /// The file is opened when it is needed. It is an error if it was replaced or removed by then.
    Named,
    /// Like `Named`, but a file that was replaced or removed counts as missing.
    Spare,
}

#[derive(Debug)]
pub(crate) struct SnapshotFile {
    pub(crate) entry: Entry,
    /// The name of the file on the disk. It may differ from the name in `entry`, under which the snapshot lists it.
    pub(crate) name: String,
    pub(crate) kept: Kept,
}

/// A disk on which one directory does not change.
#[derive(Debug)]
pub(crate) struct SnapshotStorage {
    disk: Arc<dyn Storage>,
    dir: Arc<Path>,
    files: BTreeMap<String, SnapshotFile>,
}

impl SnapshotStorage {
    pub(crate) fn new(disk: &Arc<dyn Storage>, dir: &Arc<Path>, files: Vec<SnapshotFile>) -> SnapshotStorage {
        let files = files.into_iter().map(|file| (file.entry.name.clone(), file)).collect();
        SnapshotStorage { disk: Arc::clone(disk), dir: Arc::clone(dir), files }
    }

    /// Returns the name of a path in the frozen directory.
    fn name<'p>(&self, path: &'p Path) -> Option<&'p str> {
        path.strip_prefix(&self.dir).ok()?.to_str().filter(|name| !name.is_empty())
    }

    fn find(&self, path: &Path, name: &str) -> Result<&SnapshotFile> {
        self.files.get(name).ok_or_else(|| gone(path))
    }

    /// Returns an error for a path in the frozen directory, which must not be changed.
    fn check_outside(&self, path: &Path) -> Result<()> {
        if path.starts_with(&self.dir) {
            return Err(ErrorKind::ReadOnly { path: path.to_owned() }.into());
        }
        Ok(())
    }
}

#[cold]
fn gone(path: &Path) -> Error {
    Error::io(path, op::OPEN, &std::io::ErrorKind::NotFound.into())
}

impl Storage for SnapshotStorage {
    fn list(&self, dir: &Path) -> Result<Vec<Entry>> {
        if dir == &*self.dir {
            Ok(self.files.values().map(|file| file.entry.clone()).collect())
        } else {
            self.disk.list(dir)
        }
    }

    /// Opens a file of `self.dir`, the directory of the snapshot, as it was when the snapshot was taken, and only for
    /// reading. Paths outside of that directory go to the disk.
    fn open(&self, path: &Path, how: Open) -> Result<Arc<dyn File>> {
        let Some(name) = self.name(path) else { return self.disk.open(path, how) };
        if how != Open::Read {
            // `check_outside` returns the read-only error here, because the path is inside the directory of the
            // snapshot.
            self.check_outside(path)?;
        }
        let listed = self.find(path, name)?;
        let file = match &listed.kept {
            Kept::Bytes(bytes) => {
                return Ok(Arc::new(PinnedFile::Bytes(Arc::clone(bytes), listed.entry.modified_ms)));
            }
            Kept::Open(file) => Arc::clone(file),
            // The file was not kept open. Use it only if its name still leads to the same file as in the listing.
            Kept::Named | Kept::Spare => match self.disk.open(&self.dir.join(&listed.name), Open::Read) {
                Ok(file) if file.id() == listed.entry.file => file,
                Err(error) if !error.is_not_found() => return Err(error),
                // The file was replaced or removed.
                _ if matches!(listed.kept, Kept::Spare) => return Err(gone(path)),
                _ => return Err(Error::bad_file(path, "another process has replaced it")),
            },
        };
        // Hide the bytes that were appended after the snapshot.
        Ok(Arc::new(PinnedFile::Prefix(file, listed.entry.len)))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> Result<bool> {
        self.check_outside(from)?;
        self.check_outside(to)?;
        self.disk.hard_link(from, to)
    }

    fn create_dir(&self, dir: &Path) -> Result<()> {
        self.check_outside(dir)?;
        self.disk.create_dir(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.check_outside(from)?;
        self.check_outside(to)?;
        self.disk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        self.check_outside(path)?;
        self.disk.remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> Result<()> {
        self.check_outside(dir)?;
        self.disk.remove_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn LockGuard>> {
        self.check_outside(path)?;
        self.disk.lock(path)
    }

    /// The writer's process can start and stop while the snapshot is used.
    fn may_be_locked(&self, _: &Path) -> bool {
        true
    }

    forward! { disk:
        fn canonical(path: &Path) -> Result<PathBuf>;
        fn sync_dir(dir: &Path) -> Result<()>;
        fn has_restarted_since(written_ms: i64) -> bool;
        fn has_windows_rules() -> bool;
        fn fork_detector() -> Option<&Arc<super::ForkDetector>>;
        fn open_files() -> usize;
        fn max_open_files() -> usize;
        fn watch() -> Box<dyn Watch>;
        fn foreign_owner(dir: &Path) -> Result<Option<(u32, u32)>>;
        fn free_bytes(dir: &Path) -> Option<u64>;
    }
}

/// A file of a frozen directory.
#[derive(Debug)]
enum PinnedFile {
    /// The content, and the time of the last write.
    Bytes(Arc<[u8]>, i64),
    /// The first bytes of a file that may have grown.
    Prefix(Arc<dyn File>, u64),
}

impl Contents for PinnedFile {
    fn size(&self) -> u64 {
        match self {
            PinnedFile::Bytes(bytes, _) => bytes.len() as u64,
            PinnedFile::Prefix(_, len) => *len,
        }
    }

    fn read(&self, into: &mut [u8], position: u64) -> Result<usize> {
        let bytes_left = usize::try_from(self.size().saturating_sub(position)).unwrap_or(usize::MAX);
        let len = bytes_left.min(into.len());
        let into = into.get_mut(..len).unwrap_or_default();
        match self {
            PinnedFile::Bytes(bytes, _) => {
                let at = usize::try_from(position).unwrap_or(usize::MAX);
                into.copy_from_slice(bytes.get(at..).and_then(|bytes| bytes.get(..len)).unwrap_or_default());
                Ok(len)
            }
            PinnedFile::Prefix(file, _) => file.read_at(into, position),
        }
    }

    fn source(&self) -> Option<&dyn File> {
        if let PinnedFile::Prefix(file, _) = self { Some(file.as_ref()) } else { None }
    }

    fn written_ms(&self) -> Result<i64> {
        match self {
            PinnedFile::Bytes(_, modified_ms) => Ok(*modified_ms),
            PinnedFile::Prefix(file, _) => file.modified_ms(),
        }
    }
}
