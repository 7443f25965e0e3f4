//! The key or the value of a typed record: its codec, and how a missing one is handled.

use std::sync::Arc;

use crate::features::codec::{self, Codec, CodecError, Fixed};

pub(crate) trait Field<T>: Send + Sync {
    /// Appends the encoded value to `out`. Returns `false` if the record's key or value is to be null.
    fn write(&self, value: &T, out: &mut Vec<u8>) -> Result<bool, CodecError>;

    fn read(&self, bytes: Option<&[u8]>) -> Result<T, CodecError>;

    fn is_optional(&self) -> bool {
        true
    }

    /// Returns a function that returns `false` for the `None` of an optional field.
    #[cfg(feature = "stream")]
    fn presence(&self) -> fn(&T) -> bool {
        |_| true
    }
}

pub(super) struct Required<C>(pub(super) C);

impl<T, C: Codec<T>> Field<T> for Required<C> {
    fn write(&self, value: &T, out: &mut Vec<u8>) -> Result<bool, CodecError> {
        codec::write(&self.0, value, out).map(|()| true)
    }

    fn read(&self, bytes: Option<&[u8]>) -> Result<T, CodecError> {
        let missing = || Fixed::error("it is missing, and the typed topic does not make it optional");
        self.0.decode(bytes.ok_or_else(missing)?)
    }

    fn is_optional(&self) -> bool {
        false
    }
}

pub(super) struct Optional<T>(pub(super) Arc<dyn Field<T>>);

impl<T> Field<Option<T>> for Optional<T> {
    fn write(&self, value: &Option<T>, out: &mut Vec<u8>) -> Result<bool, CodecError> {
        let Some(value) = value else { return Ok(false) };
        if self.0.write(value, out)? {
            Ok(true)
        } else {
            Err("it has no bytes, and would be read as None".into())
        }
    }

    fn read(&self, bytes: Option<&[u8]>) -> Result<Option<T>, CodecError> {
        bytes.map(|bytes| self.0.read(Some(bytes))).transpose()
    }

    #[cfg(feature = "stream")]
    fn presence(&self) -> fn(&Option<T>) -> bool {
        Option::is_some
    }
}

pub(super) struct Absent;

impl Field<()> for Absent {
    fn write(&self, (): &(), _: &mut Vec<u8>) -> Result<bool, CodecError> {
        Ok(false)
    }

    fn read(&self, _: Option<&[u8]>) -> Result<(), CodecError> {
        Ok(())
    }
}
