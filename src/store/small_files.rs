//! The small files in the directory of a partition, for verification, checkpoints, archives, repairs and imports.
//!
//! Each of these decides for itself in which order it writes them. Files that are rebuilt when they are missing, such
//! as `logstead-progress` and `logstead-state`, are neither verified nor copied, and are not listed.

use std::path::Path;

use super::dirs::METADATA;
use crate::base::error::{Error, Result};
use crate::disk::{Storage, check_sum, read_small};
use crate::log::compact::{self, Cleaned};
use crate::log::encrypted::TOPIC_KEYS;
use crate::log::flush::committed_file;
use crate::log::offset_files::{LEADER_EPOCHS, read_epochs};
use crate::log::recovery::start::{self, read_start};
use crate::topic::growth::file::{self as growth, GrowthFile};

pub(crate) struct SmallFile {
    pub(crate) name: &'static str,
    pub(crate) scope: Scope,
    /// Checks the file in the given partition directory. Returns an error that [is corrupt](crate::Error::is_corrupt)
    /// if the file is damaged. A missing file is no error.
    pub(super) check: fn(&dyn Storage, &Path) -> Result<()>,
}

/// What a small file describes, which decides how it is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The log. A copy gets a file that is written for the state of the log at the time of the copy.
    Log,
    /// The last bytes of the log in this directory. An archive does not have it: a restore writes its own.
    Tail,
    /// The whole topic. It is in the first partition and ends with a checksum. A copy gets it as it is.
    Topic {
        /// The store writes it again by itself, so a repair that has no copy removes a damaged one.
        is_replaceable: bool,
    },
}

pub(crate) const SMALL_FILES: [SmallFile; 8] = [
    SmallFile {
        name: METADATA,
        scope: Scope::Log,
        check: |storage, dir| read_small(storage, &dir.join(METADATA)).map(drop),
    },
    SmallFile {
        name: LEADER_EPOCHS,
        scope: Scope::Log,
        check: |storage, dir| read_epochs(storage, &dir.join(LEADER_EPOCHS)).map(drop),
    },
    SmallFile {
        name: start::FILE_NAME,
        scope: Scope::Log,
        check: |storage, dir| read_start(storage, dir).map(drop),
    },
    SmallFile {
        name: compact::FILE_NAME,
        scope: Scope::Log,
        check: |storage, dir| Cleaned::read(storage, dir).map(drop),
    },
    // Not checked here: a crash can leave any bytes in this file. A valid content is compared with the log.
    SmallFile { name: committed_file::FILE_NAME, scope: Scope::Tail, check: |_, _| Ok(()) },
    SmallFile {
        name: growth::FILE_NAME,
        scope: Scope::Topic { is_replaceable: false },
        check: |storage, dir| GrowthFile::read(storage, dir).map(drop),
    },
    SmallFile {
        name: growth::OLD_FILE_NAME,
        scope: Scope::Topic { is_replaceable: false },
        check: |storage, dir| GrowthFile::read_old(storage, dir).map(drop),
    },
    SmallFile {
        name: TOPIC_KEYS,
        scope: Scope::Topic { is_replaceable: true },
        check: |storage, dir| check_summed(storage, &dir.join(TOPIC_KEYS)),
    },
];

impl SmallFile {
    /// Returns the bytes to use for a copy of the file that may be older than the records of its topic.
    pub(crate) fn of_stale_copy(&self, bytes: &[u8]) -> Vec<u8> {
        if self.name == growth::FILE_NAME { growth::without_promise(bytes) } else { bytes.to_vec() }
    }

    pub(crate) fn of_topic() -> impl Iterator<Item = &'static SmallFile> {
        SMALL_FILES.iter().filter(|file| matches!(file.scope, Scope::Topic { .. }))
    }
}

fn check_summed(storage: &dyn Storage, path: &Path) -> Result<()> {
    let Some(bytes) = read_small(storage, path)? else { return Ok(()) };
    check_sum(&bytes).map(drop).map_err(|why| Error::bad_file(path, why))
}
