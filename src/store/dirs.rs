//! Decides which directories in a store are partitions.
//!
//! A name such as `export-2024` proves nothing. A directory is a partition if the catalog says so, or if it has the
//! files of one. In a store that this crate has created, it must not be a user's copy of a partition either.

use std::path::Path;

use super::meta;
use crate::error::{Error, ErrorKind, Result, each, unless_lost};
use crate::key_index::range_of;
use crate::log::compact;
use crate::log::flush::committed_file;
use crate::log::offset_files::{LEADER_EPOCHS, RECOVERY_POINTS, read_offsets};
use crate::segment::name::{DELETED_SUFFIX, LOG_SUFFIX, SegmentFile};
use crate::sorted::{SortedMap, SortedSet};
use crate::storage::{Entry, EntryKind, Storage, read_small};
use crate::sync::OnceLock;
use crate::topic::catalog::{Catalog, TopicId, TopicState};
use crate::types::TopicName;

pub(super) use crate::log::state::is_neutral;

pub(crate) const METADATA: &str = "partition.metadata";

/// The partitions of topics whose directories were found.
pub(super) type PartitionDirs = SortedMap<TopicName, SortedSet<u32>>;

/// Returns `true` for a directory of the user that is no reason to refuse a new store in `root`. A directory that is a
/// store is one, because then the path is most likely a mistake.
pub(super) fn may_be_beside_new_store(storage: &dyn Storage, root: &Path, entry: &Entry) -> bool {
    let is_store = |files: &[Entry]| files.iter().any(|file| file.name == meta::FILE_NAME);
    entry.kind == EntryKind::Directory
        && entry.name != crate::log::journal::DIR_NAME
        && storage.list(&root.join(&entry.name)).is_ok_and(|files| is_of_user(&files) && !is_store(&files))
}

/// Returns `true` for the files that a store or a broker writes to the directory of a partition.
pub(super) fn is_of_partition(file: &Entry) -> bool {
    let name = file.name.as_str();
    SegmentFile::parse(name).is_some()
        || range_of(name).is_some()
        || [METADATA, LEADER_EPOCHS, committed_file::FILE_NAME, compact::FILE_NAME].contains(&name)
}

/// Returns `true` if a directory with these files is neither empty nor a partition.
pub(super) fn is_of_user(files: &[Entry]) -> bool {
    !files.iter().any(is_of_partition) && files.iter().any(|file| !is_neutral(&file.name))
}

pub(super) fn holds_records(files: &[Entry]) -> bool {
    files
        .iter()
        .any(|file| matches!(SegmentFile::parse(&file.name), Some(SegmentFile::Log(_))) && file.len > 0)
}

/// Splits `<topic>-<partition>` at the last dash. Directories with other endings (`…-delete`, `…-stray`) and
/// the metadata log of a Kafka cluster are ignored.
pub(super) fn parse_dir(entry: &Entry) -> Option<(TopicName, u32)> {
    if entry.kind != EntryKind::Directory || entry.name.starts_with("__cluster_metadata-") {
        return None;
    }
    let (topic, partition) = entry.name.rsplit_once('-')?;
    let partition =
        partition.parse::<u32>().ok().filter(|p| p.to_string() == partition && *p <= i32::MAX as u32)?;
    Some((TopicName::new(topic).ok()?, partition))
}

/// Returns the partitions among the `entries` of a store's directory.
pub(super) fn partition_dirs(
    storage: &dyn Storage,
    root: &Path,
    entries: &[Entry],
    catalog: &Catalog,
) -> Result<PartitionDirs> {
    let is_ours = OnceLock::new();
    let is_ours = || is_ours.get_or_init(|| meta::is_of_ours(storage, root)).clone();
    let used = OnceLock::new();
    let was_used = |topic: &TopicName, partition: u32| -> Result<bool> {
        let used = used.get_or_init(|| unless_lost(read_offsets(storage, &root.join(RECOVERY_POINTS))));
        let used = used.as_ref().map_err(Error::clone)?;
        Ok(used.as_ref().is_some_and(|used| used.contains_key(&(topic.to_string(), partition.cast_signed()))))
    };
    let mut found = PartitionDirs::new();
    for (topic, partition) in entries.iter().filter_map(parse_dir).collect::<SortedSet<_>>() {
        let entry = catalog.topics.get(&topic);
        let is_counted = entry.is_some_and(|entry| partition < entry.config.partitions);
        let is_next =
            partition == 0 || found.get(&topic).is_some_and(|found| found.contains(&(partition - 1)));
        let dir = root.join(format!("{topic}-{partition}"));
        let is_copy = || -> Result<bool> {
            let text = unless_lost(read_small(storage, &dir.join(METADATA)))?.flatten();
            let id = text.and_then(|text| TopicId::of_metadata(&text));
            Ok(catalog.topics.iter().any(|(name, entry)| *name != topic && Some(entry.id) == id))
        };
        let is_listed = is_counted && entry.is_some_and(|entry| entry.state != TopicState::Foreign);
        let is_partition = is_listed
            || match storage.list(&dir) {
                Err(error) if error.is_not_found() => false,
                Err(error) if error.is_passing() => return Err(error),
                // Reading such a partition returns the error.
                Err(_) => is_counted || is_next || was_used(&topic, partition)?,
                // A broker was stopped while it created the partition.
                Ok(files) if files.is_empty() => is_next && !is_ours()?,
                Ok(files) if !files.iter().any(is_of_partition) => false,
                // The directory of a broker can have any partitions of a topic.
                Ok(_) if is_counted || !is_ours()? => true,
                // A call that added partitions was interrupted.
                Ok(files) if entry.is_some() && !holds_records(&files) => true,
                Ok(_) => is_next && !is_copy()? || was_used(&topic, partition)?,
            };
        if is_partition {
            found.entry(topic).or_default().insert(partition);
        }
    }
    Ok(found)
}

pub(super) fn list_root(storage: &dyn Storage, root: &Path) -> Result<Vec<Entry>> {
    storage.list(root).map_err(|error| match error.kind() {
        ErrorKind::Io { kind: std::io::ErrorKind::NotADirectory, .. } => {
            ErrorKind::NotAStore { path: root.to_owned(), why: "it is a file".to_owned() }.into()
        }
        _ => error,
    })
}

/// Returns `true` for `.log` files, including those that are about to be removed.
pub(super) fn holds_log(name: &str) -> bool {
    name.strip_suffix(DELETED_SUFFIX).unwrap_or(name).ends_with(LOG_SUFFIX)
}

/// Removes a partition's directory, or as much of it as possible. The first result is the size of the removed
/// `.log` files. A folder in it belongs to another program, so it stays, and the directory with it.
pub(super) fn remove_partition_dir(storage: &dyn Storage, dir: &Path) -> (u64, Result<()>) {
    let entries = match storage.list(dir) {
        Ok(entries) => entries,
        Err(error) => return (0, Err(error)),
    };
    let mut given_back = 0;
    let mut has_folders = false;
    let removed = each(entries.iter().map(|entry| {
        match storage.remove_file(&dir.join(&entry.name)) {
            Err(_) if entry.kind == EntryKind::Directory => has_folders = true,
            removed => removed?,
        }
        given_back += if holds_log(&entry.name) { entry.len } else { 0 };
        Ok(())
    }));
    (
        given_back,
        removed.and_then(|()| if has_folders { storage.sync_dir(dir) } else { storage.remove_dir(dir) }),
    )
}
