//! How much a simulated disk can hold.

use super::state::{Child, DiskState, FileNode, ROOT};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Limits {
    pub(super) bytes: Option<u64>,
    pub(super) inodes: Option<u64>,
    /// The block size. If it is `None`, a file takes exactly its length, and a directory nothing.
    pub(super) block_bytes: Option<u64>,
}

impl Limits {
    /// Returns the space that a file of this length takes.
    pub(super) fn space_of(&self, len: u64) -> u64 {
        self.block_bytes.map_or(len, |block| len.next_multiple_of(block))
    }

    pub(super) fn directory_bytes(&self) -> u64 {
        self.block_bytes.unwrap_or(0)
    }

    pub(super) fn used_bytes(&self, state: &DiskState) -> u64 {
        let files: u64 = live_files(state).map(|file| self.space_of(file.now.len())).sum();
        match self.block_bytes {
            Some(block) => files + block * directories(state, ROOT),
            None => files,
        }
    }

    pub(super) fn free_bytes(&self, state: &DiskState) -> Option<u64> {
        let free = self.bytes?.saturating_sub(self.used_bytes(state));
        Some(self.block_bytes.map_or(free, |block| free / block * block))
    }

    pub(super) fn free_inodes(&self, state: &DiskState) -> Option<u64> {
        Some(self.inodes?.saturating_sub(used_inodes(state)))
    }
}

pub(super) fn used_inodes(state: &DiskState) -> u64 {
    live_files(state).count() as u64 + directories(state, ROOT)
}

/// Returns the files that have a name or a handle.
fn live_files(state: &DiskState) -> impl Iterator<Item = &FileNode> {
    state.files.values().map(|file| &**file).filter(|file| file.links > 0 || file.handles > 0)
}

/// Counts a directory and all below it.
fn directories(state: &DiskState, id: u64) -> u64 {
    let mut count = 1;
    for child in state.dirs.get(&id).iter().flat_map(|dir| dir.now.values()) {
        if let Child::Dir(below) = child {
            count += directories(state, *below);
        }
    }
    count
}
