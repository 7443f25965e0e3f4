//! Snappy in the format of xerial's Java library: a header, then blocks, each after its length.

use snap::raw::{Decoder, Encoder, decompress_len, max_compress_len};

use super::{Output, Pool};
use crate::format::record::Invalid;

const MAGIC: [u8; 8] = *b"\x82SNAPPY\0";
/// The magic bytes, version 1, and the oldest version that can read the stream, also 1.
const HEADER: [u8; 16] = *b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
const BLOCK: usize = 32 * 1024;
/// The largest factor by which a block can grow when it is decompressed: 3 bytes can copy 64.
const RATIO_MAX: usize = 32;
const INVALID: Invalid = Invalid::Decompress("snappy");

static ENCODERS: Pool<Encoder> = Pool::new();

/// Appends `plain` to `out` as one xerial stream: the header, then each compressed block after its length.
pub(super) fn compress(plain: &[u8], out: &mut Vec<u8>) -> Result<(), Invalid> {
    let mut encoder = ENCODERS.take().unwrap_or_else(Encoder::new);
    out.extend_from_slice(&HEADER);
    for block in plain.chunks(BLOCK) {
        // Each block follows a 4-byte length, which is filled in when the compressed size is known.
        let start = out.len();
        out.resize(start + 4 + max_compress_len(block.len()), 0);
        let len = encoder
            .compress(block, &mut out[start + 4..])
            .map_err(|_| Invalid::Field { name: "batch", why: "snappy failed" })?;
        out[start..start + 4].copy_from_slice(&(len as u32).to_be_bytes());
        out.truncate(start + 4 + len);
    }
    ENCODERS.give_back(encoder);
    Ok(())
}

/// Decompresses xerial streams into `out`. Input without xerial's header is read as one raw Snappy block.
pub(super) fn decompress(packed: &[u8], out: &mut Output) -> Result<(), Invalid> {
    if packed.len() < HEADER.len() || !packed.starts_with(&MAGIC) {
        return decompress_block(packed, out);
    }
    let mut rest = packed;
    while !rest.is_empty() {
        // Several streams may follow each other: like Java's reader, this one accepts a header wherever a block may
        // start.
        if rest.starts_with(&MAGIC) {
            let (header, blocks) = rest.split_first_chunk::<16>().ok_or(INVALID)?;
            // The version is big-endian, so its bytes compare like the number.
            let version = MAGIC.len()..MAGIC.len() + 4;
            let is_below_version_1 = header[version.clone()] < HEADER[version];
            if is_below_version_1 {
                return Err(INVALID);
            }
            rest = blocks;
            continue;
        }
        let (len, blocks) = rest.split_first_chunk::<4>().ok_or(INVALID)?;
        let len = u32::from_be_bytes(*len) as usize;
        let (packed, blocks) = blocks.split_at_checked(len).ok_or(INVALID)?;
        decompress_block(packed, out)?;
        rest = blocks;
    }
    Ok(())
}

/// Returns the sum of the sizes that the blocks declare.
#[cold]
pub(super) fn size(packed: &[u8]) -> Option<u64> {
    if !packed.starts_with(&MAGIC) {
        return decompress_len(packed).ok().map(|len| len as u64);
    }
    let mut rest = packed;
    let mut size = 0_u64;
    while !rest.is_empty() {
        if rest.starts_with(&MAGIC) {
            rest = rest.get(HEADER.len()..)?;
            continue;
        }
        let (len, blocks) = rest.split_first_chunk::<4>()?;
        let (block, blocks) = blocks.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        size += decompress_len(block).ok()? as u64;
        rest = blocks;
    }
    Some(size)
}

/// Decompresses one raw Snappy block into `out`. A declared size that the block cannot reach is refused before memory
/// is allocated.
fn decompress_block(packed: &[u8], out: &mut Output) -> Result<(), Invalid> {
    let len = decompress_len(packed).map_err(|_| INVALID)?;
    if len > packed.len().saturating_mul(RATIO_MAX) {
        return Err(INVALID);
    }
    // `reserve` fails if the block exceeds the limit. `fill` alone would only shorten the buffer.
    out.reserve(len)?;
    out.fill(len, |buffer| Decoder::new().decompress(packed, buffer).map_err(|_| INVALID))?;
    Ok(())
}
