//! The keys of encrypted topics. They are in a file, because other users of the machine can see the arguments of a
//! command.

use std::fs;
use std::path::Path;

use hex::FromHex as _;
use logstead::encryption::Key;

use crate::failure::Failure;

/// Reads a key file, which has one key of 64 hexadecimal digits on each line.
pub(crate) fn read(file: &Path) -> Result<Vec<Key>, Failure> {
    let unusable = |why: String| Failure::Usage(format!("{}: {why}", file.display()));
    let bytes = fs::read(file).map_err(|error| match parse_key(file.to_string_lossy().trim()) {
        // The user has passed a key instead of a file name. Do not print that secret in the error.
        Some(_) => {
            Failure::Usage("--key-file and LOGSTEAD_KEY_FILE take the name of a file, not a key".to_owned())
        }
        None => unusable(error.to_string()),
    })?;
    // PowerShell writes UTF-16, and some editors begin UTF-8 with a byte-order mark.
    let (text, _encoding, _has_errors) = encoding_rs::UTF_8.decode(&bytes);
    let mut keys = Vec::new();
    for (index, line) in text.lines().map(str::trim).enumerate().filter(|(_, line)| !line.is_empty()) {
        let not_a_key =
            || unusable(format!("line {} is not a key, which has 64 hexadecimal digits", index + 1));
        keys.push(parse_key(line).ok_or_else(not_a_key)?);
    }
    if keys.is_empty() { Err(unusable("the file has no keys".to_owned())) } else { Ok(keys) }
}

/// Parses a key of 64 hexadecimal digits.
fn parse_key(line: &str) -> Option<Key> {
    <[u8; 32]>::from_hex(line).ok().map(Key::from_bytes)
}
