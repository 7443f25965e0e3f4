//! JSON with steps that convert the values of earlier releases.
//!
//! A codec sees no headers, so the number of steps that a value does not need is a field of its JSON.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Codec, CodecError, Fixed, Json, has_key, parse};
use crate::features::codec::IS_KEY;

const STEPS_FIELD: &str = "$upgrades";
/// The field that has a value which is no object, and so has no place for [`STEPS_FIELD`].
const VALUE_FIELD: &str = "$upgraded";

/// How each value of this codec begins.
pub(super) const MARK: &[u8] = br#"{"$upgrades":"#;

#[cold]
pub(super) fn reserved_key() -> CodecError {
    Fixed::error("it has the key $upgrades or $upgraded, which the codec reserves")
}

struct Upgraded {
    steps: Vec<fn(&mut Value)>,
    /// How the JSON of this release begins.
    start: String,
}

impl Json {
    /// Returns a codec for values whose type has changed. Each step converts the JSON of one release into that of the
    /// next, and is applied only to values that were stored before it existed. Add steps at the end, and never remove
    /// one. All programs that write the topic need the same steps.
    ///
    /// A value is stored with the number of steps in the further field `"$upgrades"`, and one without that field takes
    /// all steps. A value that is no object is stored in the field `"$upgraded"`. After a rollback, this codec refuses
    /// the values that have more steps than it knows, and plain `Json` refuses all of them. It cannot encode keys,
    /// because a step would change their bytes. A step gets a `Value`, so an old value with an integer beyond 64 bits
    /// is refused.
    ///
    /// ```
    /// use logstead::codec::{Codec, Json};
    ///
    /// #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    /// struct Payment { cents: u64 }
    ///
    /// let codec = Json::with_upgrades::<Payment>(&[|payment| {
    ///     payment["cents"] = payment["euros"].as_u64().map(|euros| euros * 100).into();
    /// }]);
    /// assert_eq!(codec.decode(br#"{"euros":5}"#)?, Payment { cents: 500 });
    /// assert_eq!(codec.to_vec(&Payment { cents: 80 })?, br#"{"$upgrades":1,"cents":80}"#);
    /// # Ok::<(), logstead::codec::CodecError>(())
    /// ```
    #[doc(alias = "upcasting", alias = "migration")]
    pub fn with_upgrades<T: Serialize + DeserializeOwned>(
        steps: &[fn(&mut Value)],
    ) -> impl Codec<T> + use<T> {
        Upgraded { steps: steps.to_vec(), start: format!(r#"{{"{STEPS_FIELD}":{},"#, steps.len()) }
    }
}

impl<T: Serialize + DeserializeOwned> Codec<T> for Upgraded {
    fn encode(&self, value: &T, out: &mut Vec<u8>) -> Result<(), CodecError> {
        if IS_KEY.get() {
            return Err(Fixed::error(
                "Json::with_upgrades is only for values, because a step would change each key",
            ));
        }
        let json = Json.to_vec(value)?;
        if has_key(&json, [STEPS_FIELD, VALUE_FIELD]) {
            return Err(reserved_key());
        }
        out.extend_from_slice(self.start.as_bytes());
        match &json[..] {
            [b'{', fields @ ..] if fields != b"}" => out.extend_from_slice(fields),
            json => out.extend([b"\"", VALUE_FIELD.as_bytes(), b"\":", json, b"}"].concat()),
        }
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        // A value of this release does not pass through a `Value`, which is slow and cannot hold every number.
        if let Some(fields) = bytes.strip_prefix(self.start.as_bytes()) {
            let wrapped =
                || fields.strip_prefix(b"\"")?.strip_prefix(VALUE_FIELD.as_bytes())?.strip_prefix(b"\":");
            return match wrapped().and_then(|json| json.trim_ascii_end().strip_suffix(b"}")) {
                Some(json) => Json.decode(json),
                None => Json.decode(&[b"{", fields].concat()),
            };
        }
        let mut json: Value = parse(bytes)?;
        let mut take = |field| json.as_object_mut()?.remove(field);
        let done = take(STEPS_FIELD).map_or(Ok(0), usize::deserialize)?;
        let mut json = take(VALUE_FIELD).unwrap_or(json);
        let Some(steps) = self.steps.get(done..) else {
            let known = self.steps.len();
            return Err(Fixed::error(format!(
                "a newer release has stored it with {done} upgrades, not {known}"
            )));
        };
        steps.iter().for_each(|step| step(&mut json));
        Ok(T::deserialize(json)?)
    }

    fn checks_values(&self) -> bool {
        true
    }

    fn omitted_fields(&self, value: &T) -> Result<u64, CodecError> {
        Json.omitted_fields(value)
    }
}
