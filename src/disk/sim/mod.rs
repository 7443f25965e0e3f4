//! A disk in memory. It either just stores files, or simulates what real disks lose in a power loss.
//!
//! - `files`: implements [`Storage`](super::Storage) and [`File`](super::File); `inner` has the operations
//! - `image`: the content of a file, in shared pages
//! - `state`: files and names, and which of their changes are durable
//! - `crash`: the states that a power loss can leave
//! - `fault`: errors on request
//! - `windows`: what Windows refuses while files are in use

mod crash;
mod fault;
mod files;
mod image;
mod inner;
mod limits;
mod state;
#[cfg(test)]
mod tests;
mod windows;

use std::collections::HashMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use crash::CrashPoint;
pub use fault::{FaultKind, FaultOp, OpCounts};

use self::fault::Faults;
use self::image::Image;
use self::inner::SimInner;
use self::state::{Child, DiskState, NameOp, ROOT, fail, parts};
use self::windows::Uses;
use crate::base::error::{Result, op};
use crate::base::sync::{Arc, Mutex};

/// A disk in memory. Clones refer to the same disk.
///
/// [`SimDisk::in_memory`] is for stores that need no disk. [`SimDisk::new`] is for tests: that disk can lose,
/// tear and reorder unsynced writes, forget names, and fail on request, and it can produce the states that a
/// crash can leave. Relative paths start at the root.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<SimInner>>);

impl SimDisk {
    /// Creates a disk that keeps everything until its last clone is dropped. Syncs have no effect.
    pub fn in_memory() -> SimDisk {
        SimDisk::with(DiskState::new(false), 0)
    }

    fn with(state: DiskState, seed: u64) -> SimDisk {
        SimDisk(Arc::new(Mutex::new(SimInner {
            state,
            seed,
            ops: 0,
            counts: OpCounts::default(),
            faults: Faults::default(),
            failed_syncs: Vec::new(),
            points: None,
            lost_files: Vec::new(),
            limits: limits::Limits::default(),
            locks: HashMap::new(),
            time_ms: None,
            sync_time: Duration::ZERO,
            hard_links: true,
            uses: Uses::default(),
            observer: None,
        })))
    }
}

#[cfg(any(test, feature = "testing"))]
impl SimDisk {
    /// Creates an empty disk that simulates crashes. `seed` determines all random choices.
    pub fn new(seed: u64) -> SimDisk {
        SimDisk::with(DiskState::new(true), seed)
    }

    /// Like [`SimDisk::new`], with the rules of Windows. Files that are open or mapped cannot be deleted or replaced,
    /// nor their directories renamed, and mapped files cannot be truncated. A simulated virus scanner holds some files
    /// for a moment after they were written. The disks that a crash leaves have the same rules.
    pub fn windows(seed: u64) -> SimDisk {
        let mut state = DiskState::new(true);
        state.has_windows_rules = true;
        SimDisk::with(state, seed)
    }

    /// Creates the disk that a program finds after a crash.
    fn of(state: DiskState, seed: u64) -> SimDisk {
        SimDisk::with(state, seed)
    }

    /// Returns the number of operations so far that change or sync something: create, write, set length,
    /// sync, rename and remove.
    pub fn op_count(&self) -> u64 {
        self.0.lock().ops
    }

    /// Returns how often each operation was called so far.
    pub fn counts(&self) -> OpCounts {
        self.0.lock().counts
    }

    /// Starts to record the state before every operation, discarding earlier records, or stops recording.
    pub fn record_states(&self, on: bool) {
        self.0.lock().points = on.then(Vec::new);
    }

    /// Returns the states before each operation since [`record_states`](Self::record_states), and the current
    /// state.
    pub fn crash_points(&self) -> Vec<CrashPoint> {
        let inner = self.0.lock();
        let mut points = inner.points.clone().unwrap_or_default();
        points.push(CrashPoint { op: inner.ops, state: inner.state.clone() });
        points
    }

    /// Returns one of the disks that a power loss can leave, chosen by `seed`. This disk is not affected.
    pub fn crash(&self, seed: u64) -> SimDisk {
        let inner = self.0.lock();
        let point = CrashPoint { op: inner.ops, state: inner.state.clone() };
        let seed = crash::mix(seed, inner.seed);
        drop(inner);
        point.any(seed)
    }

    /// Simulates the death of the process. The returned disk has everything that was written, and no locks are held. A
    /// later power loss can still lose what was not synced. This disk is not affected.
    pub fn kill(&self) -> SimDisk {
        let (disk, limits) = {
            let inner = self.0.lock();
            (SimDisk::with(inner.state.killed(), inner.seed), inner.limits)
        };
        disk.0.lock().limits = limits;
        disk
    }

    /// Makes the `nth` operation of this kind from now fail (1 is the next one), and, if `sticky` is set, all
    /// later ones.
    ///
    /// A failed write writes nothing; for partial writes see [`fail_write_short`](Self::fail_write_short). A
    /// failed sync of a file loses the data that it should have saved, as on Linux: reads still return the
    /// data, and later syncs succeed without saving it. If there was such data, each other descriptor of the file
    /// that was open at that time gets the error once, from its next sync.
    pub fn fail_nth(&self, op: FaultOp, nth: u64, kind: FaultKind, sticky: bool) {
        self.0.lock().faults.add(op, nth, kind, sticky, 0);
    }

    /// Makes the `nth` write from now fail after `written` of its bytes.
    pub fn fail_write_short(&self, nth: u64, kind: FaultKind, written: usize) {
        self.0.lock().faults.add(FaultOp::Write, nth, kind, false, written);
    }

    /// Calls `observer` before each operation, in the thread that is about to do it. A listing counts as a read.
    #[doc(hidden)]
    pub fn observe(&self, observer: impl Fn(FaultOp) + Send + Sync + 'static) {
        self.0.lock().observer = Some(Arc::new(observer));
    }

    /// Removes all planned faults, including sticky ones.
    pub fn clear_faults(&self) {
        self.0.lock().faults.clear();
    }

    /// Limits the total length of all files. A write beyond the limit writes the part that fits and then
    /// fails with "no space".
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.0.lock().limits.bytes = bytes;
    }

    /// Makes each file take whole blocks of this size, and each directory one block, as on a real file system. These
    /// blocks count towards [`set_capacity`](Self::set_capacity).
    pub fn set_block_size(&self, bytes: u64) {
        self.0.lock().limits.block_bytes = Some(bytes.max(1));
    }

    /// Limits the number of files and directories. Creating another one fails with "no space".
    pub fn set_max_inodes(&self, count: Option<u64>) {
        self.0.lock().limits.inodes = count;
    }

    /// Returns the space that counts towards [`set_capacity`](Self::set_capacity), also that of removed files that are
    /// still open.
    pub fn used_bytes(&self) -> u64 {
        let inner = self.0.lock();
        inner.limits.used_bytes(&inner.state)
    }

    /// Returns the number that counts for [`set_max_inodes`](Self::set_max_inodes).
    pub fn used_inodes(&self) -> u64 {
        limits::used_inodes(&self.0.lock().state)
    }

    /// Sets the modification time of files that are written from now on. Without it, a disk that simulates
    /// crashes uses the number of operations.
    pub fn set_time_ms(&self, ms: i64) {
        self.0.lock().time_ms = Some(ms);
    }

    /// Sets how long the sync of a file takes. As with a real device, threads that wait meanwhile can share
    /// the next sync.
    pub fn set_sync_time(&self, time: Duration) {
        self.0.lock().sync_time = time;
    }

    /// Gives the file `from` the further name `to`, durably, as `ln` does.
    ///
    /// # Errors
    /// Returns an error if `from` does not exist, or if `to` does.
    #[doc(hidden)]
    pub fn link_file(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        use super::Storage as _;
        let to = to.as_ref();
        self.hard_link(from.as_ref(), to)?;
        self.sync_dir(to.parent().unwrap_or(to))
    }

    /// Sets whether a file can have several names (hard links).
    pub fn set_hard_links(&self, allowed: bool) {
        self.0.lock().hard_links = allowed;
    }

    /// Lets another program hold a file, as a virus scanner does on Windows: the next `attempts` attempts to open it
    /// for writing or to remove it fail. On a disk from [`SimDisk::windows`] renames fail too, and a store
    /// repeats all of these.
    pub fn hold(&self, path: impl AsRef<Path>, attempts: u32) -> Result<()> {
        let mut inner = self.0.lock();
        let id = inner.find_file(path.as_ref(), "hold")?;
        inner.uses.scan(id, attempts);
        Ok(())
    }

    /// Flips the bits of `mask` in one byte, both in the cache and on the device.
    pub fn rot(&self, path: impl AsRef<Path>, position: u64, mask: u8) -> Result<()> {
        let path = path.as_ref();
        let mut inner = self.0.lock();
        let id = inner.find_file(path, "rot")?;
        let file = inner.state.file(id);
        if position >= file.now.len() {
            return Err(fail(path, "rot", io::ErrorKind::UnexpectedEof));
        }
        for image in [&mut file.now, &mut file.durable] {
            let mut byte = [0];
            if image.read(&mut byte, position) == 1 {
                image.write(&[byte[0] ^ mask], position);
            }
        }
        Ok(())
    }

    /// Makes reads of a file fail with EIO until it is emptied, as on some versions of Linux after a failed write.
    pub fn make_unreadable(&self, path: impl AsRef<Path>) -> Result<()> {
        self.make_bytes_unreadable(path.as_ref(), 0..u64::MAX)
    }

    /// Makes the reads that touch these bytes fail with EIO, until the file is truncated before them.
    pub(crate) fn make_bytes_unreadable(&self, path: &Path, bytes: std::ops::Range<u64>) -> Result<()> {
        let mut inner = self.0.lock();
        let id = inner.find_file(path, "make unreadable")?;
        let file = inner.state.file(id);
        file.unreadable = if bytes.start < file.now.len() { bytes } else { 0..0 };
        Ok(())
    }

    /// Deletes a file as another program would. A store that has it open gets an error when it syncs the file.
    pub fn delete_file(&self, path: impl AsRef<Path>) -> Result<()> {
        let mut inner = self.0.lock();
        let id = inner.find_file(path.as_ref(), "remove")?;
        inner.lost_files.push(id);
        inner.remove(path.as_ref(), super::EntryKind::File)
    }

    /// Returns the paths of all files, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        let inner = self.0.lock();
        let mut files: Vec<PathBuf> = inner.walk().into_iter().map(|(path, _)| path).collect();
        files.sort();
        files
    }

    /// Returns the content of a file, as a program would read it.
    pub fn read_file(&self, path: impl AsRef<Path>) -> Result<Vec<u8>> {
        let inner = self.0.lock();
        let id = inner.find_file(path.as_ref(), op::READ)?;
        Ok(inner.image(id).map(Image::to_vec).unwrap_or_default())
    }

    /// Creates or replaces a file, with its directories, durably. This does not count as an operation.
    pub fn write_file(&self, path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> Result<()> {
        let path = path.as_ref();
        let mut inner = self.0.lock();
        let now_ms = inner.now_ms();
        let state = &mut inner.state;
        let id = find_or_create_durably(state, path)?;
        // Replace the content. Only a disk that simulates crashes keeps a durable copy, which the sync updates.
        let can_crash = state.can_crash;
        let file = state.file(id);
        file.now.set_len(0);
        file.now.write(bytes.as_ref(), 0);
        // Forget the pages that failed syncs have lost: they belong to the old content.
        file.lost.clear();
        file.links = file.links.max(1);
        file.modified_ms = now_ms;
        if can_crash {
            file.sync();
        }
        Ok(())
    }

    /// Returns a hash of all names and contents, so that a test can skip states that it has already seen.
    pub fn content_hash(&self) -> u64 {
        let inner = self.0.lock();
        let mut files = inner.walk();
        files.sort();
        let mut hasher = DefaultHasher::new();
        for (path, id) in files {
            path.hash(&mut hasher);
            if let Some(image) = inner.image(id) {
                image.hash_changes(&Image::default(), &mut hasher);
            }
        }
        hasher.finish()
    }
}

/// Returns the id of the file at `path`. If the file or its directories are missing, creates them with durable names.
#[cfg(any(test, feature = "testing"))]
fn find_or_create_durably(state: &mut DiskState, path: &Path) -> Result<u64> {
    // These changes do not count as operations, so they have no sequence number.
    const NO_SEQ: u64 = 0;
    let names = parts(path, "plant")?;
    let (name, dirs) = names.split_last().ok_or_else(|| fail(path, "plant", io::ErrorKind::InvalidInput))?;
    let mut dir_id = ROOT;
    for dir in dirs {
        dir_id = match state.dir(dir_id).now.get(*dir) {
            Some(Child::Dir(id)) => *id,
            Some(Child::File(_)) => return Err(fail(path, "plant", io::ErrorKind::NotADirectory)),
            None => {
                let id = state.new_dir();
                state.change(dir_id, NO_SEQ, NameOp::Link { name: (*dir).into(), child: Child::Dir(id) });
                state.dir(dir_id).sync();
                id
            }
        };
    }
    let id = match state.dir(dir_id).now.get(*name) {
        Some(Child::File(id)) => *id,
        Some(Child::Dir(_)) => return Err(fail(path, "plant", io::ErrorKind::IsADirectory)),
        None => {
            let id = state.new_file();
            state.change(dir_id, NO_SEQ, NameOp::Link { name: (*name).into(), child: Child::File(id) });
            id
        }
    };
    state.dir(dir_id).sync();
    Ok(id)
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.0.lock();
        let mut out = f.debug_struct("SimDisk");
        out.field("seed", &inner.seed)
            .field("ops", &inner.ops)
            .field("files", &inner.state.files.len())
            .finish()
    }
}
