//! The files of the reserve.
//!
//! `logstead-reserve` has pseudorandom bytes, because some file systems store no blocks for zeros. A file keeps only
//! one inode, and a first commit needs eight. So a file system that is short of inodes also gets empty files.

use std::path::{Path, PathBuf};

use crate::error::Result;
use crate::storage::{File, Open, Storage, remove_if_there};
use crate::sync::Arc;

const FILE_NAME: &str = "logstead-reserve";

/// What versions up to 0.1.5 kept for the inbox while the store was closed.
const EARLIER_NAME: &str = "logstead-spare";

/// The reserve is given up in so many parts.
pub(super) const PARTS: u64 = 4;

/// The number of empty files in each part.
const PART_INODES: u64 = 8;

/// A file system with fewer free inodes is short of them.
const FEW_INODES: u64 = 1_024;

const WRITE_BYTES: u64 = 64 * 1024;

/// What a request of another process takes at a time.
const REQUEST_BYTES: u64 = 16 * 1024;

#[derive(Debug)]
pub(crate) struct ReserveFiles {
    storage: Arc<dyn Storage>,
    root: PathBuf,
    path: PathBuf,
}

impl ReserveFiles {
    pub(crate) fn new(storage: &Arc<dyn Storage>, root: &Path) -> ReserveFiles {
        ReserveFiles { storage: Arc::clone(storage), root: root.to_owned(), path: root.join(FILE_NAME) }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Gives the file at least this size. What fits stays after an error, because another program could take its space.
    pub(super) fn fill(&self, bytes: u64) -> Result<()> {
        if bytes > 0 && self.len()? < bytes {
            self.grow(bytes)?;
        }
        if self.has_few_inodes() {
            for number in 0..PARTS * PART_INODES {
                match self.storage.open(&self.empty_file(number), Open::New) {
                    Err(error) if !error.is_already_there() => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    pub(super) fn len(&self) -> Result<u64> {
        match self.storage.open(&self.path, Open::Read) {
            Err(error) if error.is_not_found() => Ok(0),
            file => file?.len(),
        }
    }

    fn grow(&self, bytes: u64) -> Result<()> {
        let file = self.open_or_create()?;
        let mut position = file.len()?;
        while position < bytes {
            let count = WRITE_BYTES.min(bytes - position);
            file.write_hint(&noise(position, count as usize), position)?;
            position += count;
        }
        Ok(())
    }

    fn open_or_create(&self) -> Result<Arc<dyn File>> {
        match self.storage.open(&self.path, Open::Write) {
            Err(error) if error.is_not_found() => {}
            file => return file,
        }
        if self.adopt(&self.root.join(EARLIER_NAME)) {
            return self.storage.open(&self.path, Open::Write);
        }
        self.storage.open(&self.path, Open::New)
    }

    /// Makes the spare file of an earlier version the reserve, if there is none. Returns true if it did.
    pub(crate) fn adopt(&self, spare: &Path) -> bool {
        self.storage.open(spare, Open::Read).is_ok()
            && self.len().is_ok_and(|len| len == 0)
            && self.storage.rename(spare, &self.path).is_ok()
    }

    /// Frees one part, unless only `kept_parts` are left. Returns true if it has freed something. After an error the
    /// caller returns that of its own write.
    pub(super) fn give_up_part(&self, part_bytes: u64, kept_parts: u64) -> bool {
        let has_cut = self.cut(part_bytes, kept_parts * part_bytes);
        let has_removed = self.remove_empty_files(PART_INODES, kept_parts * PART_INODES);
        if has_cut || has_removed {
            return true;
        }
        // The file itself still has an inode.
        kept_parts == 0 && (self.remove_file(&self.root.join(EARLIER_NAME)) || self.remove_file(&self.path))
    }

    /// For a process that does not have the store: frees enough for a small file. Returns true if it did.
    pub(crate) fn give_up_for_request(&self) -> bool {
        let has_cut = self.cut(REQUEST_BYTES, 0);
        let has_removed = self.remove_empty_files(1, 0);
        has_cut || has_removed
    }

    pub(super) fn remove(&self) {
        self.remove_file(&self.path);
        self.remove_empty_files(PARTS * PART_INODES, 0);
    }

    /// Shortens the file by `bytes`, but not below `kept_bytes`.
    fn cut(&self, bytes: u64, kept_bytes: u64) -> bool {
        let Ok(file) = self.storage.open(&self.path, Open::Write) else { return false };
        let Ok(len) = file.len() else { return false };
        len > kept_bytes && file.set_len(len.saturating_sub(bytes).max(kept_bytes)).is_ok()
    }

    /// Removes up to `count` of the empty files, but not the first `kept` ones.
    fn remove_empty_files(&self, count: u64, kept: u64) -> bool {
        if !self.has_few_inodes() {
            return false;
        }
        let mut removed = 0;
        for number in (kept..PARTS * PART_INODES).rev() {
            if removed < count && self.remove_file(&self.empty_file(number)) {
                removed += 1;
            }
        }
        removed > 0
    }

    fn remove_file(&self, path: &Path) -> bool {
        // A directory or a link with this name is not ours.
        self.storage.open(path, Open::Read).is_ok()
            && remove_if_there(self.storage.as_ref(), path).is_ok_and(|was_there| was_there)
    }

    fn has_few_inodes(&self) -> bool {
        self.storage.free_inodes(&self.root).is_some_and(|free| free < FEW_INODES)
    }

    fn empty_file(&self, number: u64) -> PathBuf {
        self.root.join(format!("{FILE_NAME}.{number}"))
    }
}

/// Returns bytes that cannot be compressed, by the xorshift algorithm.
fn noise(seed: u64, count: usize) -> Vec<u8> {
    let mut state = (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut bytes = Vec::with_capacity(count + size_of::<u64>());
    while bytes.len() < count {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(count);
    bytes
}
