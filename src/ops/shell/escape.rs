//! Replaces control characters by escapes, in text and in JSON.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Returns true if all bytes are printable ASCII. Most text is, and needs no escapes then.
pub fn is_plain(bytes: &[u8]) -> bool {
    // There is no branch for each byte, so the compiler can compare the bytes of a chunk at once.
    let are_printable =
        |bytes: &[u8]| bytes.iter().fold(true, |plain, byte| plain & (byte.wrapping_sub(b' ') < 95));
    match bytes.last_chunk::<16>() {
        // The last chunk overlaps the previous one, and covers the remainder.
        Some(last) => {
            bytes.as_chunks::<16>().0.iter().all(|chunk| are_printable(chunk)) && are_printable(last)
        }
        None => are_printable(bytes),
    }
}

/// Returns true for a control character, and for the embeddings, overrides and isolates of Unicode, which can reverse
/// the rest of a line.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns bytes as one line of text. Control characters and bytes that are not UTF-8 become escapes.
pub fn text(bytes: &[u8]) -> Cow<'_, str> {
    if is_plain(bytes) {
        return String::from_utf8_lossy(bytes);
    }
    let mut shown = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_control(c) { shown.extend(c.escape_default()) } else { shown.push(c) }
        }
        for byte in chunk.invalid() {
            let _ = write!(shown, "\\x{byte:02x}");
        }
    }
    shown.into()
}

/// Escapes the control characters that JSON allows unescaped in strings. The values stay the same.
pub fn json_text(json: &str) -> Cow<'_, str> {
    // The UTF-8 encoding of each of them begins with one of these bytes.
    if memchr::memchr3(0x7f, 0xc2, 0xe2, json.as_bytes()).is_none() {
        return json.into();
    }
    let mut shown = String::with_capacity(json.len());
    for c in json.chars() {
        // A control character below the space is white space between tokens.
        if c > ' ' && is_control(c) {
            let _ = write!(shown, "\\u{:04x}", u32::from(c));
        } else {
            shown.push(c);
        }
    }
    shown.into()
}
