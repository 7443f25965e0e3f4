//! The files of the reserve.
//!
//! Each part is a file that is removed whole, because Btrfs frees nothing when a file is truncated. It has pseudorandom
//! bytes, because some file systems store no blocks for zeros. Removing a file frees only one inode, and a first commit
//! needs eight. So on a file system that is short of inodes, a part also has empty files.

use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::base::error::{Result, if_found};
use crate::base::sync::Arc;
use crate::disk::{File, Open, Storage, remove_if_exists};

const FILE_NAME: &str = "logstead-reserve";

/// The file of part 1, which is given up first.
const SECOND_NAME: &str = "logstead-reserve.more";

/// What versions up to 0.1.5 kept for the inbox while the store was closed.
const EARLIER_NAME: &str = "logstead-spare";

pub(super) const PARTS: u64 = 2;

/// The number of empty files in each part.
const PART_INODES: u64 = 16;

/// A file system with fewer free inodes is short of them.
const FEW_INODES: u64 = 1_024;

const WRITE_BYTES: u64 = 64 * 1024;

#[derive(Debug)]
pub(crate) struct ReserveFiles {
    storage: Arc<dyn Storage>,
    root: PathBuf,
}

impl ReserveFiles {
    pub(crate) fn new(storage: &Arc<dyn Storage>, root: &Path) -> ReserveFiles {
        ReserveFiles { storage: Arc::clone(storage), root: root.to_owned() }
    }

    pub(super) fn path(&self, part: u64) -> PathBuf {
        self.root.join(if part == 0 { FILE_NAME } else { SECOND_NAME })
    }

    /// Returns how much has to be written so that each part has this size.
    pub(super) fn lacking_bytes(&self, bytes: u64) -> u64 {
        if bytes == 0 {
            return 0;
        }
        (0..PARTS).map(|part| bytes.saturating_sub(self.len(part).unwrap_or(0))).sum()
    }

    /// Grows `part`, one of the two files of the reserve, to at least `bytes`, and returns true if it was smaller.
    /// After an error the partial file is kept, because another program could take its space.
    pub(super) fn fill(&self, part: u64, bytes: u64) -> Result<bool> {
        let is_smaller = bytes > 0 && self.len(part)? < bytes;
        if is_smaller {
            self.grow(part, bytes)?;
        }
        // If the file system is short of inodes, the part also has empty files, which reserve some. Create those that
        // are missing.
        if self.has_few_inodes() {
            for number in empty_files_of(part) {
                match self.storage.open(&self.empty_file(number), Open::New) {
                    Err(error) if !error.is_already_exists_error() => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(is_smaller)
    }

    fn len(&self, part: u64) -> Result<u64> {
        let Some(file) = if_found(self.storage.open(&self.path(part), Open::Read))? else { return Ok(0) };
        file.len()
    }

    /// Extends `part` to `bytes`. It is filled with pseudorandom bytes, because some file systems store no blocks for
    /// zeros.
    fn grow(&self, part: u64, bytes: u64) -> Result<()> {
        let file = self.open_or_create(part)?;
        let mut position = file.len()?;
        while position < bytes {
            let count = WRITE_BYTES.min(bytes - position);
            // The seed differs for each part and position, so no two chunks are the same.
            file.write_hint(&noise(part << 32 | position, count as usize), position)?;
            position += count;
        }
        Ok(())
    }

    fn open_or_create(&self, part: u64) -> Result<Arc<dyn File>> {
        let path = self.path(part);
        match self.storage.open(&path, Open::Write) {
            Err(error) if error.is_not_found() => {}
            file => return file,
        }
        let is_adopted = part == 0 && self.adopt(&self.root.join(EARLIER_NAME));
        self.storage.open(&path, if is_adopted { Open::Write } else { Open::New })
    }

    /// Makes the spare file of an earlier version the reserve, if there is none. Returns true if it did.
    pub(crate) fn adopt(&self, spare: &Path) -> bool {
        self.storage.open(spare, Open::Read).is_ok()
            && self.len(0).is_ok_and(|len| len == 0)
            && self.storage.rename(spare, &self.path(0)).is_ok()
    }

    /// Removes the highest part that exists, if it is one of the `usable_parts` highest, and returns its number. Errors
    /// are ignored: the caller then returns the error of its own write.
    pub(super) fn give_up_part(&self, usable_parts: u64) -> Option<u64> {
        (PARTS - usable_parts..PARTS).rev().find(|part| self.remove(*part))
    }

    /// Removes one part, so that a process that does not hold the store can write an inbox request. Returns true if it
    /// did.
    pub(crate) fn give_up_for_request(&self) -> bool {
        self.give_up_part(PARTS).is_some()
    }

    /// Removes `part`, one of the two files of the reserve, and the empty files that reserve inodes with it. Returns
    /// true if any file was removed.
    fn remove(&self, part: u64) -> bool {
        let mut has_removed = false;
        if self.has_few_inodes() {
            for number in empty_files_of(part) {
                has_removed |= self.remove_file(&self.empty_file(number));
            }
        }
        has_removed |= self.remove_file(&self.path(part));
        // If nothing was removed for part 0, try the file that earlier versions of this crate kept under another name.
        has_removed || part == 0 && self.remove_file(&self.root.join(EARLIER_NAME))
    }

    fn remove_file(&self, path: &Path) -> bool {
        // A directory or a link with this name is not ours.
        self.storage.open(path, Open::Read).is_ok()
            && remove_if_exists(self.storage.as_ref(), path).is_ok_and(|was_there| was_there)
    }

    fn has_few_inodes(&self) -> bool {
        self.storage.free_inodes(&self.root).is_some_and(|free| free < FEW_INODES)
    }

    fn empty_file(&self, number: u64) -> PathBuf {
        self.root.join(format!("{FILE_NAME}.{number}"))
    }
}

fn empty_files_of(part: u64) -> Range<u64> {
    part * PART_INODES..(part + 1) * PART_INODES
}

/// Returns bytes that cannot be compressed.
fn noise(seed: u64, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}
