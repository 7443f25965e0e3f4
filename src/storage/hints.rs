//! Writes a short hint to the beginning of many files, with a fixed number of system calls where that is possible.
#![allow(clippy::disallowed_types, reason = "only storage uses the file system")]

use std::path::Path;

use memmap2::{MmapOptions, MmapRaw};

use super::mmap::MapPermit;
use crate::sys::Scatter;

/// The beginning of a file, as a target for a [`HintWriter`].
#[derive(Debug)]
pub(crate) struct HintMap {
    raw: MmapRaw,
    _permit: MapPermit,
}

impl HintMap {
    pub(super) fn new(file: &std::fs::File, len: usize, permit: MapPermit) -> Option<HintMap> {
        if !Scatter::works_for(file) {
            return None;
        }
        let raw = MmapOptions::new().len(len).map_raw(file).ok()?;
        Some(HintMap { raw, _permit: permit })
    }
}

/// It has three descriptors from its first use on.
#[derive(Debug, Default)]
pub(crate) struct HintWriter(Option<Scatter>);

impl HintWriter {
    /// Writes files of the store in `root`. Returns false if the caller has to write each of them, because this has
    /// failed, or because a reader in another process waits for reports of writes.
    pub(crate) fn write<'m, const N: usize>(
        &mut self,
        root: &Path,
        hints: impl Iterator<Item = (&'m HintMap, [u8; N])>,
    ) -> bool {
        let (maps, bytes): (Vec<_>, Vec<_>) = hints.map(|(map, bytes)| (&map.raw, bytes)).unzip();
        if maps.is_empty() {
            return false;
        }
        let scatter = self.0.take().or_else(|| Scatter::new(root));
        self.0 = scatter.and_then(|scatter| scatter.write(&maps, &bytes));
        self.0.as_ref().is_some_and(|scatter| !scatter.is_watched())
    }
}
