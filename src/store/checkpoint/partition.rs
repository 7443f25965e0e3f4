//! Copies one partition for a checkpoint: hard links for closed segments, and a copy of the committed part of
//! the last one.
//!
//! Invariants:
//! - Nothing is changed before all new bytes are checked ([`plan`]).
//! - At any moment, and after a crash at any moment, the target directory contains a log that can be opened.
//!   Its segments follow one another, all but the last one are complete, and no other file refers to missing
//!   data.
//! - A file gets its final name when it is complete and durable. There is one exception: the last segment
//!   grows in place, after the bytes that the marker lists as correct.
//! - If segments were compacted since the last checkpoint, or all that the copy has were deleted, all new files get
//!   their names together ([`renames`]).
//! - Only the `.log` files of closed segments are shared, because they never change. Indexes and all other
//!   files are copied.
//! - If a `.log` file is up to date, so are its indexes, because they were durable before it got its name.
//!   The exception is the segment that was the last one: its indexes are written again until a checkpoint is
//!   completed in which it no longer is.

mod key_index;
mod plan;

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use crate::error::{Error, ErrorKind, Result};
use crate::log::LogSnapshot;
use crate::log::compact::{self, Cleaned};
use crate::log::flush::committed_file;
use crate::log::offset_files::{LEADER_EPOCHS, epochs_text};
use crate::log::producers::snapshot;
use crate::log::recovery::start;
use crate::segment::name::{self, SegmentFile};
use crate::segment::{Digested, IndexBytes, Segment, txn_index};
use crate::sorted::SortedSet;
use crate::storage::{
    Entry, EntryKind, Open, Storage, check_sum, copy_range, read_small, remove_if_there, write_new,
};
use crate::store::checkpoint::Checkpoint;
use crate::store::checkpoint::marker::{Marker, Tail};
use crate::store::checkpoint::renames::{self, Renames};
use crate::store::dirs::{self, remove_partition_dir};
use crate::store::{METADATA, SmallFile};
use crate::topic::catalog::TopicId;
use crate::types::Offset;
use plan::{DirectoryPair, Plan, SegmentPart, Step, has_content};

/// The files of a directory, by name.
type Names = HashMap<String, Entry>;

pub(super) struct PartitionCopier<'s> {
    storage: &'s dyn Storage,
    /// `false` once a hard link has failed.
    links: bool,
    pub(super) done: Checkpoint,
    root: &'s Path,
}

/// The result of copying one partition.
pub(super) struct CopiedPartition {
    /// Files that the source no longer has. They are removed once nothing refers to them.
    pub(super) stale: Vec<PathBuf>,
    /// Damage that the copy has got from the source.
    pub(super) damage: Option<Error>,
}

struct PartitionCopy<'p, 's> {
    copier: &'p mut PartitionCopier<'s>,
    snapshot: &'p LogSnapshot,
    from: &'p Path,
    to: &'p Path,
    there: Names,
    /// Files were created or renamed since the directory was last synced.
    dirty: bool,
    /// While this is set, new files keep their temporary names and are added here.
    deferred: Option<Renames>,
}

impl<'s> PartitionCopier<'s> {
    pub(super) fn new(storage: &'s dyn Storage, root: &'s Path) -> Self {
        PartitionCopier { storage, links: true, done: Checkpoint::default(), root }
    }

    pub(super) fn without_links(self) -> Self {
        PartitionCopier { links: false, ..self }
    }

    /// Returns an error if the store lacks records that the directory `to` has of the same topic. Nothing is changed.
    pub(super) fn check_continues(&self, to: &Path, snapshot: &LogSnapshot, known: Tail) -> Result<()> {
        let here = Names::new();
        let there = names(self.storage, to)?;
        DirectoryPair {
            here: &here,
            storage: self.storage,
            to,
            there: &there,
            known: Some(known),
            rechecks: false,
        }
        .check_continues(snapshot)
    }

    /// Updates the directory `to` to the state `snapshot` of the log in `from`, whose file names must be locked. `id`
    /// is that of the topic, if the catalog has it. `known` is the partition's entry in the marker of the previous
    /// checkpoint, and `was_damaged` says that this marker notes damage. After [`ErrorKind::Damaged`] the directory has
    /// the same records as before.
    pub(super) fn copy_partition(
        &mut self,
        from: &Path,
        to: &Path,
        id: Option<TopicId>,
        snapshot: &LogSnapshot,
        known: Option<Tail>,
        was_damaged: bool,
    ) -> Result<CopiedPartition> {
        let storage = self.storage;
        let root = self.root;
        let source = snapshot.storage();
        let here = names(source, from)?;
        let metadata = match id {
            Some(id) => Some(id.metadata().into_bytes()),
            None => read_small(source, &from.join(METADATA))?,
        };
        let (cleaned, there) = self.settle(to, known.is_none(), metadata.as_deref())?;
        // An interrupted checkpoint may have copied damage without noting it.
        let rechecks = was_damaged || known.is_none();
        let plan = DirectoryPair { here: &here, storage, to, there: &there, known, rechecks }.plan(snapshot);
        let Plan { mut pieces, damage } = plan.map_err(|error| {
            // In a read-only store the writer may have removed a file. Otherwise it is lost.
            let is_lost = !snapshot.is_read_only() && (error.is_not_found() || error.is_corrupt());
            match error.kind() {
                ErrorKind::Damaged { .. } => error,
                _ if is_lost || error.is_unreadable() => snapshot.damaged(error.to_string()),
                _ => error,
            }
        })?;
        storage.create_dir(to)?;
        if cleaned.sparse_below < snapshot.cleaned.sparse_below {
            // Says which segments may have gaps, before such a segment is copied.
            let exchanges = cleaned.exchanges.max(snapshot.cleaned.exchanges);
            Cleaned { needed_to: cleaned.needed_to, exchanges, swap: None, ..snapshot.cleaned }
                .write(storage, to)?;
        }
        let mut copy =
            PartitionCopy { copier: self, snapshot, from, to, there, dirty: false, deferred: None };
        copy.small_file(METADATA, metadata)?;
        // Write these files before the copy's catalog lists more partitions.
        for file in SmallFile::of_topic() {
            copy.topic_file(&here, file)?;
        }
        // Without `known`, the directory is not a part of a complete checkpoint.
        let marker = if known.is_some() && copy.needs_all_together(&pieces) {
            Marker::read(storage, root)?
        } else {
            None
        };
        copy.deferred = marker.as_ref().map(|_| Renames::default());
        for piece in &mut pieces {
            copy.piece(piece)?;
        }
        copy.other_files(&pieces, &here)?;
        if let Some((renames, marker)) = copy.deferred.take().zip(marker) {
            renames.apply(storage, (root, to), marker, (snapshot.last.base(), snapshot.position))?;
            copy.there = names(storage, to)?;
        }
        for piece in &pieces {
            copy.note_without_gaps(piece.segment)?;
        }
        copy.key_index(&here);
        copy.settle()?;
        let mut kept: SortedSet<Offset> = pieces.iter().map(|piece| piece.segment.base()).collect();
        kept.extend(pieces.iter().filter_map(|piece| piece.segment.lost_from()));
        let damage = damage.map(|why| snapshot.damaged(format!("{why}, in the checkpoint too")));
        Ok(CopiedPartition { stale: copy.stale(&kept, &here, snapshot.end), damage })
    }

    /// Returns what the directory says about compactions, and its files. First completes what an interrupted checkpoint
    /// has left: an exchange of segments or, if the marker does not know it, the directory of a topic with another id.
    fn settle(&self, to: &Path, is_unknown: bool, metadata: Option<&[u8]>) -> Result<(Cleaned, Names)> {
        let storage = self.storage;
        match storage.list(to) {
            Err(error) if error.is_not_found() => return Ok(Default::default()),
            // A deleted topic with this name leaves the folders that other programs have put into its directories.
            Ok(files) if files.iter().all(|file| file.kind == EntryKind::Directory) => {}
            Ok(files) if dirs::is_of_user(&files) => {
                let why = "it has the name of a partition, but other files".to_owned();
                return Err(ErrorKind::NotACheckpoint { path: to.to_owned(), why }.into());
            }
            listed => drop(listed?),
        }
        if is_unknown && read_small(storage, &to.join(METADATA))?.as_deref() != metadata {
            return remove_partition_dir(storage, to).1.map(|()| Default::default());
        }
        Ok((renames::settle(storage, to)?, names(storage, to)?))
    }
}

impl PartitionCopy<'_, '_> {
    fn storage(&self) -> &dyn Storage {
        self.copier.storage
    }

    /// Returns `true` if the old segments and only some of the new ones would lack records.
    fn needs_all_together(&self, pieces: &[SegmentPart<'_>]) -> bool {
        let is_compacted = self.snapshot.cleaned.sparse_below > 0;
        let is_newly_compacted = |SegmentPart { step, segment, .. }: &SegmentPart<'_>| {
            *step == Step::Exchange || *step == Step::Put && is_compacted && !segment.is_contiguous()
        };
        self.lacks_first_segment(pieces) || pieces.iter().any(is_newly_compacted)
    }

    /// Returns `true` if the copy lacks the first segment of the source. Then the source has deleted the segments of
    /// the copy, and there can be a gap between these and the new ones.
    fn lacks_first_segment(&self, pieces: &[SegmentPart<'_>]) -> bool {
        pieces.first().is_some_and(|first| !self.there.contains_key(&name::log(first.segment.base())))
    }

    fn piece(&mut self, piece: &mut SegmentPart<'_>) -> Result<()> {
        let base = piece.segment.base();
        match piece.step {
            Step::Keep => self.copier.done.segments_kept += 1,
            Step::Index => {
                self.put_indexes(piece)?;
                self.copier.done.segments_kept += 1;
            }
            Step::Put => {
                let tmp = self.write_log(piece)?;
                let log = name::log(base);
                // If the copy has the segment, the log comes first, so that the indexes never refer to missing data.
                // For a new segment the indexes come first, so that the log never lacks them.
                let is_new = !self.there.contains_key(&log);
                if is_new {
                    self.put_indexes(piece)?;
                }
                if let Some(tmp) = tmp {
                    self.rename(&tmp, &log)?;
                    self.settle()?;
                }
                if !is_new {
                    self.put_indexes(piece)?;
                }
            }
            Step::Exchange => self.exchange(piece)?,
        }
        Ok(())
    }

    /// Writes the files that describe the segments, which must be written already.
    fn other_files(&mut self, pieces: &[SegmentPart<'_>], here: &Names) -> Result<()> {
        let snapshot = self.snapshot;
        // Write the start of the log before any data before it is removed. It also hides old segments that the new ones
        // do not follow, until the checkpoint is finished and they are removed.
        let is_inside_segment = pieces.iter().all(|piece| piece.segment.base() != snapshot.log_start);
        let hides_old_segments = self.deferred.is_some() && self.lacks_first_segment(pieces);
        let without_records = snapshot.records_end..snapshot.log_start;
        if is_inside_segment || hides_old_segments || !without_records.is_empty() {
            self.small_file(start::FILE_NAME, Some(start::start_file(without_records)))?;
        }
        if !snapshot.epochs.is_empty() {
            self.small_file(LEADER_EPOCHS, Some(epochs_text(&snapshot.epochs).into_bytes()))?;
        }
        for entry in here.values().filter(|entry| entry.kind == EntryKind::File) {
            if let Some(SegmentFile::Snapshot(offset)) = SegmentFile::parse(&entry.name)
                && offset < snapshot.end
            {
                self.if_valid(here, &entry.name, |bytes| snapshot::decode(bytes, offset).is_ok())?;
            }
        }
        for piece in pieces.iter().filter(|piece| piece.step != Step::Exchange) {
            self.small_file(&name::txn_index(piece.segment.base()), self.aborted(piece)?)?;
            self.digest(piece.segment)?;
        }
        if snapshot.end > 0 {
            self.small_file(&name::snapshot(snapshot.end), Some(snapshot.producer_snapshot.clone()))?;
        }
        // The file with the committed end is written after the data to which it refers.
        self.settle()?;
        self.small_file(committed_file::FILE_NAME, snapshot.committed())
    }

    /// Links or copies the `.log` to a temporary name, and returns that. Returns `None` if the file that the copy has
    /// was extended instead.
    fn write_log(&mut self, piece: &SegmentPart<'_>) -> Result<Option<PathBuf>> {
        let log = name::log(piece.segment.base());
        let tmp = self.tmp(&log)?;
        if piece.can_link && self.link(&log, &tmp)? {
            return Ok(Some(tmp));
        }
        let (file, from) = match piece.copied {
            Some(copied) => (self.storage().open(&self.to.join(&log), Open::Write)?, copied),
            None => (self.storage().open(&tmp, Open::New)?, 0),
        };
        let write = || {
            if piece.len > 0 {
                let source = piece.segment.file(Open::Read)?;
                copy_range(source.as_ref(), file.as_ref(), from..piece.len, &self.from.join(&log))?;
            }
            if piece.copied.is_some() && file.len()? > piece.len {
                // This data was written by an interrupted checkpoint.
                file.set_len(piece.len)?;
            }
            file.sync_data()
        };
        // Otherwise whoever opens the copy could read bytes from the cache that the device does not have.
        write().inspect_err(|_| drop(file.set_len(from)))?;
        file.release(from..piece.len);
        self.copier.done.segments_copied += 1;
        self.copier.done.bytes_copied += piece.len - from;
        Ok(if piece.copied.is_none() { Some(tmp) } else { None })
    }

    /// Gives a closed segment a second name in the copy. Returns `false` if it has to be copied instead.
    fn link(&mut self, log: &str, tmp: &Path) -> Result<bool> {
        if !self.copier.links {
            return Ok(false);
        }
        match self.snapshot.storage().hard_link(&self.from.join(log), tmp) {
            // Another process has removed the name, but the open file can still be read.
            Err(error) if error.is_not_found() => Ok(false),
            linked => {
                self.copier.links = linked?;
                self.copier.done.segments_linked += u64::from(self.copier.links);
                Ok(self.copier.links)
            }
        }
    }

    /// Replaces segments with the compacted one that was made of them. This works like the exchange in the
    /// log itself, so after a crash either the old ones or the new one are there.
    fn exchange(&mut self, piece: &mut SegmentPart<'_>) -> Result<()> {
        let segment = piece.segment;
        let storage = self.copier.storage;
        let base = segment.base();
        let index = index_of(piece)?;
        let aborted = self.aborted(piece)?;
        let others = [
            (name::offset_index(base), Some(index.offsets.as_slice())),
            (name::time_index(base), Some(index.times.as_slice())),
            (name::txn_index(base), aborted.as_deref()),
            (name::digest(base), segment.digest_bytes()?),
        ];
        for (name, bytes) in others {
            let tmp = self.tmp(&name)?;
            if let Some(bytes) = bytes {
                write_new(storage, &tmp, bytes)?;
            }
        }
        if let Some((log, renames)) = self.write_log(piece)?.zip(self.deferred.as_mut()) {
            renames.add(&log, Some(piece.end));
            return Ok(());
        }
        compact::exchange_for(storage, self.to, base..piece.end)?;
        self.there = names(storage, self.to)?;
        Ok(())
    }

    /// Returns the content of a segment's index of aborted transactions, or `None` if there are none.
    /// That file has no checksum, so before the copy's changes, the source's is compared with its batches.
    fn aborted(&self, piece: &SegmentPart<'_>) -> Result<Option<Vec<u8>>> {
        let encoded = || -> Result<_> {
            let aborted = self.snapshot.aborted(piece.segment)?;
            Ok(if aborted.is_empty() { None } else { Some(txn_index::encoded(&aborted)) })
        };
        let listed = encoded()?;
        let name = name::txn_index(piece.segment.base());
        let is_there = match &listed {
            Some(listed) => has_content(self.storage(), &self.to.join(name), listed)?,
            None => !self.there.contains_key(&name),
        };
        if is_there && !piece.has_markers {
            return Ok(listed);
        }
        self.snapshot.correct_aborted(piece.segment)?;
        encoded()
    }

    /// Notes where the compacted part has no gaps, and where it lacks a segment.
    fn note_without_gaps(&mut self, segment: &Segment) -> Result<()> {
        if let Some(base) = segment.base_to_note().filter(|base| *base < self.snapshot.cleaned.sparse_below) {
            Digested::write_without_gaps(self.storage(), self.to, base)?;
            self.dirty = true;
        }
        Ok(())
    }

    /// Copies the digest of a compacted segment if it differs.
    fn digest(&mut self, segment: &Segment) -> Result<()> {
        let name = name::digest(segment.base());
        match segment.digest_bytes()? {
            Some(bytes) if !has_content(self.storage(), &self.to.join(&name), bytes)? => {
                self.put(&name, bytes)
            }
            _ => Ok(()),
        }
    }

    /// Copies a small file, unless it is missing or damaged in the source.
    fn if_valid(&mut self, here: &Names, name: &str, is_valid: impl Fn(&[u8]) -> bool) -> Result<()> {
        if !here.contains_key(name) {
            return Ok(());
        }
        match read_small(self.snapshot.storage(), &self.from.join(name))? {
            Some(bytes) if is_valid(&bytes) => self.small_file(name, Some(bytes)),
            _ => Ok(()),
        }
    }

    /// Copies a file about the whole topic. If it is lost or damaged, the checkpoint keeps the copy that it has.
    fn topic_file(&mut self, here: &Names, file: &SmallFile) -> Result<()> {
        let mut bytes = None;
        if here.contains_key(file.name) {
            bytes = read_small(self.snapshot.storage(), &self.from.join(file.name))?;
            bytes.take_if(|bytes| check_sum(bytes).is_err());
        }
        if bytes.is_none() && self.there.contains_key(file.name) {
            let kept = read_small(self.storage(), &self.to.join(file.name))?;
            bytes = kept.map(|kept| file.of_stale_copy(&kept));
        }
        if bytes.is_some() { self.small_file(file.name, bytes) } else { Ok(()) }
    }

    /// Writes both indexes of a segment, durably.
    fn put_indexes(&mut self, piece: &mut SegmentPart<'_>) -> Result<()> {
        let base = piece.segment.base();
        let index = index_of(piece)?;
        self.put(&name::offset_index(base), &index.offsets)?;
        self.put(&name::time_index(base), &index.times)?;
        self.settle()
    }

    /// Writes a complete, synced file under its final name. The directory is not synced yet.
    fn put(&mut self, name: &str, bytes: &[u8]) -> Result<()> {
        let tmp = self.tmp(name)?;
        let file = self.storage().open(&tmp, Open::New)?;
        file.write_at(bytes, 0)?;
        file.sync_data()?;
        drop(file);
        self.rename(&tmp, name)
    }

    /// Replaces a small file if it differs. `None` removes it.
    fn small_file(&mut self, name: &str, bytes: Option<Vec<u8>>) -> Result<()> {
        let path = self.to.join(name);
        match bytes {
            Some(bytes) if read_small(self.storage(), &path)?.as_ref() != Some(&bytes) => {
                let tmp = self.to.join(format!("{name}.tmp"));
                write_new(self.storage(), &tmp, &bytes)?;
                self.rename(&tmp, name)?;
                self.settle()
            }
            None if self.there.contains_key(name) => {
                self.storage().remove_file(&path)?;
                self.storage().sync_dir(self.to)
            }
            _ => Ok(()),
        }
    }

    /// Returns an unused temporary name. If such a file is left over, opening the log removes it.
    fn tmp(&self, name: &str) -> Result<PathBuf> {
        let tmp = format!("{name}.cleaned");
        let path = self.to.join(&tmp);
        if self.there.contains_key(&tmp) {
            remove_if_there(self.storage(), &path)?;
        }
        Ok(path)
    }

    fn rename(&mut self, from: &Path, name: &str) -> Result<()> {
        if let Some(renames) = &mut self.deferred {
            renames.add(from, None);
            return Ok(());
        }
        self.dirty = true;
        self.storage().rename(from, &self.to.join(name))
    }

    fn settle(&mut self) -> Result<()> {
        if std::mem::take(&mut self.dirty) {
            self.storage().sync_dir(self.to)?;
        }
        Ok(())
    }

    /// Returns the files of segments that no longer exist, and those that interrupted checkpoints have left.
    fn stale(&self, kept: &SortedSet<Offset>, here: &Names, end: Offset) -> Vec<PathBuf> {
        let is_stale = |name: &&String| match SegmentFile::parse(name) {
            Some(
                SegmentFile::Log(base)
                | SegmentFile::OffsetIndex(base)
                | SegmentFile::TimeIndex(base)
                | SegmentFile::TransactionIndex(base)
                | SegmentFile::Digest(base),
            ) => !kept.contains(&base),
            Some(SegmentFile::Snapshot(offset)) => offset != end && !here.contains_key(*name),
            Some(SegmentFile::Deleted | SegmentFile::Cleaned | SegmentFile::Swap) => true,
            // A small file that was being replaced, or what a repair has set aside. That can have erased records.
            None => name.ends_with(".tmp") || name.starts_with(name::QUARANTINE_PREFIX),
        };
        let files = self.there.iter().filter(|(_, entry)| entry.kind != EntryKind::Directory);
        files.map(|(name, _)| name).filter(is_stale).map(|name| self.to.join(name)).collect()
    }
}

fn index_of(piece: &mut SegmentPart<'_>) -> Result<IndexBytes> {
    piece.index.take().map_or_else(|| piece.segment.index_below(piece.len, piece.end), Ok)
}

fn names(storage: &dyn Storage, dir: &Path) -> Result<Names> {
    Ok(storage.list(dir)?.into_iter().map(|entry| (entry.name.clone(), entry)).collect())
}
