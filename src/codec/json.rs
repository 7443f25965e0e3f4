//! The codec for types with `serde`.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Codec, CodecError};

/// Encodes any type with `Serialize` and `Deserialize` as JSON. It needs the feature `serde`.
///
/// JSON has no infinite numbers and no NaN. They are written as `null`, which only an `Option` can read.
///
/// ```
/// use logstead::codec::{Codec, Json};
///
/// assert_eq!(Json.to_vec(&("ada".to_owned(), true))?, br#"["ada",true]"#);
/// # Ok::<(), logstead::codec::CodecError>(())
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(serde_json::to_writer(out, value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}
