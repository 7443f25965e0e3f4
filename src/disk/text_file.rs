//! The frame of this crate's small text files. The first line has the name and the version of the file, and the last
//! one the CRC-32 of all lines before it.
//! ```text
//! logstead-start 1
//! 33
//! crc32 0a1b2c3d
//! ```

use std::path::Path;
use std::str::Lines;

use super::atomic::replace_name;
use super::{Storage, read_small, replace};
use crate::base::error::{Error, Result};

/// A kind of text file, by its name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TextFile(pub(crate) &'static str);

impl TextFile {
    /// Returns the first line, followed by these lines.
    pub(crate) fn with_version(self, lines: &str) -> String {
        format!("{} 1\n{lines}", self.0)
    }

    /// Returns the lines after the first one of a text without checksums, or the reason why it is not valid.
    pub(crate) fn after_version(self, text: &str) -> Result<Lines<'_>, &'static str> {
        let mut lines = text.lines();
        let is_known = lines.next().and_then(|first| first.strip_prefix(self.0)) == Some(" 1");
        if is_known { Ok(lines) } else { Err("it was written by a newer version of logstead") }
    }

    /// Returns the content of a file with these lines.
    pub(crate) fn encode(self, lines: &str) -> Vec<u8> {
        with_sum(self.with_version(lines))
    }

    /// Returns the lines that were passed to [`TextFile::encode`], or the reason why `bytes` are not valid.
    pub(crate) fn decode(self, bytes: &[u8]) -> Result<Lines<'_>, &'static str> {
        self.after_version(check_sum(bytes)?)
    }

    /// Replaces the file in a directory durably.
    pub(crate) fn write(self, storage: &dyn Storage, dir: &Path, lines: &str) -> Result<()> {
        replace(storage, &dir.join(self.0), &self.encode(lines))
    }

    /// Like [`TextFile::write`], but the new content is durable only after a sync of the directory.
    pub(crate) fn write_before_sync(self, storage: &dyn Storage, dir: &Path, lines: &str) -> Result<()> {
        replace_name(storage, &dir.join(self.0), &self.encode(lines))
    }

    /// Reads the file in a directory. Returns `None` if it does not exist, and an error if `parse` returns `None`.
    pub(crate) fn read<T>(
        self,
        storage: &dyn Storage,
        dir: &Path,
        parse: impl FnOnce(Lines<'_>) -> Option<T>,
    ) -> Result<Option<T>> {
        let path = dir.join(self.0);
        let read = |bytes: Vec<u8>| self.parse(&bytes, parse).map_err(|why| Error::bad_file(&path, why));
        read_small(storage, &path)?.map(read).transpose()
    }

    /// Like [`TextFile::read`], for the content of a file.
    pub(crate) fn parse<T>(
        self,
        bytes: &[u8],
        parse: impl FnOnce(Lines<'_>) -> Option<T>,
    ) -> Result<T, &'static str> {
        parse(self.decode(bytes)?).ok_or("its content is invalid")
    }
}

/// Returns `text` with an additional last line that contains its CRC-32.
pub(crate) fn with_sum(text: String) -> Vec<u8> {
    format!("{text}crc32 {:08x}\n", crc32fast::hash(text.as_bytes())).into_bytes()
}

/// Returns the text that was passed to [`with_sum`], or the reason why `bytes` are not valid.
pub(crate) fn check_sum(bytes: &[u8]) -> Result<&str, &'static str> {
    let text = std::str::from_utf8(bytes).map_err(|_| "it is not UTF-8")?;
    let end = text.trim_end_matches('\n').rfind('\n').map_or(0, |at| at + 1);
    let (body, last) = text.split_at_checked(end).unwrap_or_default();
    let sum = last.trim_end().strip_prefix("crc32 ").and_then(|hex| u32::from_str_radix(hex, 16).ok());
    if sum == Some(crc32fast::hash(body.as_bytes())) { Ok(body) } else { Err("its checksum is wrong") }
}
