//! Two values that can be missing, as one value in a state or an internal topic.

use super::fault::Refusal;
use super::serde::{Stored, store_some};
use crate::features::handlers::HandlerError;

/// The bits of the byte that says which values a pair has.
const HAS_FIRST: u8 = 1;
const HAS_SECOND: u8 = 2;

/// The `tag` of a pair whose step does not use it.
pub(super) const NO_TAG: i64 = 0;

/// Two optional values and a number, `tag`, whose meaning the step defines.
pub(super) struct Pair<A, B> {
    pub(super) tag: i64,
    pub(super) first: Option<A>,
    pub(super) second: Option<B>,
}

/// Appends the encoding of a `Pair`: `tag`, a byte that says which values are present, the first value with its
/// length, and the second value. `tag` is a number whose meaning the stream step that stores the pair defines.
pub(super) fn write<A: Stored, B: Stored>(
    out: &mut Vec<u8>,
    tag: i64,
    first: Option<&A>,
    second: Option<&B>,
) -> Result<(), Refusal> {
    out.extend(tag.to_be_bytes());
    let mut present = 0;
    if first.is_some() {
        present |= HAS_FIRST;
    }
    if second.is_some() {
        present |= HAS_SECOND;
    }
    out.push(present);
    write_with_length(out, first)?;
    store_some(second, out).map(drop)
}

/// Like [`write()`], as the value of a message for `Task::send`. Returns `true`, because the message is no tombstone
/// even if both values are missing.
#[inline]
pub(super) fn write_value<A: Stored, B: Stored>(
    out: &mut Vec<u8>,
    tag: i64,
    first: Option<&A>,
    second: Option<&B>,
) -> Result<bool, Refusal> {
    write(out, tag, first, second).map(|()| true)
}

/// Appends the length of a value and its bytes. A missing value has no bytes.
pub(super) fn write_with_length(out: &mut Vec<u8>, value: Option<&impl Stored>) -> Result<(), Refusal> {
    let length_at = out.len();
    out.extend([0; size_of::<u32>()]);
    store_some(value, out)?;
    // A record is smaller than 4 GiB.
    let length = (out.len() - length_at - size_of::<u32>()) as u32;
    out[length_at..][..size_of::<u32>()].copy_from_slice(&length.to_be_bytes());
    Ok(())
}

/// Takes the bytes of a value that [`write_with_length`] has written from the front of `bytes`.
pub(super) fn take_with_length<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    bytes.split_off(..u32::from_be_bytes(*length) as usize)
}

impl<A: Stored, B: Stored> Stored for Pair<A, B> {
    const IS_CHECKED: bool = A::IS_CHECKED && B::IS_CHECKED;

    fn encodings() -> Vec<&'static str> {
        [A::encodings(), B::encodings()].concat()
    }

    fn store(&self, out: &mut Vec<u8>) -> Result<(), Refusal> {
        write(out, self.tag, self.first.as_ref(), self.second.as_ref())
    }

    fn load(bytes: &[u8]) -> Result<Self, HandlerError> {
        // The bytes are `tag` (a number whose meaning the stream step defines), a byte that says which values are
        // present, the first value with its length, and the second value.
        let read = || {
            let (tag, rest) = bytes.split_first_chunk()?;
            let (present, mut rest) = rest.split_first()?;
            Some((i64::from_be_bytes(*tag), *present, take_with_length(&mut rest)?, rest))
        };
        let (tag, present, first, second) = read().ok_or("the row has not two values")?;
        let first = if present & HAS_FIRST != 0 { Some(A::load(first)?) } else { None };
        let second = if present & HAS_SECOND != 0 { Some(B::load(second)?) } else { None };
        Ok(Pair { tag, first, second })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_values_can_be_missing() {
        for (first, second) in [(None, None), (Some("a"), None), (None, Some(5)), (Some(""), Some(7))] {
            let mut bytes = Vec::new();
            let first = first.map(str::to_owned);
            Pair { tag: -3, first: first.clone(), second }.store(&mut bytes).unwrap();
            let read = Pair::<String, i64>::load(&bytes).unwrap();
            assert_eq!((read.tag, read.first, read.second), (-3, first, second));
        }
        assert!(Pair::<String, i64>::load(&[0; 9]).is_err());
    }
}
