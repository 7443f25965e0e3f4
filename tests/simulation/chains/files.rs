//! Compares the files that a program sees with those that are synced. `FORMAT.md` says what must be synced when.

use std::collections::BTreeMap;

use logstead::testing::SimDisk;

use super::{DIR, now, only_synced};
use crate::common::with_slashes;

/// The part of `logstead-committed` that has the committed end.
const COMMITTED_END_BYTES: usize = 24;

/// The contents of files, by their paths.
type Files = BTreeMap<String, Vec<u8>>;

/// Returns the files of the store, except the hints, in which a power cut may leave any bytes.
fn files_of(disk: &SimDisk) -> Files {
    const HINTS: [&str; 11] = [
        "/logstead-clock",
        "/.logstead-trash-",
        "/.lock",
        "/.logstead-recovering",
        "/.kafka_cleanshutdown",
        "/keys-",
        "/logstead-restart",
        "/logstead-progress",
        "/logstead-reserve",
        ".snapshot",
        ".tmp",
    ];
    let paths = disk.files().into_iter().map(|path| with_slashes(path.display()));
    let paths = paths.filter(|path| path.starts_with(DIR) && !HINTS.iter().any(|hint| path.contains(hint)));
    let mut files = Files::new();
    for path in paths {
        let mut bytes = disk.read_file(&path).unwrap();
        if path.ends_with("logstead-committed") {
            // A file without a committed end counts as a missing one.
            bytes.truncate(COMMITTED_END_BYTES);
            if bytes.iter().all(|byte| *byte == 0) {
                continue;
            }
        }
        files.insert(path, bytes);
    }
    files
}

/// Checks that a power cut now would neither change, remove nor bring back a file that `is_promised` selects.
pub(super) fn check_durable(disk: &SimDisk, is_promised: impl Fn(&str) -> bool) {
    let seen = files_of(disk);
    let synced = files_of(&only_synced(&now(disk)));
    for path in seen.keys().chain(synced.keys()).filter(|path| is_promised(path)) {
        // The name of this file is not synced, because a recovery does without the file.
        if path.ends_with("logstead-committed") && !synced.contains_key(path) {
            continue;
        }
        let lengths = [&seen, &synced].map(|files| files.get(path).map(Vec::len));
        assert!(seen.get(path) == synced.get(path), "{path} is not synced; it has {lengths:?} bytes");
    }
}

/// Like [`check_durable`], for all files whose paths begin with `prefix`. These can be hints, or outside the store.
pub(super) fn check_all_durable(disk: &SimDisk, prefix: &str) {
    let synced = only_synced(&now(disk));
    for path in [paths_of(disk, prefix), paths_of(&synced, prefix)].concat() {
        assert!(disk.read_file(&path).ok() == synced.read_file(&path).ok(), "{path} is not synced");
    }
}

/// Returns the paths of the files that begin with `prefix`.
pub(super) fn paths_of(disk: &SimDisk, prefix: &str) -> Vec<String> {
    let paths = disk.files().into_iter().map(|path| with_slashes(path.display()));
    paths.filter(|path| path.starts_with(prefix)).collect()
}

/// A close syncs all files but the hints, because the next open trusts them, and so does a broker.
pub(super) fn check_close_is_durable(disk: &SimDisk) {
    check_durable(disk, |_| true);
}

/// An open syncs what it has recovered. The committed end and the indexes are left to the close, but a recovery checks
/// them again.
pub(super) fn check_recovery_is_durable(disk: &SimDisk) {
    let is_left_to_close =
        |path: &str| ["logstead-committed", ".index", ".timeindex"].iter().any(|end| path.ends_with(end));
    check_durable(disk, |path| !is_left_to_close(path));
}
