//! Copies a record with another value and other headers, as a decryption does.

use super::builder::RECORD_OVERHEAD;
use super::varint::{Writer, nullable_size, write_nullable};
use super::{Invalid, RawRecord};

/// Appends a record with the deltas and the key of `stored` to `out`. `fill` writes the encoded value and headers,
/// which have `len` bytes and are checked. After an error, `out` is as before.
#[inline]
pub(crate) fn push_refilled<E: From<Invalid>>(
    out: &mut Vec<u8>,
    stored: &RawRecord<'_>,
    len: usize,
    fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
) -> Result<(), E> {
    let start = out.len();
    let payload_bytes = nullable_size(stored.key) + len;
    out.resize(start + RECORD_OVERHEAD + payload_bytes + Writer::OVERSHOOT, 0);
    let mut writer = Writer::new(&mut out[start..]);
    writer.prefix(payload_bytes, stored.timestamp_delta, stored.offset_delta);
    write_nullable(&mut writer, stored.key);
    let filled = fill(writer.next_bytes(len));
    let end = start + writer.len();
    let checked = filled.and_then(|()| Ok(check(&out[start..end])?));
    out.truncate(if checked.is_ok() { end } else { start });
    checked
}

fn check(mut record: &[u8]) -> Result<(), Invalid> {
    let invalid = |why| Invalid::Record { index: 0, why };
    RawRecord::take(&mut record).map_err(invalid)?.headers.check().map_err(invalid)
}
