//! LZ4 frames with the restrictions that Kafka has: blocks must be independent. Frames are written with blocks of 64
//! KiB and without checksums.

use lz4_flex::block::{CompressTable, compress_into_with_table, decompress_into, get_maximum_output_size};

use super::{Output, Pool};
use crate::format::record::Invalid;

/// The magic bytes, flags (version 1, independent blocks), block size (64 KiB) and header checksum.
const HEADER: [u8; 7] = [0x04, 0x22, 0x4d, 0x18, 0x60, 0x40, 0x82];
const MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
const BLOCK: usize = 64 * 1024;
/// Set in the length of a block that is stored uncompressed.
const STORED: u32 = 1 << 31;
const END_MARK: [u8; 4] = [0; 4];
/// The largest factor by which a block can grow when it is decompressed: one length byte counts up to 255 bytes.
const RATIO_MAX: usize = 256;
const INVALID: Invalid = Invalid::Decompress("lz4");

const VERSION: u8 = 0xc0;
const VERSION_1: u8 = 0x40;
const INDEPENDENT: u8 = 0x20;
const BLOCK_CHECKSUM: u8 = 0x10;
const CONTENT_SIZE: u8 = 0x08;
/// A reserved bit and the dictionary flag; Kafka supports no dictionaries.
const FORBIDDEN: u8 = 0x03;

static TABLES: Pool<CompressTable> = Pool::new();
static SCRATCH_BUFFERS: Pool<Vec<u8>> = Pool::new();

/// Appends `plain` to `out` as one LZ4 frame. A block that compression does not shrink is stored uncompressed.
pub(super) fn compress(plain: &[u8], out: &mut Vec<u8>) -> Result<(), Invalid> {
    let mut table = TABLES.take().unwrap_or_default();
    out.extend_from_slice(&HEADER);
    for block in plain.chunks(BLOCK) {
        // Each block follows a 4-byte length, which is filled in when the compressed size is known.
        let start = out.len();
        out.resize(start + 4 + get_maximum_output_size(block.len()), 0);
        let len = compress_into_with_table(block, &mut out[start + 4..], &mut table)
            .map_err(|_| Invalid::Field { name: "batch", why: "lz4 failed" })?;
        let (len, flag) = if len < block.len() {
            (len, 0)
        } else {
            out[start + 4..start + 4 + block.len()].copy_from_slice(block);
            (block.len(), STORED)
        };
        out[start..start + 4].copy_from_slice(&(len as u32 | flag).to_le_bytes());
        out.truncate(start + 4 + len);
    }
    out.extend_from_slice(&END_MARK);
    TABLES.give_back(table);
    Ok(())
}

/// Decompresses a frame. `header_checked` is false for message format 0, whose writers computed the header checksum in
/// another way; Kafka does not verify it there either.
pub(super) fn decompress(packed: &[u8], header_checked: bool, out: &mut Output) -> Result<(), Invalid> {
    let frame = packed.strip_prefix(&MAGIC).ok_or(INVALID)?;
    let &[flags, block_size_code, ..] = frame else { return Err(INVALID) };
    // Accept only frames of version 1, without a dictionary, and with independent blocks.
    if flags & VERSION != VERSION_1 || flags & FORBIDDEN != 0 || flags & INDEPENDENT == 0 {
        return Err(INVALID);
    }
    let block_max = block_max(block_size_code).ok_or(INVALID)?;
    let (descriptor, rest) = frame.split_at_checked(descriptor_len(flags)).ok_or(INVALID)?;
    let (&checksum, mut rest) = rest.split_first().ok_or(INVALID)?;
    // The header checksum is the second byte of the descriptor's hash.
    if header_checked && (xxh32(descriptor) >> 8) as u8 != checksum {
        return Err(INVALID);
    }
    loop {
        let (block_header, after) = rest.split_first_chunk::<4>().ok_or(INVALID)?;
        let block_header = u32::from_le_bytes(*block_header);
        if block_header == u32::from_le_bytes(END_MARK) {
            // A checksum of the content may follow. Kafka ignores it too, because the checksum of the batch covers
            // these bytes.
            return Ok(());
        }
        let (block, after) = after.split_at_checked((block_header & !STORED) as usize).ok_or(INVALID)?;
        rest = after;
        if flags & BLOCK_CHECKSUM != 0 {
            let (checksum, after) = rest.split_first_chunk::<4>().ok_or(INVALID)?;
            if xxh32(block) != u32::from_le_bytes(*checksum) {
                return Err(INVALID);
            }
            rest = after;
        }
        if block.len() > block_max {
            return Err(INVALID);
        }
        if block_header & STORED != 0 {
            out.copy(block)?;
        } else {
            decompress_block(block, block_max, out)?;
        }
    }
}

/// Appends one compressed block to `out`. `block_max` is the largest decompressed size that its frame allows.
fn decompress_block(block: &[u8], block_max: usize, out: &mut Output) -> Result<(), Invalid> {
    let size_bound = block_max.min(block.len() * RATIO_MAX);
    if size_bound <= BLOCK {
        // A block does not declare its decompressed size, so it is decompressed into a reused buffer and then copied.
        // Decompressing into `out` would allocate and zero the largest possible block for each batch, and keep that
        // memory as long as the records.
        let mut buffer = SCRATCH_BUFFERS.take().unwrap_or_else(|| vec![0; BLOCK]);
        let size =
            decompress_into(block, buffer.get_mut(..size_bound).ok_or(INVALID)?).map_err(|_| INVALID)?;
        out.copy(buffer.get(..size).ok_or(INVALID)?)?;
        SCRATCH_BUFFERS.give_back(buffer);
        return Ok(());
    }
    // The limit may shorten the buffer below `size_bound`. A failure then counts as output that is too large.
    let at_limit = out.limit - out.bytes.len() < size_bound;
    let error = if at_limit { out.too_large() } else { INVALID };
    out.fill(size_bound, |buffer| decompress_into(block, buffer).map_err(|_| error))?;
    Ok(())
}

/// Decodes the block size byte of a frame descriptor into the largest decompressed size of a block.
fn block_max(size: u8) -> Option<usize> {
    match size {
        0x40 => Some(64 * 1024),
        0x50 => Some(256 * 1024),
        0x60 => Some(1024 * 1024),
        0x70 => Some(4 * 1024 * 1024),
        _ => None,
    }
}

/// Returns the size of the frame descriptor: flags, block size and the optional content size.
fn descriptor_len(flags: u8) -> usize {
    if flags & CONTENT_SIZE == 0 { 2 } else { 10 }
}

/// Returns the largest size that the blocks can decompress to. Usually all blocks except the last are full.
#[cold]
pub(super) fn size_at_most(packed: &[u8]) -> Option<u64> {
    let frame = packed.strip_prefix(&MAGIC)?;
    let &[flags, block_size_code, ..] = frame else { return None };
    let block_max = block_max(block_size_code)?;
    // Skip the descriptor and the one byte of its checksum.
    let mut rest = frame.get(descriptor_len(flags) + 1..)?;
    let mut sum = 0_u64;
    loop {
        let (block_header, after) = rest.split_first_chunk::<4>()?;
        let block_header = u32::from_le_bytes(*block_header);
        if block_header == u32::from_le_bytes(END_MARK) {
            return Some(sum);
        }
        let len = (block_header & !STORED) as usize;
        let unpacked =
            if block_header & STORED == 0 { block_max.min(len.saturating_mul(RATIO_MAX)) } else { len };
        sum += unpacked as u64;
        let checksum_bytes = if flags & BLOCK_CHECKSUM == 0 { 0 } else { 4 };
        rest = after.get(len..)?.get(checksum_bytes..)?;
    }
}

/// Computes XXH32 with seed 0, the checksum of LZ4 frames.
fn xxh32(bytes: &[u8]) -> u32 {
    twox_hash::XxHash32::oneshot(0, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_ends_with_its_checksum() {
        assert_eq!((xxh32(&HEADER[4..6]) >> 8) as u8, HEADER[6]);
    }
}
