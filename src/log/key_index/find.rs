//! Finds records by key or header: takes their places from the index, and reads them from the log.

use std::collections::VecDeque;
use std::iter::FusedIterator;
use std::ops::Range;

use super::recent_matches::{RecentMatches, RecordLocation, Unlisted};
use super::unread::search_unread;
use super::{IndexSpec, IndexState, KeyIndex, SearchTerm};
use crate::config::IsolationLevel;
use crate::error::{ErrorKind, Result};
use crate::key_index::Run;
use crate::log::records::Picked;
use crate::log::{Log, ReadOptions, Records, SharedRecord};
use crate::sync::Arc;
use crate::types::Offset;

/// How often a search continues after a damaged part of the index was built again. If the disk returns errors
/// for every file, the search ends with an error.
const REPAIRS_MAX: usize = 10;

/// The reason why [`Locations`] cannot return the next place yet.
enum Obstacle {
    Damaged(Arc<Run>),
    Unlisted,
}

impl From<Arc<Run>> for Obstacle {
    fn from(run: Arc<Run>) -> Obstacle {
        Obstacle::Damaged(run)
    }
}

impl From<Unlisted> for Obstacle {
    fn from(_: Unlisted) -> Obstacle {
        Obstacle::Unlisted
    }
}

/// The places of a hash in an index, in order. They can be taken from both ends. A run is only searched when it is
/// its turn.
#[derive(Debug)]
struct Locations {
    /// The index to which the hash belongs.
    spec: Option<Arc<IndexSpec>>,
    hash: u64,
    /// The offsets that were not returned yet.
    offsets: Range<Offset>,
    runs: Arc<Vec<Arc<Run>>>,
    /// The runs that were not searched yet.
    left: Range<usize>,
    front: Option<RunMatches>,
    back: Option<RunMatches>,
    recent: RecentMatches,
}

/// The entries that were found in a run and not returned yet.
#[derive(Debug)]
struct RunMatches {
    run: Arc<Run>,
    entries: Range<usize>,
}

impl RunMatches {
    fn take(&mut self, from_back: bool) -> Result<Option<RecordLocation>, Arc<Run>> {
        let index = if from_back { self.entries.next_back() } else { self.entries.next() };
        let entry = index.map(|index| self.run.entry(index)).transpose();
        let entry = entry.map_err(|_| Arc::clone(&self.run))?;
        Ok(entry.map(|entry| (entry.offset, entry.position)))
    }
}

impl Locations {
    fn search(&self, run: usize) -> Result<Option<RunMatches>, Arc<Run>> {
        let Some(run) = self.runs.get(run) else { return Ok(None) };
        let entries = run.find(self.hash, &self.offsets).map_err(|_| Arc::clone(run))?;
        Ok(Some(RunMatches { run: Arc::clone(run), entries }))
    }

    /// Returns the next place.
    fn take(&mut self, from_back: bool) -> Result<Option<RecordLocation>, Obstacle> {
        while !self.offsets.is_empty() {
            let place = if from_back { self.take_last()? } else { self.take_first()? };
            let Some(place) = place else { break };
            // A record has several entries with one hash if it has a header twice.
            if self.offsets.contains(&place.0) {
                match from_back {
                    true => self.offsets.end = place.0,
                    false => self.offsets.start = place.0 + 1,
                }
                return Ok(Some(place));
            }
        }
        Ok(None)
    }

    fn take_first(&mut self) -> Result<Option<RecordLocation>, Obstacle> {
        loop {
            if let Some(found) = &mut self.front
                && let Some(place) = found.take(false)?
            {
                return Ok(Some(place));
            }
            match self.left.next() {
                Some(run) => self.front = self.search(run)?,
                None => break,
            }
        }
        let last = self.back.as_mut().map(|found| found.take(false)).transpose()?.flatten();
        Ok(if last.is_some() { last } else { self.recent.pop_front()? })
    }

    fn take_last(&mut self) -> Result<Option<RecordLocation>, Obstacle> {
        if let Some(place) = self.recent.pop_back()? {
            return Ok(Some(place));
        }
        loop {
            if let Some(found) = &mut self.back
                && let Some(place) = found.take(true)?
            {
                return Ok(Some(place));
            }
            match self.left.next_back() {
                Some(run) => self.back = self.search(run)?,
                None => break,
            }
        }
        Ok(self.front.as_mut().map(|found| found.take(true)).transpose()?.flatten())
    }
}

impl KeyIndex<'_> {
    /// Returns the last committed record with this value.
    pub(crate) fn last_of(
        &self,
        wanted: SearchTerm,
        isolation_level: IsolationLevel,
    ) -> Result<Option<SharedRecord>> {
        self.check_indexed(&wanted)?;
        if isolation_level == IsolationLevel::ReadCommitted
            && let Some(record) = self.last_behind_open(&wanted)?
        {
            return Ok(Some(record));
        }
        let latest = {
            let state = self.up_to_date()?;
            state.spec.as_ref().and_then(|spec| {
                let latest = state.tail.recent.back(wanted.hash(spec)).next()?;
                spec.unread.within(&(latest.offset..Offset::MAX)).is_empty().then_some(latest)
            })
        };
        // Usually the latest entry leads to the record, and the others need not be collected.
        if let Some(latest) = latest
            && let Some(records) =
                read_at_location(self.log, (latest.offset, latest.position), isolation_level)?
            && let Some(record) = records.iter().next().filter(|record| record.offset() == latest.offset)
            && wanted.is_in(&record)
        {
            return Ok(Some(record.share()));
        }
        self.find(wanted, 0..Offset::MAX, isolation_level)?.next_back().transpose()
    }

    /// Returns the last committed record with this value after the start of an open transaction. Reads end there, but a
    /// program must find what it has committed, whatever other transactions do.
    fn last_behind_open(&self, wanted: &SearchTerm) -> Result<Option<SharedRecord>> {
        let stable = self.log.stable_end()?;
        if stable >= self.log.high_watermark() {
            return Ok(None);
        }
        let (end, undecided) = self.log.undecided()?;
        for record in self.find(wanted.clone(), stable..end, IsolationLevel::ReadUncommitted)?.rev() {
            let record = record?;
            let offset = record.record().offset();
            let records = self.log.read(offset, ReadOptions::without_values(1))?;
            // A compaction may have removed it meanwhile.
            let Some(batch) = records.batches().next().filter(|batch| batch.base_offset() <= offset) else {
                continue;
            };
            let id = batch.producer_id();
            let is_undecided = undecided.iter().any(|(first, producer)| *producer == id && *first <= offset);
            if !batch.is_transactional()
                || !is_undecided
                    && !self.log.producers.ends_in(offset..offset + 1)?.is_aborted(id, offset..offset + 1)?
            {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Returns the committed records with this value.
    pub(crate) fn find(
        &self,
        wanted: SearchTerm,
        offsets: Range<Offset>,
        isolation_level: IsolationLevel,
    ) -> Result<KeyRecords> {
        self.check_indexed(&wanted)?;
        let offsets = offsets.start.max(self.log.log_start())..offsets.end;
        let state = self.up_to_date()?;
        let search = |offsets: Range<Offset>, is_indexed: bool| Search {
            log: Arc::clone(self.log),
            wanted: wanted.clone(),
            isolation_level,
            locations: state.locations(&wanted, if is_indexed { offsets.clone() } else { 0..0 }),
            unread: if is_indexed { 0..0 } else { offsets },
            found: VecDeque::new(),
            batch: None,
            repairs: 0,
        };
        let (mut searches, mut next) = (VecDeque::new(), offsets.start);
        for unread in state.spec.iter().flat_map(|spec| spec.unread.within(&offsets)) {
            searches
                .extend([search(next..unread.start, true), search(unread.clone(), false)].map(Source::One));
            next = unread.end;
        }
        searches.push_back(Source::One(search(next..offsets.end, true)));
        Ok(KeyRecords { searches })
    }

    /// Returns the number of entries for this value, without reading records. A result of `enough` or more can be too
    /// small.
    #[cfg(feature = "events")]
    pub(crate) fn count(&self, wanted: &SearchTerm, offsets: Range<Offset>, enough: usize) -> Result<usize> {
        self.check_indexed(wanted)?;
        let (hash, runs, recent) = {
            let state = self.up_to_date()?;
            let hash = state.spec.as_ref().map_or(0, |spec| wanted.hash(spec));
            let recent = state.tail.recent.back_within(hash, offsets.clone()).take(enough).count();
            (hash, Arc::clone(&state.runs), recent)
        };
        // A damaged run is repaired by the search that needs it.
        let in_runs = runs.iter().map(|run| run.find(hash, &offsets).map_or(enough, |entries| entries.len()));
        Ok(recent + in_runs.sum::<usize>())
    }

    fn check_indexed(&self, wanted: &SearchTerm) -> Result<()> {
        if wanted.is_indexed(&self.log.config().index) {
            return Ok(());
        }
        let by = match wanted {
            SearchTerm::Key(_) => "key".to_owned(),
            SearchTerm::Header(name, _) => format!("the header {name:?}"),
        };
        Err(ErrorKind::NotIndexed { topic: self.log.topic.to_string(), by }.into())
    }
}

/// Reads the record at a place and those after it in its batch. Returns `None` if it was deleted.
fn read_at_location(
    log: &Log,
    (offset, position): RecordLocation,
    level: IsolationLevel,
) -> Result<Option<Records>> {
    match log.read_near(offset, position, level) {
        Ok(records) => Ok(Some(records)),
        Err(error) => match error.kind() {
            ErrorKind::OffsetOutOfRange { valid, .. } if offset < valid.start => Ok(None),
            _ => Err(error),
        },
    }
}

impl IndexState {
    fn locations(&self, wanted: &SearchTerm, offsets: Range<Offset>) -> Locations {
        let hash = self.spec.as_ref().map_or(0, |spec| wanted.hash(spec));
        // Records that are indexed later do not belong to this search.
        let offsets = offsets.start..offsets.end.min(self.tail.recent.linked_to());
        let recent = RecentMatches::new(&self.tail.recent, hash, &offsets);
        let runs = Arc::clone(&self.runs);
        let first = runs.partition_point(|run| run.head.to <= offsets.start);
        let end = runs.partition_point(|run| run.head.from < offsets.end);
        let (spec, left) = (self.spec.clone(), first..end.max(first));
        Locations { spec, hash, offsets, runs, left, front: None, back: None, recent }
    }
}

/// The batch that was read last.
#[derive(Debug)]
struct LastBatch {
    offsets: Range<Offset>,
    /// All records that were searched for, once a second one is needed.
    found: Option<Option<Picked>>,
}

/// A search in a range of offsets of one partition.
#[derive(Debug)]
struct Search {
    log: Arc<Log>,
    wanted: SearchTerm,
    isolation_level: IsolationLevel,
    locations: Locations,
    /// Offsets that the index lacks, until they are read.
    unread: Range<Offset>,
    /// Results that were found without `locations`.
    found: VecDeque<Result<SharedRecord>>,
    batch: Option<LastBatch>,
    repairs: usize,
}

impl Search {
    fn take(&mut self, from_back: bool) -> Result<Option<SharedRecord>> {
        if !self.unread.is_empty() {
            let unread = std::mem::take(&mut self.unread);
            self.found = search_unread(&self.log, &self.wanted, unread, self.isolation_level);
        }
        loop {
            let place = match self.locations.take(from_back) {
                Ok(Some(place)) => place,
                Ok(None) if from_back => return self.found.pop_back().transpose(),
                Ok(None) => return self.found.pop_front().transpose(),
                Err(Obstacle::Damaged(run)) => {
                    self.repair(&run)?;
                    continue;
                }
                Err(Obstacle::Unlisted) => {
                    self.list_more(from_back)?;
                    continue;
                }
            };
            let Some(record) = self.read(place)? else { continue };
            // The record can have been read with an earlier one of its batch.
            match record.forgotten(&self.log.env.keyring)? {
                None => return Ok(Some(record)),
                Some(erased) if self.wanted.is_in(&erased.record()) => return Ok(Some(erased)),
                Some(_) => {}
            }
        }
    }

    /// Continues with an index in which the range of the damaged run was indexed again.
    fn repair(&mut self, damaged: &Arc<Run>) -> Result<()> {
        self.repairs += 1;
        if self.repairs > REPAIRS_MAX {
            return Err(damaged.damaged());
        }
        if let Some(keys) = self.log.key_index.loaded.get() {
            keys.drop_run(&self.log, damaged);
        }
        self.restart()
    }

    /// Lists more of the recent entries. If they were written to a file meanwhile, the search continues there.
    fn list_more(&mut self, from_back: bool) -> Result<()> {
        let is_listed = {
            let Locations { spec, hash, recent, .. } = &mut self.locations;
            let state = self.log.key_index().keys().state.read();
            let is_same = state.spec.as_ref().map(Arc::as_ptr) == spec.as_ref().map(Arc::as_ptr);
            is_same && recent.list_more(&state.tail.recent, *hash, from_back)
        };
        if is_listed { Ok(()) } else { self.restart() }
    }

    /// Searches the current index for the offsets that were not returned yet.
    fn restart(&mut self) -> Result<()> {
        self.log.key_index().check_indexed(&self.wanted)?;
        let offsets = self.locations.offsets.start.max(self.log.log_start())..self.locations.offsets.end;
        let state = self.log.key_index().up_to_date()?;
        if state.spec.as_ref().is_some_and(|spec| !spec.unread.within(&offsets).is_empty()) {
            // The records are damaged too, so the rest of the range is searched without the index.
            self.locations = state.locations(&self.wanted, 0..0);
            drop(state);
            self.found = search_unread(&self.log, &self.wanted, offsets, self.isolation_level);
        } else {
            self.locations = state.locations(&self.wanted, offsets);
        }
        Ok(())
    }

    /// Returns the record at a place, if it is one that is searched for.
    fn read(&mut self, place: RecordLocation) -> Result<Option<SharedRecord>> {
        let (offset, level) = (place.0, self.isolation_level);
        if let Some(batch) = self.batch.as_mut().filter(|batch| batch.offsets.contains(&offset)) {
            let found = match &batch.found {
                Some(found) => found,
                None => {
                    let first = batch.offsets.start.max(self.log.log_start());
                    let records = match read_at_location(&self.log, (first, place.1), level) {
                        Err(_) if self.log.encryption.is_some() => None,
                        records => records?,
                    };
                    let records = records.filter(|records| {
                        records
                            .batches()
                            .next()
                            .is_some_and(|found| found.base_offset() == batch.offsets.start)
                    });
                    let found = records.and_then(|records| records.pick(|record| self.wanted.is_in(record)));
                    batch.found.insert(found)
                }
            };
            let record = found.as_ref().and_then(|found| found.get(offset));
            // A read ends at a record that cannot be decrypted, so those after it are read one by one.
            if record.is_some() || self.log.encryption.is_none() {
                return Ok(record);
            }
        }
        let Some(records) = read_at_location(&self.log, place, level)? else { return Ok(None) };
        let batch = records.batches().next().filter(|batch| batch.base_offset() <= offset);
        self.batch = batch
            .map(|batch| LastBatch { offsets: batch.base_offset()..batch.last_offset() + 1, found: None });
        let record = records.iter().next().filter(|record| record.offset() == offset);
        Ok(record.filter(|record| self.wanted.is_in(record)).map(|record| record.share()))
    }
}

/// An iterator over the records with a key or a header, returned by [`Partition::of_key`],
/// [`Partition::of_header`], [`Topic::of_key`] and [`Topic::of_header`].
///
/// The records are read when they are returned, and from either end: `rev()` returns the last one first. Records
/// that are appended later are not included.
///
/// [`Partition::of_key`]: crate::Partition::of_key
/// [`Partition::of_header`]: crate::Partition::of_header
/// [`Topic::of_key`]: crate::Topic::of_key
/// [`Topic::of_header`]: crate::Topic::of_header
#[derive(Debug)]
#[must_use = "records are read when the iterator returns them"]
pub struct KeyRecords {
    /// In the order of the partitions and their offsets.
    searches: VecDeque<Source>,
}

/// The search in one partition, or those in several whose records are merged by their timestamps.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are of one partition")]
enum Source {
    One(Search),
    /// Each with the records that were taken from its front and its back, and not returned yet.
    Merged(Vec<(KeyRecords, [Option<SharedRecord>; 2])>),
}

impl Source {
    fn take(&mut self, from_back: bool) -> Result<Option<SharedRecord>> {
        let sources = match self {
            Source::One(search) => return search.take(from_back),
            Source::Merged(sources) => sources,
        };
        let mut heads = Vec::with_capacity(sources.len());
        for (source, [front, back]) in sources {
            let (near, far) = if from_back { (back, front) } else { (front, back) };
            if near.is_none() {
                *near = source.take(from_back).transpose()?.or_else(|| far.take());
            }
            heads.extend(near.as_ref().map(|record| record.record().timestamp_ms()).map(|time| (time, near)));
        }
        // Of equal ones, `min_by_key` returns the first and `max_by_key` the last.
        let heads = heads.into_iter();
        let head = if from_back { heads.max_by_key(|head| head.0) } else { heads.min_by_key(|head| head.0) };
        Ok(head.and_then(|(_, record)| record.take()))
    }
}

impl KeyRecords {
    pub(crate) fn none() -> KeyRecords {
        KeyRecords { searches: VecDeque::new() }
    }

    /// Merges the records of several partitions by their timestamps, and equal ones in this order.
    pub(crate) fn merged(all: Vec<KeyRecords>) -> KeyRecords {
        match <[KeyRecords; 1]>::try_from(all) {
            Ok([only]) => only,
            Err(all) => {
                let all = all.into_iter().map(|records| (records, [None, None])).collect();
                KeyRecords { searches: VecDeque::from([Source::Merged(all)]) }
            }
        }
    }

    /// Adds the records of another partition after these.
    pub(crate) fn and(mut self, other: KeyRecords) -> KeyRecords {
        self.searches.extend(other.searches);
        self
    }

    fn take(&mut self, from_back: bool) -> Option<Result<SharedRecord>> {
        loop {
            let search = if from_back { self.searches.back_mut() } else { self.searches.front_mut() };
            match search?.take(from_back) {
                Ok(Some(record)) => return Some(Ok(record)),
                Ok(None) if from_back => drop(self.searches.pop_back()),
                Ok(None) => drop(self.searches.pop_front()),
                Err(error) => {
                    // After damaged records the search can continue.
                    if !matches!(error.kind(), ErrorKind::Corrupt { .. }) {
                        self.searches.clear();
                    }
                    return Some(Err(error));
                }
            }
        }
    }
}

impl Iterator for KeyRecords {
    type Item = Result<SharedRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        self.take(false)
    }
}

impl DoubleEndedIterator for KeyRecords {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.take(true)
    }
}

impl FusedIterator for KeyRecords {}
