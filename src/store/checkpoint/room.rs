//! Keeps a checkpoint on the disk of its store from taking the space that the store needs for new records.

use std::collections::HashMap;
use std::path::Path;

use super::target::Target;
use crate::base::error::{Error, ErrorKind, Result, unless_lost};
use crate::base::sync::Arc;
use crate::disk::Storage;
use crate::format::segment::name;
use crate::log::{LogEnv, LogSnapshot};
use crate::store::meta;
use crate::store::open::LOCK;
use crate::topic::TopicInner;

/// Returns how many bytes a refresh may use to replace hard links: half of what the store can spare after the bytes
/// that the copy lacks. Returns [`ErrorKind::Full`] if it cannot spare these.
pub(super) fn spare_bytes(
    env: &LogEnv,
    target: &Target<'_>,
    topics: &[(Arc<TopicInner>, Vec<Result<LogSnapshot>>)],
) -> Result<u64> {
    let storage = target.storage;
    let Some(free_bytes) = storage.free_bytes(&target.root) else { return Ok(u64::MAX) };
    let store_bytes: u64 = topics.iter().flat_map(|(_, snapshots)| snapshots).flatten().map(size_of).sum();
    let room =
        free_bytes.saturating_sub(env.space.quota.headroom_bytes(store_bytes.saturating_add(free_bytes)));
    // If the whole store fits twice, no directory has to be listed.
    if store_bytes <= room / 2 || !share_space(storage, &env.root, &target.root)? {
        return Ok(u64::MAX);
    }
    let mut closed_bytes = 0;
    let mut active_bytes = 0;
    for (topic, snapshots) in topics {
        for snapshot in snapshots.iter().flatten() {
            let dir = target.root.join(format!("{}-{}", topic.name, snapshot.partition()));
            let files = unless_lost(storage.list(&dir))?.unwrap_or_default();
            let lengths: HashMap<_, _> = files.into_iter().map(|file| (file.name, file.len)).collect();
            let lacking =
                |base, len: u64| len.saturating_sub(lengths.get(&name::log(base)).copied().unwrap_or(0));
            for segment in &snapshot.sealed {
                closed_bytes += lacking(segment.base(), segment.written());
            }
            active_bytes += lacking(snapshot.last.base(), snapshot.position);
        }
    }
    let needed_bytes = closed_bytes + active_bytes;
    // The newest records may use half of what is free, so that a backup goes on while the disk is nearly full.
    if needed_bytes > room && (closed_bytes > 0 || needed_bytes > free_bytes / 2) {
        let advice = format!(
            "the checkpoint needs {needed_bytes} bytes on the disk of the store, which can spare {room}; free space, \
             or use another disk"
        );
        return Err(Error::with_advice(ErrorKind::Full { path: target.root.clone() }, advice));
    }
    Ok(room.saturating_sub(needed_bytes) / 2)
}

fn size_of(snapshot: &LogSnapshot) -> u64 {
    snapshot.sealed.iter().map(|segment| segment.written()).sum::<u64>() + snapshot.position
}

/// Returns true if a store and its copy take their space from the same disk. Subvolumes and datasets have device
/// numbers of their own, so these are known by their free space. That of the store is read twice, because it changes.
fn share_space(storage: &dyn Storage, store: &Path, copy: &Path) -> Result<bool> {
    let [before, of_copy, after] = [store, copy, store].map(|dir| storage.free_bytes(dir));
    let has_same_free_bytes = (before.min(after)..=before.max(after)).contains(&of_copy);
    Ok(has_same_free_bytes || device_of(storage, store, meta::FILE_NAME)? == device_of(storage, copy, LOCK)?)
}

/// Returns the number of the device that has the file `name` of a directory.
fn device_of(storage: &dyn Storage, dir: &Path, name: &str) -> Result<Option<u64>> {
    Ok(storage.list(dir)?.iter().find(|entry| entry.name == name).map(|entry| entry.file.0))
}
