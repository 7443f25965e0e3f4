//! Reads what a device can still read of a file, and lists the rest. The caller decides whether it can do without it.

use std::ops::Range;

use super::File;
use crate::base::error::{Error, Result};

/// The unit in which a device reads. An unreadable block loses only this many bytes.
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
