//! CRC-32C (Castagnoli), Kafka's checksum for batches and producer snapshots, and CRC-32 (IEEE), the checksum of
//! message formats 0 and 1. No other file of `record` names an implementation of them.

#[inline]
pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    ::crc32c::crc32c(bytes)
}

/// Returns the CRC-32C of the bytes whose first part has the checksum `sum`, and whose rest is `bytes`.
pub(super) fn continue_crc32c(sum: u32, bytes: &[u8]) -> u32 {
    ::crc32c::crc32c_append(sum, bytes)
}

/// Like [`continue_crc32c`], for CRC-32.
pub(super) fn continue_crc32(sum: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(sum);
    hasher.update(bytes);
    hasher.finalize()
}

/// Returns the CRC-32 of `bytes`, the checksum of messages of formats 0 and 1.
pub(super) fn crc32(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds one byte to a CRC-32C bit by bit, without a table, following the definition of the reflected polynomial.
    fn step(mut crc: u32, byte: u8) -> u32 {
        crc ^= u32::from(byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ 0x82f6_3b78 } else { crc >> 1 };
        }
        crc
    }

    #[test]
    fn check_value() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn every_length_and_alignment_agrees_with_the_bitwise_algorithm() {
        let mut seed = 0x2545_f491_4f6c_dd1d_u64;
        let bytes: Vec<u8> = std::iter::repeat_with(|| {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed as u8
        })
        .take(4096 + 16)
        .collect();
        for start in 0..16 {
            let mut crc = !0;
            for len in 0..=4096 {
                assert_eq!(crc32c(&bytes[start..start + len]), !crc, "{len} bytes at {start}");
                crc = step(crc, bytes[start + len]);
            }
        }
    }
}
