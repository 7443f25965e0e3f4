//! Text files with checksums. A small file is replaced as a whole with each change. A large one grows by one
//! line instead, so the cost of a change hardly depends on the size of the file.
//!
//! ```text
//! orders …                 the lines of the last replacement
//! crc32 0a1b2c3d
//! payments …               the changes since then, each with its own checksum
//! crc32 4e5f6071
//! ```
//!
//! A checksum covers all bytes before its line, including earlier checksums.
//!
//! Invariants:
//! - A change is one line, and is atomic: after a crash, an incomplete change at the end of the file is ignored. If any
//!   earlier byte is wrong, the whole file counts as damaged.
//! - After a failed change, the file is replaced as a whole before anything is added to it.

use std::path::Path;

use super::atomic::read_whole;
use super::{File, Open, Storage, replace, sync_or_evict};
use crate::base::error::{Error, Result, if_found};
use crate::base::limits::SMALL_FILE_BYTES_MAX;

/// Files up to this length are always replaced as a whole. That costs little, and damage in such a file never passes
/// for an interrupted change.
const ALWAYS_REPLACED_BYTES: u64 = 64 * 1024;

/// The start of each checksum line.
const SUM: &str = "crc32 ";

/// The length of a checksum line.
const SUM_LINE_BYTES: usize = SUM.len() + "0a1b2c3d\n".len();

/// The state that is needed to append to such a file. The default is for a file that was neither read nor written yet.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The end of the file. If it is `None`, nothing can be appended, and the next change must replace the file.
    end: Option<FileEnd>,
    last_read: LastRead,
}

/// The result of the last read of the file.
#[derive(Debug, Default)]
enum LastRead {
    /// There was none, or it has failed.
    #[default]
    Unknown,
    Missing,
    Found(Version),
}

/// Identifies the content of a file. Its last line has the checksum of all bytes before it, so a change shows even if
/// the file keeps its length and its time, and gets the inode of an earlier one.
#[derive(Debug)]
struct Version {
    id: (u64, u64),
    modified_ms: i64,
    len: u64,
    last_bytes: [u8; SUM_LINE_BYTES],
}

impl Version {
    fn is_that_of(&self, file: &dyn File) -> Result<bool> {
        if (file.id(), file.modified_ms()?) != (self.id, self.modified_ms) {
            return Ok(false);
        }
        // The additional byte shows a file that has grown.
        let mut bytes = [0; SUM_LINE_BYTES + 1];
        let count = file.read_at(&mut bytes, self.len - SUM_LINE_BYTES as u64)?;
        Ok(count == SUM_LINE_BYTES && bytes.starts_with(&self.last_bytes))
    }
}

#[derive(Clone, Copy, Debug)]
struct FileEnd {
    /// The length of the file after its last replacement. `len` is its current length.
    replaced_len: u64,
    len: u64,
    /// The checksum of the whole file.
    sum: u32,
}

impl Ledger {
    /// Reads the lines of the file: first those of the last replacement, then the changes. Returns `None` if
    /// the file does not exist.
    pub(crate) fn read(&mut self, storage: &dyn Storage, path: &Path) -> Result<Option<String>> {
        *self = Ledger::default();
        let Some(file) = if_found(storage.open(path, Open::Read))? else {
            self.last_read = LastRead::Missing;
            return Ok(None);
        };
        let modified_ms = file.modified_ms()?;
        let bytes = read_whole(file.as_ref(), path)?;
        let (text, end) = parse(&bytes).map_err(|why| Error::bad_file(path, why))?;
        self.end = end;
        if let Some(&last_bytes) = bytes.last_chunk() {
            let len = bytes.len() as u64;
            self.last_read = LastRead::Found(Version { id: file.id(), modified_ms, len, last_bytes });
        }
        Ok(Some(text))
    }

    /// Returns true if the file is as the last read has found it. Reads only its last line.
    pub(crate) fn is_as_read(&self, storage: &dyn Storage, path: &Path) -> bool {
        match (&self.last_read, storage.open(path, Open::Read)) {
            (LastRead::Missing, Err(error)) => error.is_not_found(),
            (LastRead::Found(version), Ok(file)) => version.is_that_of(file.as_ref()).unwrap_or(false),
            _ => false,
        }
    }

    /// Syncs the appended changes of a file of `len` bytes, which a killed writer may not have synced. Then evicts the
    /// file from the page cache, so that later reads do not see a change that the device has refused.
    pub(crate) fn sync_changes(storage: &dyn Storage, path: &Path, len: u64) -> Result<()> {
        if len <= ALWAYS_REPLACED_BYTES {
            return Ok(());
        }
        let mut ledger = Ledger::default();
        let may_have_changes = match ledger.read(storage, path) {
            Ok(Some(_)) => {
                let ends_in_interrupted_change = ledger.end.is_none();
                ends_in_interrupted_change || ledger.has_changes()
            }
            Err(error) if error.is_passing() => true,
            // The next read reports a damaged file.
            Ok(None) | Err(_) => false,
        };
        if !may_have_changes {
            return Ok(());
        }
        let file = storage.open(path, Open::Read)?;
        file.sync_data()?;
        file.drop_cache()
    }

    /// Replaces the content of the file durably by these lines.
    pub(crate) fn replace(&mut self, storage: &dyn Storage, path: &Path, mut lines: String) -> Result<()> {
        self.end = None;
        let sum = end_with_sum(&mut lines, 0);
        replace(storage, path, lines.as_bytes())?;
        let len = lines.len() as u64;
        self.end = Some(FileEnd { replaced_len: len, len, sum });
        Ok(())
    }

    /// Appends a line durably. Returns `false`, without changing the file, if the caller must replace it instead.
    pub(crate) fn add(&mut self, storage: &dyn Storage, path: &Path, mut line: String) -> Result<bool> {
        // The end is put back only on success, so after any other outcome the next change replaces the file.
        let Some(end) = self.end.take() else { return Ok(false) };
        let sum = end_with_sum(&mut line, end.sum);
        let len = end.len + line.len() as u64;
        // A file of up to `ALWAYS_REPLACED_BYTES` is always replaced. A larger one is replaced when its length has
        // doubled since the last replacement, so that the amortized cost of a change stays constant. Appends also must
        // not take it beyond `SMALL_FILE_BYTES_MAX`, the most that is read as a whole.
        let is_small = end.replaced_len <= ALWAYS_REPLACED_BYTES;
        let max_len = (2 * end.replaced_len).min(SMALL_FILE_BYTES_MAX);
        if is_small || len > max_len {
            return Ok(false);
        }
        // If the file cannot be opened for writing, it can still be replaced.
        let Ok(file) = storage.open(path, Open::Write) else { return Ok(false) };
        if file.len()? != end.len {
            return Ok(false);
        }
        if let Err(error) = file.write_at(line.as_bytes(), end.len) {
            // Roll back the partial line, so that the old content stays valid, for example on a full disk.
            file.set_len(end.len)?;
            file.sync_data()?;
            return Err(error);
        }
        sync_or_evict(file.as_ref())?;
        self.end = Some(FileEnd { len, sum, ..end });
        Ok(true)
    }

    /// Returns true if changes were added since the last replacement.
    pub(crate) fn has_changes(&self) -> bool {
        self.end.is_some_and(|end| end.len > end.replaced_len)
    }
}

/// Appends the checksum line to `lines`. `before` is the checksum of the file before them; the result is the
/// checksum of the file including them.
fn end_with_sum(lines: &mut String, before: u32) -> u32 {
    let sum = add_to_sum(before, lines.as_bytes());
    let last = format!("{SUM}{sum:08x}\n");
    lines.push_str(&last);
    add_to_sum(sum, last.as_bytes())
}

fn add_to_sum(sum: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(sum);
    hasher.update(bytes);
    hasher.finalize()
}

/// Verifies the checksums, and returns the text without its checksum lines. Also returns the end of the file, unless an
/// interrupted change follows the valid part. The file consists of blocks that each end in a checksum line: first the
/// last replacement, then one block for each change.
fn parse(bytes: &[u8]) -> Result<(String, Option<FileEnd>), &'static str> {
    const WRONG: &str = "its checksum is wrong";
    let mut text = String::new();
    let mut end = FileEnd { replaced_len: 0, len: 0, sum: 0 };
    let mut block_start = 0;
    let mut line_end = 0;
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        // The lines of the current block before this one.
        let block = bytes.get(block_start..line_end).unwrap_or_default();
        line_end += line.len();
        let Some(stored_sum) = sum_in(line) else { continue };
        let sum = add_to_sum(end.sum, block);
        if stored_sum != sum {
            // Only the last block can be an interrupted change. A wrong checksum before it is damage.
            if line_end < bytes.len() {
                return Err(WRONG);
            }
            break;
        }
        text.push_str(std::str::from_utf8(block).map_err(|_| "it is not UTF-8")?);
        let replaced_len = if block_start == 0 { line_end as u64 } else { end.replaced_len };
        end = FileEnd { replaced_len, len: line_end as u64, sum: add_to_sum(sum, line) };
        block_start = line_end;
    }
    // Not even the first block is valid.
    if block_start == 0 {
        return Err(WRONG);
    }
    let end = (block_start == bytes.len()).then_some(end);
    Ok((text, end))
}

/// Returns the checksum that a line contains, or `None` if it is not a checksum line.
fn sum_in(line: &[u8]) -> Option<u32> {
    let hex = std::str::from_utf8(line).ok()?.trim_end().strip_prefix(SUM)?;
    if hex.len() != 8 {
        return None;
    }
    u32::from_str_radix(hex, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    const PATH: &str = "/s/names";

    fn large() -> String {
        (0..8_000).map(|i| format!("line {i}\n")).collect()
    }

    /// Creates a file with many lines, and adds the changes `0..count`.
    fn with_changes(disk: &SimDisk, count: usize) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.replace(disk, Path::new(PATH), large()).unwrap();
        for i in 0..count {
            assert!(ledger.add(disk, Path::new(PATH), format!("change {i}\n")).unwrap());
        }
        ledger
    }

    fn read(disk: &SimDisk) -> Result<Option<String>> {
        Ledger::default().read(disk, Path::new(PATH))
    }

    #[test]
    fn a_small_file_is_replaced_and_a_large_one_grows_until_it_has_doubled() {
        let (disk, path) = (SimDisk::new(1), Path::new(PATH));
        disk.write_file(PATH, b"").unwrap();
        let mut small = Ledger::default();
        assert!(!small.add(&disk, path, "x\n".to_owned()).unwrap());
        small.replace(&disk, path, "x\n".to_owned()).unwrap();
        assert!(!small.add(&disk, path, "y\n".to_owned()).unwrap());

        let mut ledger = with_changes(&disk, 3);
        assert!(ledger.has_changes());
        assert_eq!(read(&disk).unwrap().unwrap(), large() + "change 0\nchange 1\nchange 2\n");
        // Another instance can continue the file after reading it.
        let mut again = Ledger::default();
        again.read(&disk, path).unwrap();
        assert!(again.add(&disk, path, "change 3\n".to_owned()).unwrap());
        assert!(read(&disk).unwrap().unwrap().ends_with("change 2\nchange 3\n"));
        // The first instance notices that the file has changed.
        assert!(!ledger.add(&disk, path, "change 3\n".to_owned()).unwrap());
        assert!(!again.add(&disk, path, large()).unwrap());
        // The last checksum covers the whole file, as in files that are replaced as a whole.
        let bytes = disk.read_file(PATH).unwrap();
        assert!(crate::disk::check_sum(&bytes).is_ok());
    }

    #[test]
    fn every_crash_leaves_all_of_a_change_or_nothing() {
        let disk = SimDisk::new(3);
        disk.write_file(PATH, b"").unwrap();
        let mut ledger = with_changes(&disk, 2);
        disk.record_states(true);
        assert!(ledger.add(&disk, Path::new(PATH), format!("change {}\n", "2".repeat(5_000))).unwrap());
        let (mut old, mut new) = (0, 0);
        for point in disk.crash_points() {
            for state in point.states(200, 1) {
                let text = read(&state).unwrap().unwrap();
                match text.strip_prefix(&large()).unwrap() {
                    "change 0\nchange 1\n" => old += 1,
                    more if more.len() > 5_000 => new += 1,
                    other => panic!("{other:?}"),
                }
            }
        }
        assert!(old > 0 && new > 0);
    }

    #[test]
    fn a_flipped_bit_before_the_last_change_is_detected() {
        let disk = SimDisk::new(1);
        disk.write_file(PATH, b"").unwrap();
        with_changes(&disk, 3);
        let good = disk.read_file(PATH).unwrap();
        let changes = good.len() - 3 * "change 0\ncrc32 00000000\n".len();
        let last = good.len() - "change 0\ncrc32 00000000\n".len();
        // Damage to the second-to-last checksum line looks like an interrupted change.
        for at in (0..changes)
            .step_by(997 * usize::from(crate::base::cases::stride()))
            .chain(changes - 20..last - 16)
        {
            for bit in [1, 4, 16] {
                let mut bytes = good.clone();
                bytes[at] ^= bit;
                assert!(parse(&bytes).is_err(), "byte {at}");
            }
        }
        for len in last..good.len() - 1 {
            assert!(parse(&good[..len]).unwrap().0.ends_with("change 1\n"), "{len} bytes");
        }
    }

    #[test]
    fn a_full_disk_leaves_the_file_as_it_was() {
        let disk = SimDisk::new(1);
        disk.write_file(PATH, b"").unwrap();
        let mut ledger = with_changes(&disk, 1);
        let before = disk.read_file(PATH).unwrap();
        disk.set_capacity(Some(before.len() as u64 + 10));
        assert!(ledger.add(&disk, Path::new(PATH), "change 1\n".repeat(10)).is_err());
        assert_eq!(disk.read_file(PATH).unwrap(), before);
        disk.set_capacity(None);
        assert!(!ledger.add(&disk, Path::new(PATH), "change 1\n".to_owned()).unwrap());
    }
}
