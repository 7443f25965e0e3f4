//! Determines from `meta.properties` whether a broker has ever used the directory of a store.

use std::path::Path;

use crate::base::error::{Result, unless_lost};
use crate::disk::{Storage, read_small};

pub(crate) const FILE_NAME: &str = "meta.properties";

/// The beginning of the file in a store that this crate created in an empty directory. A broker writes a
/// comment first.
pub(crate) const FIRST_LINES: &str = "version=1\nnode.id=1\ncluster.id=";

/// Returns `true` if this crate created the store, and no broker has taken it over. Such a store has a catalog of its
/// topics, and only this crate has changed their files.
pub(crate) fn is_of_ours(storage: &dyn Storage, root: &Path) -> Result<bool> {
    Ok(unless_lost(is_of_ours_for_certain(storage, root))? == Some(true))
}

/// Like [`is_of_ours`], but a file that this user may not read is an error, and does not count as that of a broker.
pub(crate) fn is_of_ours_for_certain(storage: &dyn Storage, root: &Path) -> Result<bool> {
    let text = match read_small(storage, &root.join(FILE_NAME)) {
        Err(error) if !error.is_transient() => Vec::new(),
        read => read?.unwrap_or_default(),
    };
    let has_directory_id = text.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"directory.id="));
    Ok(text.starts_with(FIRST_LINES.as_bytes()) && has_directory_id)
}
