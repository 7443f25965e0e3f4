//! Zstandard. One frame without content size and checksum is written; any number of frames is read.
//!
//! Each frame declares the size of the window that a streaming decoder must keep. In the frames that Kafka's producers
//! write at level 22 it is 128 MiB, even for a few records. Here a frame is decompressed by a single call into the
//! buffer that the records stay in, which needs no window besides.

use std::io::Cursor;

use zstd::bulk::Compressor;
use zstd::zstd_safe::{CParameter, DCtx, compress_bound};

use super::{Output, Pool};
use crate::format::record::Invalid;

const LEVEL: i32 = 3;
/// At this level and above, windows can be larger than 8 MiB, the size that every decoder should support (RFC 8878).
const LEVEL_OF_LARGE_WINDOWS: i32 = 20;
/// Selects the default window of the level.
const WINDOW_LOG_OF_LEVEL: u32 = 0;
const WINDOW_LOG_MAX: u32 = 23;
/// The largest decompressed size of one block.
const BLOCK: usize = 128 * 1024;
/// The first attempt to decompress several blocks assumes that they grow by this factor.
const RATIO: usize = 16;
/// The result of the library when the output buffer is too small (`ZSTD_error_dstSize_tooSmall`).
const TOO_SMALL: usize = 0_usize.wrapping_sub(70);
const INVALID: Invalid = Invalid::Decompress("zstd");

const FRAME: u32 = 0xfd2f_b528;
/// The last 4 bits of a skippable frame's magic number can have any value.
const SKIPPABLE: u32 = 0x184d_2a50;

static COMPRESSORS: Pool<Compressor<'static>> = Pool::new();
static DECOMPRESSORS: Pool<DCtx<'static>> = Pool::new();
static SCRATCH_BUFFERS: Pool<Vec<u8>> = Pool::new();

/// Appends `plain` to `out` as one frame, with a window of at most 8 MiB.
pub(super) fn compress(level: Option<i32>, plain: &[u8], out: &mut Vec<u8>) -> Result<(), Invalid> {
    let level = level.unwrap_or(LEVEL);
    if !zstd::compression_level_range().contains(&level) {
        return Err(Invalid::Field { name: "zstd level", why: "it must be -131072 to 22" });
    }
    let failed = |_| Invalid::Field { name: "batch", why: "zstd failed" };
    let mut compressor = match COMPRESSORS.take() {
        Some(compressor) => compressor,
        None => Compressor::new(level).map_err(failed)?,
    };
    compressor.set_compression_level(level).map_err(failed)?;
    let window = if level < LEVEL_OF_LARGE_WINDOWS { WINDOW_LOG_OF_LEVEL } else { WINDOW_LOG_MAX };
    compressor.set_parameter(CParameter::WindowLog(window)).map_err(failed)?;
    compressor.set_parameter(CParameter::ContentSizeFlag(false)).map_err(failed)?;
    compressor.set_parameter(CParameter::ChecksumFlag(false)).map_err(failed)?;
    // The library writes into the spare capacity of `out`. The cursor makes it start after the existing bytes.
    let start = out.len();
    out.reserve(compress_bound(plain.len()));
    let mut cursor = Cursor::new(out);
    cursor.set_position(start as u64);
    compressor.compress_to_buffer(plain, &mut cursor).map_err(failed)?;
    COMPRESSORS.give_back(compressor);
    Ok(())
}

/// Decompresses all frames in `packed` into `out`, which must be empty.
pub(super) fn decompress(packed: &[u8], out: &mut Output) -> Result<(), Invalid> {
    let size_bound = usize::try_from(size_at_most(packed).ok_or(INVALID)?).unwrap_or(usize::MAX);
    let mut context = match DECOMPRESSORS.take() {
        Some(context) => context,
        None => DCtx::try_create().ok_or(INVALID)?,
    };
    let result = if size_bound <= BLOCK {
        // A block does not declare its decompressed size, so it is decompressed into a reused buffer and then copied.
        let mut buffer = SCRATCH_BUFFERS.take().unwrap_or_else(|| Vec::with_capacity(BLOCK));
        let result =
            context.decompress(&mut buffer, packed).map_err(|_| INVALID).and_then(|_| out.copy(&buffer));
        SCRATCH_BUFFERS.give_back(buffer);
        result
    } else {
        decompress_large(&mut context, packed, size_bound, out)
    };
    DECOMPRESSORS.give_back(context);
    result
}

/// Decompresses frames of several blocks, whose decompressed size is at most `size_bound`. Memory grows with the real
/// size: if the buffer was too small, the next attempt uses one four times as large.
fn decompress_large(
    context: &mut DCtx<'static>,
    packed: &[u8],
    size_bound: usize,
    out: &mut Output,
) -> Result<(), Invalid> {
    let capacity_max = size_bound.min(out.limit);
    let mut capacity = packed.len().saturating_mul(RATIO).max(BLOCK);
    loop {
        capacity = capacity.min(capacity_max);
        out.bytes = Vec::with_capacity(capacity);
        match context.decompress(&mut out.bytes, packed) {
            Ok(_) => break,
            Err(TOO_SMALL) if capacity < capacity_max => capacity = capacity.saturating_mul(4),
            // The buffer was as large as the limit allows, and the frames need more.
            Err(TOO_SMALL) if capacity_max < size_bound => return Err(out.too_large()),
            Err(_) => return Err(INVALID),
        }
    }
    out.bytes.shrink_to_fit();
    Ok(())
}

/// Returns the largest size that the frames can decompress to, found from the headers of their blocks. This is close to
/// the real size, because usually all blocks except the last are full. Returns `None` if `packed` does not consist of
/// valid frames.
pub(super) fn size_at_most(packed: &[u8]) -> Option<u64> {
    let mut rest = packed;
    let mut size = 0_u64;
    while !rest.is_empty() {
        let (magic, after) = rest.split_first_chunk::<4>()?;
        let magic = u32::from_le_bytes(*magic);
        if magic & !0xf == SKIPPABLE {
            let (len, after) = after.split_first_chunk::<4>()?;
            rest = after.get(u32::from_le_bytes(*len) as usize..)?;
            continue;
        }
        if magic != FRAME {
            return None;
        }
        let (frame_size, after_frame) = frame_size_at_most(after)?;
        size += frame_size;
        rest = after_frame;
    }
    Some(size)
}

/// Walks one frame, of which `frame` is the part after the magic number. Returns the largest size that it can
/// decompress to, and the bytes after it.
fn frame_size_at_most(frame: &[u8]) -> Option<(u64, &[u8])> {
    // The descriptor gives the sizes of the optional header fields (RFC 8878, section 3.1.1.1).
    let (&descriptor, after) = frame.split_first()?;
    // A frame with a single segment has no window byte, but always a content size.
    let is_single_segment = descriptor & 0x20 != 0;
    let window_bytes = usize::from(!is_single_segment);
    let content_size_bytes = match descriptor >> 6 {
        0 => usize::from(is_single_segment),
        log => 1 << log,
    };
    let dictionary_id_bytes = [0, 1, 2, 4][usize::from(descriptor & 3)];
    let mut rest = after.get(window_bytes + dictionary_id_bytes + content_size_bytes..)?;
    let mut size = 0_u64;
    loop {
        // A block header has 3 bytes: bit 0 marks the last block, bits 1 and 2 are the type, and the rest is the size.
        let (&[a, b, c], after) = rest.split_first_chunk::<3>()?;
        let block_header = u32::from_le_bytes([a, b, c, 0]);
        let is_last_block = block_header & 1 != 0;
        let block_type = block_header >> 1 & 3;
        let len = (block_header >> 3) as usize;
        // The block types are: stored uncompressed, one repeated byte, and compressed.
        let (stored_bytes, unpacked_bytes) = match block_type {
            0 => (len, len),
            1 => (1, len),
            2 => (len, BLOCK),
            _ => return None,
        };
        size += unpacked_bytes as u64;
        rest = after.get(stored_bytes..)?;
        if is_last_block {
            break;
        }
    }
    // Bit 2 of the descriptor says that a 4-byte checksum ends the frame.
    let checksum_bytes = if descriptor & 4 == 0 { 0 } else { 4 };
    Some((size, rest.get(checksum_bytes..)?))
}
