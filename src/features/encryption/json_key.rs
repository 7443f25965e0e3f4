//! Converts a key in JSON to the encoding of a tuple by the codec `Ordered`, so that one function finds the subject in
//! both.

use std::str::Chars;

use crate::features::codec::Key;

/// Returns the scalar values of a JSON key in their order, each encoded as a string of an `Ordered` tuple. The names of
/// fields are left out. Returns `None` if the key is no array, object or string in JSON.
pub(super) fn parts(key: &[u8]) -> Option<Vec<u8>> {
    if !matches!(key, [b'[', .., b']'] | [b'{', .., b'}'] | [b'"', .., b'"']) {
        return None;
    }
    let is_separator = |c: char| "[]{},:".contains(c) || c.is_ascii_whitespace();
    let mut rest = std::str::from_utf8(key).ok()?;
    let mut parts = Vec::new();
    loop {
        rest = rest.trim_start_matches(is_separator);
        if rest.is_empty() {
            return Some(parts);
        }
        // The next token is a string, or else a number, `true`, `false` or `null`.
        let part = if let Some(after_quote) = rest.strip_prefix('"') {
            let mut chars = after_quote.chars();
            let text = parse_string(&mut chars)?;
            rest = chars.as_str();
            text
        } else {
            let (word, after_word) = rest.split_at_checked(rest.find(is_separator)?)?;
            let is_json = ["true", "false", "null"].contains(&word) || word.parse::<f64>().is_ok();
            if !is_json {
                return None;
            }
            rest = after_word;
            word.to_owned()
        };
        // A string that is followed by a colon is the name of a field.
        if !rest.trim_start().starts_with(':') {
            part.write(&mut parts);
        }
    }
}

/// Reads and unescapes the rest of a JSON string after its opening quote, up to and including the closing one.
fn parse_string(chars: &mut Chars<'_>) -> Option<String> {
    // JSON escapes UTF-16 code units, so one character can take two escapes.
    let mut units: Vec<u16> = Vec::new();
    loop {
        match chars.next()? {
            '"' => return String::from_utf16(&units).ok(),
            '\\' => units.push(match chars.next()? {
                'u' => u16::from_str_radix(&chars.take(4).collect::<String>(), 16).ok()?,
                // Map the letter of a one-character escape to its byte.
                name => u16::from(*b"\"\\/\x08\x0c\n\r\t".get("\"\\/bfnrt".find(name)?)?),
            }),
            c if c < ' ' => return None,
            c => units.extend_from_slice(c.encode_utf16(&mut [0; 2])),
        }
    }
}
