//! Encodes the most common record of a producer with few instructions: a small one without headers, whose timestamp is
//! close to the first of its batch. The bytes are those of the general encoder in `builder.rs`.

use super::varint::short;

/// Key and value together are smaller than this, so that each length of the record has at most two bytes.
const DATA_BYTES_END: usize = 8_000;

/// A timestamp delta below this has one byte.
const TIMESTAMP_DELTA_END: u64 = 64;

/// An offset delta below this has at most two bytes.
const OFFSET_DELTA_END: u32 = 8_192;

/// The attributes and a small timestamp delta have one byte each.
const ATTRIBUTES_AND_TIMESTAMP_BYTES: u32 = 2;

/// The fields before the key fit into one word: length, attributes, both deltas, and the length of the key.
const PREFIX_BYTES_MAX: usize = 8;

/// The prefix, the length of the value, and the count of headers.
const OVERHEAD_MAX: usize = PREFIX_BYTES_MAX + 2 + 1;

/// Writes a record without headers to the start of `into`, and returns its size. The bytes after it can change too.
/// Returns `None` if the record is not small, or if `into` may be too short for it.
#[inline(always)]
pub(super) fn write_record(
    into: &mut [u8],
    timestamp_delta: u64,
    offset_delta: u32,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
) -> Option<usize> {
    let key_bytes = key.unwrap_or_default();
    let value_bytes = value.unwrap_or_default();
    let data_len = key_bytes.len() + value_bytes.len();
    if data_len >= DATA_BYTES_END
        || timestamp_delta >= TIMESTAMP_DELTA_END
        || offset_delta >= OFFSET_DELTA_END
    {
        return None;
    }
    let into = into.get_mut(..data_len + OVERHEAD_MAX)?;

    // Each `_field` is an encoded varint, and comes with its size. The zigzag form of a number that is not negative is
    // its double.
    let (offset_field, offset_field_bytes) = short(u64::from(offset_delta) << 1);
    let (key_field, key_field_bytes) = length_field(key);
    let (value_field, value_field_bytes) = length_field(value);
    // The attributes, the timestamp delta and the count of headers have one byte each.
    let body_len = data_len + (3 + offset_field_bytes + key_field_bytes + value_field_bytes) as usize;
    let (length_field, length_field_bytes) = short((body_len as u64) << 1);
    // Pack the fields before the key into one little-endian word, in their stored order: length, attributes (0),
    // timestamp delta, offset delta, key length.
    let after_attributes = timestamp_delta << 1 | (offset_field | key_field << (8 * offset_field_bytes)) << 8;
    let prefix = length_field | after_attributes << (8 * length_field_bytes + 8);
    *into.first_chunk_mut()? = prefix.to_le_bytes();

    // The word can be longer than these fields, so the key starts where they really end.
    let mut rest = into.get_mut(
        (length_field_bytes + ATTRIBUTES_AND_TIMESTAMP_BYTES + offset_field_bytes + key_field_bytes)
            as usize..,
    )?;
    if !key_bytes.is_empty() {
        rest.split_off_mut(..key_bytes.len())?.copy_from_slice(key_bytes);
    }
    // Two bytes are always written. If the length has only one, the value or the header count overwrites the other.
    *rest.first_chunk_mut()? = (value_field as u16).to_le_bytes();
    let (header_count, stored_value) =
        rest.get_mut(value_field_bytes as usize..)?.get_mut(..=value_bytes.len())?.split_last_mut()?;
    *header_count = 0;
    stored_value.copy_from_slice(value_bytes);
    Some(length_field_bytes as usize + body_len)
}

/// Returns the varint for the length of a small key or value, which is -1 for `None`, and the size of that varint.
#[inline(always)]
fn length_field(field: Option<&[u8]>) -> (u64, u32) {
    match field {
        None => (1, 1),
        Some(bytes) => short((bytes.len() as u64) << 1),
    }
}

#[cfg(test)]
mod tests {
    use crate::format::record::{BatchBuilder, Compression};

    /// Returns a batch with a first record and the given one, and whether the short encoder has written that.
    fn batch(
        first: (i32, i64),
        timestamp: i64,
        fields: [Option<&[u8]>; 2],
        tries_small: bool,
    ) -> (Vec<u8>, bool) {
        let [key, value] = fields;
        let mut builder = BatchBuilder::from_buffer(vec![0xff; 20_000]);
        builder.push_at(first.0, first.1, None, None, &[]).unwrap();
        let index = if tries_small { builder.try_push_small(timestamp, key, value) } else { None };
        assert_eq!(index.unwrap_or_else(|| builder.push(timestamp, key, value, &[]).unwrap()), 1);
        builder.push(timestamp, None, Some(b"last"), &[]).unwrap();
        let sealed = builder.seal(Compression::None, None, &mut Vec::new()).unwrap();
        assert_eq!(sealed.has_chosen_keys, key.is_some());
        (sealed.bytes().to_vec(), index.is_some())
    }

    #[test]
    fn small_records_get_the_bytes_of_the_general_encoder() {
        const BASE_MS: i64 = 1_000;
        let data = Vec::from_iter((0..8_000_u32).map(|at| at as u8));
        let lengths = [0, 1, 55, 56, 57, 58, 63, 64, 3_999, 4_000, 7_999, 8_000];
        let fields = Vec::from_iter(lengths.iter().map(|len| Some(&data[..*len])).chain([None]));
        let pairs = fields.iter().flat_map(|key| fields.iter().map(|value| [*key, *value]));
        for pair in pairs {
            for (offset_delta, timestamp_delta) in
                [(1, 0), (63, 63), (64, 1), (8_191, 63), (8_192, 0), (1, 64), (1, -1)]
            {
                let first = (offset_delta - 1, BASE_MS);
                let (bytes, is_small) = batch(first, BASE_MS + timestamp_delta, pair, true);
                assert_eq!(bytes, batch(first, BASE_MS + timestamp_delta, pair, false).0);
                let data_len: usize = pair.iter().flatten().map(|field| field.len()).sum();
                assert_eq!(
                    is_small,
                    data_len < 8_000 && offset_delta < 8_192 && (0..64).contains(&timestamp_delta)
                );
            }
        }
    }

    #[test]
    fn a_first_record_an_invalid_timestamp_and_a_full_buffer_are_left_to_the_general_encoder() {
        let mut builder = BatchBuilder::from_buffer(vec![0; 200]);
        assert_eq!(builder.try_push_small(0, None, None), None);
        builder.push(i64::MAX, None, None, &[]).unwrap();
        assert_eq!(builder.try_push_small(i64::MIN, None, None), None);
        assert_eq!(builder.try_push_small(i64::MAX, None, Some(&[7; 1_000])), None);
        assert_eq!(builder.try_push_small(i64::MAX, None, None), Some(1));
    }
}
