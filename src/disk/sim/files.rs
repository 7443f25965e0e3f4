//! The implementation of `Storage` and `File` for the simulated disk.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::SimDisk;
use super::fault::{FaultKind, FaultOp};
use super::image::Image;
use super::inner::{SimInner, lock_for};
use super::state::{Child, FileOp, fail, parts};
use crate::base::debug::debug_fields;
use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::sync::{Arc, AtomicUsize, Mutex, MutexGuard, Ordering};
use crate::disk::tolerant::RawStorage;
use crate::disk::{Entry, EntryKind, File, LockGuard, Map, Open, Storage, name_lost, sync_error};

/// The device number of all simulated files.
const DEVICE: u64 = 0;

const FILE_BYTES_MAX: u64 = 1 << 36;

impl RawStorage for SimDisk {
    fn look_up(&self, path: &Path) -> Result<Option<(EntryKind, u64)>> {
        let mut inner = self.0.lock();
        inner.begin_or_fail(FaultOp::Metadata, path, op::STAT)?;
        Ok(inner.state.find(path, op::STAT)?.map(|child| match child {
            Child::File(id) => (EntryKind::File, inner.image(id).map_or(0, Image::len)),
            Child::Dir(_) => (EntryKind::Directory, 0),
        }))
    }

    /// Does not sleep: the simulated virus scanner counts attempts, not time.
    fn pause(&self, _time: Duration) {}
}

impl Storage for SimDisk {
    fn list(&self, dir: &Path) -> Result<Vec<Entry>> {
        let mut inner = lock_for(&self.0, FaultOp::Read);
        inner.begin_or_fail(FaultOp::List, dir, op::LIST)?;
        let id = inner.state.find_dir(dir, op::LIST)?;
        let names = inner.state.dirs.get(&id).map(|dir| &dir.now);
        let entry = |(name, child): (&Arc<str>, &Child)| {
            let name = name.to_string();
            let file = match child {
                Child::File(id) => inner.state.files.get(id).map(|file| (*id, file)),
                Child::Dir(_) => None,
            };
            match file {
                Some((id, file)) => Entry {
                    name,
                    kind: EntryKind::File,
                    len: file.now.len(),
                    file: (DEVICE, id),
                    links: file.links,
                    modified_ms: file.modified_ms,
                },
                None => Entry::other(name, EntryKind::Directory),
            }
        };
        Ok(names.into_iter().flatten().map(entry).collect())
    }

    fn create_dir(&self, dir: &Path) -> Result<()> {
        lock_for(&self.0, FaultOp::Create).create_dir(dir)
    }

    fn open(&self, path: &Path, how: Open) -> Result<Arc<dyn File>> {
        let op = if matches!(how, Open::New | Open::Truncate) { FaultOp::Create } else { FaultOp::Open };
        // `op` only informs the observer of a test. `begin_or_fail` below counts each step and injects its faults.
        let mut inner = lock_for(&self.0, op);
        let found = inner.state.find(path, op::OPEN)?;
        let id = match (found, how) {
            (Some(_), Open::New) => return Err(fail(path, op::OPEN, io::ErrorKind::AlreadyExists)),
            (Some(Child::Dir(_)), _) => return Err(Error::bad_file(path, "it is not a regular file")),
            (Some(Child::File(id)), _) => {
                open_existing(&mut inner, id, path, how)?;
                id
            }
            (None, Open::Read | Open::Write) => return Err(fail(path, op::OPEN, io::ErrorKind::NotFound)),
            (None, Open::New | Open::Truncate) => {
                inner.begin_or_fail(FaultOp::Create, path, "create")?;
                inner.create(path)?
            }
        };
        inner.state.file(id).handles += 1;
        let writable = how != Open::Read;
        let known_failures = AtomicUsize::new(inner.failed_syncs.len());
        Ok(Arc::new(SimFile {
            disk: Arc::clone(&self.0),
            id,
            path: path.to_owned(),
            writable,
            known_failures,
        }))
    }

    fn may_be_locked(&self, path: &Path) -> bool {
        let inner = self.0.lock();
        let key = parts(path, "lock").map(|names| names.into_iter().map(str::to_owned).collect::<Vec<_>>());
        key.map_or(true, |key| inner.locks.contains_key(&key))
    }

    fn has_restarted_since(&self, written_ms: i64) -> bool {
        let inner = self.0.lock();
        inner.state.lossy || written_ms <= inner.state.restart_ms && inner.state.restart_ms > 0
    }

    fn free_bytes(&self, _dir: &Path) -> Option<u64> {
        let inner = self.0.lock();
        inner.limits.free_bytes(&inner.state)
    }

    fn free_inodes(&self, _dir: &Path) -> Option<u64> {
        let inner = self.0.lock();
        inner.limits.free_inodes(&inner.state)
    }

    fn has_windows_rules(&self) -> bool {
        self.0.lock().state.has_windows_rules
    }

    /// All files have one owner.
    fn foreign_owner(&self, _dir: &Path) -> Result<Option<(u32, u32)>> {
        Ok(None)
    }

    /// A forked process has a copy of the disk, which it may change.
    fn fork_detector(&self) -> Option<&Arc<crate::disk::ForkDetector>> {
        None
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        lock_for(&self.0, FaultOp::Rename).rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> Result<bool> {
        lock_for(&self.0, FaultOp::Create).hard_link(from, to)
    }

    fn canonical(&self, path: &Path) -> Result<PathBuf> {
        const OP: &str = "resolve";
        let mut inner = self.0.lock();
        inner.begin_or_fail(FaultOp::Metadata, path, OP)?;
        match inner.state.find(path, OP)? {
            Some(_) => Ok(format!("/{}", parts(path, OP)?.join("/")).into()),
            None => Err(fail(path, OP, io::ErrorKind::NotFound)),
        }
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        lock_for(&self.0, FaultOp::Remove).remove(path, EntryKind::File)
    }

    fn remove_dir(&self, dir: &Path) -> Result<()> {
        lock_for(&self.0, FaultOp::Remove).remove(dir, EntryKind::Directory)
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        lock_for(&self.0, FaultOp::SyncDir).sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn LockGuard>> {
        let mut inner = self.0.lock();
        let key: Vec<String> = parts(path, "lock")?.into_iter().map(str::to_owned).collect();
        if let Some(note) = inner.locks.get(&key) {
            let kind = ErrorKind::Locked { path: path.to_owned(), holder: format!("this process{note}") };
            return Err(kind.into());
        }
        // As on a real disk, the lock file is opened or created, which can fail.
        match inner.state.find(path, "lock")? {
            Some(Child::File(_)) => inner.begin_or_fail(FaultOp::Open, path, op::OPEN)?,
            Some(Child::Dir(_)) => return Err(Error::bad_file(path, "it is not a regular file")),
            None => {
                inner.begin_or_fail(FaultOp::Create, path, "create")?;
                inner.create(path)?;
            }
        }
        inner.locks.insert(key.clone(), "");
        Ok(Box::new(SimLock { disk: self.clone(), key }))
    }
}

/// Runs the checks and the injected faults for opening the existing file `id`, and empties it for `Open::Truncate`.
fn open_existing(inner: &mut SimInner, id: u64, path: &Path, how: Open) -> Result<()> {
    match how {
        Open::Read => inner.uses.check_open(id, path, op::OPEN)?,
        _ => inner.uses.check_change(id, path, op::OPEN)?,
    }
    inner.begin_or_fail(FaultOp::Open, path, op::OPEN)?;
    let links = inner.state.file(id).links;
    if how != Open::Read && links > 1 {
        return Err(Error::bad_file(path, format!("it has {links} hard links, but must have exactly one")));
    }
    if how == Open::Truncate {
        inner.uses.check_unmapped(id, path, op::SET_LENGTH)?;
        inner.begin_or_fail(FaultOp::SetLen, path, op::SET_LENGTH)?;
        inner.change(id, FileOp::SetLen(0));
    }
    Ok(())
}

#[derive(Debug)]
struct SimLock {
    disk: SimDisk,
    key: Vec<String>,
}

impl LockGuard for SimLock {
    fn note(&self, note: &'static str) {
        self.disk.0.lock().locks.insert(self.key.clone(), note);
    }
}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.disk.0.lock().locks.remove(&self.key);
    }
}

/// An open file of a simulated disk. It stays usable after its name is removed.
struct SimFile {
    disk: Arc<Mutex<SimInner>>,
    id: u64,
    path: PathBuf,
    writable: bool,
    /// The length of `SimInner::failed_syncs` when this descriptor was opened or last synced.
    known_failures: AtomicUsize,
}

debug_fields!(SimFile, self => path: self.path);

impl Drop for SimFile {
    fn drop(&mut self) {
        self.disk.lock().close(self.id, self.writable);
    }
}

impl SimFile {
    /// Locks the disk to read the metadata of this file.
    fn stat(&self) -> Result<MutexGuard<'_, SimInner>> {
        let mut inner = self.disk.lock();
        inner.begin_or_fail(FaultOp::Metadata, &self.path, op::STAT)?;
        Ok(inner)
    }

    /// Returns the last failed sync of this file that this descriptor has yet to report.
    fn take_sync_failure(&self, inner: &SimInner) -> Option<FaultKind> {
        let known = self.known_failures.swap(inner.failed_syncs.len(), Ordering::Relaxed);
        let last = inner.failed_syncs[known..].iter().rfind(|(id, _)| *id == self.id);
        last.map(|(_, kind)| *kind)
    }

    /// Returns `end` if this handle may make the file that long. `None` stands for an overflow.
    fn check(&self, op: &'static str, end: Option<u64>) -> Result<u64> {
        match end {
            _ if !self.writable => Err(fail(&self.path, op, io::ErrorKind::PermissionDenied)),
            Some(end) if end <= FILE_BYTES_MAX => Ok(end),
            _ => Err(fail(&self.path, op, io::ErrorKind::FileTooLarge)),
        }
    }
}

impl File for SimFile {
    fn len(&self) -> Result<u64> {
        Ok(self.stat()?.image(self.id).map_or(0, Image::len))
    }

    fn id(&self) -> (u64, u64) {
        (DEVICE, self.id)
    }

    fn check_name(&self) -> Result<()> {
        let is_lost = self.disk.lock().lost_files.contains(&self.id);
        if is_lost { Err(name_lost(&self.path)) } else { Ok(()) }
    }

    fn is_unlinked(&self) -> Result<bool> {
        Ok(self.stat()?.state.file(self.id).links == 0)
    }

    fn read_at(&self, into: &mut [u8], position: u64) -> Result<usize> {
        let mut inner = lock_for(&self.disk, FaultOp::Read);
        inner.begin_or_fail(FaultOp::Read, &self.path, op::READ)?;
        // A read of no bytes fails too.
        let end = position.saturating_add(into.len().max(1) as u64);
        let unreadable = inner.state.files.get(&self.id).map(|file| &file.unreadable);
        if unreadable.is_some_and(|bad| position < bad.end && bad.start < end) {
            return Err(Error::io(&self.path, op::READ, &FaultKind::Io.error()));
        }
        let read = inner.image(self.id).map_or(0, |image| image.read(into, position));
        inner.counts.bytes_read += read as u64;
        Ok(read)
    }

    fn write_all_at(&self, parts: &[&[u8]], position: u64) -> Result<()> {
        let total_bytes: usize = parts.iter().map(|part| part.len()).sum();
        let end = self.check(op::WRITE, position.checked_add(total_bytes as u64))?;
        let mut inner = lock_for(&self.disk, FaultOp::Write);
        let fault = inner.begin(FaultOp::Write);
        // An injected fault or a full disk makes the write short: only `bytes_to_write` bytes are written before it
        // fails.
        let mut bytes_to_write = fault.as_ref().map_or(total_bytes, |fault| fault.written.min(total_bytes));
        let file_len = inner.image(self.id).map_or(0, Image::len);
        let bytes_that_fit = inner.len_that_fits(file_len, end).saturating_sub(position);
        bytes_to_write = bytes_to_write.min(usize::try_from(bytes_that_fit).unwrap_or(usize::MAX));
        inner.counts.bytes_written += bytes_to_write as u64;
        // If the disk simulates crashes, `change` applies the write and also records it as pending, for which the parts
        // are joined. A disk without crashes copies each part directly into the file.
        if inner.state.can_crash {
            let mut bytes = parts.concat();
            bytes.truncate(bytes_to_write);
            if !bytes.is_empty() {
                inner.change(self.id, FileOp::Write { position, bytes: bytes.into() });
            }
        } else {
            let now = inner.now_ms();
            let file = inner.state.file(self.id);
            file.modified_ms = now;
            let mut at = position;
            let mut bytes_left = bytes_to_write;
            for part in parts {
                let part = &part[..part.len().min(bytes_left)];
                file.now.write(part, at);
                at += part.len() as u64;
                bytes_left -= part.len();
            }
        }
        match fault {
            Some(fault) => Err(Error::io(&self.path, op::WRITE, &fault.kind.error())),
            None if bytes_to_write < total_bytes => {
                Err(Error::io(&self.path, op::WRITE, &FaultKind::NoSpace.error()))
            }
            None => Ok(()),
        }
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.check(op::SET_LENGTH, Some(len))?;
        let mut inner = lock_for(&self.disk, FaultOp::SetLen);
        let old_len = inner.image(self.id).map_or(0, Image::len);
        if len < old_len {
            inner.uses.check_unmapped(self.id, &self.path, op::SET_LENGTH)?;
        }
        inner.begin_or_fail(FaultOp::SetLen, &self.path, op::SET_LENGTH)?;
        if inner.len_that_fits(old_len, len) < len {
            return Err(Error::io(&self.path, op::SET_LENGTH, &FaultKind::NoSpace.error()));
        }
        inner.change(self.id, FileOp::SetLen(len));
        Ok(())
    }

    /// Makes the pending changes durable. An injected fault loses them instead, as a failed sync does on Linux.
    fn sync_data(&self) -> Result<()> {
        let sync_time = self.disk.lock().sync_time;
        if !sync_time.is_zero() {
            std::thread::sleep(sync_time);
        }
        let mut inner = lock_for(&self.disk, FaultOp::SyncData);
        let fault = inner.begin(FaultOp::SyncData);
        let seq = inner.ops;
        let can_crash = inner.state.can_crash;
        if can_crash {
            let file = inner.state.file(self.id);
            match &fault {
                None => file.sync(),
                Some(fault) => {
                    let has_unsynced_changes = !file.pending.is_empty();
                    file.fail_sync(seq);
                    if has_unsynced_changes {
                        inner.failed_syncs.push((self.id, fault.kind));
                    }
                    // Record that the disk may have lost data that the program wrote.
                    inner.state.lossy = true;
                }
            }
        }
        let failure = self.take_sync_failure(&inner).or(fault.map(|fault| fault.kind));
        let is_unlinked = inner.state.file(self.id).links == 0;
        drop(inner);
        match failure {
            // The sync has succeeded, but the file has no name any more. `check_name` returns an error if another
            // program has deleted it, and `Ok` if the store itself has.
            None if is_unlinked => self.check_name(),
            None => Ok(()),
            Some(kind) => Err(sync_error(&self.path, op::SYNC, &kind.error())),
        }
    }

    fn release(&self, _range: std::ops::Range<u64>) {
        // This cannot fail.
        let _ = self.drop_cache();
    }

    fn drop_cache(&self) -> Result<()> {
        let mut inner = self.disk.lock();
        if inner.state.can_crash {
            inner.state.file(self.id).drop_cache();
        }
        Ok(())
    }

    fn modified_ms(&self) -> Result<i64> {
        Ok(self.stat()?.state.files.get(&self.id).map_or(0, |file| file.modified_ms))
    }

    fn set_modified_ms(&self, ms: i64) -> Result<()> {
        self.disk.lock().state.file(self.id).modified_ms = ms;
        Ok(())
    }

    /// Returns a map if the disk has the rules of Windows and `len` is the length of the whole file, and else `None`.
    /// Windows maps only whole files that do not change, so the simulated map is a copy of the bytes.
    fn map(&self, _min_file_len: u64, len: u64) -> Result<Option<Arc<Map>>> {
        let mut inner = self.disk.lock();
        if !inner.state.has_windows_rules {
            return Ok(None);
        }
        let file = inner.state.files.get(&self.id);
        let whole = file.filter(|file| file.now.len() == len && file.unreadable.is_empty());
        let map = whole.and_then(|file| Map::with_copy(&file.now.to_vec())).map(Arc::new);
        if let Some(map) = &map {
            inner.uses.add_map(self.id, map);
        }
        Ok(map)
    }

    fn is_mapped(&self) -> bool {
        self.disk.lock().uses.is_mapped(self.id)
    }
}
