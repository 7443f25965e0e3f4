//! The names of files that wait for their removal, because they were in use when they were removed or replaced.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::base::random::random_number;

const TRASH_PREFIX: &str = ".logstead-trash-";
const REPLACED_SUFFIX: &str = ".logstead-replaced";

/// Returns an unused name in `dir` for a removed file.
pub(super) fn name_in(dir: &Path) -> PathBuf {
    dir.join(format!("{TRASH_PREFIX}{:016x}", random_number()))
}

pub(super) fn is_trash(name: &str) -> bool {
    name.starts_with(TRASH_PREFIX)
}

/// Returns the backup name that the file at `path` has during its replacement.
pub(super) fn replaced(path: &Path) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(REPLACED_SUFFIX);
    name.into()
}

/// The inverse of [`replaced`]: returns the original name if `name` is a backup name.
pub(super) fn name_before(name: &str) -> Option<&str> {
    name.strip_suffix(REPLACED_SUFFIX)
}
