//! Writes a *hint*, a few bytes that need not be durable, to the beginning of many files. Where the system allows it,
//! this takes a fixed number of system calls: see [`Scatter`].
#![allow(clippy::disallowed_types, reason = "only storage uses the file system")]

use std::path::Path;

use memmap2::{MmapOptions, MmapRaw};

use super::mmap::MapPermit;
use crate::base::sys::Scatter;

/// A writable map of the beginning of a file, as a target for a [`HintWriter`].
#[derive(Debug)]
pub(crate) struct HintMap {
    raw: MmapRaw,
    _permit: MapPermit,
}

impl HintMap {
    /// Maps the first `len` bytes of `file`. Returns `None` if its file system does not support writes by a
    /// [`Scatter`], or if the map fails.
    pub(super) fn new(file: &std::fs::File, len: usize, permit: MapPermit) -> Option<HintMap> {
        if !Scatter::works_for(file) {
            return None;
        }
        let raw = MmapOptions::new().len(len).map_raw(file).ok()?;
        Some(HintMap { raw, _permit: permit })
    }
}

/// Writes hints through [`HintMap`]s.
#[derive(Debug, Default)]
pub(crate) struct HintWriter {
    /// Holds three descriptors. It is created on first use, and again after a failed write.
    scatter: Option<Scatter>,
}

impl HintWriter {
    /// Writes each of `hints`, a few bytes that need not be durable, to the beginning of a file through the file's map.
    /// The files belong to the store in `root`.
    ///
    /// Returns false if the caller must also write each file with an ordinary write. That is the case if the write
    /// through the maps has failed, or if a reader in another process relies on inotify, which does not report such
    /// writes.
    pub(crate) fn write<'m, const N: usize>(
        &mut self,
        root: &Path,
        hints: impl Iterator<Item = (&'m HintMap, [u8; N])>,
    ) -> bool {
        let (maps, bytes): (Vec<_>, Vec<_>) = hints.map(|(map, bytes)| (&map.raw, bytes)).unzip();
        if maps.is_empty() {
            return false;
        }
        // A `Scatter` writes all bytes to a pipe, and reads them from there into the maps, which takes two system calls
        // in all.
        let Some(scatter) = self.scatter.take().or_else(|| Scatter::new(root)) else { return false };
        // A failed write consumes the `Scatter`, because its pipe may still hold bytes.
        self.scatter = scatter.write(&maps, &bytes);
        self.scatter.as_ref().is_some_and(|scatter| !scatter.is_watched())
    }
}
