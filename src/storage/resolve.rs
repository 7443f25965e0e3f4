//! Makes the paths of users independent of where the process stands.

use std::path::{Component, Path, PathBuf};

use super::Storage;
use crate::error::{Error, Result, unless_lost};

/// Returns an absolute path that leads through no directory which it leaves again with `..`. So it stays valid when the
/// process changes its directory, and when that one is removed. Symbolic links after the last `..` are kept.
pub(crate) fn resolve(storage: &dyn Storage, path: &Path) -> Result<PathBuf> {
    let path = std::path::absolute(path).map_err(|error| Error::io(path, "resolve", &error))?;
    let ends_with_dots = |part: &&Path| part.components().next_back() == Some(Component::ParentDir);
    let Some(head) = path.ancestors().find(ends_with_dots) else { return Ok(path) };
    // Whoever uses the path gets the error for a part that does not exist.
    let Some(mut resolved) = unless_lost(storage.canonical(head))? else { return Ok(path) };
    resolved.extend(path.components().skip(head.components().count()));
    Ok(resolved)
}
