//! Restores a round of an archive as a new store.
//!
//! The directory is filled like a checkpoint, and then opened once. That ends the transactions that were open, and
//! gives the store an id of its own.
//!
//! Invariants:
//! - The directory cannot be opened before all its files are durable.
//! - Each object is read once. Round objects are read first, because they are pruned first.
//! - Bytes that an interrupted restore has left are used only if they have the checksum of their extent.
//! - Damaged bytes are written only with `accept_loss`. A [`Repair`] then drops the batches that contain them, before
//!   the directory can be opened. Its losses stay in a file until the report has them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::capture::parse_catalog;
use super::format::Header;
use super::indexes::{Indexer, LogFile};
use super::known::RoundCache;
use super::progress::{Counter, Progress};
use super::reader::{Archive, Round, catch_damage};
use super::repair::{Loss, Repair, Unreported};
use super::state::{Extent, Files, ObjectKind, ObjectName, Partition, PartitionId, RoundState, Version};
use crate::base::config::TopicConfig;
use crate::base::error::{Error, ErrorKind, Result, as_hint};
use crate::base::sync::{Mutex, in_parallel};
use crate::client::group::OFFSETS_TOPIC;
use crate::client::txn::STATE_TOPIC;
use crate::disk::{File, Open, is_device_name, write_new};
use crate::format::segment::{Scan, ScanStep, name};
use crate::log::flush::committed_file::{self, Committed};
use crate::log::offset_files::{HIGH_WATERMARKS, LOG_STARTS, Offsets, RECOVERY_POINTS, write_offsets};
use crate::log::producers::names::ProducerNames;
use crate::store::{ClosedStore, PartitionRetention, StoreOptions};
use crate::topic::catalog::{self, Catalog};

/// How many objects are in memory at the same time.
const THREADS: usize = 4;

/// The filler for bytes that the archive lacks. Zeros would be taken for the end of a segment.
const LOST_FILLER: &[u8] = &[0xff; 4_096];

/// What [`Archive::restore`] restores.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    point: RestorePoint,
    topics: Vec<String>,
    keep_all: bool,
    accept_loss: bool,
    options: StoreOptions,
    progress: Progress,
}

#[derive(Clone, Copy, Debug, Default)]
enum RestorePoint {
    #[default]
    Latest,
    Time(i64),
    Round(u64),
}

impl Restore {
    /// Restores the last [round](crate::archive::Round).
    ///
    /// ```
    /// # use logstead::archive::{Archive, ArchiveConfig, Directory};
    /// # use logstead::{Store, TopicConfig};
    /// use logstead::archive::Restore;
    ///
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    /// # let store = Store::open(dir.join("data"))?;
    /// # store.create_topic("orders", TopicConfig::default())?;
    /// # let on_request = ArchiveConfig::default().interval(None);
    /// # let archiver = store.archive_to(Directory::new(dir.join("archive")), on_request)?;
    /// # let archive = Archive::new(Directory::new(dir.join("archive")));
    /// # archiver.wait()?;
    /// # store.close()?;
    /// archive.restore(dir.join("restored"), Restore::latest())?;
    /// assert_eq!(Store::open(dir.join("restored"))?.topic("orders")?.name(), "orders");
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn latest() -> Restore {
        Restore::default()
    }

    /// Restores the last [round](crate::archive::Round) at or before a time, in milliseconds since 1970.
    ///
    /// A round has the time of the wall clock. If that was wrong, find the round by its number.
    ///
    /// ```
    /// # use logstead::archive::{Archive, ArchiveConfig, Directory};
    /// # use logstead::{Store, TopicConfig};
    /// use logstead::archive::Restore;
    ///
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    /// # let store = Store::open(dir.join("data"))?;
    /// # store.create_topic("orders", TopicConfig::default())?;
    /// # let on_request = ArchiveConfig::default().interval(None);
    /// # let archiver = store.archive_to(Directory::new(dir.join("archive")), on_request)?;
    /// # let archive = Archive::new(Directory::new(dir.join("archive")));
    /// # archiver.wait()?;
    /// # store.close()?;
    /// # let mistake_ms = archive.latest()?.time_ms + 1;
    /// let report = archive.restore(dir.join("restored"), Restore::at_ms(mistake_ms - 1))?;
    /// assert!(report.round.time_ms < mistake_ms);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[doc(alias = "point-in-time recovery", alias = "PITR")]
    pub fn at_ms(time_ms: i64) -> Restore {
        Restore { point: RestorePoint::Time(time_ms), ..Restore::default() }
    }

    /// Restores the [round](crate::archive::Round) with this number.
    ///
    /// ```
    /// # use logstead::archive::{Archive, ArchiveConfig, Directory};
    /// # use logstead::{Store, TopicConfig};
    /// use logstead::archive::Restore;
    ///
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    /// # let store = Store::open(dir.join("data"))?;
    /// # store.create_topic("orders", TopicConfig::default())?;
    /// # let on_request = ArchiveConfig::default().interval(None);
    /// # let archiver = store.archive_to(Directory::new(dir.join("archive")), on_request)?;
    /// # let archive = Archive::new(Directory::new(dir.join("archive")));
    /// # archiver.wait()?;
    /// # store.close()?;
    /// let report = archive.restore(dir.join("restored"), Restore::round(1))?;
    /// assert_eq!(report.round.number, 1);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn round(number: u64) -> Restore {
        Restore { point: RestorePoint::Round(number), ..Restore::default() }
    }

    /// Restores only this topic. Call it again to add further topics. Each transaction has the same outcome as in a
    /// restore of the whole store. The positions of groups come with it. An encrypted topic comes with the topic
    /// `passphrase-key`, if the store has it.
    ///
    /// ```
    /// use logstead::archive::Restore;
    ///
    /// let orders_and_payments = Restore::latest().topic("orders").topic("payments");
    /// ```
    #[must_use]
    pub fn topic(mut self, name: &str) -> Restore {
        self.topics.push(name.to_owned());
        self
    }

    /// Removes `retention.ms` and `retention.bytes` from the restored topics. Otherwise they apply again as soon as a
    /// program opens the store, and the age of the records counts from the restore. Queues and buffers keep their size
    /// limits, because these delete no unread record that fits. They only lose
    /// [`hold_max`](crate::TopicConfig::hold_max).
    #[must_use]
    pub fn keep_all(mut self, keep_all: bool) -> Restore {
        self.keep_all = keep_all;
        self
    }

    /// Restores what can be read if objects are corrupt or missing, and leaves out the rest, as [`Repair::accept_loss`]
    /// does. [`RestoreReport::lost`] lists these records. If a [round](crate::archive::Round) itself cannot be read,
    /// the last one before it that can is restored, unless it was named by its number.
    ///
    /// ```
    /// # use logstead::archive::{Archive, ArchiveConfig, Directory};
    /// # use logstead::{Store, TopicConfig};
    /// use logstead::archive::Restore;
    ///
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    /// # let store = Store::open(dir.join("data"))?;
    /// # store.create_topic("orders", TopicConfig::default())?;
    /// # let on_request = ArchiveConfig::default().interval(None);
    /// # let archiver = store.archive_to(Directory::new(dir.join("archive")), on_request)?;
    /// # let archive = Archive::new(Directory::new(dir.join("archive")));
    /// # archiver.wait()?;
    /// # store.close()?;
    /// let report = archive.restore(dir.join("restored"), Restore::latest().accept_loss(true))?;
    /// for loss in &report.lost {
    ///     eprintln!("records of {} are lost", loss.topic);
    /// }
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[must_use]
    pub fn accept_loss(mut self, accept: bool) -> Restore {
        self.accept_loss = accept;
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
    /// The [round](crate::archive::Round) that was restored.
    pub round: Round,
    /// The number of partitions.
    pub partitions: u64,
    /// The size of their segments.
    pub bytes: u64,
    /// The topics in which **retention deletes records as soon as a program opens the store**: see
    /// [`Restore::keep_all`].
    pub expiring: Vec<String>,
    /// With [`Restore::accept_loss`]: the records of the [round](crate::archive::Round) that could not be restored.
    pub lost: Vec<Loss>,
    /// With [`Restore::accept_loss`]: the later [rounds](crate::archive::Round) that could not be read. What only they
    /// have is lost too.
    pub skipped_rounds: Vec<u64>,
}

impl Archive {
    /// Makes a new store in a directory that is empty or does not exist. It has what a kill of the process would have
    /// left at the time of the [round](crate::archive::Round), and is closed and durable when this returns.
    ///
    /// If this is interrupted, the directory cannot be opened. Call it again: what has arrived is not fetched again.
    /// After an error in the last steps the store can be complete already, and opens. The second call is then refused,
    /// unless it has losses to report.
    ///
    /// **Timers and worker pools act at once** when a program uses the new store. They repeat what was done after the
    /// time of the round.
    ///
    /// # Errors
    /// - [`ErrorKind::RestoreRefused`] if the directory contains something else
    /// - [`ErrorKind::ArchiveRefused`] if there is no such round or topic, or if an archiver prunes the round meanwhile
    /// - the errors of [`Archive::latest`] and of the disk
    pub fn restore(&self, dir: impl AsRef<Path>, what: Restore) -> Result<RestoreReport> {
        let (header, state, skipped_rounds) = self.round_for(&what)?;
        let target = ClosedStore::new(&what.options, dir.as_ref())?;
        let (state, catalog) = self.select(&header, state, &what, &target.root)?;
        if target.storage.has_windows_rules()
            && let Some(id) = state.partitions.keys().find(|id| is_device_name(&id.to_string()))
        {
            let why = "Windows takes the part before its first dot for the name of a device; restore the other topics \
                       by their names, or restore on another system";
            return Err(ErrorKind::InvalidTopic { topic: id.topic.to_string(), why }.into());
        }
        let unreported = Unreported::read(&target)?;
        let lost = if unreported.restored_round == Some(header.number) && target.is_restored()? {
            Some(unreported.lost)
        } else {
            self.fill(&target, &header, (&state, catalog), &what)?
        };
        // Open the store once, and check its offsets against the round.
        let store = target.open()?;
        self.check_offsets(&store, &header, &state)?;
        let expiring = expiring_topics(&store)?;
        store.close()?;
        if lost.is_some() {
            Unreported::remove(&target);
        }
        let lost = lost.unwrap_or_default();
        let round = Round::of(&header);
        let partitions = state.partitions.len() as u64;
        Ok(RestoreReport { round, partitions, bytes: state.bytes(), expiring, lost, skipped_rounds })
    }

    /// Makes `target` a complete checkpoint of a round. Returns the lost records if it has given up damage.
    fn fill(
        &self,
        target: &ClosedStore,
        header: &Header,
        (state, catalog): (&RoundState, Catalog),
        what: &Restore,
    ) -> Result<Option<Vec<Loss>>> {
        let logs = state
            .partitions
            .iter()
            .flat_map(|(id, partition)| partition.segments.keys().map(move |base| (id, *base)));
        let mut leftover_logs = logs.map(|(id, base)| log_path(target, id, base)).collect();
        // This shrinks `leftover_logs` to the segment files that an interrupted restore has left.
        let lock = target.begin_restore(&mut leftover_logs)?;
        let accept_loss = what.accept_loss;
        let damaged = Mutex::default();
        let restorer = Restorer { archive: self, target, state, leftover_logs, accept_loss, damaged };
        // Write the files. A missing object is reported as damage, but an archiver may have pruned the round meanwhile.
        // So after damage, check whether the round still exists.
        let filled = catch_damage(restorer.fill(catalog, &what.progress))?;
        let has_damaged_bytes = !restorer.damaged.lock().is_empty();
        if (filled.is_err() || has_damaged_bytes) && !self.has(ObjectName::round(header.number))? {
            return Err(
                self.refused(format!("round {} was pruned during the restore; restore again", header.number))
            );
        }
        filled?;
        // The repair and the open that follow take the directory's lock themselves.
        drop(lock);
        has_damaged_bytes.then(|| self.give_up_damage(header, &what.options, target)).transpose()
    }

    /// Repairs the restored store by dropping its damaged batches, and returns the records that are lost.
    fn give_up_damage(
        &self,
        header: &Header,
        options: &StoreOptions,
        target: &ClosedStore,
    ) -> Result<Vec<Loss>> {
        Unreported::of_restore(header.number).write(target)?;
        let report = Repair::default().accept_loss(true).options(options.clone()).execute_in(target)?;
        if let Some(finding) = report.remaining.first() {
            let why =
                format!("the restored store is still damaged after its losses were given up ({finding})");
            return Err(self.damaged(ObjectName::round(header.number), why));
        }
        target.finish_damaged_restore()?;
        Ok(report.lost)
    }

    /// Checks that each partition of the restored `store` has the offsets that the round's `state` lists for it.
    fn check_offsets(&self, store: &crate::Store, header: &Header, state: &RoundState) -> Result<()> {
        for (id, archived) in &state.partitions {
            let partition = store.topic(id.topic.as_str())?.partition(id.number)?;
            let start = partition.try_log_start_offset()?;
            let end = partition.try_log_end_offset()?;
            // The end can be later, because the open appends markers for open transactions.
            if start != archived.summary.start || end < archived.summary.end {
                let why =
                    format!("its batches give {id} the offsets {start}..{end}, and its list says otherwise");
                return Err(self.damaged(ObjectName::round(header.number), why));
            }
        }
        Ok(())
    }

    /// Returns the round to restore and its state. With `accept_loss`, a damaged round is replaced by the latest
    /// readable one before it, and the third value lists the skipped rounds.
    fn round_for(&self, what: &Restore) -> Result<(Header, RoundState, Vec<u64>)> {
        let (header, latest_ms) = match what.point {
            RestorePoint::Latest => (self.last_header(), None),
            RestorePoint::Time(time_ms) => (self.header_at(time_ms), Some(time_ms)),
            RestorePoint::Round(number) => (self.numbered(number), None),
        };
        let damage = match catch_damage(header.and_then(|header| Ok((header, self.state(&header)?))))? {
            Ok((header, state)) => return Ok((header, state, Vec::new())),
            Err(damage) if what.accept_loss && !matches!(what.point, RestorePoint::Round(_)) => damage,
            Err(damage) => return Err(damage),
        };
        // Search backwards for a readable round. `skipped` collects the unreadable ones, in ascending order.
        let cache = Mutex::default();
        let mut skipped = Vec::new();
        let mut headers = self.needed_headers(&cache)?;
        while let Some((number, header)) = headers.pop_last() {
            match header {
                // The round is after the requested time. So the unreadable rounds in `skipped`, which are later still,
                // were not wanted either.
                Ok(header) if latest_ms.is_some_and(|latest| header.time_ms > latest) => skipped.clear(),
                Ok(header) => match catch_damage(self.replay(&header, &cache, |_, _, _| ()))? {
                    Ok(state) => return Ok((header, state, skipped)),
                    Err(_) => skipped.insert(0, number),
                },
                Err(_) => skipped.insert(0, number),
            }
        }
        Err(damage)
    }

    /// Returns the headers of all rounds, and an error for each missing round that another one builds on.
    fn needed_headers(&self, cache: &Mutex<RoundCache>) -> Result<BTreeMap<u64, Result<Header>>> {
        let mut headers = self.headers(&self.nonempty_numbers()?, cache)?;
        for parent in
            Vec::from_iter(headers.values().flatten().filter_map(|header| Some(header.parent?.number)))
        {
            headers
                .entry(parent)
                .or_insert_with(|| Err(self.damaged(ObjectName::round(parent), "it is missing")));
        }
        Ok(headers)
    }

    /// Returns the header of the latest round at or before `time_ms`. Rounds are compared by time and not by number, so
    /// one with a wrong clock hides no other.
    fn header_at(&self, time_ms: i64) -> Result<Header> {
        let headers = self.needed_headers(&Mutex::default())?;
        let earlier = headers.values().flatten().filter(|header| header.time_ms <= time_ms);
        let latest = earlier.max_by_key(|header| (header.time_ms, header.number));
        // If the next round is damaged, it may have been the right one.
        let next = headers.iter().find(|(number, _)| latest.is_none_or(|latest| **number > latest.number));
        if let Some((_, Err(damage))) = next {
            return Err(damage.clone());
        }
        let why = "all its rounds are later than this time; \"logstead history\" lists them";
        latest.copied().ok_or_else(|| self.refused(why))
    }

    /// Returns the state and the catalog of the new store: those of the round, reduced to the selected topics, and
    /// without retention limits if `keep_all` is set.
    fn select(
        &self,
        header: &Header,
        mut state: RoundState,
        what: &Restore,
        root: &Path,
    ) -> Result<(RoundState, Catalog)> {
        let mut catalog = self.catalog_in(&state.files, root)?;
        // The catalog is written separately, after the changes below.
        state.files.remove(catalog::FILE_NAME);
        let has_topic = |name: &&String| state.partitions.keys().any(|id| id.topic.as_str() == *name);
        if let Some(name) = what.topics.iter().find(|name| !has_topic(name)) {
            let why = format!("round {} has no topic {name:?}; choose another time or round", header.number);
            return Err(self.refused(why));
        }
        let is_chosen = |name: &str| what.topics.iter().any(|chosen| chosen == name);
        let needs_key =
            catalog.topics.iter().any(|(name, entry)| entry.config.encrypted && is_chosen(name.as_str()));
        // No selection means all topics. Otherwise add the states of transactions, the positions of groups, and the
        // passphrase key if a chosen topic is encrypted. Positions in another topic are dropped when it is created.
        let is_wanted = |name: &str| {
            what.topics.is_empty()
                || name == STATE_TOPIC
                || name == OFFSETS_TOPIC
                || (needs_key && name == TopicConfig::PASSPHRASE_TOPIC)
                || is_chosen(name)
        };
        state.partitions.retain(|id, _| is_wanted(id.topic.as_str()));
        catalog.topics.retain(|name, _| is_wanted(name.as_str()));
        if what.keep_all {
            for entry in catalog.topics.values_mut() {
                entry.config.stop_expiry();
            }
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

/// Returns the topics in which retention would delete a segment that still has visible records.
fn expiring_topics(store: &crate::Store) -> Result<Vec<String>> {
    let is_expiring = |partition: &PartitionRetention| {
        partition.segments.iter().any(|segment| segment.fate.goes() && segment.end > partition.log_start)
    };
    let mut expiring = Vec::new();
    for topic in store.topics() {
        let report = store.explain_retention(topic.name())?;
        if report.partitions.iter().any(is_expiring) {
            expiring.push(report.topic);
        }
    }
    Ok(expiring)
}

struct Restorer<'r> {
    archive: &'r Archive,
    target: &'r ClosedStore,
    state: &'r RoundState,
    /// The segment files that an interrupted restore has left behind.
    leftover_logs: BTreeSet<PathBuf>,
    accept_loss: bool,
    /// The segment files to which damaged bytes were written.
    damaged: Mutex<BTreeSet<PathBuf>>,
}

fn log_path(target: &ClosedStore, id: &PartitionId, base: i64) -> PathBuf {
    target.root.join(id.to_string()).join(name::log(base))
}

/// An extent, with its segment and its position there.
struct Destination<'s> {
    log: &'s Path,
    base: i64,
    version: Version,
    position: u64,
    extent: &'s Extent,
}

/// Runs `work` on the items in parallel. After an error no further item is started.
fn until_error<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let failure: Mutex<Option<Error>> = Mutex::default();
    in_parallel(THREADS, items, |item| {
        if let Some(error) = &*failure.lock() {
            return Err(error.clone());
        }
        work(item).inspect_err(|error| *failure.lock() = Some(error.clone()))
    })
}

impl Restorer<'_> {
    fn dir(&self, id: &PartitionId) -> PathBuf {
        self.target.root.join(id.to_string())
    }

    fn write_files(&self, dir: &Path, files: &Files) -> Result<()> {
        for (name, bytes) in files {
            write_new(self.target.storage.as_ref(), &dir.join(name), bytes)?;
        }
        Ok(())
    }

    /// Writes all files of the new store: the segments, the small files, the derived files, the catalog and the offset
    /// files.
    fn fill(&self, mut catalog: Catalog, progress: &Progress) -> Result<()> {
        self.write_segments(progress)?;
        self.write_small_and_derived_files(&catalog)?;
        catalog.write_both(self.target.storage.as_ref())??;
        self.write_offset_files()
    }

    /// Creates the directories and the segment files, and fills the files from the archive's objects.
    fn write_segments(&self, progress: &Progress) -> Result<()> {
        let storage = self.target.storage.as_ref();
        let mut logs = Vec::new();
        for (id, partition) in &self.state.partitions {
            storage.create_dir(&self.dir(id))?;
            for (&base, segment) in &partition.segments {
                let log = log_path(self.target, id, base);
                if self.leftover_logs.contains(&log) {
                    // Keep the file that an interrupted restore has left, and give it its final length.
                    let file = storage.open(&log, Open::Write)?;
                    file.set_len(segment.len())?;
                    file.sync_data()?;
                    // After a failed sync, the cache can have pages that no later sync writes to the device.
                    file.drop_cache()?;
                } else {
                    // `Open::New` fails if the file system treats the names of two topics as the same.
                    storage.open(&log, Open::New)?;
                }
                logs.push((log, base, segment));
            }
        }
        // Group the extents by object, so that each object is read with one request.
        let mut objects: BTreeMap<ObjectName, Vec<Destination<'_>>> = BTreeMap::new();
        for (log, base, segment) in &logs {
            for (position, extent) in segment.extents_with_positions() {
                let destination =
                    Destination { log, base: *base, version: segment.version, position, extent };
                objects.entry(extent.object).or_default().push(destination);
            }
        }
        let objects = Vec::from_iter(objects.into_values());
        let progress = progress.counter(self.state.bytes());
        until_error(&objects, |destinations| self.fetch(destinations, &progress))
    }

    /// Writes the archived files of the store's root. Then completes each partition with its own small files and its
    /// indexes.
    fn write_small_and_derived_files(&self, catalog: &Catalog) -> Result<()> {
        let storage = self.target.storage.as_ref();
        let root = &self.target.root;
        self.write_files(root, &self.state.files)?;
        // `Indexer` needs the ids of the named producers, so read them from the files that were just written.
        let names = ProducerNames::default();
        names.read(storage, root)?;
        let partitions = Vec::from_iter(&self.state.partitions);
        let default_config = TopicConfig::default();
        until_error(&partitions, |(id, partition)| {
            let config = catalog.topics.get(&id.topic).map_or(&default_config, |entry| &entry.config);
            let dir = &self.dir(id);
            let is_ours = partition.summary.is_ours;
            self.finish(&Indexer { storage, dir, config, is_ours, names: &names }, partition)
        })
    }

    /// Writes the offset files, and then marks the restore as finished.
    fn write_offset_files(&self) -> Result<()> {
        let storage = self.target.storage.as_ref();
        let root = &self.target.root;
        let partitions = &self.state.partitions;
        let summaries = || partitions.iter().map(|(id, partition)| (id.key(), &partition.summary));
        let ends: Offsets = summaries().map(|(key, summary)| (key, summary.end)).collect();
        let starts =
            summaries().map(|(key, summary)| (key, summary.start)).filter(|(_, start)| *start > 0).collect();
        for (name, offsets) in [(LOG_STARTS, &starts), (RECOVERY_POINTS, &ends), (HIGH_WATERMARKS, &ends)] {
            write_offsets(storage, &root.join(name), offsets)?;
        }
        // For each partition, the base and the length of its last segment.
        let tails = partitions.iter().filter_map(|(id, partition)| {
            partition.segments.last_key_value().map(|(base, last)| (id.to_string(), (*base, last.len())))
        });
        let has_damaged_bytes = !self.damaged.lock().is_empty();
        self.target.finish_restore(tails.collect(), has_damaged_bytes)
    }

    /// Fetches extents of one object, and writes each to its segment. Valid bytes from an interrupted restore are not
    /// fetched again.
    fn fetch(&self, destinations: &[Destination<'_>], progress: &Counter<'_>) -> Result<()> {
        let mut to_fetch = Vec::new();
        for destination in destinations {
            match self.leftover_bytes(destination)? {
                // Write them again, because after a failed sync they may exist only in the page cache.
                Some(bytes) => self.write(destination, &bytes)?,
                None => to_fetch.push(destination),
            }
        }
        let extents = to_fetch.iter().map(|destination| destination.extent);
        let write = |index: usize, bytes: &[u8]| match to_fetch.get(index) {
            Some(destination) => self.write(destination, bytes),
            None => Ok(()),
        };
        match catch_damage(self.archive.fetch(extents, write))? {
            // The object is damaged. Fetch each extent by itself, and keep what is left of it.
            Err(_) if self.accept_loss => {
                for destination in &to_fetch {
                    self.salvage(destination)?;
                }
            }
            fetched => fetched?,
        }
        progress.add(destinations.iter().map(|destination| u64::from(destination.extent.len)).sum());
        Ok(())
    }

    /// Returns the bytes of an extent, if an interrupted restore has already written them to the segment file with the
    /// right checksum.
    fn leftover_bytes(
        &self,
        &Destination { log, position, extent, .. }: &Destination<'_>,
    ) -> Result<Option<Vec<u8>>> {
        if !self.leftover_logs.contains(log) {
            return Ok(None);
        }
        let mut bytes = vec![0; extent.len as usize];
        let read = as_hint(self.target.storage.open(log, Open::Read)?.read_at(&mut bytes, position))?;
        let is_written = read.is_some() && crc32fast::hash(&bytes) == extent.sum;
        Ok(is_written.then_some(bytes))
    }

    fn write(&self, destination: &Destination<'_>, bytes: &[u8]) -> Result<()> {
        let file = self.target.storage.open(destination.log, Open::Write)?;
        file.write_at(bytes, destination.position)?;
        // Sync a piece at once, so that the device works while other threads fetch. Small extents are synced together
        // later.
        if destination.extent.object.kind == ObjectKind::Piece { file.sync_data() } else { Ok(()) }
    }

    /// Writes whatever a damaged object still has of an extent. If these bytes are incomplete or wrong, marks the
    /// segment as damaged.
    fn salvage(&self, destination: &Destination<'_>) -> Result<()> {
        let &Destination { log, base, version, position, extent } = destination;
        let object_position = u64::from(extent.position);
        let len = u64::from(extent.len);
        let mut bytes = self
            .archive
            .get_if_exists(extent.object, object_position..object_position + len)?
            .unwrap_or_default();
        bytes.truncate(extent.len as usize);
        self.write(destination, &bytes)?;
        if bytes.len() as u64 == len && crc32fast::hash(&bytes) == extent.sum {
            return Ok(());
        }
        self.damaged.lock().insert(log.to_owned());
        let file = self.target.storage.open(log, Open::Write)?;
        // `fill_as_lost` writes `0xff` in place of the missing bytes, because zeros would be taken for the end of the
        // segment.
        fill_as_lost(file.as_ref(), position + bytes.len() as u64..position + len)?;
        if version != Version::Contiguous {
            // The offsets of this segment may have gaps. If all batches are valid although the extent's checksum is
            // wrong, a base offset may be damaged, because Kafka's checksum does not cover it. With gaps there is no
            // telling which one, so the whole extent is given up.
            let mut scan = Scan::new(file.as_ref(), position, position + len).of_broker(base);
            loop {
                match scan.next()? {
                    ScanStep::Batch { .. } => {}
                    // The repair that follows finds this damage too.
                    ScanStep::Bad { .. } => break,
                    ScanStep::End => break fill_as_lost(file.as_ref(), position..position + len)?,
                }
            }
        }
        file.sync_data()
    }

    /// Completes a partition whose batches are written: syncs its segments, and writes its archived small files,
    /// `logstead-committed` and its indexes.
    fn finish(&self, indexer: &Indexer<'_>, partition: &Partition) -> Result<()> {
        let Indexer { storage, dir, .. } = indexer;
        let end = partition.summary.end;
        self.write_files(dir, &partition.summary.files)?;
        let mut logs = Vec::new();
        for (&base, segment) in &partition.segments {
            // Each piece was synced when it was written. So the file needs a sync only if it has other extents too.
            if segment.pieces() < segment.extents.len() {
                storage.open(&dir.join(name::log(base)), Open::Write)?.sync_data()?;
            }
            let is_intact = !self.damaged.lock().contains(&dir.join(name::log(base)));
            let len = is_intact.then(|| segment.len());
            logs.push(LogFile { base, version: segment.version, len });
        }
        if indexer.is_ours
            && let Some((&base, last)) = partition.segments.last_key_value()
        {
            let committed = Committed { segment_base: base, position: last.len() as u32, end_offset: end };
            write_new(*storage, &dir.join(committed_file::FILE_NAME), &committed.encode())?;
        }
        indexer.write(&logs, end)
    }
}

fn fill_as_lost(file: &dyn File, bytes: std::ops::Range<u64>) -> Result<()> {
    let part = |at: u64| LOST_FILLER.split_at((bytes.end - at).min(LOST_FILLER.len() as u64) as usize).0;
    for at in bytes.clone().step_by(LOST_FILLER.len()) {
        file.write_at(part(at), at)?;
    }
    Ok(())
}
