//! Reads from `meta.properties` whether a broker has ever used the directory of a store, and whether the file is
//! intact.
//!
//! Its last line is a comment with the checksum of the others. A broker that rewrites the file drops that comment.

use std::path::Path;

use crate::base::error::{Result, unless_lost};
use crate::disk::{Storage, read_small};

pub(crate) const FILE_NAME: &str = "meta.properties";

/// The beginning of the file in a store that this crate created in an empty directory. A broker writes a
/// comment first.
pub(crate) const FIRST_LINES: &str = "version=1\nnode.id=1\ncluster.id=";

const SUM_PREFIX: &str = "# logstead.checksum=";

/// The length of the line with the checksum, which has eight hexadecimal digits and a line feed after its prefix.
const SUM_LINE_BYTES: usize = SUM_PREFIX.len() + 9;

/// What a wrong checksum means, and what to do.
pub(crate) const WRONG_SUM: &str = "its checksum does not match, so the id of the store may be wrong; repair the store \
                                    from its backup, or delete the file if there is none";

/// Returns the text of the file with the line that has its checksum.
pub(crate) fn with_sum(text: &[u8]) -> Vec<u8> {
    [text, SUM_PREFIX.as_bytes(), sum_of(text).as_bytes()].concat()
}

/// Returns the text of the file before the line with the checksum, or all of it if there is no such line.
pub(crate) fn without_sum(text: &[u8]) -> &[u8] {
    let (before, line) = text.split_at(text.len().saturating_sub(SUM_LINE_BYTES));
    // Either half of the line identifies it, because the other one may be corrupt.
    let is_sum = line.starts_with(SUM_PREFIX.as_bytes()) || line.ends_with(sum_of(before).as_bytes());
    if is_sum { before } else { text }
}

/// Returns `true` if the file has a checksum that does not match.
pub(crate) fn has_wrong_sum(text: &[u8]) -> bool {
    let before = without_sum(text);
    before != text && with_sum(before) != text
}

fn sum_of(text: &[u8]) -> String {
    format!("{:08x}\n", crc32fast::hash(text))
}

/// Returns `true` if this crate created the store, and no broker has taken it over. Such a store has a catalog of its
/// topics, and only this crate has changed their files.
pub(crate) fn is_of_ours(storage: &dyn Storage, root: &Path) -> Result<bool> {
    Ok(unless_lost(is_of_ours_for_certain(storage, root))? == Some(true))
}

/// Like [`is_of_ours`], but a file that this user may not read is an error, and does not count as that of a broker.
pub(crate) fn is_of_ours_for_certain(storage: &dyn Storage, root: &Path) -> Result<bool> {
    let text = match read_small(storage, &root.join(FILE_NAME)) {
        Err(error) if !error.is_transient() => Vec::new(),
        read => read?.unwrap_or_default(),
    };
    let has_directory_id = text.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"directory.id="));
    Ok(text.starts_with(FIRST_LINES.as_bytes()) && has_directory_id)
}
