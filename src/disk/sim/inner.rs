//! The operations of a simulated disk. Each one is numbered and counted, and may be planned to fail.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::crash::{CrashPoint, mix};
use super::fault::{DueFault, FaultKind, FaultOp, Faults, OpCounts};
use super::image::Image;
use super::limits::Limits;
use super::state::{Child, DiskState, FileOp, NameOp, ROOT, fail, parts};
use super::windows::Uses;
use crate::base::error::{Error, Result, op};
use crate::base::sync::{Arc, Mutex, MutexGuard};
use crate::base::time::{Clock, SystemClock};
use crate::disk::{EntryKind, parent, sync_error};

/// The state that all clones of a disk share.
pub(super) struct SimInner {
    pub(super) state: DiskState,
    pub(super) seed: u64,
    /// The number of operations so far that changed or synced something.
    pub(super) ops: u64,
    pub(super) counts: OpCounts,
    pub(super) faults: Faults,
    /// The failed syncs that have lost data, oldest first, each with the id of its file.
    pub(super) failed_syncs: Vec<(u64, FaultKind)>,
    /// The states before each operation, if they are recorded.
    pub(super) points: Option<Vec<CrashPoint>>,
    /// The files that another program has deleted.
    pub(super) lost_files: Vec<u64>,
    pub(super) limits: Limits,
    /// The locked paths, split into names, each with the note that follows the holder's name.
    pub(super) locks: HashMap<Vec<String>, &'static str>,
    pub(super) time_ms: Option<i64>,
    pub(super) sync_time: Duration,
    pub(super) hard_links: bool,
    /// Simulates what Windows refuses while a file is in use.
    pub(super) uses: Uses,
    pub(super) observer: Option<Observer>,
}

/// A function of a test that is called before each operation.
pub(super) type Observer = Arc<dyn Fn(FaultOp) + Send + Sync>;

/// Locks the disk for an operation. The observer is called first, without the lock, so that it can stop this thread
/// while others use the disk.
pub(super) fn lock_for(disk: &Mutex<SimInner>, op: FaultOp) -> MutexGuard<'_, SimInner> {
    let inner = disk.lock();
    let Some(observer) = inner.observer.clone() else { return inner };
    drop(inner);
    observer(op);
    disk.lock()
}

impl SimInner {
    /// Starts an operation, and returns the injected fault if one is due. An operation that changes or syncs something
    /// gets a number, and the state before it is recorded as a crash point if recording is on.
    pub(super) fn begin(&mut self, op: FaultOp) -> Option<DueFault> {
        if !matches!(op, FaultOp::Read | FaultOp::Open | FaultOp::List | FaultOp::Metadata) {
            if let Some(points) = &mut self.points {
                points.push(CrashPoint { op: self.ops, state: self.state.clone() });
            }
            self.ops += 1;
        }
        self.counts.count(op);
        self.faults.strike(op)
    }

    pub(super) fn begin_or_fail(&mut self, op: FaultOp, path: &Path, what: &'static str) -> Result<()> {
        match self.begin(op) {
            None => Ok(()),
            Some(fault) => Err(Error::io(path, what, &fault.kind.error())),
        }
    }

    /// Returns the time for modified files: the time that a test has set, else a logical clock on a disk that simulates
    /// crashes, else the system's time.
    pub(super) fn now_ms(&self) -> i64 {
        match self.time_ms {
            Some(ms) => ms,
            None if self.state.can_crash => {
                self.state.restart_ms.saturating_add(i64::try_from(self.ops).unwrap_or(i64::MAX))
            }
            None => SystemClock.now_ms(),
        }
    }

    pub(super) fn image(&self, id: u64) -> Option<&Image> {
        self.state.files.get(&id).map(|file| &file.now)
    }

    pub(super) fn find_file(&self, path: &Path, op: &'static str) -> Result<u64> {
        match self.state.find(path, op)? {
            Some(Child::File(id)) => Ok(id),
            Some(Child::Dir(_)) => Err(Error::bad_file(path, "it is not a regular file")),
            None => Err(fail(path, op, io::ErrorKind::NotFound)),
        }
    }

    /// Returns the path and the id of every file.
    pub(super) fn walk(&self) -> Vec<(PathBuf, u64)> {
        let mut files = Vec::new();
        let mut todo = vec![(String::new(), ROOT)];
        while let Some((path, id)) = todo.pop() {
            for (name, child) in self.state.dirs.get(&id).iter().flat_map(|dir| &dir.now) {
                // The separator is the same on all systems.
                let path = format!("{path}/{name}");
                match child {
                    Child::File(id) => files.push((path.into(), *id)),
                    Child::Dir(id) => todo.push((path, *id)),
                }
            }
        }
        files
    }

    /// Creates a file. The name must be free.
    pub(super) fn create(&mut self, path: &Path) -> Result<u64> {
        let (dir, name) = self.state.find_parent(path, "create")?;
        self.check_space_for_new(path, 0)?;
        let now = self.now_ms();
        let seq = self.ops;
        let id = self.state.new_file();
        let file = self.state.file(id);
        file.links = 1;
        file.modified_ms = now;
        self.state.change(dir, seq, NameOp::Link { name: name.into(), child: Child::File(id) });
        Ok(id)
    }

    /// Changes a file. A disk that simulates crashes also records the change as pending.
    pub(super) fn change(&mut self, id: u64, op: FileOp) {
        let seq = self.ops;
        let now = self.now_ms();
        let can_crash = self.state.can_crash;
        let file = self.state.file(id);
        file.modified_ms = now;
        if can_crash {
            file.pending.push((seq, op.clone()));
        }
        file.apply(op);
    }

    /// Returns the length, at most `end`, to which a file of `len` bytes can grow with the free space.
    pub(super) fn len_that_fits(&self, len: u64, end: u64) -> u64 {
        match self.limits.free_bytes(&self.state) {
            Some(free) if end > len => end.min(self.limits.space_of(len) + free),
            _ => end,
        }
    }

    /// Returns an error if the disk has no inode or fewer than `bytes` free for a new file or directory.
    fn check_space_for_new(&self, path: &Path, bytes: u64) -> Result<()> {
        let lacks_inode = self.limits.free_inodes(&self.state) == Some(0);
        if lacks_inode || self.len_that_fits(0, bytes) < bytes {
            return Err(Error::io(path, "create", &FaultKind::NoSpace.error()));
        }
        Ok(())
    }

    pub(super) fn sync_dir(&mut self, dir: &Path) -> Result<()> {
        let id = self.state.find_dir(dir, op::SYNC_DIRECTORY)?;
        if let Some(fault) = self.begin(FaultOp::SyncDir) {
            return Err(sync_error(dir, op::SYNC_DIRECTORY, &fault.kind.error()));
        }
        if self.state.can_crash {
            self.state.dir(id).sync();
        }
        Ok(())
    }

    /// Creates a directory and its missing parents.
    pub(super) fn create_dir(&mut self, dir: &Path) -> Result<()> {
        match self.state.find(dir, "create directory") {
            Ok(Some(Child::Dir(_))) => return Ok(()),
            Ok(Some(Child::File(_))) => return Err(Error::bad_file(dir, "it is not a directory")),
            Ok(None) => {}
            Err(error) => return Err(error),
        }
        // This ends at the root, which always exists.
        self.create_dir(parent(dir))?;
        self.begin_or_fail(FaultOp::Create, dir, "create directory")?;
        let (parent_id, name) = self.state.find_parent(dir, "create directory")?;
        self.check_space_for_new(dir, self.limits.directory_bytes())?;
        let id = self.state.new_dir();
        let seq = self.ops;
        self.state.change(parent_id, seq, NameOp::Link { name: name.into(), child: Child::Dir(id) });
        Ok(())
    }

    /// Renames a file or directory with the semantics of POSIX, and the restrictions of Windows if they are simulated.
    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> Result<()> {
        const OP: &str = "rename";
        if self.state.has_windows_rules {
            self.uses.check_rename(&self.state, from, to)?;
        }
        self.begin_or_fail(FaultOp::Rename, from, OP)?;
        let child = self.state.find(from, OP)?.ok_or_else(|| fail(from, OP, io::ErrorKind::NotFound))?;
        let (from_dir, from_name) = self.state.find_parent(from, OP)?;
        let (to_dir, to_name) = self.state.find_parent(to, OP)?;
        if (from_dir, from_name) == (to_dir, to_name) {
            return Ok(());
        }
        // A directory cannot move into itself.
        if parts(to, OP)?.starts_with(&parts(from, OP)?) {
            return Err(fail(from, OP, io::ErrorKind::InvalidInput));
        }
        let replaced = self.state.find(to, OP)?;
        if replaced == Some(child) {
            // Both names refer to the same file. In this case POSIX requires that nothing happens.
            return Ok(());
        }
        match (child, replaced) {
            (Child::File(_), Some(Child::Dir(_))) => return Err(fail(to, OP, io::ErrorKind::IsADirectory)),
            (Child::Dir(_), Some(Child::File(_))) => return Err(fail(to, OP, io::ErrorKind::NotADirectory)),
            (_, Some(Child::Dir(id))) if !self.state.dir(id).now.is_empty() => {
                return Err(fail(to, OP, io::ErrorKind::DirectoryNotEmpty));
            }
            _ => {}
        }
        let seq = self.ops;
        let to_name = to_name.into();
        if from_dir == to_dir {
            let op = NameOp::Rename { from: from_name.into(), to: to_name, child };
            self.state.change(from_dir, seq, op);
        } else {
            // The two directories do not become durable together, so a crash may lose either half.
            self.state.change(to_dir, seq, NameOp::Link { name: to_name, child });
            self.state.change(from_dir, seq, NameOp::Unlink { name: from_name.into() });
        }
        if let Some(replaced) = replaced {
            self.state.unlinked(replaced);
        }
        Ok(())
    }

    /// Creates the hard link `to`. Returns false if this disk has no hard links.
    pub(super) fn hard_link(&mut self, from: &Path, to: &Path) -> Result<bool> {
        const OP: &str = "link";
        if !self.hard_links {
            return Ok(false);
        }
        self.begin_or_fail(FaultOp::Create, from, OP)?;
        let id = self.find_file(from, OP)?;
        if self.state.find(to, OP)?.is_some() {
            return Err(fail(to, OP, io::ErrorKind::AlreadyExists));
        }
        let (dir, name) = self.state.find_parent(to, OP)?;
        let seq = self.ops;
        self.state.change(dir, seq, NameOp::Link { name: name.into(), child: Child::File(id) });
        self.state.file(id).links += 1;
        Ok(true)
    }

    /// Removes `path`, which must be of the `expected` kind: a file, or an empty directory. With the rules of Windows,
    /// an open file keeps its last name until it is closed.
    pub(super) fn remove(&mut self, path: &Path, expected: EntryKind) -> Result<()> {
        const OP: &str = "remove";
        if let Ok(Some(Child::File(id))) = self.state.find(path, OP) {
            self.uses.check_change(id, path, OP)?;
            self.uses.check_unmapped(id, path, OP)?;
        }
        self.begin_or_fail(FaultOp::Remove, path, OP)?;
        let child = self.state.find(path, OP)?.ok_or_else(|| fail(path, OP, io::ErrorKind::NotFound))?;
        let want_dir = expected == EntryKind::Directory;
        match child {
            Child::File(_) if want_dir => return Err(fail(path, OP, io::ErrorKind::NotADirectory)),
            Child::Dir(_) if !want_dir => return Err(fail(path, OP, io::ErrorKind::IsADirectory)),
            Child::Dir(id) if !self.state.dir(id).now.is_empty() => {
                return Err(fail(path, OP, io::ErrorKind::DirectoryNotEmpty));
            }
            // The deletion is deferred: `close` completes it.
            Child::File(id) if self.state.has_windows_rules && self.is_only_name_of_open_file(id) => {
                self.uses.deleted.insert(id, path.to_owned());
                return Ok(());
            }
            _ => {}
        }
        self.unlink(path, child)
    }

    fn is_only_name_of_open_file(&self, id: u64) -> bool {
        self.state.files.get(&id).is_some_and(|file| file.handles > 0 && file.links == 1)
    }

    fn unlink(&mut self, path: &Path, child: Child) -> Result<()> {
        let (dir, name) = self.state.find_parent(path, "remove")?;
        let seq = self.ops;
        self.state.change(dir, seq, NameOp::Unlink { name: name.into() });
        self.state.unlinked(child);
        Ok(())
    }

    /// Closes a handle of a file. With the rules of Windows, closing the last one completes a deferred deletion, or
    /// lets the virus scanner hold one in four written files for 1 to 5 attempts.
    pub(super) fn close(&mut self, id: u64, was_writable: bool) {
        let file = self.state.file(id);
        file.handles -= 1;
        if file.handles == 0 && self.state.has_windows_rules {
            let random = mix(self.seed, self.ops);
            if let Some(path) = self.uses.deleted.remove(&id) {
                // The path is still valid, because a directory with an open file cannot be renamed.
                let _ = self.unlink(&path, Child::File(id));
            } else if was_writable && random.is_multiple_of(4) {
                let refused_attempts = 1 + (random / 4 % 5) as u32;
                self.uses.scan(id, refused_attempts);
            }
        }
        self.state.release(id);
    }
}
