//! Spells a key in JSON like a tuple of the codec `Ordered`, so that one function finds the subject in both.

use std::str::Chars;

use crate::codec::Key;

/// Returns the strings and the texts of the other values, in their order and without the names of fields. Returns
/// `None` if the key is no array, object or string in JSON.
pub(super) fn parts(key: &[u8]) -> Option<Vec<u8>> {
    if !matches!(key, [b'[', .., b']'] | [b'{', .., b'}'] | [b'"', .., b'"']) {
        return None;
    }
    let is_between = |c: char| "[]{},:".contains(c) || c.is_ascii_whitespace();
    let mut rest = std::str::from_utf8(key).ok()?;
    let mut parts = Vec::new();
    loop {
        rest = rest.trim_start_matches(is_between);
        let part = match rest.strip_prefix('"').map(str::chars) {
            _ if rest.is_empty() => return Some(parts),
            Some(mut chars) => {
                let text = string(&mut chars)?;
                rest = chars.as_str();
                text
            }
            None => {
                let word;
                (word, rest) = rest.split_at_checked(rest.find(is_between)?)?;
                let is_json = ["true", "false", "null"].contains(&word) || word.parse::<f64>().is_ok();
                if !is_json {
                    return None;
                }
                word.to_owned()
            }
        };
        if !rest.trim_start().starts_with(':') {
            part.write(&mut parts);
        }
    }
}

/// Takes the rest of a string, with its closing quote.
fn string(chars: &mut Chars<'_>) -> Option<String> {
    let mut units: Vec<u16> = Vec::new();
    loop {
        match chars.next()? {
            '"' => return String::from_utf16(&units).ok(),
            '\\' => units.push(match chars.next()? {
                'u' => u16::from_str_radix(&chars.take(4).collect::<String>(), 16).ok()?,
                name => u16::from(*b"\"\\/\x08\x0c\n\r\t".get("\"\\/bfnrt".find(name)?)?),
            }),
            c if c < ' ' => return None,
            c => units.extend_from_slice(c.encode_utf16(&mut [0; 2])),
        }
    }
}
