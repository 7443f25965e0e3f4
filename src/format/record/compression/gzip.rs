//! Gzip. One member is written; several are read, as Java's `GZIPInputStream` does.

use std::io::{Read, Write};

use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;

use super::Output;
use crate::format::record::Invalid;

pub(super) fn compress(level: Option<i32>, plain: &[u8], out: &mut Vec<u8>) -> Result<(), Invalid> {
    let level = match level {
        None | Some(-1) => flate2::Compression::default(),
        Some(level @ 1..=9) => flate2::Compression::new(level as u32),
        Some(_) => return Err(Invalid::Field { name: "gzip level", why: "it must be 1 to 9, or -1" }),
    };
    let mut encoder = GzEncoder::new(out, level);
    encoder
        .write_all(plain)
        .and_then(|()| encoder.try_finish())
        .map_err(|_| Invalid::Field { name: "batch", why: "gzip failed" })
}

/// Returns the size that the end of the last member declares. It is correct for less than 4 GiB.
#[cold]
pub(super) fn size(packed: &[u8]) -> Option<u64> {
    packed.last_chunk::<4>().map(|size| u32::from_le_bytes(*size).into())
}

/// Decompresses all members in `packed` into `out`, up to its limit.
pub(super) fn decompress(packed: &[u8], out: &mut Output) -> Result<(), Invalid> {
    let invalid = |_| Invalid::Decompress("gzip");
    let mut decoder = MultiGzDecoder::new(packed);
    while out.bytes.len() < out.limit {
        if out.fill(out.step, |buffer| decoder.read(buffer).map_err(invalid))? == 0 {
            return Ok(());
        }
    }
    // The output has reached its limit exactly. That is an error only if the decoder has more bytes.
    match decoder.read(&mut [0]).map_err(invalid)? {
        0 => Ok(()),
        _ => Err(out.too_large()),
    }
}
