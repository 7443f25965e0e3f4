//! Looks for secrets in files.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the path of every file below `dir`.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Fails if any file below `dir` contains one of these, or if there is no file.
pub(crate) fn assert_absent(dir: &Path, secrets: &[&[u8]]) {
    let files = files(dir);
    assert!(!files.is_empty());
    for file in files {
        let bytes = fs::read(&file).unwrap();
        for secret in secrets {
            let found = bytes.windows(secret.len()).any(|window| window == *secret);
            assert!(!found, "{} contains a secret", file.display());
        }
    }
}
