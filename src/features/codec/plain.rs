//! The codec with the bytes of Kafka's own serializers.

use super::{Codec, CodecError, Fixed};

/// Encodes strings, byte vectors, numbers and `bool` like Kafka's own serializers: text as UTF-8, and numbers with the
/// highest byte first.
///
/// ```
/// use logstead::codec::{Codec, Plain};
///
/// assert_eq!(Plain.to_vec(&258_i32)?, [0, 0, 1, 2]);
/// # Ok::<(), logstead::codec::CodecError>(())
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Plain;

impl Codec<String> for Plain {
    #[inline]
    fn encode(&self, value: &String, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend_from_slice(value.as_bytes());
        Ok(())
    }

    #[inline]
    fn decode(&self, bytes: &[u8]) -> Result<String, CodecError> {
        Ok(std::str::from_utf8(bytes)?.to_owned())
    }

    fn checks_values(&self) -> bool {
        true
    }
}

impl Codec<Vec<u8>> for Plain {
    fn encode(&self, value: &Vec<u8>, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend_from_slice(value);
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Vec<u8>, CodecError> {
        Ok(bytes.to_owned())
    }

    fn checks_values(&self) -> bool {
        true
    }
}

impl Codec<bool> for Plain {
    fn encode(&self, value: &bool, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.push(u8::from(*value));
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<bool, CodecError> {
        match bytes {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err(Fixed::error("a bool is one byte, 0 or 1")),
        }
    }

    fn checks_values(&self) -> bool {
        true
    }
}

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Codec<$number> for Plain {
            #[inline]
            fn encode(&self, value: &$number, out: &mut Vec<u8>) -> Result<(), CodecError> {
                out.extend_from_slice(&value.to_be_bytes());
                Ok(())
            }

            #[inline]
            fn decode(&self, bytes: &[u8]) -> Result<$number, CodecError> {
                let bytes = bytes.try_into().map_err(|_| {
                    let expected = size_of::<$number>();
                    let name = stringify!($number);
                    Fixed::error(format!("{} bytes are no {name}, which has {expected}", bytes.len()))
                })?;
                Ok(<$number>::from_be_bytes(bytes))
            }

            fn checks_values(&self) -> bool {
                true
            }
        }
    )*};
}

numbers!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128, f32, f64);
