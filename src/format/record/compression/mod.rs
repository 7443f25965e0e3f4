//! Compresses and decompresses the records section of a batch. Decompression never produces more than a given limit.

#[cfg(feature = "gzip")]
mod gzip;
#[cfg(feature = "lz4")]
mod lz4;
#[cfg(feature = "snappy")]
mod snappy;
#[cfg(feature = "zstd")]
mod zstd;

use super::Invalid;
use crate::base::types::Compression;

/// Compresses `plain` and appends the result to `out`.
pub(crate) fn compress(
    codec: Compression,
    level: Option<i32>,
    plain: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), Invalid> {
    match codec {
        Compression::None => {
            out.extend_from_slice(plain);
            Ok(())
        }
        #[cfg(feature = "gzip")]
        Compression::Gzip => gzip::compress(level, plain, out),
        #[cfg(feature = "snappy")]
        Compression::Snappy => snappy::compress(plain, out),
        #[cfg(feature = "lz4")]
        Compression::Lz4 => lz4::compress(plain, out),
        #[cfg(feature = "zstd")]
        Compression::Zstd => zstd::compress(level, plain, out),
        #[allow(unreachable_patterns)]
        codec => {
            // Codecs without levels ignore it, and a build may include only those.
            let _ = level;
            Err(Invalid::CodecMissing(codec.name()))
        }
    }
}

/// Decompresses `packed`. Returns an error if the result is larger than `limit`.
pub(crate) fn decompress(codec: Compression, packed: &[u8], limit: usize) -> Result<Vec<u8>, Invalid> {
    decompress_framed(codec, packed, limit, true)
}

/// Like [`decompress`], but verifies the header checksum of an LZ4 frame only if `lz4_header_checked` is set.
pub(super) fn decompress_framed(
    codec: Compression,
    packed: &[u8],
    limit: usize,
    lz4_header_checked: bool,
) -> Result<Vec<u8>, Invalid> {
    // This argument is unused in a build without LZ4.
    let _ = lz4_header_checked;
    // The output grows in steps of four times the compressed size.
    let step = packed.len().saturating_mul(4).clamp(Output::STEP_MIN, Output::STEP_MAX);
    let mut out = Output { bytes: Vec::new(), limit, step };
    let result = match codec {
        Compression::None => out.copy(packed),
        #[cfg(feature = "gzip")]
        Compression::Gzip => gzip::decompress(packed, &mut out),
        #[cfg(feature = "snappy")]
        Compression::Snappy => snappy::decompress(packed, &mut out),
        #[cfg(feature = "lz4")]
        Compression::Lz4 => lz4::decompress(packed, lz4_header_checked, &mut out),
        #[cfg(feature = "zstd")]
        Compression::Zstd => zstd::decompress(packed, &mut out),
        #[allow(unreachable_patterns)]
        codec => return Err(Invalid::CodecMissing(codec.name())),
    };
    match result {
        Ok(()) => Ok(out.bytes),
        Err(Invalid::TooLarge { .. }) => {
            // The decoder has stopped at the limit, so the real size is unknown. Estimate it; it is at least one byte
            // above the limit.
            let needed = size_at_most(codec, packed).unwrap_or(0).max(limit as u64 + 1);
            Err(Invalid::TooLarge { needed, limit })
        }
        Err(invalid) => Err(invalid),
    }
}

/// Returns the size of the decompressed data, or a little more, without decompressing it. The error message uses it to
/// name a limit that is large enough.
#[cold]
fn size_at_most(codec: Compression, packed: &[u8]) -> Option<u64> {
    match codec {
        #[cfg(feature = "gzip")]
        Compression::Gzip => gzip::size(packed),
        #[cfg(feature = "snappy")]
        Compression::Snappy => snappy::size(packed),
        #[cfg(feature = "lz4")]
        Compression::Lz4 => lz4::size_at_most(packed),
        #[cfg(feature = "zstd")]
        Compression::Zstd => zstd::size_at_most(packed),
        _ => Some(packed.len() as u64),
    }
}

/// The output of a decoder: a vector that never grows beyond its limit.
#[allow(dead_code, reason = "a build may leave all codecs out")]
struct Output {
    bytes: Vec<u8>,
    limit: usize,
    /// The number of bytes by which the output grows at a time, for codecs that do not work in blocks.
    step: usize,
}

#[allow(dead_code, reason = "each codec uses some of these, and a build may leave any codec out")]
impl Output {
    const STEP_MIN: usize = 512;
    const STEP_MAX: usize = 64 * 1024;

    /// Returns the error for output beyond the limit. `needed` is 0 here; [`decompress_framed`] fills it in.
    fn too_large(&self) -> Invalid {
        Invalid::TooLarge { needed: 0, limit: self.limit }
    }

    /// Ensures capacity for `more` bytes, or fails if they would exceed the limit. If the vector must grow, its
    /// capacity at least doubles, up to the limit.
    fn reserve(&mut self, more: usize) -> Result<(), Invalid> {
        let len = self.bytes.len();
        if more > self.limit - len {
            return Err(self.too_large());
        }
        if self.bytes.capacity() - len < more {
            self.bytes.reserve_exact(more.max(len).min(self.limit - len));
        }
        Ok(())
    }

    fn copy(&mut self, bytes: &[u8]) -> Result<(), Invalid> {
        self.reserve(bytes.len())?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    /// Appends the bytes that `write` produces, and returns their number. `write` gets a zeroed slice of `at_most`
    /// bytes, or fewer near the limit, and returns how many it has written.
    fn fill(
        &mut self,
        at_most: usize,
        write: impl FnOnce(&mut [u8]) -> Result<usize, Invalid>,
    ) -> Result<usize, Invalid> {
        let len = self.bytes.len();
        let available = at_most.min(self.limit - len);
        self.reserve(available)?;
        self.bytes.resize(len + available, 0);
        let written = write(&mut self.bytes[len..])?.min(available);
        self.bytes.truncate(len + written);
        Ok(written)
    }
}

/// Keeps a few codec contexts for reuse, because they are expensive to create. Their number does not depend on the
/// number of threads. The lock is held only to take or add one, so it needs no rank.
#[cfg(any(feature = "snappy", feature = "lz4", feature = "zstd"))]
struct Pool<T>(parking_lot::Mutex<Vec<T>>);

#[cfg(any(feature = "snappy", feature = "lz4", feature = "zstd"))]
impl<T> Pool<T> {
    const KEPT: usize = 2;

    const fn new() -> Self {
        Pool(parking_lot::Mutex::new(Vec::new()))
    }

    fn take(&self) -> Option<T> {
        self.0.lock().pop()
    }

    fn give_back(&self, context: T) {
        let mut kept = self.0.lock();
        if kept.len() < Self::KEPT {
            kept.push(context);
        }
    }
}
