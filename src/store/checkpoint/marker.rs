//! `logstead-checkpoint`: marks a directory as a checkpoint of a store, and contains its state. The file is
//! removed when the directory is opened for writing.
//!
//! It is a text file in the root directory, which is replaced as a whole. The last line is the CRC-32 of all
//! lines before it:
//! ```text
//! logstead-checkpoint 1
//! complete
//! orders-0 1500 4158
//! crc32 0a1b2c3d
//! ```
//! There is one line per partition. It contains the base offset of the last segment, and how many bytes of
//! that segment are known to be correct. A line `logstead-topics <time> 0` says when this file of the store was
//! written. A line `logstead-mixed 0 0` says that a store with transactions has begun a refresh and not finished it.
//! A line `<partition>:damaged 0 0` says that the partition was copied with damage.
//! Lines whose first word has a `/` are the [renames](super::renames) of a refresh.
//!
//! Invariants:
//! - While the file says `incomplete`, the directory cannot be used as a store.
//! - If a partition's directory is listed neither in this file nor in the catalog, an interrupted checkpoint
//!   has left it.
//! - Opening the directory for writing first makes it an independent store: it gets a new `directory.id`, and
//!   this file is removed. So a later checkpoint cannot overwrite it by mistake.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use crate::error::{Error, ErrorKind, Result};
use crate::log::checkpoint::INCOMPLETE;
use crate::sorted::SortedMap;
use crate::storage::{Storage, check_sum, read_small, replace, replace_summed};
use crate::store::dirs::remove_partition_dir;
use crate::store::meta;
use crate::topic::catalog::{Catalog, TopicId, TopicState};
use crate::types::{Offset, TopicName};

pub(in crate::store) use crate::log::checkpoint::MARKER as FILE_NAME;

/// The entry with the time of the store's catalog, in milliseconds since 1970. No partition has this name.
pub(super) const CATALOG_TIME: &str = crate::topic::catalog::FILE_NAME;

/// The entry that says that some partitions may be newer than others.
pub(super) const MIXED: &str = "logstead-mixed";

/// Returns the entry that says that the partition with this directory was copied with damage.
pub(super) fn damaged(dir: &str) -> String {
    format!("{dir}:damaged")
}

const VERSION_LINE: &str = "logstead-checkpoint 1";

/// The base offset of a partition's last segment, and how many of its bytes are known to be correct.
pub(in crate::store) type Tail = (Offset, u64);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::store) struct Marker {
    pub(in crate::store) complete: bool,
    /// By the name of the partition's directory.
    pub(in crate::store) tails: SortedMap<String, Tail>,
}

impl Marker {
    pub(in crate::store) fn read(storage: &dyn Storage, root: &Path) -> Result<Option<Marker>> {
        let path = root.join(FILE_NAME);
        let Some(bytes) = read_small(storage, &path)? else { return Ok(None) };
        match parse(&bytes) {
            Some(marker) => Ok(Some(marker)),
            None => {
                let why = "it is damaged, or was written by a newer version of logstead".to_owned();
                Err(ErrorKind::BadFile { file: path, why }.into())
            }
        }
    }

    pub(in crate::store) fn write(&self, storage: &dyn Storage, root: &Path) -> Result<()> {
        let state = if self.complete { "complete" } else { INCOMPLETE };
        let mut text = format!("{VERSION_LINE}\n{state}\n");
        for (dir, (base, bytes)) in &self.tails {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "{dir} {base} {bytes}");
        }
        replace_summed(storage, &root.join(FILE_NAME), text)
    }

    /// Returns the directory of the partition whose files are being renamed.
    pub(in crate::store) fn renamed_partition(&self) -> Option<&str> {
        let (dir, _) = self.tails.keys().find_map(|name| name.split_once('/'))?;
        let (topic, number) = dir.rsplit_once('-')?;
        (TopicName::new(topic).is_ok() && number.parse::<u32>().is_ok()).then_some(dir)
    }

    /// Returns the error for using the checkpoint in `root` while it is incomplete.
    pub(in crate::store) fn unfinished(&self, root: &Path) -> Error {
        let advice = match self.renamed_partition() {
            Some(_) => {
                "repeat the checkpoint, or complete it with Repair::execute or \"logstead repair --execute\""
            }
            None => "repeat the checkpoint or the restore, or delete the directory",
        };
        let why = format!("the checkpoint in it is not finished; {advice}");
        ErrorKind::NotAStore { path: root.to_owned(), why }.into()
    }

    /// Returns `true` if some partitions may have a transaction that others lack.
    pub(in crate::store) fn is_mixed(&self) -> bool {
        self.tails.contains_key(MIXED)
    }

    /// Returns `true` if an interrupted checkpoint has left the directory of this partition.
    pub(in crate::store) fn is_leftover(&self, catalog: &Catalog, topic: &TopicName, partition: u32) -> bool {
        // The catalog does not tell which partitions of a broker's topic exist. Only the directories do.
        let in_catalog = catalog
            .topics
            .get(topic)
            .is_some_and(|entry| entry.state != TopicState::Foreign && partition < entry.config.partitions);
        !in_catalog && !self.tails.contains_key(&format!("{topic}-{partition}"))
    }
}

fn parse(bytes: &[u8]) -> Option<Marker> {
    let mut lines = check_sum(bytes).ok()?.lines();
    if lines.next() != Some(VERSION_LINE) {
        return None;
    }
    let complete = match lines.next()? {
        "complete" => true,
        INCOMPLETE => false,
        _ => return None,
    };
    let mut tails = SortedMap::new();
    for line in lines {
        let mut words = line.split(' ');
        let (dir, base, bytes) = (words.next()?, words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        tails.insert(dir.to_owned(), (base, bytes));
    }
    Some(Marker { complete, tails })
}

/// Durably turns a checkpoint into an independent store, before anything is written to it.
pub(in crate::store) fn adopt(storage: &dyn Storage, root: &Path, leftovers: &[PathBuf]) -> Result<()> {
    for dir in leftovers {
        remove_partition_dir(storage, dir).1?;
    }
    let path = root.join(meta::FILE_NAME);
    let text = read_small(storage, &path)?.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let mut lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("directory.id=")).collect();
    let id = format!("directory.id={}", TopicId::random()?);
    lines.push(&id);
    replace(storage, &path, (lines.join("\n") + "\n").as_bytes())?;
    storage.remove_file(&root.join(FILE_NAME))?;
    storage.sync_dir(root)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::SimDisk;

    #[test]
    fn a_marker_round_trips_and_every_flipped_byte_is_detected() {
        let disk = SimDisk::in_memory();
        let root = Path::new("/s");
        disk.create_dir(root).unwrap();
        assert_eq!(Marker::read(&disk, root).unwrap(), None);
        for complete in [false, true] {
            let tails =
                SortedMap::from([("orders-0".to_owned(), (1500, 4158)), ("a-b-12".to_owned(), (0, 0))]);
            let marker = Marker { complete, tails };
            marker.write(&disk, root).unwrap();
            assert_eq!(Marker::read(&disk, root).unwrap(), Some(marker));
        }
        let path = root.join(FILE_NAME);
        let good = disk.read_file(&path).unwrap();
        for at in 0..good.len() - 1 {
            let mut bytes = good.clone();
            bytes[at] ^= 4;
            disk.write_file(&path, &bytes).unwrap();
            assert!(Marker::read(&disk, root).is_err(), "byte {at}");
        }
    }
}
