//! Creates the directories of partitions, and removes them again if the call that created them fails.
//!
//! Invariants:
//! - Nothing is written to or removed from a directory that belongs to another topic. The topic id in
//!   `partition.metadata` tells to which topic a directory belongs. Such a directory is found if someone put
//!   it there, or if the file system ignores case, so that `Orders` and `orders` are the same name.
//! - Directories of the same topic that an interrupted call has left are completed.

use std::collections::HashSet;
use std::ops::Range;
use std::path::PathBuf;

use super::dirs::{METADATA, holds_records, is_neutral, is_of_partition, is_of_user, is_own_file, list_root};
use crate::base::error::{Error, ErrorKind, Result, if_found, unless_lost};
use crate::base::sync::{OnceLock, in_parallel};
use crate::base::types::TopicName;
use crate::disk::{EntryKind, Open, is_device_name, read_small, write_new};
use crate::log::LogEnv;
use crate::log::offset_files::{LEADER_EPOCHS, epochs_text};
use crate::topic::catalog::TopicId;
use crate::topic::identity::read_id;

pub(super) fn partition_dir(env: &LogEnv, name: &TopicName, partition: u32) -> PathBuf {
    env.root.join(format!("{name}-{partition}"))
}

/// Returns the reason, for a report, why a partition has no directory.
pub(super) fn why_missing(env: &LogEnv, name: &TopicName, partition: u32) -> &'static str {
    let name = format!("{name}-{partition}");
    let entries = list_root(env.storage.as_ref(), &env.root).unwrap_or_default();
    if entries.iter().any(|entry| entry.name == name && entry.kind == EntryKind::Other) {
        "it is a symbolic link whose target does not exist; check that the disk is mounted"
    } else {
        "its directory is missing"
    }
}

/// Creates the directories and first files of partitions. Completes those of an interrupted call.
///
/// # Errors
/// Returns [`ErrorKind::InvalidTopic`] if a directory belongs to another topic.
pub(super) fn make_partitions(
    env: &LogEnv,
    name: &TopicName,
    id: &TopicId,
    partitions: Range<u32>,
) -> Result<()> {
    if partitions.is_empty() {
        return Ok(());
    }
    // The journal may still have records of an earlier topic with this name, which must not reach the new partitions.
    env.journal.release_names(env, name.as_str(), &partitions)?;
    let partitions: Vec<u32> = partitions.collect();
    let dirs = TopicDirs::new(env, name, id);
    in_parallel(env.pool.threads_max(), &partitions, |partition| {
        if dirs.belongs_to_other_topic(*partition)? {
            Err(name_taken_error(name))
        } else {
            dirs.make(*partition)
        }
    })?;
    env.storage.sync_dir(&env.root)
}

/// Returns true if the directory of a partition exists, and has the id of this topic.
pub(super) fn is_made(env: &LogEnv, name: &TopicName, id: &TopicId, partition: u32) -> Result<bool> {
    Ok(read_id(env.storage.as_ref(), &partition_dir(env, name, partition))? == Some(*id))
}

/// Returns an error if the system cannot hold directories for a topic of this name.
pub(super) fn check_name(env: &LogEnv, name: &TopicName) -> Result<()> {
    if env.storage.has_windows_rules() && is_device_name(&format!("{name}-0")) {
        let why = "Windows takes the part before its first dot for the name of a device; use \"-\" or \"_\" in place \
                   of that dot";
        return Err(ErrorKind::InvalidTopic { topic: name.to_string(), why }.into());
    }
    Ok(())
}

/// Returns an error if a directory with the name of a new partition contains unknown records.
pub(super) fn check_free(env: &LogEnv, name: &TopicName, partitions: Range<u32>) -> Result<()> {
    for path in partitions.map(|partition| partition_dir(env, name, partition)) {
        if unless_lost(env.storage.list(&path))?.is_some_and(|files| holds_records(&files)) {
            let why = "it contains records that belong to no partition; move it away".to_owned();
            return Err(ErrorKind::NotAStore { path, why }.into());
        }
    }
    Ok(())
}

/// Returns an error if a directory with the name of a new partition contains anything.
pub(super) fn check_empty(env: &LogEnv, name: &TopicName, partitions: Range<u32>) -> Result<()> {
    for path in partitions.map(|partition| partition_dir(env, name, partition)) {
        if unless_lost(env.storage.list(&path))?
            .is_some_and(|files| files.iter().any(|file| !is_neutral(&file.name)))
        {
            return Err(name_taken_error(name));
        }
    }
    Ok(())
}

#[cold]
fn name_taken_error(name: &TopicName) -> Error {
    let why = "the directory of one of its partitions belongs to another topic or program, maybe because the \
               file system ignores upper and lower case; choose another name, or move that directory away";
    ErrorKind::InvalidTopic { topic: name.to_string(), why }.into()
}

/// Rolls back [`make_partitions`] for partitions that were never used. Skips directories that have records or belong to
/// another topic, and removes only the files that `make_partitions` creates. A directory with other files stays.
pub(super) fn unmake_partitions(
    env: &LogEnv,
    name: &TopicName,
    id: &TopicId,
    partitions: Range<u32>,
) -> Result<()> {
    let storage = env.storage.as_ref();
    let dirs = TopicDirs::new(env, name, id);
    for partition in partitions.rev() {
        let dir = partition_dir(env, name, partition);
        let files = match storage.list(&dir) {
            // A user's file can have the name of a partition.
            Err(error) if error.is_not_found() || error.is_not_a_directory() => continue,
            listed => listed?,
        };
        if holds_records(&files) || dirs.belongs_to_other_topic(partition)? {
            continue;
        }
        let segment_files = crate::log::first_segment_files();
        let metadata_files = [METADATA.to_owned(), LEADER_EPOCHS.to_owned()];
        for file in metadata_files.into_iter().chain(segment_files) {
            if_found(storage.remove_file(&dir.join(file)))?;
        }
        if files.iter().all(|file| is_own_file(&file.name)) {
            if_found(storage.remove_dir(&dir))?;
        } else {
            // Otherwise a power loss could bring the files back after the catalog has lost their entry.
            storage.sync_dir(&dir)?;
        }
    }
    storage.sync_dir(&env.root)
}

/// Returns `true` if a directory has only files that [`make_partitions`] has created for this topic, and no records.
pub(super) fn is_unused_partition(
    env: &LogEnv,
    name: &TopicName,
    id: &TopicId,
    partition: u32,
) -> Result<bool> {
    let files = match env.storage.list(&partition_dir(env, name, partition)) {
        // Another account's directory can have the name of a partition.
        Err(error) if error.is_not_found() || error.is_not_permitted() => return Ok(false),
        files => files?,
    };
    let has_foreign_file = files.iter().any(|file| !is_own_file(&file.name));
    if has_foreign_file || holds_records(&files) || !files.iter().any(is_of_partition) {
        return Ok(false);
    }
    Ok(!TopicDirs::new(env, name, id).belongs_to_other_topic(partition)?)
}

/// The directories of the partitions of one topic.
struct TopicDirs<'c> {
    env: &'c LogEnv,
    name: &'c TopicName,
    id: &'c TopicId,
    /// The names in the store's directory, read when they are first needed.
    names: OnceLock<HashSet<String>>,
}

impl<'c> TopicDirs<'c> {
    fn new(env: &'c LogEnv, name: &'c TopicName, id: &'c TopicId) -> Self {
        TopicDirs { env, name, id, names: OnceLock::new() }
    }

    /// Creates the directory of a partition with its metadata and an empty first segment, and syncs it.
    fn make(&self, partition: u32) -> Result<()> {
        let storage = self.env.storage.as_ref();
        let dir = partition_dir(self.env, self.name, partition);
        storage.create_dir(&dir)?;
        write_new(storage, &dir.join(METADATA), self.id.metadata().as_bytes())?;
        // The only entry says that leader epoch 0 begins at offset 0.
        write_new(storage, &dir.join(LEADER_EPOCHS), epochs_text(&[(0, 0)]).as_bytes())?;
        for name in crate::log::first_segment_files() {
            match storage.open(&dir.join(name), Open::New) {
                Err(error) if !error.is_already_exists_error() => return Err(error),
                _ => {}
            }
        }
        storage.sync_dir(&dir)
    }

    /// Returns `true` if the directory of a partition exists and belongs to another topic or program.
    fn belongs_to_other_topic(&self, partition: u32) -> Result<bool> {
        let storage = self.env.storage.as_ref();
        let dir = partition_dir(self.env, self.name, partition);
        let metadata = match read_small(storage, &dir.join(METADATA)) {
            Err(error) if error.is_corrupt() => return Ok(true),
            metadata => metadata?,
        };
        if let Some(id) = metadata.as_deref().and_then(TopicId::of_metadata) {
            return Ok(id != *self.id);
        }
        // The directory has no topic id. Either a crash lost the id of an interrupted call, and then there are no
        // records. Or an old broker, which writes no ids, created it. If that broker's topic differs from this one only
        // in case, the root does not list the directory under the expected name.
        let Some(files) = if_found(storage.list(&dir))? else { return Ok(false) };
        Ok(holds_records(&files) || is_of_user(&files) || !self.is_listed(partition)?)
    }

    /// Returns `true` if the root lists the partition's directory under exactly this name, including its case.
    fn is_listed(&self, partition: u32) -> Result<bool> {
        let names = match self.names.get() {
            Some(names) => names,
            None => {
                let entries = list_root(self.env.storage.as_ref(), &self.env.root)?;
                self.names.get_or_init(|| entries.into_iter().map(|entry| entry.name).collect())
            }
        };
        Ok(names.contains(&format!("{}-{partition}", self.name)))
    }
}
