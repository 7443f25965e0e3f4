//! The rules of Windows for files that are in use, as strict as on a file system without POSIX semantics.
//!
//! - A mapped file cannot be deleted, truncated or replaced.
//! - An open file cannot be replaced. If it is deleted, it keeps its name until it is closed, and cannot be opened.
//!   Other names of the same file are not affected.
//! - A directory cannot be renamed while a file below it is open or mapped.
//! - A virus scanner holds some of the files that were just written. They can then only be read, for a few attempts.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use super::state::{Child, DiskState, fail};
use crate::base::error::Result;
use crate::base::sync::{Arc, Weak};
use crate::disk::Map;

/// The maps, virus scans and deferred deletions of the disk's files. A crash ends all of them.
#[derive(Default)]
pub(super) struct Uses {
    maps: HashMap<u64, Vec<Weak<Map>>>,
    /// For each file that the virus scanner holds: how many more attempts to change it fail.
    scanned: HashMap<u64, u32>,
    /// The names of the files that are deleted when they are closed.
    pub(super) deleted: HashMap<u64, PathBuf>,
}

impl Uses {
    pub(super) fn add_map(&mut self, file: u64, map: &Arc<Map>) {
        let maps = self.maps.entry(file).or_default();
        maps.retain(|map| map.strong_count() > 0);
        maps.push(Arc::downgrade(map));
    }

    pub(super) fn is_mapped(&self, file: u64) -> bool {
        self.maps.get(&file).is_some_and(|maps| maps.iter().any(|map| map.strong_count() > 0))
    }

    pub(super) fn scan(&mut self, file: u64, attempts: u32) {
        self.scanned.insert(file, attempts);
    }

    /// Returns an error if a file cannot be opened at all.
    pub(super) fn check_open(&self, file: u64, path: &Path, op: &'static str) -> Result<()> {
        if self.deleted.contains_key(&file) {
            return Err(fail(path, op, io::ErrorKind::PermissionDenied));
        }
        Ok(())
    }

    /// Returns an error if a file can neither be written, renamed nor removed now. Each refusal uses up one attempt of
    /// the virus scanner.
    pub(super) fn check_change(&mut self, file: u64, path: &Path, op: &'static str) -> Result<()> {
        self.check_open(file, path, op)?;
        match self.scanned.get_mut(&file).filter(|attempts| **attempts > 0) {
            Some(attempts) => *attempts -= 1,
            None => return Ok(()),
        }
        Err(fail(path, op, io::ErrorKind::ResourceBusy))
    }

    pub(super) fn check_unmapped(&self, file: u64, path: &Path, op: &'static str) -> Result<()> {
        if self.is_mapped(file) { Err(fail(path, op, io::ErrorKind::ResourceBusy)) } else { Ok(()) }
    }

    /// Returns an error if Windows would refuse the rename: the directory has a file in use, the target is in use, or
    /// the virus scanner holds one of the files.
    pub(super) fn check_rename(&mut self, state: &DiskState, from: &Path, to: &Path) -> Result<()> {
        const OP: &str = "rename";
        let source = state.find(from, OP)?;
        let replaced = state.find(to, OP)?;
        // A missing source is left for the rename itself to report.
        let Some(moved) = source else { return Ok(()) };
        let is_refused = match (moved, replaced) {
            (Child::Dir(_), _) => self.is_used(state, moved),
            (Child::File(file), Some(Child::File(old))) if file != old => {
                self.check_change(file, from, OP)?;
                self.check_change(old, to, OP)?;
                self.is_used(state, Child::File(old))
            }
            (Child::File(file), _) => return self.check_change(file, from, OP),
        };
        if is_refused { Err(fail(from, OP, io::ErrorKind::PermissionDenied)) } else { Ok(()) }
    }

    /// Returns true if the file, or any file below the directory, is open or mapped.
    fn is_used(&self, state: &DiskState, child: Child) -> bool {
        match child {
            Child::File(id) => {
                self.is_mapped(id) || state.files.get(&id).is_some_and(|file| file.handles > 0)
            }
            Child::Dir(id) => state
                .dirs
                .get(&id)
                .is_some_and(|dir| dir.now.values().any(|child| self.is_used(state, *child))),
        }
    }
}
