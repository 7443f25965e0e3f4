//! The result of a verification: damaged places, and how much was read.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::base::error::{Error, Result};

/// How many places a report lists. Others are only counted.
const FINDINGS_MAX: usize = 1_000;

/// A problem that a verification has found, with its place in the files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The file, or the directory that is missing.
    pub file: PathBuf,
    /// Where it begins in the file, in bytes.
    pub position: u64,
    /// What is wrong.
    pub why: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Only the position in a log says more than the name of the file.
        if self.position > 0 || self.file.extension().is_some_and(|extension| extension == "log") {
            write!(f, "byte {} of ", self.position)?;
        }
        write!(f, "{}: {}", self.file.display(), self.why)
    }
}

/// The result of [`Store::verify`](crate::Store::verify).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyReport {
    /// The number of partitions that were read.
    pub partitions: u64,
    /// The number of segments that were read.
    pub segments: u64,
    /// The number of valid batches.
    pub batches: u64,
    /// The number of records in valid batches.
    pub records: u64,
    /// The total size of valid batches.
    pub bytes: u64,
    /// The number of bytes after the committed ends, which were not verified.
    pub uncommitted_bytes: u64,
    /// The first 1,000 corrupt places.
    pub damaged: Vec<Finding>,
    /// The number of other corrupt places.
    pub damaged_more: u64,
    /// The first 1,000 batches that could not be verified, for example because this build lacks their codec.
    pub unchecked: Vec<Finding>,
}

impl VerifyReport {
    /// Returns true if nothing is corrupt. Check `unchecked` too: it lists what could not be verified.
    pub fn is_sound(&self) -> bool {
        self.damaged.is_empty()
    }

    pub(crate) fn damage(&mut self, file: &Path, position: u64, why: impl Into<String>) {
        if self.damaged.len() < FINDINGS_MAX {
            self.damaged.push(Finding { file: file.to_owned(), position, why: why.into() });
        } else {
            self.damaged_more += 1;
        }
    }

    /// Returns the number of findings of damage so far.
    pub(crate) fn findings(&self) -> u64 {
        self.damaged.len() as u64 + self.damaged_more
    }

    /// Withdraws the findings that were added since [`VerifyReport::findings`] returned this count.
    pub(crate) fn withdraw_since(&mut self, findings: u64) {
        self.damaged.truncate(usize::try_from(findings).unwrap_or(usize::MAX));
        self.damaged_more = findings - self.damaged.len() as u64;
    }

    pub(in crate::log) fn not_checked(&mut self, file: &Path, position: u64, why: String) {
        if self.unchecked.len() < FINDINGS_MAX {
            self.unchecked.push(Finding { file: file.to_owned(), position, why });
        }
    }
}

impl fmt::Display for VerifyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let VerifyReport { partitions, segments, batches, records, bytes, .. } = self;
        write!(
            f,
            "{partitions} partitions, {segments} segments, {batches} batches, {records} records, {bytes} bytes: "
        )?;
        match self.damaged.len() as u64 + self.damaged_more {
            0 => f.write_str("nothing is damaged")?,
            places => write!(f, "{places} places are damaged")?,
        }
        self.damaged.iter().try_for_each(|found| write!(f, "\ndamaged: {found}"))?;
        if self.damaged_more > 0 {
            write!(f, "\nand {} more", self.damaged_more)?;
        }
        self.unchecked.iter().try_for_each(|found| write!(f, "\nnot checked: {found}"))
    }
}

/// Returns the value of `result`, which comes from reading the small file `file`. If the file is damaged, adds it to
/// the report and returns `None`. Other errors are returned.
pub(crate) fn readable<T>(
    result: Result<T>,
    file: &Path,
    report: &mut VerifyReport,
) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_corrupt() => {
            // The place of the damage is not known, so it is reported at byte 0.
            report.damage(file, 0, error.to_string());
            Ok(None)
        }
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_names_a_position_only_where_there_is_one() {
        let told = |file: &str, position| {
            Finding { file: file.into(), position, why: "it is missing".to_owned() }.to_string()
        };
        assert_eq!(told("/data/t-0", 0), "/data/t-0: it is missing");
        assert_eq!(told("/data/t-0/0.log", 0), "byte 0 of /data/t-0/0.log: it is missing");
    }
}
