//! Reads what a device can still read of a file, and lists the rest. The caller decides whether it can do without it.

use std::ops::Range;

use super::File;
use crate::base::error::{Error, Result};

/// The unit in which a device reads. After [`File::isolate_bad_blocks`], a bad sector loses only this many bytes.
const BLOCK_BYTES: usize = 4096;

/// Adjacent blocks that the device could not read.
#[derive(Debug)]
pub(crate) struct BadBlocks {
    pub(crate) bytes: Range<u64>,
    /// The error of the first one.
    pub(crate) error: Error,
}

/// Fills `into` from `position`, which is the start of a block, with zeros in place of unreadable blocks. Returns these
/// blocks in order.
pub(crate) fn read_around_bad_blocks(
    file: &dyn File,
    into: &mut [u8],
    position: u64,
) -> Result<Vec<BadBlocks>> {
    match file.read_at(into, position) {
        Err(error) if error.is_unreadable() => {}
        read => return read.map(|_| Vec::new()),
    }
    file.isolate_bad_blocks()?;
    let mut bad = Vec::<BadBlocks>::new();
    for (block, start) in into.chunks_mut(BLOCK_BYTES).zip((position..).step_by(BLOCK_BYTES)) {
        let Err(error) = file.read_at(block, start) else { continue };
        if !error.is_unreadable() {
            return Err(error);
        }
        block.fill(0);
        let end = start + block.len() as u64;
        match bad.last_mut() {
            Some(last) if last.bytes.end == start => last.bytes.end = end,
            _ => bad.push(BadBlocks { bytes: start..end, error }),
        }
    }
    Ok(bad)
}

/// Reads a file from the block with `bytes.start` up to `bytes.end`, and returns the unreadable blocks in order.
pub(crate) fn find_bad_blocks(file: &dyn File, bytes: Range<u64>) -> Result<Vec<BadBlocks>> {
    const CHUNK_BYTES: usize = 16 * BLOCK_BYTES;
    let first_block = bytes.start - bytes.start % BLOCK_BYTES as u64;
    let mut chunk = Vec::new();
    let mut bad = Vec::new();
    for position in (first_block..bytes.end).step_by(CHUNK_BYTES) {
        let len = (bytes.end - position).min(CHUNK_BYTES as u64);
        chunk.resize(len as usize, 0);
        bad.extend(read_around_bad_blocks(file, &mut chunk, position)?);
    }
    Ok(bad)
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;

    use super::*;
    use crate::base::sync::{Arc, AtomicBool, Ordering};
    use crate::base::sys::code;
    use crate::disk::{Map, Open, SimDisk, Storage, forward};

    const FILE_BYTES: u64 = 1 << 20;
    const FOLIO_BYTES: u64 = 128 * 1024;
    const BAD_SECTOR: u64 = 300_000;

    /// A file with one bad sector. As on Linux, its whole folio is unreadable until bad blocks are isolated.
    #[derive(Debug)]
    struct WithBadSector {
        file: Arc<dyn File>,
        code: i32,
        is_isolated: AtomicBool,
    }

    fn unit_of_bad_sector(unit_bytes: u64) -> Range<u64> {
        let start = BAD_SECTOR - BAD_SECTOR % unit_bytes;
        start..start + unit_bytes
    }

    impl File for WithBadSector {
        fn read_at(&self, into: &mut [u8], position: u64) -> Result<usize> {
            let is_isolated = self.is_isolated.load(Ordering::Relaxed);
            let bad = unit_of_bad_sector(if is_isolated { BLOCK_BYTES as u64 } else { FOLIO_BYTES });
            if position < bad.end && bad.start < position + into.len() as u64 {
                return Err(Error::io(Path::new("file"), "read", &io::Error::from_raw_os_error(self.code)));
            }
            self.file.read_at(into, position)
        }

        fn isolate_bad_blocks(&self) -> Result<()> {
            self.is_isolated.store(true, Ordering::Relaxed);
            Ok(())
        }

        forward! { file:
            fn len() -> Result<u64>;
            fn id() -> (u64, u64);
            fn check_name() -> Result<()>;
            fn is_unlinked() -> Result<bool>;
            fn write_all_at(parts: &[&[u8]], position: u64) -> Result<()>;
            fn set_len(len: u64) -> Result<()>;
            fn sync_data() -> Result<()>;
            fn drop_cache() -> Result<()>;
            fn modified_ms() -> Result<i64>;
            fn set_modified_ms(ms: i64) -> Result<()>;
            fn map(min_file_len: u64, len: u64) -> Result<Option<Arc<Map>>>;
            fn is_mapped() -> bool;
        }
    }

    fn bad_blocks_with(code: i32) -> Vec<BadBlocks> {
        let disk = SimDisk::new(1);
        let file = disk.open(Path::new("/file"), Open::New).unwrap();
        file.set_len(FILE_BYTES).unwrap();
        let file = WithBadSector { file, code, is_isolated: AtomicBool::new(false) };
        find_bad_blocks(&file, 0..FILE_BYTES).unwrap()
    }

    #[test]
    fn a_bad_sector_loses_its_block_and_not_its_folio() {
        for &code in code::DEVICE_FAILED {
            let [bad] = bad_blocks_with(code).try_into().unwrap();
            assert_eq!(bad.bytes, unit_of_bad_sector(BLOCK_BYTES as u64));
        }
    }

    #[test]
    fn a_block_that_a_corrupt_file_system_cannot_find_is_bad_and_its_error_advises_a_check() {
        for &code in code::FILE_SYSTEM_CORRUPT {
            let [bad] = bad_blocks_with(code).try_into().unwrap();
            assert!(bad.error.to_string().contains("fsck"), "{}", bad.error);
        }
    }
}
