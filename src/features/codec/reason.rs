//! The text of an error that a codec or a function of the user has returned for a value.
//!
//! Errors end up in the program's log files, which are neither encrypted nor erased. So no error quotes a value of an
//! encrypted topic.

use std::error::Error;

use super::CodecError;

const WITHHELD: &str = "the reason is not shown, because it can quote encrypted data";

/// Returns the text of an error about a value. If the value is stored encrypted, this has only the parts that cannot
/// come from the value.
#[cold]
pub(crate) fn reason(why: &(dyn Error + 'static), is_encrypted: bool) -> String {
    let never_quotes_value =
        why.is::<crate::base::error::Error>() || why.is::<Fixed>() || why.is::<std::str::Utf8Error>();
    if !is_encrypted || never_quotes_value {
        return why.to_string();
    }
    // Keep the wrapper's own words, and filter the error inside it.
    if let Some(Unreadable(form, why)) = why.downcast_ref() {
        let filtered = reason(&**why, is_encrypted);
        return Unreadable(form, filtered.into()).to_string();
    }
    #[cfg(feature = "serde")]
    if let Some(text) = why.downcast_ref().and_then(without_values) {
        return text;
    }
    WITHHELD.to_owned()
}

/// An error whose text has no part of a value.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Fixed(String);

impl Fixed {
    pub(crate) fn error(text: impl Into<String>) -> CodecError {
        Box::new(Fixed(text.into()))
    }
}

/// The reason for refusing a value whose encoded form cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("its {0} could not be read again ({1})")]
pub(super) struct Unreadable(pub(super) &'static str, pub(super) CodecError);

/// Returns the text of an error of serde without the value that it quotes. Returns `None` for a custom message of the
/// type, which can contain anything.
#[cfg(feature = "serde")]
fn without_values(error: &serde_json::Error) -> Option<String> {
    const PROBLEMS: [&str; 5] =
        ["invalid type", "invalid value", "invalid length", "unknown variant", "unknown field"];
    let text = error.to_string();
    let quotes_only_field_name = text.starts_with("missing field `") || text.starts_with("duplicate field `");
    // Errors of syntax or I/O quote no value.
    if !error.is_data() || quotes_only_field_name {
        return Some(text);
    }
    let problem = PROBLEMS.into_iter().find(|problem| text.starts_with(problem))?;
    // The message has the form "problem: value, expected ...". For a type without variants or fields it ends with
    // "there are no ...", and an "expected" in it is part of the value.
    match text.rsplit_once(", expected ") {
        Some((_, rest)) if !rest.contains("`, there are no ") => Some(format!("{problem}, expected {rest}")),
        _ => Some(problem.to_owned()),
    }
}

#[cfg(test)]
#[cfg(feature = "serde")]
mod tests {
    use serde::Deserialize;
    use serde::de::{DeserializeOwned, Error as _};

    use super::*;

    fn reason_for<T: DeserializeOwned>(json: &str) -> String {
        reason(&serde_json::from_str::<T>(json).err().unwrap(), true)
    }

    #[test]
    fn a_reason_says_what_was_expected_and_not_what_was_found() {
        #[derive(Deserialize)]
        enum Nothing {}
        let reasons = [
            (reason_for::<u32>(r#""secret, expected secret""#), "invalid type, expected u32 at line 1"),
            (reason_for::<Nothing>(r#""secret, expected secret""#), "unknown variant"),
            (reason_for::<Result<u8, u8>>(r#""secret""#), "unknown variant, expected `Ok` or `Err`"),
            (reason_for::<u32>("secret"), "expected value at line 1"),
            (reason(&serde_json::Error::custom("secret"), true), WITHHELD),
            (reason(&Unreadable("bytes", "secret".into()), true), "its bytes could not be read again"),
        ];
        for (text, start) in reasons {
            assert!(text.starts_with(start) && !text.contains("secret"), "{text}");
        }
    }
}
