//! Examines the directory of a log that is being opened, and removes from the log what recovery rejects.
//!
//! Invariants:
//! - A file with records is never removed. It is set aside under a name that is not read.
//! - In a read-only store nothing is changed.

use std::collections::HashSet;

use crate::error::Result;
use crate::limits::SEGMENT_BYTES_MAX;
use crate::log::compact::{self, Unsettled};
use crate::log::producers::{ProducerCache, snapshot};
use crate::log::recovery::classify::{RecoveryEvent, set_aside};
use crate::log::recovery::open::Opening;
use crate::record::Invalid;
use crate::segment::Segment;
use crate::segment::name::{self, SegmentFile};
use crate::sorted::{SortedSet, sort};
use crate::storage::{Entry, EntryKind, Open, read_small, remove_if_there};
use crate::sync::Arc;
use crate::types::Offset;

impl Opening<'_> {
    /// Returns bases and lengths of the `.log` files in order. Removes what interrupted operations have left.
    pub(in crate::log) fn survey(&mut self) -> Result<Vec<(Offset, u64)>> {
        let storage = Arc::clone(&self.env.storage);
        (self.in_flux, self.stand_in) = (None, None);
        let entries =
            if self.env.is_read_only() { self.list_beside_writer()? } else { self.settle_and_list()? };
        self.shared.clear();
        self.snapshots.clear();
        self.indexes.clear();
        let mut logs = Vec::new();
        let mut indexes = Vec::new();
        let mut leftovers = Vec::new();
        for entry in &entries {
            match SegmentFile::parse(&entry.name) {
                Some(SegmentFile::Log(_)) if entry.kind != EntryKind::File => {
                    let name = &entry.name;
                    let why = format!(
                        "{name} is a link or a directory instead of a file; restore the file, or \
                         move {name} away"
                    );
                    return Err(self.damaged(why));
                }
                _ if entry.kind != EntryKind::File => {}
                Some(SegmentFile::Log(_)) if entry.len > SEGMENT_BYTES_MAX => {
                    return Err(self.damaged(format!(
                        "{} has {} bytes, which is more than a segment can have; restore it, or move it away",
                        entry.name, entry.len
                    )));
                }
                Some(SegmentFile::Log(base)) => {
                    logs.push((base, entry.len));
                    if entry.links > 1 {
                        self.shared.insert(base);
                    }
                }
                Some(
                    SegmentFile::OffsetIndex(base)
                    | SegmentFile::TimeIndex(base)
                    | SegmentFile::TransactionIndex(base)
                    | SegmentFile::Digest(base),
                ) => {
                    indexes.push((base, entry.name.clone()));
                    let index = [".index", ".timeindex"].iter().any(|suffix| entry.name.ends_with(suffix));
                    *self.indexes.entry(base).or_default() += u8::from(index);
                    self.has_markers |= entry.name.ends_with(".txnindex");
                }
                Some(SegmentFile::Snapshot(offset)) => drop(self.snapshots.insert(offset)),
                Some(SegmentFile::Deleted | SegmentFile::Cleaned) => leftovers.push(entry.name.clone()),
                Some(SegmentFile::Swap) if !self.env.is_read_only() => {
                    return Err(self.interrupted(&entry.name));
                }
                Some(SegmentFile::Swap) if self.cleaned.swap.is_none() => {
                    self.in_flux = Some(entry.name.clone())
                }
                Some(SegmentFile::Swap) | None => {}
            }
        }
        sort(&mut logs);
        if self.in_flux.is_some() {
            return Ok(Vec::new());
        }
        if self.cleaned.sparse_below == Offset::MAX {
            // It is not known which segments were compacted. The active one was not.
            self.cleaned.sparse_below = logs.last().map_or(0, |last| last.0);
            if !self.env.is_read_only() {
                self.cleaned.write(storage.as_ref(), &self.dir)?;
            }
        }
        let bases: Vec<Offset> = logs.iter().map(|log| log.0).collect();
        let lost = self.survey_compacted(&entries, &logs)?;
        let is_leftover = |base: &Offset| bases.binary_search(base).is_err() && !lost.contains(base);
        leftovers.extend(indexes.into_iter().filter(|(base, _)| is_leftover(base)).map(|(_, name)| name));
        if !self.env.is_read_only() && !leftovers.is_empty() {
            for name in leftovers {
                let file = self.dir.join(name);
                self.env.storage.remove_file(&file)?;
                self.events.push(RecoveryEvent::LeftoverRemoved { file });
            }
            self.env.storage.sync_dir(&self.dir)?;
        }
        Ok(logs)
    }

    /// Completes an interrupted exchange of segments, and lists the directory.
    fn settle_and_list(&mut self) -> Result<Vec<Entry>> {
        let storage = self.env.storage.as_ref();
        let entries = storage.list(&self.dir)?;
        let is_of_compaction = |entry: &Entry| {
            entry.name == compact::FILE_NAME
                || entry.name.ends_with(compact::SWAP)
                || matches!(SegmentFile::parse(&entry.name), Some(SegmentFile::Digest(_)))
        };
        if !entries.iter().any(is_of_compaction) {
            self.cleaned = compact::Cleaned::default();
            return Ok(entries);
        }
        self.cleaned = match compact::settle(storage, &self.dir, self.hints.contiguous, &mut self.events) {
            Ok(cleaned) => cleaned,
            Err(Unsettled::Disk(error)) => return Err(error),
            Err(Unsettled::Neither(why)) => return Err(self.damaged(why)),
        };
        storage.list(&self.dir)
    }

    /// Lists the directory while a writer in another process may change it.
    fn list_beside_writer(&mut self) -> Result<Vec<Entry>> {
        let storage = self.env.storage.as_ref();
        self.cleaned = compact::readable(storage, &self.dir)?;
        // The committed end that was read may be from before a crash.
        self.limit = self.limit.map(|limit| limit.max(self.cleaned.needed_to));
        let mut entries = storage.list(&self.dir)?;
        // A segment's length is read after the next segment was seen, so it is complete.
        let is_log = |entry: &Entry| matches!(SegmentFile::parse(&entry.name), Some(SegmentFile::Log(_)));
        let seen: HashSet<String> = entries.into_iter().filter(is_log).map(|entry| entry.name).collect();
        entries = storage.list(&self.dir)?;
        entries.retain(|entry| !is_log(entry) || seen.contains(&entry.name));
        let mut moves = false;
        if let Some(swap) = self.cleaned.swap {
            // Files that are renamed during a listing may appear twice or not at all.
            let names = |entries: &[Entry]| -> SortedSet<_> {
                entries.iter().map(|entry| (entry.name.clone(), entry.file)).collect()
            };
            let all = storage.list(&self.dir)?;
            moves = names(&storage.list(&self.dir)?) != names(&all);
            entries = all;
            let moving = compact::see_exchange(swap, &mut entries);
            // The other new files get their regular names after the `.log`.
            let log = name::log(swap.base);
            let is_begun =
                entries.iter().all(|entry| entry.name.strip_suffix(compact::CLEANED) != Some(&log));
            self.stand_in = moving.or(is_begun.then_some(log)).map(|log| (swap.base, log.into()));
        }
        if moves || compact::readable(storage, &self.dir)? != self.cleaned {
            self.in_flux = Some(compact::FILE_NAME.to_owned());
        }
        Ok(entries)
    }

    /// Returns what is known about the log's producers. Snapshots that do not belong to it are removed.
    pub(in crate::log) fn producers(
        &mut self,
        segments: &[Arc<Segment>],
        log_start: Offset,
        end: Offset,
    ) -> Result<ProducerCache> {
        let bases: SortedSet<Offset> = segments.iter().map(|segment| segment.base()).collect();
        let mut snapshots = std::mem::take(&mut self.snapshots);
        let gone = snapshot::to_remove(&snapshots, &bases, log_start, end);
        snapshots.retain(|offset| !gone.contains(offset));
        if !self.env.is_read_only() && !gone.is_empty() {
            let is_beyond = gone.iter().any(|offset| *offset > end);
            for offset in gone {
                self.env.storage.remove_file(&self.dir.join(name::snapshot(offset)))?;
            }
            if is_beyond {
                // If such a snapshot came back after a crash, it would be used for other records.
                self.env.storage.sync_dir(&self.dir)?;
            }
        }
        // Done after a clean stop too: a roll does not sync its snapshot, and the power may fail soon after
        // the stop.
        if !self.env.is_read_only() {
            snapshots.retain(|offset| self.keeps_snapshot(*offset));
        }
        let unproven = match self.hints.clean {
            true => end,
            false => bases.range(..=self.proven).next_back().copied().unwrap_or(0),
        };
        Ok(ProducerCache::new(snapshots, unproven, self.hints.clean))
    }

    /// Removes a snapshot that a crash has damaged, and returns false then. This is done even for snapshots
    /// that are not needed, because a broker reports damaged ones.
    fn keeps_snapshot(&self, offset: Offset) -> bool {
        let storage = self.env.storage.as_ref();
        let path = self.dir.join(name::snapshot(offset));
        let torn = match read_small(storage, &path) {
            Ok(bytes) => bytes.is_none_or(|bytes| snapshot::decode(&bytes, offset).is_err()),
            Err(error) => error.is_corrupt(),
        };
        !torn || storage.remove_file(&path).is_err()
    }

    pub(in crate::log) fn cut_tail(
        &mut self,
        segment: &Segment,
        position: u64,
        len: u64,
        why: Invalid,
        keep: bool,
    ) -> Result<()> {
        if self.env.is_read_only() {
            return Ok(());
        }
        let quarantine = match keep {
            true => Some(set_aside(self.env.storage.as_ref(), &self.dir, segment, position, len)?),
            false => None,
        };
        segment.cut_keeping_time(|file| file.set_len(position))?;
        segment.file(Open::Write)?.sync_data()?;
        self.events.push(RecoveryEvent::TailCut {
            file: segment.path(),
            position,
            bytes: len - position,
            why: why.to_string(),
            quarantine,
        });
        Ok(())
    }

    /// Removes segments from the log by renaming them.
    pub(in crate::log) fn set_aside_all(&mut self, later: &[(Offset, u64)]) -> Result<()> {
        if later.is_empty() || self.env.is_read_only() {
            return Ok(());
        }
        let storage = &self.env.storage;
        for &(base, len) in later {
            let file = self.dir.join(name::log(base));
            let quarantine = (len > 0).then(|| self.dir.join(name::quarantine(base, 0)));
            match &quarantine {
                Some(to) => storage.rename(&file, to)?,
                None => storage.remove_file(&file)?,
            }
            self.remove_indexes(base)?;
            self.events.push(RecoveryEvent::SegmentSetAside { file, quarantine });
        }
        storage.sync_dir(&self.dir)
    }

    fn remove_indexes(&self, base: Offset) -> Result<()> {
        for name in [name::offset_index(base), name::time_index(base), name::txn_index(base)] {
            remove_if_there(self.env.storage.as_ref(), &self.dir.join(name))?;
        }
        Ok(())
    }
}
