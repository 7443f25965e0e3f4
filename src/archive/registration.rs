//! The object in `writers/` by which a writer knows that the numbers of rounds are still taken.
//!
//! Two writers are kept apart by these numbers, which can be put only once. A number becomes free again when its round
//! is pruned. So pruning deletes the objects of other writers first, and a round counts only if the writer's object is
//! still there after the put. A writer that has lost its object takes a new name, so the object also tells whether the
//! archive is still the same one.

use super::objects::{is_random_id, random_id};
use super::reader::Archive;
use crate::error::Result;

const FOLDER: &str = "writers";

#[derive(Default)]
pub(super) struct Registration {
    /// The name of the object, if it may exist.
    name: Option<String>,
    /// Whether the storage has refused to overwrite an object.
    is_tested: bool,
}

impl Registration {
    pub(super) fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    pub(super) fn lasts(&self, archive: &Archive) -> Result<bool> {
        match &self.name {
            Some(name) => archive.has(name),
            None => Ok(false),
        }
    }

    /// Puts a new object.
    pub(super) fn renew(&mut self, archive: &Archive) -> Result<()> {
        archive.put(self.name.insert(format!("{FOLDER}/{:016x}", random_id()?)), b"1").map(drop)
    }

    /// Returns an error if the storage overwrites objects. The object must exist.
    pub(super) fn test(&mut self, archive: &Archive) -> Result<()> {
        if !self.is_tested
            && let Some(name) = &self.name
            && archive.put(name, b"1")?
        {
            return Err(archive.refused(
                "it overwrites objects, so two writers could destroy it; use storage with conditional writes",
            ));
        }
        self.is_tested = true;
        Ok(())
    }

    /// Removes the object. If that fails, the next pruning does it.
    pub(super) fn leave(&self, archive: &Archive) {
        if let Some(name) = &self.name {
            let _ = archive.delete(name);
        }
    }
}

/// Returns the objects of all writers but one.
pub(super) fn other_writers(archive: &Archive, own: Option<&str>) -> Result<Vec<String>> {
    let files = archive.list(FOLDER)?.into_iter().filter(|file| is_random_id(file));
    Ok(files.map(|file| format!("{FOLDER}/{file}")).filter(|name| Some(name.as_str()) != own).collect())
}
