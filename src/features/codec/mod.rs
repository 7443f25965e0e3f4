//! How values become bytes and back: for typed topics, events, snapshots, rows of views, and stream processing.
//!
//! A [`Codec`] is a value of its own, and not a trait of the encoded type. So it also works for tuples and for the
//! types of other crates, and one type can have several encodings.
//!
//! | codec | types | bytes |
//! |---|---|---|
//! | `Json` (feature `serde`) | those with `Serialize` and `Deserialize` | JSON |
//! | [`Plain`] | strings, byte vectors, numbers, `bool` | those of Kafka's own serializers |
//! | [`Ordered`] | strings, byte vectors, integers, `bool`, and tuples of these | sorted like the values |
//!
//! **Every accepted value can be read back.** A value that its codec would not decode to the same value is refused when
//! it is written, as an error of that call or record. See [`Codec::checks_values`].

#[cfg(feature = "serde")]
pub(crate) mod json;
mod ordered;
mod plain;
mod reason;

use std::cell::Cell;

#[cfg(feature = "serde")]
pub use json::Json;
pub use ordered::{Key, Ordered, Prefix};
pub use plain::Plain;
use reason::Unreadable;
pub(crate) use reason::{Fixed, reason};

/// The reason why a value cannot be encoded or decoded. Any error converts into it with `?`, and text with `.into()`.
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// Converts values of the type `T` to bytes and back.
///
/// ```
/// use std::net::Ipv4Addr;
/// use logstead::codec::{Codec, CodecError};
///
/// struct Octets;
///
/// impl Codec<Ipv4Addr> for Octets {
///     fn encode(&self, address: &Ipv4Addr, out: &mut Vec<u8>) -> Result<(), CodecError> {
///         out.extend(address.octets());
///         Ok(())
///     }
///
///     fn decode(&self, bytes: &[u8]) -> Result<Ipv4Addr, CodecError> {
///         Ok(<[u8; 4]>::try_from(bytes)?.into())
///     }
/// }
///
/// assert_eq!(Octets.to_vec(&Ipv4Addr::LOCALHOST)?, [127, 0, 0, 1]);
/// # Ok::<(), CodecError>(())
/// ```
pub trait Codec<T>: Send + Sync + 'static {
    /// Appends the bytes of `value` to `out`.
    ///
    /// # Errors
    /// Returns an error if this encoding cannot express the value. A part of it may be in `out` then.
    fn encode(&self, value: &T, out: &mut Vec<u8>) -> Result<(), CodecError>;

    /// Returns the value that was encoded as `bytes`. It must read every form that was ever stored.
    ///
    /// # Errors
    /// Returns an error if these are not the bytes of such a value.
    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError>;

    /// Returns the bytes of `value`.
    ///
    /// # Errors
    /// Returns the errors of [`Codec::encode`].
    fn to_vec(&self, value: &T) -> Result<Vec<u8>, CodecError> {
        let mut bytes = Vec::new();
        self.encode(value, &mut bytes)?;
        Ok(bytes)
    }

    /// Returns `true` if [`Codec::encode`] refuses each value that [`Codec::decode`] would not give back. The codecs of
    /// this crate do. With the default, `false`, each value is decoded before it is stored, and refused if that fails.
    fn checks_values(&self) -> bool {
        false
    }

    /// Returns a hash of the fields of `value` that its encoding omits, or 0 if there are none.
    #[doc(hidden)]
    fn omitted_fields(&self, _value: &T) -> Result<u64, CodecError> {
        Ok(0)
    }
}

/// Appends the encoding of a value that is going to be stored. Unless the codec checks values itself, decodes the bytes
/// again, and returns an error if that fails.
#[inline]
pub(crate) fn write<T, C: Codec<T> + ?Sized>(
    codec: &C,
    value: &T,
    out: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let start = out.len();
    codec.encode(value, out)?;
    if !codec.checks_values() {
        let bytes = out.get(start..).unwrap_or_default();
        codec.decode(bytes).map_err(|why| Unreadable("bytes", why))?;
    }
    Ok(())
}

thread_local! {
    /// Whether the value that this thread encodes is a key, and so must have the same bytes as each equal one.
    static IS_KEY: Cell<bool> = const { Cell::new(false) };
}

/// Calls `write`, which encodes a key.
#[inline]
pub(crate) fn as_key<T>(write: impl FnOnce() -> T) -> T {
    let _restore = scopeguard::guard((), |()| IS_KEY.set(false));
    IS_KEY.set(true);
    write()
}

/// Like [`write()`], into a new vector.
#[cfg(feature = "events")]
pub(crate) fn written<T, C: Codec<T> + ?Sized>(codec: &C, value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = Vec::new();
    write(codec, value, &mut bytes).map(|()| bytes)
}
