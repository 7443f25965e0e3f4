//! Makes a new store of a round.
//!
//! The directory is filled like a checkpoint, and then opened once. That ends the transactions that were open, and
//! gives the store an id of its own.
//!
//! Invariants:
//! - The directory cannot be opened before all its files are durable.
//! - Each object is read once, those of rounds first, because they are pruned first.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::format::Header;
use super::indexes::{Indexer, LogFile};
use super::progress::{Counter, Progress};
use super::reader::{Archive, Round};
use super::state::{Extent, Files, ObjectKind, ObjectName, Partition, PartitionId, State};
use crate::config::TopicConfig;
use crate::error::{Error, ErrorKind, Result};
use crate::log::flush::committed_file::{self, Committed};
use crate::log::offset_files::{HIGH_WATERMARKS, LOG_STARTS, Offsets, RECOVERY_POINTS, write_offsets};
use crate::log::producers::names::ProducerNames;
use crate::segment::name;
use crate::storage::{Open, check_sum, is_device_name, write_new};
use crate::store::{ClosedStore, PartitionRetention, StoreOptions};
use crate::sync::{Mutex, in_parallel};
use crate::topic::catalog::{self, Catalog};
use crate::txn::STATE_TOPIC;

/// How many objects are in memory at the same time.
const THREADS: usize = 4;

/// What [`Archive::restore`] restores.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    point: Point,
    topics: Vec<String>,
    keep_all: bool,
    options: StoreOptions,
    progress: Progress,
}

#[derive(Clone, Copy, Debug, Default)]
enum Point {
    #[default]
    Latest,
    Time(i64),
    Round(u64),
}

impl Restore {
    /// Restores the last round.
    pub fn latest() -> Restore {
        Restore::default()
    }

    /// Restores the last round at or before a time, in milliseconds since 1970.
    pub fn at_ms(time_ms: i64) -> Restore {
        Restore { point: Point::Time(time_ms), ..Restore::default() }
    }

    /// Restores the round with this number.
    pub fn round(number: u64) -> Restore {
        Restore { point: Point::Round(number), ..Restore::default() }
    }

    /// Restores only this topic, and those of other such calls. Transactions end in it as in the whole store. The
    /// positions of groups are left out.
    #[must_use]
    pub fn topic(mut self, name: &str) -> Restore {
        self.topics.push(name.to_owned());
        self
    }

    /// Removes `retention.ms` and `retention.bytes` from the restored topics. Otherwise retention deletes the records
    /// that have become too old since, as soon as a program opens the store.
    #[must_use]
    pub fn keep_all(mut self, keep_all: bool) -> Restore {
        self.keep_all = keep_all;
        self
    }

    /// Sets the options with which the new store is written, such as the mode of its files.
    #[must_use]
    pub fn options(mut self, options: StoreOptions) -> Restore {
        self.options = options;
        self
    }

    /// Sets a function that gets the bytes that are restored, and those of the whole store. Several threads call it.
    #[must_use]
    pub fn progress(mut self, function: impl Fn(u64, u64) + Send + Sync + 'static) -> Restore {
        self.progress = Progress::new(function);
        self
    }
}

/// The result of [`Archive::restore`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The round that was restored.
    pub round: Round,
    /// The number of partitions.
    pub partitions: u64,
    /// The size of their segments.
    pub bytes: u64,
    /// The topics in which **retention deletes records as soon as a program opens the store**: see
    /// [`Restore::keep_all`].
    pub expiring: Vec<String>,
}

impl Archive {
    /// Makes a new store in a directory that is empty or does not exist. It has what a kill of the process would have
    /// left at the time of the round, and is closed and durable when this returns.
    ///
    /// If this is interrupted, the directory cannot be opened. Call it again.
    ///
    /// # Errors
    /// - [`ErrorKind::RestoreRefused`] if the directory contains something else
    /// - [`ErrorKind::ArchiveRefused`] if there is no such round or topic
    /// - the errors of [`Archive::latest`] and of the disk
    pub fn restore(&self, dir: impl AsRef<Path>, what: Restore) -> Result<RestoreReport> {
        let header = match what.point {
            Point::Latest => self.last_header(),
            Point::Time(time_ms) => self.header_at(time_ms),
            Point::Round(number) => self.numbered(number),
        }?;
        let target = ClosedStore::new(&what.options, dir.as_ref())?;
        let (state, catalog) = self.select(&header, &what, &target.root)?;
        if target.storage.has_windows_rules()
            && let Some(id) = state.partitions.keys().find(|id| is_device_name(&id.to_string()))
        {
            let why = "Windows takes the part before its first dot for the name of a device; restore the other topics \
                       by their names, or restore on another system";
            return Err(ErrorKind::InvalidTopic { topic: id.topic.to_string(), why }.into());
        }
        let lock = target.begin_restore()?;
        Restorer { archive: self, target: &target, state: &state }.fill(catalog, &what.progress)?;
        drop(lock);
        let store = target.open()?;
        let mut expiring = Vec::new();
        for (id, archived) in &state.partitions {
            let partition = store.topic(id.topic.as_str())?.partition(id.number)?;
            let (start, end) = (partition.try_log_start_offset()?, partition.try_log_end_offset()?);
            // Markers of transactions may have been added.
            if start != archived.summary.start || end < archived.summary.end {
                let why =
                    format!("its batches give {id} the offsets {start}..{end}, and its list says otherwise");
                return Err(self.damaged(ObjectName::round(header.number), why));
            }
        }
        for topic in store.topics() {
            let report = store.explain_retention(topic.name())?;
            let is_expiring = |partition: &PartitionRetention| {
                partition
                    .segments
                    .iter()
                    .any(|segment| segment.fate.goes() && segment.end > partition.log_start)
            };
            expiring.extend(report.partitions.iter().any(is_expiring).then_some(report.topic));
        }
        store.close()?;
        let (round, partitions) = (Round::of(&header), state.partitions.len() as u64);
        Ok(RestoreReport { round, partitions, bytes: state.bytes(), expiring })
    }

    /// The time decides and not the number, so a round from a wrong clock hides no other one.
    fn header_at(&self, time_ms: i64) -> Result<Header> {
        let headers = self.headers(&self.some_numbers()?)?;
        let earlier = headers.values().flatten().filter(|header| header.time_ms <= time_ms);
        let found = earlier.max_by_key(|header| (header.time_ms, header.number));
        // If the next round is damaged, it may have been the right one.
        let next = headers.iter().find(|(number, _)| found.is_none_or(|found| **number > found.number));
        if let Some((_, Err(damage))) = next {
            return Err(damage.clone());
        }
        let why = "all its rounds are later than this time; \"logstead history\" lists them";
        found.copied().ok_or_else(|| self.refused(why))
    }

    /// Returns the state and the catalog of the new store.
    fn select(&self, header: &Header, what: &Restore, root: &Path) -> Result<(State, Catalog)> {
        let mut state = self.state(header)?;
        let mut catalog = self.catalog_in(&state.files, root)?;
        state.files.remove(catalog::FILE_NAME);
        let has = |name: &&String| state.partitions.keys().any(|id| id.topic.as_str() == *name);
        if let Some(name) = what.topics.iter().find(|name| !has(name)) {
            let why = format!("round {} has no topic {name:?}; choose another time or round", header.number);
            return Err(self.refused(why));
        }
        let is_wanted = |name: &str| {
            what.topics.is_empty() || name == STATE_TOPIC || what.topics.iter().any(|it| it == name)
        };
        state.partitions.retain(|id, _| is_wanted(id.topic.as_str()));
        catalog.topics.retain(|name, _| is_wanted(name.as_str()));
        for entry in catalog.topics.values_mut().filter(|_| what.keep_all) {
            (entry.config.retention.ms, entry.config.retention.bytes) = (None, None);
        }
        Ok((state, catalog))
    }

    /// Returns the catalog among the files of a round, for a store in `root`.
    fn catalog_in(&self, files: &Files, root: &Path) -> Result<Catalog> {
        let unknown =
            || self.refused("its topics have settings that this version does not know; use a newer one");
        parse_catalog(files, root).ok_or_else(unknown)
    }
}

pub(super) fn parse_catalog(files: &Files, root: &Path) -> Option<Catalog> {
    let mut parsed = Catalog::empty(root);
    catalog::parse(check_sum(files.get(catalog::FILE_NAME)?).ok()?, &mut parsed.topics).ok()?;
    Some(parsed)
}

struct Restorer<'r> {
    archive: &'r Archive,
    target: &'r ClosedStore,
    state: &'r State,
}

/// An extent, with its segment and its position there.
struct Destination<'s> {
    partition: &'s PartitionId,
    base: i64,
    position: u64,
    extent: &'s Extent,
}

/// Works on several items at once. After an error no further item is begun.
fn until_error<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let failure: Mutex<Option<Error>> = Mutex::default();
    in_parallel(THREADS, items, |item| {
        failure.lock().clone().map_or(Ok(()), Err)?;
        work(item).inspect_err(|error| *failure.lock() = Some(error.clone()))
    })
}

impl Restorer<'_> {
    fn dir(&self, id: &PartitionId) -> PathBuf {
        self.target.root.join(id.to_string())
    }

    fn write_files(&self, dir: &Path, files: &Files) -> Result<()> {
        files
            .iter()
            .try_for_each(|(name, bytes)| write_new(self.target.storage.as_ref(), &dir.join(name), bytes))
    }

    fn fill(&self, mut catalog: Catalog, progress: &Progress) -> Result<()> {
        let (storage, root) = (self.target.storage.as_ref(), &self.target.root);
        let mut objects: BTreeMap<ObjectName, Vec<Destination<'_>>> = BTreeMap::new();
        for (id, partition) in &self.state.partitions {
            let dir = self.dir(id);
            storage.create_dir(&dir)?;
            for (&base, segment) in &partition.segments {
                // This fails if the file system takes the names of two topics for one.
                storage.open(&dir.join(name::log(base)), Open::New)?;
                for (position, extent) in segment.placed() {
                    let destination = Destination { partition: id, base, position, extent };
                    objects.entry(extent.object).or_default().push(destination);
                }
            }
        }
        let (objects, progress) =
            (Vec::from_iter(objects.into_values()), progress.counter(self.state.bytes()));
        until_error(&objects, |destinations| self.fetch(destinations, &progress))?;
        self.write_files(root, &self.state.files)?;
        let names = ProducerNames::default();
        names.read(storage, root)?;
        let (partitions, of_broker) = (Vec::from_iter(&self.state.partitions), TopicConfig::default());
        until_error(&partitions, |(id, partition)| {
            let config = catalog.topics.get(&id.topic).map_or(&of_broker, |entry| &entry.config);
            let (dir, is_ours) = (&self.dir(id), partition.summary.is_ours);
            self.finish(&Indexer { storage, dir, config, is_ours, names: &names }, partition)
        })?;
        catalog.write(storage)?;
        let summaries = || partitions.iter().map(|(id, partition)| (id.key(), &partition.summary));
        let ends: Offsets = summaries().map(|(key, summary)| (key, summary.end)).collect();
        let starts =
            summaries().map(|(key, summary)| (key, summary.start)).filter(|(_, start)| *start > 0).collect();
        for (name, offsets) in [(LOG_STARTS, &starts), (RECOVERY_POINTS, &ends), (HIGH_WATERMARKS, &ends)] {
            write_offsets(storage, &root.join(name), offsets)?;
        }
        let tails = partitions.iter().filter_map(|(id, partition)| {
            partition.segments.last_key_value().map(|(base, last)| (id.to_string(), (*base, last.len())))
        });
        self.target.finish_restore(tails.collect())
    }

    /// Reads one object, and writes its extents.
    fn fetch(&self, destinations: &[Destination<'_>], progress: &Counter<'_>) -> Result<()> {
        self.archive.fetch(destinations.iter().map(|destination| destination.extent), |index, bytes| {
            let Some(Destination { partition, base, position, extent }) = destinations.get(index) else {
                return Ok(());
            };
            let file = self.target.storage.open(&self.dir(partition).join(name::log(*base)), Open::Write)?;
            file.write_at(bytes, *position)?;
            if extent.object.kind == ObjectKind::Piece {
                // The device works while other threads read. Small extents are synced together later.
                file.sync_data()?;
            }
            progress.add(bytes.len() as u64);
            Ok(())
        })
    }

    /// Writes the other files of a partition that has its batches.
    fn finish(&self, indexer: &Indexer<'_>, partition: &Partition) -> Result<()> {
        let (Indexer { storage, dir, .. }, end) = (indexer, partition.summary.end);
        self.write_files(dir, &partition.summary.files)?;
        let mut logs = Vec::new();
        for (&base, segment) in &partition.segments {
            if segment.pieces() < segment.extents.len() {
                storage.open(&dir.join(name::log(base)), Open::Write)?.sync_data()?;
            }
            logs.push(LogFile { base, version: segment.version, len: Some(segment.len()) });
        }
        if let Some(&LogFile { base, len: Some(len), .. }) = logs.last().filter(|_| indexer.is_ours) {
            let committed = Committed { segment_base: base, position: len as u32, end_offset: end };
            write_new(*storage, &dir.join(committed_file::FILE_NAME), &committed.encode())?;
        }
        indexer.write(&logs, end)
    }
}
