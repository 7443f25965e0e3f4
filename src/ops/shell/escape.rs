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

/// Returns bytes as one line of text. Control characters and bytes that are not UTF-8 become escapes.
pub fn text(bytes: &[u8]) -> Cow<'_, str> {
    if is_plain(bytes) {
        return String::from_utf8_lossy(bytes);
    }
    let mut shown = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() { shown.extend(c.escape_default()) } else { shown.push(c) }
        }
        for byte in chunk.invalid() {
            let _ = write!(shown, "\\x{byte:02x}");
        }
    }
    shown.into()
}

/// Escapes the control characters U+007F to U+009F, which JSON allows unescaped in strings. The values stay the same.
pub fn json_text(json: &str) -> Cow<'_, str> {
    let is_control = |c: char| ('\u{7f}'..='\u{9f}').contains(&c);
    // The UTF-8 encoding of each of them begins with one of these bytes.
    if !json.as_bytes().contains(&0x7f) && !json.as_bytes().contains(&0xc2) {
        return json.into();
    }
    let escaped = |c: char| if is_control(c) { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    json.chars().map(escaped).collect::<String>().into()
}
