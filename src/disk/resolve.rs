//! Makes the paths of users independent of the current directory.

use std::path::{Component, Path, PathBuf};

use super::Storage;
use crate::base::error::{Error, Result, unless_lost};

/// Returns an absolute path without `..`: the part up to the last `..` is canonicalized. So the path stays valid when
/// the process changes its current directory, and when that directory is removed. Symbolic links after the last `..`
/// are kept.
pub(crate) fn resolve(storage: &dyn Storage, path: &Path) -> Result<PathBuf> {
    let path = std::path::absolute(path).map_err(|error| Error::io(path, "resolve", &error))?;
    let ends_with_dots = |part: &&Path| part.components().next_back() == Some(Component::ParentDir);
    let Some(head) = path.ancestors().find(ends_with_dots) else { return Ok(path) };
    // If that part does not exist, return the path unresolved. Its first use reports the error.
    let Some(mut resolved) = unless_lost(storage.canonical(head))? else { return Ok(path) };
    resolved.extend(path.components().skip(head.components().count()));
    Ok(resolved)
}
