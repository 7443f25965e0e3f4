//! Gives the existing files of a store the mode of [`StoreOptions::file_mode`](super::StoreOptions::file_mode).
//!
//! Invariants:
//! - Only the store's own directories and files are changed, as [`dirs`](super::dirs) tells them from others.
//! - `meta.properties` is changed last, and only if nothing has failed. No later write replaces it, so the next holder
//!   of the lock sees from its mode whether any work is left.

use std::path::Path;

use super::dirs::{is_own_file, list_root, partition_dirs};
use super::{inbox, meta};
use crate::base::error::{Result, each, if_found, unless_lost};
use crate::base::failures::Work;
use crate::disk::{Entry, EntryKind, LockGuard, Storage};
use crate::log::{LogEnv, journal};
use crate::topic::catalog::Catalog;

/// Sets the modes in `root`, which `lock` has locked. A failure is only reported, because the process can still read
/// and write the files.
pub(super) fn set_or_report(env: &LogEnv, root: &Path, lock: &dyn LockGuard) {
    if lock.lacks_mode() {
        env.failures.report(Work::Files, "file_mode", &set_all(env.storage.as_ref(), root, lock));
    }
}

/// Continues after an error, and returns the first one.
fn set_all(storage: &dyn Storage, root: &Path, lock: &dyn LockGuard) -> Result<()> {
    let entries = list_root(storage, root)?;
    let catalog = unless_lost(Catalog::read(storage, root))?.unwrap_or_else(|| Catalog::empty(root));
    let is_own = |file: &Entry| is_own_file(&file.name);
    let mut results = Vec::new();
    for (topic, partitions) in partition_dirs(storage, root, &entries, &catalog)? {
        for partition in partitions.iter() {
            results.push(set_in(storage, &root.join(format!("{topic}-{partition}")), lock, &is_own));
        }
    }
    for name in [journal::DIR_NAME, inbox::DIR_NAME] {
        results.push(set_in(storage, &root.join(name), lock, &|_| true));
    }
    results.push(set_in(storage, root, lock, &|file| is_own(file) && file.name != meta::FILE_NAME));
    each(results.into_iter())?;
    lock.set_mode(&root.join(meta::FILE_NAME))
}

/// Sets the mode of a directory, if it exists, and of the regular files in it that `is_chosen` accepts.
fn set_in(
    storage: &dyn Storage,
    dir: &Path,
    lock: &dyn LockGuard,
    is_chosen: &dyn Fn(&Entry) -> bool,
) -> Result<()> {
    let Some(entries) = if_found(storage.list(dir))? else { return Ok(()) };
    let files = entries.iter().filter(|entry| entry.kind == EntryKind::File && is_chosen(entry));
    let paths = files.map(|file| dir.join(&file.name)).chain([dir.to_owned()]);
    each(paths.map(|path| lock.set_mode(&path)))
}
