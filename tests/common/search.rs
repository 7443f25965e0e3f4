//! Looks for bytes in files: for data that must be erased or hidden, and for places to damage.

use std::path::{Path, PathBuf};

use logstead::testing::SimDisk;

/// Returns where `part` first occurs in `bytes`.
pub(crate) fn position_of(bytes: &[u8], part: impl AsRef<[u8]>) -> Option<usize> {
    memchr::memmem::find(bytes, part.as_ref())
}

/// Returns the paths of the files that contain `part`, with slashes on all systems.
pub(crate) fn files_with(disk: &SimDisk, part: impl AsRef<[u8]>) -> Vec<String> {
    // In this copy, no thread of the store renames a file.
    let disk = disk.kill();
    let has_part = |file: &PathBuf| position_of(&disk.read_file(file).unwrap(), &part).is_some();
    disk.files().into_iter().filter(has_part).map(|file| super::with_slashes(file.display())).collect()
}

/// Returns the path of every file below a real directory.
pub(crate) fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Like [`files_with`], for a real directory. Fails if it has no file.
pub(crate) fn real_files_with(dir: &Path, part: impl AsRef<[u8]>) -> Vec<PathBuf> {
    let mut files = files_below(dir);
    assert!(!files.is_empty(), "{} is empty", dir.display());
    files.retain(|file| position_of(&std::fs::read(file).unwrap(), &part).is_some());
    files
}

/// Fails if any file below `dir` contains one of these.
pub(crate) fn assert_absent(dir: &Path, secrets: &[&[u8]]) {
    for secret in secrets {
        assert_eq!(real_files_with(dir, secret), [] as [PathBuf; 0], "these files contain a secret");
    }
}
