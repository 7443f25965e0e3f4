//! Replaces the files of a partition in a checkpoint, all together.
//!
//! After a compaction, a mix of old and new segments would lack keys, or have deleted ones. After a deletion of all old
//! segments, it can have a gap. So all new files are first written under temporary names. Then the marker says
//! `incomplete` and lists them, and they are renamed. If that is interrupted, the next refresh completes it. So do a
//! repair and opening it for writing, for which the source is not needed.
//!
//! The marker's line for a file is `<partition>/<temporary name> <end> 0`. For a `.log` that replaces older segments,
//! `<end>` is the first offset after them. For other files it is 0.

use std::path::Path;

use super::marker::{Marker, Tail};
use crate::base::error::{ErrorKind, Result};
use crate::base::types::Offset;
use crate::disk::Storage;
use crate::format::segment::name;
use crate::log::compact::{self, Cleaned, SwapRecoveryError};

/// The temporary names of complete and synced files in one partition, each with its `<end>`.
#[derive(Default)]
pub(super) struct Renames(Vec<(String, Offset)>);

impl Renames {
    pub(super) fn add(&mut self, file: &Path, replaces_up_to: Option<Offset>) {
        self.0.push((file_name(file), replaces_up_to.unwrap_or(0)));
    }

    /// Gives the new files of the partition in `dir` their final names, all together. `marker` is the content of
    /// `logstead-checkpoint` in `root`. `tail` is the base offset of the partition's last segment afterwards, and the
    /// number of its bytes that are known to be correct.
    pub(super) fn apply(
        self,
        storage: &dyn Storage,
        (root, dir): (&Path, &Path),
        mut marker: Marker,
        tail: Tail,
    ) -> Result<()> {
        storage.sync_dir(dir)?;
        let dir = file_name(dir);
        // First write the renames into the marker, and mark the checkpoint as incomplete, so that they can be resumed
        // after a crash. `complete` then carries them out.
        marker.renames.extend(self.0.into_iter().map(|(file, end)| (format!("{dir}/{file}"), end)));
        marker.tails.insert(dir, tail);
        marker.complete = false;
        marker.write(storage, root)?;
        complete(storage, root, &mut marker)
    }
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Carries out the renames that `marker`, the content of `logstead-checkpoint`, lists for one partition, and then marks
/// the checkpoint as complete. Does nothing if it lists none. The directory must be locked.
pub(in crate::store) fn complete(storage: &dyn Storage, root: &Path, marker: &mut Marker) -> Result<()> {
    let Some(partition) = marker.renamed_partition() else { return Ok(()) };
    let dir = root.join(partition);
    finish_exchange(storage, &dir)?;
    // The first pass exchanges old segments for the new `.log` files that replace them, and the second renames the
    // other files. Exchanges come first, because they remove all files with the names of the old segments.
    for pass in [RenamePass::Exchanges, RenamePass::OtherFiles] {
        for file in storage.list(&dir)? {
            let Some(end) = marker.renames.get(&format!("{partition}/{}", file.name)) else { continue };
            if let Some((base, ..)) = name::split_suffix(&file.name)
                && base < *end
            {
                compact::exchange_for(storage, &dir, base..*end)?;
            } else if pass == RenamePass::OtherFiles {
                // Any other file just loses its temporary suffix.
                let path = dir.join(&file.name);
                storage.rename(&path, &path.with_extension(""))?;
            }
        }
    }
    storage.sync_dir(&dir)?;
    marker.renames.clear();
    marker.complete = true;
    marker.write(storage, root)
}

/// The two passes of `complete` over the files of a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RenamePass {
    Exchanges,
    OtherFiles,
}

/// Completes an interrupted exchange of segments in `dir`, and returns the directory's compaction state.
pub(super) fn finish_exchange(storage: &dyn Storage, dir: &Path) -> Result<Cleaned> {
    // Gaps in the log need not come from compactions.
    let is_created_here = false;
    let mut ignored_events = Vec::new();
    compact::recover_swaps(storage, dir, is_created_here, &mut ignored_events).map_err(|error| match error {
        SwapRecoveryError::Disk(error) => error,
        SwapRecoveryError::Neither(why) => {
            ErrorKind::BadFile { file: dir.join(compact::FILE_NAME), why }.into()
        }
    })
}
