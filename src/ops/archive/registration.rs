//! Fencing of writers. Each writer has an object in `writers/`, whose existence proves that no round number was freed
//! by another archiver.
//!
//! Round numbers exclude concurrent writers, because each can be put only once. But a number becomes free again when
//! its round is pruned. So pruning first deletes the registrations of other writers, and a round is committed only if
//! its writer's registration still exists after the put. A writer that has lost its registration takes a new name, so
//! the object also shows whether the archive is still the same one.

use super::objects::{is_random_id, random_id};
use super::reader::Archive;
use crate::base::error::Result;

const FOLDER: &str = "writers";

#[derive(Default)]
pub(super) struct Registration {
    /// The name of the object, if it may exist.
    name: Option<String>,
    /// Whether the storage was verified to refuse overwriting an object.
    is_tested: bool,
}

impl Registration {
    pub(super) fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    pub(super) fn exists(&self, archive: &Archive) -> Result<bool> {
        match &self.name {
            Some(name) => archive.has(name),
            None => Ok(false),
        }
    }

    /// Registers the writer under a new random name.
    pub(super) fn renew(&mut self, archive: &Archive) -> Result<()> {
        archive.put(self.name.insert(format!("{FOLDER}/{:016x}", random_id()?)), b"1").map(drop)
    }

    /// Checks once that the object storage of the archive refuses to overwrite objects. For that it puts this writer's
    /// registration again. That object must exist already, so a `put` that returns `true` has overwritten it. Nothing
    /// is checked if the writer has not registered.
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

/// Returns the names of all registrations except `own`.
pub(super) fn other_writers(archive: &Archive, own: Option<&str>) -> Result<Vec<String>> {
    let files = archive.list(FOLDER)?.into_iter().filter(|file| is_random_id(file));
    Ok(files.map(|file| format!("{FOLDER}/{file}")).filter(|name| Some(name.as_str()) != own).collect())
}
