//! Headers in a buffer of their own. Unlike a [`Header`](super::Header), they can have names that are not UTF-8.

use super::iter::RecordIter;
use super::record::Headers;

/// Encodes headers for [`decode_headers`], as a record without a key and a value.
pub(crate) fn encode_headers<N: AsRef<[u8]>, V: AsRef<[u8]>>(headers: &[(N, Option<V>)]) -> Vec<u8> {
    fn length(out: &mut Vec<u8>, length: Option<usize>) {
        let mut zigzag = length.map_or(1, |length| length << 1);
        while zigzag >= 0x80 {
            out.push(zigzag as u8 | 0x80);
            zigzag >>= 7;
        }
        out.push(zigzag as u8);
    }
    // The attributes, the two deltas, and the lengths of the key and the value.
    let mut body = vec![0, 0, 0, 1, 1];
    length(&mut body, Some(headers.len()));
    for (name, value) in headers {
        for field in [Some(name.as_ref()), value.as_ref().map(V::as_ref)] {
            length(&mut body, field.map(<[u8]>::len));
            body.extend_from_slice(field.unwrap_or_default());
        }
    }
    let mut record = Vec::new();
    length(&mut record, Some(body.len()));
    record.append(&mut body);
    record
}

/// Returns the headers that [`encode_headers`] has encoded, or `None` for other bytes.
pub(crate) fn decode_headers(encoded: &[u8]) -> Option<Headers<'_>> {
    RecordIter::new(encoded).next().map(|record| record.headers).filter(|headers| headers.check().is_ok())
}
