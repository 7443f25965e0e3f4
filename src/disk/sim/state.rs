//! The content of a simulated disk: for each file and directory, what the program sees and what is durable.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path};

use super::image::{Image, PAGE};
use crate::base::error::{Error, Result};
use crate::base::sync::Arc;

pub(super) const ROOT: u64 = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Child {
    File(u64),
    Dir(u64),
}

/// A change of a file's content that is not durable yet.
#[derive(Clone)]
pub(super) enum FileOp {
    Write { position: u64, bytes: Arc<[u8]> },
    SetLen(u64),
}

/// A change of a directory's names that is not durable yet.
#[derive(Clone)]
pub(super) enum NameOp {
    Link { name: Arc<str>, child: Child },
    Unlink { name: Arc<str> },
    Rename { from: Arc<str>, to: Arc<str>, child: Child },
}

/// The names in a directory, and what they refer to.
pub(super) type Names = BTreeMap<Arc<str>, Child>;

#[derive(Clone, Default)]
pub(super) struct FileNode {
    /// The content that reads return.
    pub(super) now: Image,
    /// The durable content. It is not maintained if [`DiskState::can_crash`] is false.
    pub(super) durable: Image,
    /// The changes since the last sync, each with the number of its operation.
    pub(super) pending: Vec<(u64, FileOp)>,
    /// The pages that a failed sync has lost, each with its first lost byte. No later sync makes them durable, unless
    /// the cache is dropped or the file is truncated to that byte or below.
    pub(super) lost: BTreeMap<u64, u64>,
    /// The bytes whose reads fail.
    pub(super) unreadable: std::ops::Range<u64>,
    pub(super) links: u64,
    pub(super) handles: u32,
    pub(super) modified_ms: i64,
}

#[derive(Clone, Default)]
pub(super) struct DirNode {
    pub(super) now: Names,
    pub(super) durable: Names,
    pub(super) pending: Vec<(u64, NameOp)>,
}

/// The whole disk. A clone shares all data with the original until one of them changes.
#[derive(Clone)]
pub(super) struct DiskState {
    pub(super) files: BTreeMap<u64, Arc<FileNode>>,
    pub(super) dirs: BTreeMap<u64, Arc<DirNode>>,
    next: u64,
    /// Whether durable and pending changes are tracked, so that crashes can be simulated.
    pub(super) can_crash: bool,
    /// Whether a failed sync may have lost data that a program wrote.
    pub(super) lossy: bool,
    /// When the last power loss was, or 0. Files that were written before it may have lost data, too.
    pub(super) restart_ms: i64,
    pub(super) has_windows_rules: bool,
}

impl FileNode {
    /// Applies a write or a change of the length to the content that reads return, and not to the durable content.
    pub(super) fn apply(&mut self, op: FileOp) {
        match op {
            FileOp::Write { position, bytes } => self.now.write(&bytes, position),
            FileOp::SetLen(len) => {
                self.now.set_len(len);
                // Truncating all unreadable bytes ends a simulated read failure.
                if len <= self.unreadable.start {
                    self.unreadable = 0..0;
                }
                // Forget the lost pages whose lost bytes are cut off.
                self.lost.retain(|page, first| page * PAGE as u64 + *first < len);
            }
        }
    }

    /// Makes the current content durable, except for the pages that a failed sync has lost.
    pub(super) fn sync(&mut self) {
        let before = std::mem::replace(&mut self.durable, self.now.clone());
        for page in self.lost.keys() {
            self.durable.take_page(*page, &before);
        }
        self.pending.clear();
    }

    /// Simulates a failed sync: the pages count as clean from now on, although the device does not have them.
    pub(super) fn fail_sync(&mut self, seq: u64) {
        const PAGE_BYTES: u64 = PAGE as u64;
        // Mark each page of the pending writes as lost, and keep the position of its first lost byte.
        for (_, op) in &self.pending {
            let FileOp::Write { position, bytes } = op else { continue };
            if bytes.is_empty() {
                continue;
            }
            let first_page = position / PAGE_BYTES;
            let last_page = (position + bytes.len() as u64 - 1) / PAGE_BYTES;
            for page in first_page..=last_page {
                let start_in_page = position.saturating_sub(page * PAGE_BYTES);
                let first_lost_byte = self.lost.entry(page).or_insert(start_in_page);
                *first_lost_byte = start_in_page.min(*first_lost_byte);
            }
        }
        // The writes are no longer pending, but the length can still become durable.
        self.pending.retain(|(_, op)| matches!(op, FileOp::SetLen(_)));
        if self.now.len() != self.durable.len() {
            self.pending.push((seq, FileOp::SetLen(self.now.len())));
        }
    }

    /// Simulates eviction from the page cache: lost pages show their durable content again, unless they were written
    /// since the last sync.
    pub(super) fn drop_cache(&mut self) {
        let has_pending_write = |page: u64| {
            self.pending.iter().any(|(_, op)| match op {
                FileOp::Write { position, bytes } => {
                    let start = page * PAGE as u64;
                    *position < start + PAGE as u64 && start < position + bytes.len() as u64
                }
                FileOp::SetLen(_) => false,
            })
        };
        let lost_pages = self.lost.iter().map(|(page, first_byte)| (*page, *first_byte));
        let (still_cached, evicted): (_, BTreeMap<u64, u64>) =
            lost_pages.partition(|(page, _)| has_pending_write(*page));
        self.lost = still_cached;
        for page in evicted.keys() {
            self.now.take_page(*page, &self.durable);
        }
    }
}

impl DirNode {
    pub(super) fn sync(&mut self) {
        self.durable.clone_from(&self.now);
        self.pending.clear();
    }
}

impl NameOp {
    pub(super) fn apply(&self, names: &mut Names) {
        match self {
            NameOp::Link { name, child } => {
                names.insert(Arc::clone(name), *child);
            }
            NameOp::Unlink { name } => {
                names.remove(name);
            }
            NameOp::Rename { from, to, child } => {
                if names.get(from) == Some(child) {
                    names.remove(from);
                }
                names.insert(Arc::clone(to), *child);
            }
        }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        let (a, b) = match self {
            NameOp::Link { name, .. } | NameOp::Unlink { name } => (name, None),
            NameOp::Rename { from, to, .. } => (from, Some(to)),
        };
        std::iter::once(a).chain(b)
    }
}

impl DiskState {
    pub(super) fn new(can_crash: bool) -> DiskState {
        let root = (ROOT, Arc::default());
        DiskState {
            files: BTreeMap::new(),
            dirs: BTreeMap::from([root]),
            next: ROOT + 1,
            can_crash,
            lossy: false,
            restart_ms: 0,
            has_windows_rules: false,
        }
    }

    /// Returns the disk that a power loss leaves, with these files and directories.
    pub(super) fn after_power_cut(
        &self,
        files: BTreeMap<u64, Arc<FileNode>>,
        dirs: BTreeMap<u64, Arc<DirNode>>,
    ) -> DiskState {
        let last_ms = files.values().map(|file| file.modified_ms).max();
        let restart_ms = self.restart_ms.max(last_ms.unwrap_or(0));
        DiskState { files, dirs, lossy: false, restart_ms, ..*self }
    }

    pub(super) fn file(&mut self, id: u64) -> &mut FileNode {
        Arc::make_mut(self.files.entry(id).or_default())
    }

    pub(super) fn dir(&mut self, id: u64) -> &mut DirNode {
        Arc::make_mut(self.dirs.entry(id).or_default())
    }

    pub(super) fn new_file(&mut self) -> u64 {
        let id = self.next_id();
        self.file(id);
        id
    }

    pub(super) fn new_dir(&mut self) -> u64 {
        let id = self.next_id();
        self.dir(id);
        id
    }

    fn next_id(&mut self) -> u64 {
        self.next += 1;
        self.next - 1
    }

    /// Returns what a path refers to, or `None` if it does not exist.
    pub(super) fn find(&self, path: &Path, op: &'static str) -> Result<Option<Child>> {
        let mut at = Child::Dir(ROOT);
        for name in parts(path, op)? {
            let Child::Dir(dir) = at else { return Err(fail(path, op, io::ErrorKind::NotADirectory)) };
            match self.dirs.get(&dir).and_then(|dir| dir.now.get(name)) {
                Some(child) => at = *child,
                None => return Ok(None),
            }
        }
        Ok(Some(at))
    }

    /// Like `find`, for a directory that must exist.
    pub(super) fn find_dir(&self, path: &Path, op: &'static str) -> Result<u64> {
        match self.find(path, op)? {
            Some(Child::Dir(id)) => Ok(id),
            Some(Child::File(_)) => Err(fail(path, op, io::ErrorKind::NotADirectory)),
            None => Err(fail(path, op, io::ErrorKind::NotFound)),
        }
    }

    /// Returns the directory of a path, which must exist, and the last name, which need not.
    pub(super) fn find_parent<'p>(&self, path: &'p Path, op: &'static str) -> Result<(u64, &'p str)> {
        let name = parts(path, op)?.pop().ok_or_else(|| fail(path, op, io::ErrorKind::InvalidInput))?;
        let dir = path.parent().unwrap_or(Path::new(""));
        Ok((self.find_dir(dir, op)?, name))
    }

    /// Applies a change to the names of `dir`. A disk that simulates crashes also records it as pending operation
    /// number `seq`.
    pub(super) fn change(&mut self, dir: u64, seq: u64, op: NameOp) {
        let can_crash = self.can_crash;
        let node = self.dir(dir);
        op.apply(&mut node.now);
        if can_crash {
            node.pending.push((seq, op));
        }
    }

    /// Records that a file or directory has lost a name, and frees it if neither a handle nor a crash can bring it
    /// back.
    pub(super) fn unlinked(&mut self, child: Child) {
        match child {
            Child::File(id) => {
                let file = self.file(id);
                file.links = file.links.saturating_sub(1);
                self.release(id);
            }
            Child::Dir(id) if !self.can_crash => {
                self.dirs.remove(&id);
            }
            Child::Dir(_) => {}
        }
    }

    /// Frees a file that has neither names nor handles, unless a crash can restore it.
    pub(super) fn release(&mut self, id: u64) {
        if !self.can_crash && self.files.get(&id).is_some_and(|file| file.links == 0 && file.handles == 0) {
            self.files.remove(&id);
        }
    }

    /// Returns the disk after the death of the process: no files are open.
    pub(super) fn killed(&self) -> DiskState {
        let mut state = self.clone();
        let open: Vec<u64> = state.files.iter().filter(|(_, f)| f.handles > 0).map(|(id, _)| *id).collect();
        for id in open {
            state.file(id).handles = 0;
            state.release(id);
        }
        state
    }
}

/// Splits a path into its names. A relative path starts at the root too, and a drive is ignored.
pub(super) fn parts<'p>(path: &'p Path, op: &'static str) -> Result<Vec<&'p str>> {
    let mut names = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => {
                names.push(name.to_str().ok_or_else(|| fail(path, op, io::ErrorKind::InvalidInput))?);
            }
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
            _ => return Err(fail(path, op, io::ErrorKind::InvalidInput)),
        }
    }
    Ok(names)
}

#[cold]
pub(super) fn fail(path: &Path, op: &'static str, kind: io::ErrorKind) -> Error {
    Error::io(path, op, &kind.into())
}
