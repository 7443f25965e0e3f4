//! Small files that are replaced as a whole: after a crash they have either the old or the new content.

use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::{BadBlocks, Buffer, File, Open, Storage, parent};
use crate::base::error::{Error, Result, if_found, unless_lost};
use crate::base::limits::SMALL_FILE_BYTES_MAX;
use crate::base::sys::MappedVec;

/// Replaces the content of `path` durably: writes `<name>.tmp`, syncs it, renames it and syncs the directory.
pub(crate) fn replace(storage: &dyn Storage, path: &Path, bytes: &[u8]) -> Result<()> {
    replace_name(storage, path, bytes)?;
    storage.sync_dir(parent(path))
}

/// Like [`replace`], but does not sync the directory. Until the caller has done so, a crash can bring back the old
/// content.
pub(crate) fn replace_name(storage: &dyn Storage, path: &Path, bytes: &[u8]) -> Result<()> {
    let tmp = with_suffix(path, ".tmp");
    let written = write_new(storage, &tmp, bytes).and_then(|()| storage.rename(&tmp, path));
    // The removal frees space if the disk is full. If it fails, the next replacement overwrites the file.
    written.inspect_err(|_| drop(storage.remove_file(&tmp)))
}

/// Writes and syncs a small file, but not its directory. Until the caller has synced the directory, a crash may leave a
/// partial file, so it must not be relied on before.
pub(crate) fn write_new(storage: &dyn Storage, path: &Path, bytes: &[u8]) -> Result<()> {
    let file = storage.open(path, Open::Truncate)?;
    file.write_at(bytes, 0)?;
    file.sync_data()
}

/// Reads a whole small file. Returns `None` if it does not exist.
pub(crate) fn read_small(storage: &dyn Storage, path: &Path) -> Result<Option<Vec<u8>>> {
    let Some(file) = if_found(storage.open(path, Open::Read))? else { return Ok(None) };
    read_whole(file.as_ref(), path).map(Some)
}

/// Like [`read_small`], but a file that is [lost](unless_lost) in any other way counts as missing too.
pub(crate) fn read_unless_lost(storage: &dyn Storage, path: &Path) -> Result<Option<Vec<u8>>> {
    Ok(unless_lost(read_small(storage, path))?.flatten())
}

/// Like [`read_small`], for a file that was opened at `path`.
pub(super) fn read_whole(file: &dyn File, path: &Path) -> Result<Vec<u8>> {
    let len = file.len()?;
    let len = match usize::try_from(len) {
        Ok(fitting) if len <= SMALL_FILE_BYTES_MAX => fitting,
        _ => {
            let why = format!("it has {len} bytes, but at most {SMALL_FILE_BYTES_MAX} are allowed");
            return Err(Error::bad_file(path, why));
        }
    };
    let mut bytes = vec![0; len];
    let read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Syncs a file whose content a later run trusts without checking. If the sync fails, the file is evicted from the page
/// cache. Reads would otherwise keep returning the changes, although no later sync would write them.
pub(crate) fn sync_or_evict(file: &dyn File) -> Result<()> {
    let synced = file.sync_data();
    if synced.is_err() {
        // The error of the sync is the one that matters.
        let _ = file.drop_cache();
    }
    synced
}

/// Removes a file if it exists. Returns whether it did.
pub(crate) fn remove_if_exists(storage: &dyn Storage, path: &Path) -> Result<bool> {
    Ok(if_found(storage.remove_file(path))?.is_some())
}

/// Copies the bytes in `range` to the same position in another file, without filling the page cache with the source.
/// Fails if `from` ends too early; `path` names it in that error.
pub(crate) fn copy_range(from: &dyn File, to: &dyn File, range: Range<u64>, path: &Path) -> Result<()> {
    const CHUNK_BYTES: u64 = 128 << 10;
    let mut position = range.start;
    let mut chunk = MappedVec::filled(
        0,
        usize::try_from(CHUNK_BYTES.min(range.end.saturating_sub(position))).unwrap_or(0),
    );
    let mut evictor = super::ReadOnce::begin(from, range.clone());
    while position < range.end {
        evictor.reach(position);
        let chunk_len = usize::try_from(range.end - position).unwrap_or(usize::MAX).min(chunk.len());
        let chunk = chunk.get_mut(..chunk_len).unwrap_or_default();
        let read = from.read_at(chunk, position)?;
        if read < chunk_len {
            return Err(Error::io(path, "copy", &std::io::ErrorKind::UnexpectedEof.into()));
        }
        to.write_at(chunk, position)?;
        position += read as u64;
    }
    Ok(())
}

/// Returns the CRC-32 of the first `len` bytes of a file, or `None` if it is shorter.
pub(crate) fn sum_of(file: &dyn File, len: u64) -> Result<Option<u32>> {
    const CHUNK_BYTES: u64 = 256 * 1024;
    let mut sum = crc32fast::Hasher::new();
    let mut chunk = Buffer::zeroed(CHUNK_BYTES as usize);
    for at in (0..len).step_by(chunk.len()) {
        let (chunk, _) = chunk.split_at_mut((len - at).min(CHUNK_BYTES) as usize);
        if file.read_at(chunk, at)? < chunk.len() {
            return Ok(None);
        }
        sum.update(chunk);
    }
    Ok(Some(sum.finalize()))
}

/// Durably replaces `path` by a copy of its first `len` bytes. Other hard links and maps keep the old file.
pub(crate) fn detach(storage: &dyn Storage, path: &Path, len: u64) -> Result<()> {
    detach_without(storage, path, len, &[])
}

/// Like [`detach`], with zeros in place of `bad_blocks`, which are in order.
pub(crate) fn detach_without(
    storage: &dyn Storage,
    path: &Path,
    len: u64,
    bad_blocks: &[BadBlocks],
) -> Result<()> {
    // If a crash leaves this copy behind, the next start removes it because of this suffix.
    let copy = with_suffix(path, ".cleaned");
    let from = storage.open(path, Open::Read)?;
    if !bad_blocks.is_empty() {
        from.isolate_bad_blocks()?;
    }
    let to = storage.open(&copy, Open::Truncate)?;
    let mut readable_from = 0;
    for bad in bad_blocks {
        copy_range(from.as_ref(), to.as_ref(), readable_from..bad.bytes.start, path)?;
        to.set_len(bad.bytes.end)?;
        readable_from = bad.bytes.end;
    }
    copy_range(from.as_ref(), to.as_ref(), readable_from..len, path)?;
    // Keep the modification time: recovery uses it to decide whether the machine has restarted since the file was
    // written.
    to.set_modified_ms(from.modified_ms()?)?;
    to.sync_data()?;
    drop((from, to));
    storage.rename(&copy, path)?;
    storage.sync_dir(parent(path))
}

/// Truncates a file durably. Windows refuses that while any process has mapped the file; it is then replaced by a
/// shorter copy.
pub(crate) fn truncate(storage: &dyn Storage, path: &Path, len: u64) -> Result<()> {
    let file = storage.open(path, Open::Write)?;
    match file.set_len(len) {
        Err(error) if error.is_in_use() => detach(storage, path, len),
        truncated => truncated.and_then(|()| file.sync_data()),
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;
    use crate::disk::{Disk, FaultKind, FaultOp, SimDisk};

    const PATH: &str = "/s/checkpoint";

    #[test]
    fn round_trip_on_the_real_disk() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, path) = (Disk::new(4), dir.path().join("checkpoint"));
        assert_eq!(read_small(&disk, &path).unwrap(), None);
        replace(&disk, &path, b"one").unwrap();
        replace(&disk, &path, b"").unwrap();
        assert_eq!(read_small(&disk, &path).unwrap(), Some(vec![]));
        replace(&disk, &path, b"three").unwrap();
        assert_eq!(read_small(&disk, &path).unwrap().as_deref(), Some(&b"three"[..]));
        assert_eq!(disk.list(dir.path()).unwrap().len(), 1);
    }

    #[test]
    fn too_large_is_refused_before_it_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, path) = (Disk::new(4), dir.path().join("huge"));
        disk.open(&path, Open::New).unwrap().set_len(SMALL_FILE_BYTES_MAX + 1).unwrap();
        let error = read_small(&disk, &path).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::BadFile { .. }), "{error}");
    }

    #[test]
    fn every_crash_leaves_the_old_or_the_new_content() {
        let sim = SimDisk::new(7);
        sim.write_file(PATH, b"old content").unwrap();
        sim.record_states(true);
        replace(&sim, Path::new(PATH), &[b'n'; 9000]).unwrap();
        let (mut old, mut new, points) = (0, 0, sim.crash_points());
        let last = points.len() - 1;
        for (i, point) in points.iter().enumerate() {
            for disk in point.states(500, 1) {
                match disk.read_file(PATH).unwrap() {
                    bytes if bytes == b"old content" && i < last => old += 1,
                    bytes if bytes == [b'n'; 9000] => new += 1,
                    bytes => panic!("op {}: {} bytes", point.op(), bytes.len()),
                }
            }
        }
        assert!(old > 0 && new > 0);
    }

    #[test]
    fn every_failure_leaves_the_old_or_the_new_content() {
        for nth in 1.. {
            let sim = SimDisk::new(nth);
            sim.write_file(PATH, b"old").unwrap();
            sim.fail_nth(FaultOp::Any, nth, FaultKind::Io, true);
            let done = replace(&sim, Path::new(PATH), b"new").is_ok();
            sim.clear_faults();
            let bytes = read_small(&sim, Path::new(PATH)).unwrap().unwrap();
            assert!(if done { bytes == b"new" } else { bytes == b"old" || bytes == b"new" });
            if done {
                break;
            }
        }
    }

    #[test]
    fn a_full_disk_keeps_the_old_content_and_leaves_nothing_behind() {
        let sim = SimDisk::new(1);
        sim.write_file(PATH, b"old").unwrap();
        sim.set_capacity(Some(10));
        let error = replace(&sim, Path::new(PATH), &[1; 100]).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
        assert_eq!(sim.files(), [PathBuf::from(PATH)]);
        assert_eq!(sim.read_file(PATH).unwrap(), b"old");
    }
}
