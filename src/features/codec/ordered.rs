//! The codec for keys whose bytes are sorted like their values.

use super::{Codec, CodecError};

/// Encodes a [`Key`] so that the bytes are sorted like the values: 9 before 10, -1 before 0, and tuples by their first
/// part, then by the second.
///
/// Integers have the highest byte first, and signed ones the sign bit inverted. A string or byte vector that is the
/// whole key is stored as it is. In a tuple it ends with the bytes 0, 0, and a zero in it is written as 0, 1.
///
/// ```
/// use logstead::codec::{Codec, Ordered};
///
/// assert!(Ordered.to_vec(&(9_u32, -1_i64))? < Ordered.to_vec(&(10_u32, -2_i64))?);
/// # Ok::<(), logstead::codec::CodecError>(())
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Ordered;

impl<K: Key> Codec<K> for Ordered {
    fn encode(&self, key: &K, out: &mut Vec<u8>) -> Result<(), CodecError> {
        key.write_whole(out);
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<K, CodecError> {
        K::read_whole(bytes)
    }

    fn checks_values(&self) -> bool {
        true
    }
}

/// A type that [`Ordered`] can encode: a string, a byte vector, an integer, a `bool`, or a tuple of up to five keys.
///
/// A type of your own becomes a key by writing and reading its parts:
///
/// ```
/// use logstead::codec::{CodecError, Key};
///
/// struct Room(u32);
///
/// impl Key for Room {
///     fn write(&self, out: &mut Vec<u8>) {
///         self.0.write(out);
///     }
///
///     fn read(bytes: &mut &[u8]) -> Result<Self, CodecError> {
///         Ok(Room(u32::read(bytes)?))
///     }
/// }
/// ```
pub trait Key: Sized {
    /// Appends bytes that are sorted like the values. The bytes of one value never begin with those of another.
    fn write(&self, out: &mut Vec<u8>);

    /// Takes the bytes of one value from the front of `bytes`.
    ///
    /// # Errors
    /// Returns an error if the bytes do not begin with such a value.
    fn read(bytes: &mut &[u8]) -> Result<Self, CodecError>;

    /// Appends the bytes of a value that is the whole key, and so needs no terminator.
    #[doc(hidden)]
    fn write_whole(&self, out: &mut Vec<u8>) {
        self.write(out);
    }

    /// Reads the bytes of [`Key::write_whole`].
    #[doc(hidden)]
    fn read_whole(mut bytes: &[u8]) -> Result<Self, CodecError> {
        let key = Self::read(&mut bytes)?;
        match bytes.len() {
            0 => Ok(key),
            rest => Err(format!("{rest} bytes follow the key").into()),
        }
    }
}

/// The beginning of keys of the type `K`, as [`Ordered`] encodes them: text for strings, bytes for byte vectors, and
/// for a tuple a shorter tuple with its first parts, such as `(7,)` for `(7, 31)`.
pub trait Prefix<K> {
    /// Appends the bytes with which these keys begin.
    fn write_prefix(&self, out: &mut Vec<u8>);
}

impl<T: AsRef<str>> Prefix<String> for T {
    fn write_prefix(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.as_ref().as_bytes());
    }
}

impl<T: AsRef<[u8]>> Prefix<Vec<u8>> for T {
    fn write_prefix(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.as_ref());
    }
}

/// Appends bytes of any length as a part of a key: a zero is escaped as 0, 1, and the terminator 0, 0 follows.
fn write_part(bytes: &[u8], out: &mut Vec<u8>) {
    for byte in bytes {
        match byte {
            0 => out.extend([0, 1]),
            _ => out.push(*byte),
        }
    }
    out.extend([0, 0]);
}

impl Key for Vec<u8> {
    fn write(&self, out: &mut Vec<u8>) {
        write_part(self, out);
    }

    /// Reads and unescapes the bytes up to the terminator 0, 0. An escaped zero is 0, 1.
    fn read(bytes: &mut &[u8]) -> Result<Self, CodecError> {
        let mut part = Vec::new();
        loop {
            let (byte, rest) = match *bytes {
                [0, 0, rest @ ..] => {
                    *bytes = rest;
                    return Ok(part);
                }
                [0, 1, rest @ ..] => (0, rest),
                [] | [0, ..] => return Err("a part of the key has no end".into()),
                [byte, rest @ ..] => (*byte, rest),
            };
            part.push(byte);
            *bytes = rest;
        }
    }

    fn write_whole(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn read_whole(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(bytes.to_owned())
    }
}

impl Key for String {
    fn write(&self, out: &mut Vec<u8>) {
        write_part(self.as_bytes(), out);
    }

    fn read(bytes: &mut &[u8]) -> Result<Self, CodecError> {
        Ok(String::from_utf8(Vec::read(bytes)?)?)
    }

    fn write_whole(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.as_bytes());
    }

    fn read_whole(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(std::str::from_utf8(bytes)?.to_owned())
    }
}

impl Key for bool {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn read(bytes: &mut &[u8]) -> Result<Self, CodecError> {
        match u8::read(bytes)? {
            byte @ (0 | 1) => Ok(byte == 1),
            byte => Err(format!("{byte} is no bool").into()),
        }
    }
}

macro_rules! integers {
    ($($integer:ty),*) => {$(
        impl Key for $integer {
            fn write(&self, out: &mut Vec<u8>) {
                // The XOR with `MIN` inverts the sign bit of a signed type, so that negative numbers sort first.
                out.extend_from_slice(&(self ^ <$integer>::MIN).to_be_bytes());
            }

            fn read(bytes: &mut &[u8]) -> Result<Self, CodecError> {
                let (first, rest) =
                    bytes.split_first_chunk().ok_or(concat!("the key ends within a ", stringify!($integer)))?;
                *bytes = rest;
                Ok(<$integer>::from_be_bytes(*first) ^ <$integer>::MIN)
            }
        }
    )*};
}

integers!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128);

macro_rules! tuples {
    ($(($($part:ident $at:tt),*))*) => {$(
        impl<$($part: Key),*> Key for ($($part,)*) {
            fn write(&self, out: &mut Vec<u8>) {
                $(self.$at.write(out);)*
            }

            fn read(bytes: &mut &[u8]) -> Result<Self, CodecError> {
                Ok(($($part::read(bytes)?,)*))
            }
        }
    )*};
}

tuples!((A 0) (A 0, B 1) (A 0, B 1, C 2) (A 0, B 1, C 2, D 3) (A 0, B 1, C 2, D 3, E 4));

macro_rules! prefixes {
    ($(($($first:ident)* | $($rest:ident)*))*) => {$(
        impl<$($first: Key,)* $($rest),*> Prefix<($($first,)* $($rest),*)> for ($($first,)*) {
            fn write_prefix(&self, out: &mut Vec<u8>) {
                self.write(out);
            }
        }
    )*};
}

prefixes!((A | B) (A | B C) (A | B C D) (A | B C D E) (A B | C) (A B | C D) (A B | C D E));
prefixes!((A B C | D) (A B C | D E) (A B C D | E));
