//! Makes a consistent copy of a store while it is being written to.
//!
//! For each partition, this commits what is written, notes the end of the log, creates hard links to the
//! closed segments, and copies the rest. Then it writes the files of the root directory, the catalog and the
//! marker. Finally it removes what the source no longer has.
//!
//! The end of the committed offsets of groups is noted before that of all other partitions, and they are
//! copied last.
//!
//! In a read-only store, another process may be writing to the files. So each partition is opened as it is at
//! one moment (`log::follow::still`) and copied from there.
//!
//! Invariants:
//! - While segments are linked or copied, only their file names are locked. For the committed offsets of
//!   groups, this lasts from the beginning to the end. Appends, commits and reads do not wait for these
//!   locks.
//! - In a copy, no committed offset of a group is beyond the end of its partition. This holds after an
//!   interruption too, and for partitions that keep their state from the previous copy.
//! - A copy has each transaction completely, or as one that is still open. Opening the copy for writing aborts open
//!   ones. For this, the ends of all partitions are noted together, while no transaction is decided. A read-only store
//!   cannot prevent decisions, so it notes the ends again if there was one meanwhile.
//! - For every named producer whose records it contains, a copy knows the latest epoch.
//! - The directory of the first checkpoint cannot be opened as a store until it is complete. The marker
//!   ensures this.
//! - The directory of a repeated checkpoint can be opened at any time. Each partition ends where it ended
//!   before, or later. What the catalog does not list yet, or lists no more, is ignored.
//! - A partition that cannot be read does not prevent the copy of the others. It keeps its state from the
//!   previous copy, and the error names it.
//! - Everything is durable when the call returns.
//! - Nothing is written to a directory that contains anything other than a checkpoint of this store.
//! - A read-only store makes the same copies, and each store can update the copies of the other.

pub(super) mod marker;
pub(super) mod place;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Component, Path, PathBuf};

use super::open::{self, CLEAN_MARK, CLEAN_SHUTDOWN, LOCK, parse_dir, remove_partition_dir};
use super::{Shared, Store, meta};
use crate::error::{Error, ErrorKind, Result};
use crate::group::OFFSETS_TOPIC;
use crate::log::offset_files::{
    HIGH_WATERMARKS, LOG_STARTS, Offsets, RECOVERY_POINTS, read_offsets, write_offsets,
};
use crate::log::{CopyEnd, Log, Moment, callback};
use crate::storage::{Storage, read_small, replace};
use crate::sync::Arc;
use crate::topic::TopicInner;
use crate::topic::catalog::{Catalog, CatalogEntry, TopicState};
use crate::txn::STATE_TOPIC;
use crate::types::TopicName;
use marker::Marker;
use place::Placing;

/// The result of [`Store::checkpoint`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Checkpoint {
    /// Segments that share their file with the source, as hard links.
    pub segments_linked: u64,
    /// Segments of which data was copied: the last one of each partition, or all if hard links are not
    /// possible.
    pub segments_copied: u64,
    /// Segments that were already in the copy and up to date.
    pub segments_kept: u64,
    /// How many bytes of segments were copied.
    pub bytes_copied: u64,
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Checkpoint { segments_linked, segments_copied, segments_kept, bytes_copied } = self;
        write!(
            f,
            "{segments_linked} segments linked, {segments_copied} copied ({bytes_copied} bytes), {segments_kept} kept"
        )
    }
}

impl Store {
    /// Makes a consistent copy of the store in a directory, while the store is in use.
    ///
    /// The copy contains every partition up to an end that includes everything that was committed before the
    /// call. It can be opened as a store, as after a clean shutdown. The copy is consistent per partition.
    /// Across partitions this holds only for [transactions](crate::Transaction): each of them is in the copy
    /// completely, or it is still open there, and opening the copy for writing aborts it. The committed
    /// offsets of consumer groups are determined first. So a group that continues in the copy may read some
    /// records again, but misses none. Everything is durable when this returns.
    ///
    /// Closed segments are hard links if the file system allows it, and need no additional space. The rest is
    /// copied. To update a copy, call this again with the same directory. If the first call is interrupted,
    /// the directory cannot be opened until another call succeeds. If a later call is interrupted, the
    /// directory is still a store. Each partition is in its previous state or newer, deleted topics may be
    /// missing, and new ones are not visible.
    ///
    /// This also works for a store that was opened with [`Store::open_read_only`], so a second process can make
    /// the backup. It has the same content and the same guarantees. Records that the writer has not committed
    /// yet are not in it.
    ///
    /// Opening the copy read-only does not change it. Opening it for writing turns it into an independent
    /// store, which can no longer be updated. Changes in the copy do not affect the source, nor the other way
    /// round. But **a hard link is not a second copy of the data**: damage to a segment affects both. For a
    /// backup that survives the loss of the device, use a directory on another device. [`Store::verify`]
    /// checks both. Other programs do not know which files are shared, so give them a copy made with `cp -r`
    /// if they write to it.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    /// use logstead::{Record, Store, TopicConfig};
    ///
    /// let store = Store::open(dir.join("data"))?;
    /// store.create_topic("orders", TopicConfig::default())?;
    /// store.producer()?.send(Record::to("orders").value("2 apples"))?.wait()?;
    /// store.checkpoint(dir.join("backup"))?;
    ///
    /// let copy = Store::open_read_only(dir.join("backup"))?;
    /// assert_eq!(copy.topic("orders")?.partition(0)?.high_watermark(), 1);
    /// assert!(Store::verify(dir.join("backup"))?.is_sound());
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::NotACheckpoint`] if the directory contains something else or a damaged copy, or is
    ///   inside the store. Nothing was changed there.
    /// - [`ErrorKind::Locked`] if the directory is open as a store, or if another call is copying to it
    /// - [`ErrorKind::Full`] if there is not enough space
    /// - [`ErrorKind::TransactionsInCopy`] if the store was opened read-only, and the writer commits so many
    ///   [transactions](crate::Transaction) that there was no moment between two of them
    /// - [`ErrorKind::WouldWaitForItself`] if a delivery hook calls this
    /// - [`ErrorKind::Damaged`] or [`ErrorKind::Poisoned`] if a partition cannot be read. The error names the
    ///   first one. **Everything else is in the copy**, which can be opened. The partition keeps its state
    ///   from the previous copy, or is reported as missing if there was none. Recover it and call this again.
    pub fn checkpoint(&self, dir: impl AsRef<Path>) -> Result<Checkpoint> {
        self.shared().checkpoint(dir.as_ref())
    }
}

/// The directory that receives the copy.
struct Target<'s> {
    storage: &'s dyn Storage,
    root: PathBuf,
    marker: Marker,
    catalog: Catalog,
    ends: Ends,
}

/// The topics of the source, and the files of its root directory.
struct Source {
    topics: Vec<Arc<TopicInner>>,
    catalog: BTreeMap<TopicName, CatalogEntry>,
    meta: Vec<u8>,
}

/// A checkpoint in progress.
struct Filling<'s> {
    target: Target<'s>,
    placing: Placing<'s>,
    ends: Ends,
    /// Where partitions end in the copy, if the store has transactions. Otherwise they end where they end when they are
    /// copied.
    up_to: Option<CopyEnds>,
}

/// By topic and partition.
type CopyEnds = BTreeMap<(String, i32), CopyEnd>;

impl Filling<'_> {
    /// Keeps the state of a partition from the previous copy.
    fn leave(&mut self, topic: &TopicInner, partition: i32, all: &mut PlacedTopic) {
        let dir = format!("{}-{partition}", topic.name);
        all.tails.extend(self.target.marker.tails.get(&dir).map(|tail| (dir, *tail)));
        self.ends.keep(&self.target.ends, &(topic.name.to_string(), partition));
    }
}

/// How often a read-only store copies a partition again because its files have changed meanwhile. What was copied
/// before is kept.
const ATTEMPTS: u32 = 100;

/// How often a read-only store notes the ends of the partitions again because the writer has decided transactions
/// meanwhile.
const MOMENT_ATTEMPTS: u32 = 2_000;

/// How often it begins the copy again because the writer has changed too much meanwhile.
const COPY_ATTEMPTS: u32 = 10;

fn noted(log: &Arc<Log>) -> ((String, i32), CopyEnd) {
    ((log.topic().to_owned(), log.partition()), log.note_copy_end())
}

fn partition_count(partitions: u32) -> i32 {
    i32::try_from(partitions).unwrap_or(0)
}

/// The future contents of the offset files in the root directory.
#[derive(Default)]
struct Ends {
    ends: Offsets,
    log_starts: Offsets,
}

/// The result of copying one topic, or several.
#[derive(Default)]
struct PlacedTopic {
    tails: BTreeMap<String, marker::Tail>,
    stale: Vec<PathBuf>,
    /// The error of the first partition that could not be copied.
    left_out: Option<Error>,
}

impl Shared {
    fn checkpoint(&self, dir: &Path) -> Result<Checkpoint> {
        callback::check_outside("Store::checkpoint")?;
        self.check_open()?;
        let storage = self.context.storage.as_ref();
        let root = super::absolute(dir)?;
        let root = resolved(storage, &self.context.root, root)?;
        let meta = read_small(storage, &self.context.root.join(meta::FILE_NAME))?.unwrap_or_default();
        // Check the directory before anything is written to it, including the lock file.
        match storage.list(&root) {
            Ok(_) => drop(Target::open(storage, &root, &meta)?),
            Err(error) if error.is_not_found() => storage.create_dir(&root)?,
            Err(error) => return Err(error),
        }
        let lock = storage.lock(&root.join(LOCK))?;
        let mut left = if self.context.read_only { COPY_ATTEMPTS } else { 1 };
        let done = loop {
            left -= 1;
            let had_transactions = self.has_transactions_now();
            match Target::open(storage, &root, &meta).and_then(|target| self.fill(target, meta.clone())) {
                Err(error) if left > 0 && matches!(error.kind(), ErrorKind::TransactionsInCopy { .. }) => {}
                // The store's first transaction has begun meanwhile, and the copy may have only a part of it.
                Ok(_) if !had_transactions && self.has_transactions_now() => left += 1,
                done => break done,
            }
        };
        // A copy contains no lock file. The file is removed before the lock is released. A process that waits
        // for the lock then notices that the file has no name any more.
        let unlocked = storage.remove_file(&root.join(LOCK)).and_then(|()| storage.sync_dir(&root));
        drop(lock);
        done.and_then(|done| unlocked.map(|()| done))
    }

    fn source(&self, meta: Vec<u8>) -> Result<Source> {
        let ready = |catalog: &Catalog| {
            let is_ready =
                |entry: &CatalogEntry| matches!(entry.state, TopicState::Ready | TopicState::Foreign);
            let ready = catalog.topics.iter().filter(|(_, entry)| is_ready(entry));
            ready.map(|(name, entry)| (name.clone(), entry.clone())).collect()
        };
        if self.context.read_only {
            let found = open::open(&self.context)?;
            return Ok(Source { topics: found.topics.sorted(), catalog: ready(&found.catalog), meta });
        }
        // With the catalog locked, the lists of topics and of catalog entries match.
        let catalog = self.catalog.lock();
        Ok(Source { topics: self.topics.sorted(), catalog: ready(&catalog), meta })
    }

    /// Returns the log of a partition, to copy it. In a read-only store another process may be writing to the
    /// partition, so this is a log of its own, which does not change.
    fn log_to_copy(&self, topic: &TopicInner, partition: i32) -> Result<Arc<Log>> {
        if !self.context.read_only {
            return topic.log(partition);
        }
        // The offsets of groups are copied last, so none of their files may be missing by then.
        let log = topic.still_log(partition, topic.name.as_str() == OFFSETS_TOPIC)?;
        self.reread_producer_names()?;
        Ok(log)
    }

    /// Takes over the names of producers that another process has added.
    fn reread_producer_names(&self) -> Result<()> {
        match self.context.producer_names.read(self.context.storage.as_ref(), &self.context.root) {
            // The names of the second file are used instead.
            Err(error) if error.is_corrupt() => Ok(()),
            read => read,
        }
    }

    /// Returns true if a topic was deleted after the copy began.
    fn is_gone(&self, topic: &Arc<TopicInner>) -> bool {
        match self.context.read_only {
            true => topic.is_deleted_elsewhere(),
            // A topic is removed from this list before its directories are removed or reused.
            false => !self.topics.get(topic.name.as_str()).is_ok_and(|now| Arc::ptr_eq(&now, topic)),
        }
    }

    fn has_transactions_now(&self) -> bool {
        if self.context.read_only {
            // If this fails, the last known list of topics is used.
            let _ = self.follow_topics(None);
        }
        self.topics.contains(STATE_TOPIC)
    }

    fn fill(&self, target: Target<'_>, meta: Vec<u8>) -> Result<Checkpoint> {
        // Noted before the files are opened, which then contain everything up to these ends.
        let beside = self.note_ends_beside()?;
        // The ends of the offsets partitions are noted before the topics are listed. So everything that a
        // group has committed by then belongs to a listed partition, and is below the end that is noted for
        // it later.
        let is_offsets = |topic: &Arc<TopicInner>| topic.name.as_str() == OFFSETS_TOPIC;
        let offsets = self.source(Vec::new())?.topics.into_iter().find(is_offsets);
        let partitions = |topic: &Arc<TopicInner>| 0..partition_count(topic.partitions());
        let logs: Vec<_> = offsets
            .iter()
            .flat_map(|topic| partitions(topic).map(|partition| self.log_to_copy(topic, partition)))
            .collect();
        let has_transactions = !self.context.read_only && self.topics.contains(STATE_TOPIC);
        if has_transactions {
            // What is opened and synced now takes no time while transactions wait.
            let synced = |log: &Arc<Log>| log.sync_all();
            let _ = self.context.helpers.for_each(self.all_logs(&self.topics.sorted()), synced);
        }
        let undecided = has_transactions.then(|| self.coordinator.hold_decisions());
        let _still = self.context.hold_clock();
        // The file names must refer to the same segments until these are copied.
        let _names: Vec<_> = logs.iter().flatten().map(|log| log.keep_file_names()).collect();
        let moment = |log: &Result<Arc<Log>>| {
            let log = log.as_ref().map_err(Clone::clone)?;
            self.moment(log, beside.as_ref())
        };
        let moments: Vec<Result<Moment>> = logs.iter().map(moment).collect();
        let mut source = self.source(meta)?;
        let is_beside = beside.is_some();
        let ends = match beside {
            Some(ends) => Some(ends),
            None => has_transactions.then(|| self.note_ends(&source)),
        };
        drop(undecided);
        if offsets.is_none() {
            // The offsets topic was created in the meantime. Its end was not noted before the others, so it
            // is left out.
            source.topics.retain(|topic| topic.name.as_str() != OFFSETS_TOPIC);
            source.catalog.retain(|name, _| name.as_str() != OFFSETS_TOPIC);
        }
        // The copies that a read-only store makes have a snapshot of the producers in every partition. But the records
        // that name the partitions of open transactions may be missing, so whoever opens the copy looks for them.
        let clean = if self.context.read_only { !is_beside } else { self.may_count_as_clean() };
        let root = target.root.clone();
        let placing = Placing {
            storage: target.storage,
            links: true,
            done: Checkpoint::default(),
            root: &root,
            unfinished: false,
        };
        let mut filling = Filling { target, placing, ends: Ends::default(), up_to: ends };
        filling.target.prepare(&source, clean)?;
        let logs: Vec<_> = source.topics.iter().flat_map(|topic| topic.opened_logs()).collect();
        // Syncing all logs together is much faster than one after the other. An error occurs again when the
        // partition is copied.
        let _ = self.context.helpers.for_each(logs, |(_, log)| log.sync_all());
        let mut all = PlacedTopic::default();
        let mut gone = Vec::new();
        for topic in source.topics.iter().filter(|topic| !is_offsets(topic)) {
            // The catalog's number is used, because partitions may have been added since.
            let partitions = match source.catalog.get(&topic.name) {
                Some(entry) if entry.state == TopicState::Ready => entry.config.partitions,
                _ => topic.partitions(),
            };
            let placed = self.place_topic(topic, partitions, &mut filling);
            gone.extend(self.add_placed(topic, placed, &mut all, &mut filling)?);
        }
        if let Some(topic) = source.topics.iter().find(|topic| is_offsets(topic)) {
            // If a partition keeps its state from the previous copy, groups may have read beyond its end. In
            // that case the committed offsets keep their previous state too.
            let stay = all.left_out.is_some() && filling.target.holds(topic);
            let placed = self.place_offsets(topic, moments, stay, &mut filling);
            gone.extend(self.add_placed(topic, placed, &mut all, &mut filling)?);
        }
        source.catalog.retain(|name, _| !gone.contains(name));
        let Filling { mut target, placing, ends, .. } = filling;
        // The names of producers are copied after the records. If a name were missing, a new producer could
        // get the same identity.
        if self.context.read_only {
            self.reread_producer_names()?;
        }
        self.context.producer_names.copy(target.storage, &target.root)?;
        if placing.unfinished {
            target.marker = Marker::default();
        }
        target.finish(&source, &ends, all.tails, clean)?;
        target.remove(&all.stale)?;
        all.left_out.map_or(Ok(placing.done), Err)
    }

    fn all_logs(&self, topics: &[Arc<TopicInner>]) -> Vec<Arc<Log>> {
        let logs = |topic: &Arc<TopicInner>| {
            let topic = Arc::clone(topic);
            (0..partition_count(topic.partitions())).filter_map(move |partition| topic.log(partition).ok())
        };
        topics.iter().flat_map(logs).collect()
    }

    /// Notes the ends of all partitions, while no transaction is decided. So the copy has each transaction
    /// completely, or with no decision. The topic with the decisions comes last, so that it names the
    /// partitions of the transactions that are still open then.
    fn note_ends(&self, source: &Source) -> CopyEnds {
        let (states, mut others): (Vec<_>, Vec<_>) =
            source.topics.iter().cloned().partition(|topic| topic.name.as_str() == STATE_TOPIC);
        others.retain(|topic| topic.name.as_str() != OFFSETS_TOPIC);
        let mut ends: CopyEnds = self.all_logs(&others).iter().map(noted).collect();
        ends.extend(self.all_logs(&states).iter().map(noted));
        ends
    }

    /// Notes the ends of all partitions in a read-only store, at a moment at which the writer decides nothing. Returns
    /// `None` in a writable store, and if there are no transactions.
    ///
    /// The records of a transaction are known to readers before it is decided, and its markers are written after the
    /// decision is known to them. So if the decisions are the same before and after the ends were noted, each
    /// transaction is either decided and has all its records before these ends, or has no marker there.
    fn note_ends_beside(&self) -> Result<Option<CopyEnds>> {
        if !self.context.read_only {
            return Ok(None);
        }
        for attempt in 0..MOMENT_ATTEMPTS {
            self.check_open()?;
            if attempt % 100 == 0 {
                self.follow_topics(None)?;
            }
            if !self.topics.contains(STATE_TOPIC) {
                return Ok(None);
            }
            let topics = self.topics.sorted();
            let of = |name: &str| {
                let topics: Vec<_> =
                    topics.iter().filter(|topic| topic.name.as_str() == name).cloned().collect();
                self.all_logs(&topics)
            };
            let (states, groups) = (of(STATE_TOPIC), of(OFFSETS_TOPIC));
            let all = self.all_logs(&topics);
            let is_other = |log: &&Arc<Log>| ![STATE_TOPIC, OFFSETS_TOPIC].contains(&log.topic());
            let look = |log: &Arc<Log>| log.look().map(|()| noted(log));
            let before = states.iter().map(look).collect::<Result<CopyEnds>>()?;
            // No group has committed more than a partition contains, because the offsets come first.
            let mut ends = groups.iter().map(look).collect::<Result<CopyEnds>>()?;
            ends.extend(all.iter().filter(is_other).map(look).collect::<Result<Vec<_>>>()?);
            let after = states.iter().map(look).collect::<Result<CopyEnds>>()?;
            if before.values().map(|end| end.end).eq(after.values().map(|end| end.end)) {
                ends.extend(before);
                return Ok(Some(ends));
            }
        }
        Err(self.decides_too_often())
    }

    fn decides_too_often(&self) -> Error {
        ErrorKind::TransactionsInCopy { path: self.context.root.clone() }.into()
    }

    /// Returns the part of a log before its noted end, or everything if no ends were noted.
    fn moment(&self, log: &Arc<Log>, ends: Option<&CopyEnds>) -> Result<Moment> {
        let key = (log.topic().to_owned(), log.partition());
        let end = ends.and_then(|ends| ends.get(&key)).map(|end| end.end);
        // The writer does not know what another process has noted. It may have compacted the log beyond this end, or
        // created the partition since.
        if self.context.read_only && ends.is_some() && end.is_none_or(|end| log.is_compacted_beyond(end)) {
            return Err(self.decides_too_often());
        }
        log.moment(end)
    }

    /// Adds the result of a topic. Returns its name if it was deleted in the meantime.
    fn add_placed(
        &self,
        topic: &Arc<TopicInner>,
        placed: Result<PlacedTopic>,
        all: &mut PlacedTopic,
        filling: &mut Filling<'_>,
    ) -> Result<Option<TopicName>> {
        self.check_open()?;
        if self.is_gone(topic) {
            filling.ends.forget(&topic.name);
            return Ok(Some(topic.name.clone()));
        }
        let placed = placed?;
        all.tails.extend(placed.tails);
        all.stale.extend(placed.stale);
        all.left_out = all.left_out.take().or(placed.left_out);
        Ok(None)
    }

    fn place_topic(
        &self,
        topic: &TopicInner,
        partitions: u32,
        filling: &mut Filling<'_>,
    ) -> Result<PlacedTopic> {
        let mut all = PlacedTopic::default();
        for partition in 0..partition_count(partitions) {
            let mut left = if self.context.read_only { ATTEMPTS } else { 1 };
            loop {
                self.check_open()?;
                left -= 1;
                let log = self.log_to_copy(topic, partition);
                // The file names must refer to the same segments until these are copied.
                let _names = log.as_ref().ok().map(|log| log.keep_file_names());
                let moment = log
                    .as_ref()
                    .map_err(Clone::clone)
                    .and_then(|log| self.moment(log, filling.up_to.as_ref()));
                match self.place_partition(topic, partition, moment, filling, &mut all) {
                    // There are too many segments to keep all of them open, and another process has replaced one.
                    Err(error) if left > 0 && error.is_corrupt() => {}
                    placed => break placed?,
                }
            }
        }
        Ok(all)
    }

    /// Copies the committed offsets of groups up to the ends that were noted first. If `stay` is set, they
    /// keep their state from the previous copy.
    fn place_offsets(
        &self,
        topic: &TopicInner,
        moments: Vec<Result<Moment>>,
        stay: bool,
        filling: &mut Filling<'_>,
    ) -> Result<PlacedTopic> {
        let mut all = PlacedTopic::default();
        for (partition, moment) in (0..).zip(moments) {
            self.check_open()?;
            match stay {
                true => filling.leave(topic, partition, &mut all),
                false => self.place_partition(topic, partition, moment, filling, &mut all)?,
            }
        }
        Ok(all)
    }

    fn place_partition(
        &self,
        topic: &TopicInner,
        partition: i32,
        moment: Result<Moment>,
        filling: &mut Filling<'_>,
        all: &mut PlacedTopic,
    ) -> Result<()> {
        let dir = format!("{}-{partition}", topic.name);
        let moment = match moment {
            Ok(moment) => moment,
            Err(error) => match error.kind() {
                // This is a broker's topic, and the directory contains only some of its partitions.
                ErrorKind::UnknownPartition { .. } => return Ok(()),
                // The other partitions are copied nevertheless.
                ErrorKind::Damaged { .. } | ErrorKind::Poisoned { .. } => {
                    filling.leave(topic, partition, all);
                    all.left_out.get_or_insert(error);
                    return Ok(());
                }
                _ => return Err(error),
            },
        };
        let Filling { target, placing, ends, .. } = filling;
        let known = target.marker.tails.get(&dir).copied();
        if known.is_some_and(|known| known != (moment.last.base(), moment.position)) {
            // The directory can be opened as a store at any time. A named producer that has written new
            // records must not get an epoch there that it already had.
            self.context.producer_names.copy(target.storage, &target.root)?;
        }
        let placed = placing.place(&self.context.root.join(&dir), &target.root.join(&dir), &moment, known)?;
        let key = (topic.name.to_string(), partition);
        ends.ends.insert(key.clone(), moment.end);
        if placed.start > 0 {
            ends.log_starts.insert(key, placed.start);
        }
        all.tails.insert(dir, placed.tail);
        all.stale.extend(placed.stale);
        Ok(())
    }

    /// Returns `true` if a broker may treat the current state as cleanly shut down.
    pub(super) fn may_count_as_clean(&self) -> bool {
        // After a clean shutdown, a broker that finds no snapshot assumes that there are no producers. It
        // would then return the records of an open transaction as committed. After an unclean shutdown it
        // reads the producers from the log.
        let mut logs = self.topics.sorted().into_iter().flat_map(|topic| topic.opened_logs());
        self.report.clean || !logs.any(|(_, log)| log.producers.lacks_snapshot())
    }
}

impl Ends {
    /// Reads the offset files of a copy. A damaged file counts as empty.
    fn read(storage: &dyn Storage, root: &Path) -> Ends {
        let read = |name| read_offsets(storage, &root.join(name)).unwrap_or_default();
        Ends { ends: read(RECOVERY_POINTS), log_starts: read(LOG_STARTS) }
    }

    /// Takes over the entries of a partition from the previous copy.
    fn keep(&mut self, older: &Ends, key: &(String, i32)) {
        let of = |offsets: &Offsets| offsets.get(key).map(|offset| (key.clone(), *offset));
        self.ends.extend(of(&older.ends));
        self.log_starts.extend(of(&older.log_starts));
    }

    fn forget(&mut self, name: &TopicName) {
        for offsets in [&mut self.ends, &mut self.log_starts] {
            offsets.retain(|(topic, _), _| topic != name.as_str());
        }
    }
}

impl<'s> Target<'s> {
    /// Checks an existing directory. Returns an error if it is not empty and not a checkpoint of this source.
    fn open(storage: &'s dyn Storage, root: &Path, source_meta: &[u8]) -> Result<Target<'s>> {
        let refuse = |why| Err(not_a_checkpoint(root, why));
        let readable = |error: Error| match error.is_corrupt() {
            true => not_a_checkpoint(root, error.to_string()),
            false => error,
        };
        let root = root.to_owned();
        let Some(marker) = Marker::read(storage, &root).map_err(readable)? else {
            let others = storage.list(&root)?;
            let strange = others.iter().find(|entry| !is_neutral(&entry.name));
            if let Some(strange) = strange {
                let why = format!(
                    "it contains {:?} and is not a checkpoint, or was opened for writing since",
                    strange.name
                );
                return refuse(why);
            }
            let (catalog, marker, ends) = (Catalog::empty(&root), Marker::default(), Ends::default());
            return Ok(Target { storage, catalog, marker, ends, root });
        };
        match read_small(storage, &root.join(meta::FILE_NAME))? {
            Some(meta) if meta == source_meta => {}
            None if !marker.complete => {}
            _ => return refuse("it is a checkpoint of another store".to_owned()),
        }
        let catalog = Catalog::read(storage, &root).map_err(readable)?;
        let ends = Ends::read(storage, &root);
        Ok(Target { storage, root, marker, catalog, ends })
    }

    /// Returns `true` if the previous copy contains this topic.
    fn holds(&self, topic: &TopicInner) -> bool {
        self.marker.tails.contains_key(&format!("{}-0", topic.name))
    }

    /// Prepares the directory, so that what must not be visible during the copy is hidden from now on.
    fn prepare(&mut self, source: &Source, clean: bool) -> Result<()> {
        let (storage, root) = (self.storage, self.root.as_path());
        if !self.marker.complete {
            self.marker = Marker::default();
            self.marker.write(storage, root)?;
            replace(storage, &root.join(meta::FILE_NAME), &source.meta)?;
            return meta::sync_above(storage, root);
        }
        if !clean && storage.list(root)?.iter().any(|entry| entry.name == CLEAN_SHUTDOWN) {
            storage.remove_file(&root.join(CLEAN_SHUTDOWN))?;
            storage.sync_dir(root)?;
        }
        self.forget_gone(source)
    }

    /// Removes topics that were deleted, or replaced by new ones with the same name. The marker comes first,
    /// because directories that only the marker lists count as a broker's topics. In between, the topics
    /// still exist; after the change of the catalog they are hidden.
    fn forget_gone(&mut self, source: &Source) -> Result<()> {
        let mut gone: BTreeSet<String> = BTreeSet::new();
        let mut dirs = |name: &TopicName, partitions: u32| {
            gone.extend((0..partitions).map(|partition| format!("{name}-{partition}")));
        };
        let topics = self.catalog.topics.len();
        for (name, entry) in &source.catalog {
            // A topic of this crate has replaced one that a broker created.
            if entry.state == TopicState::Ready && !self.catalog.topics.contains_key(name) {
                dirs(name, entry.config.partitions);
            }
        }
        self.catalog.topics.retain(|name, entry| {
            let same = source.catalog.get(name).is_some_and(|now| now.id == entry.id);
            if !same {
                dirs(name, entry.config.partitions);
            }
            same
        });
        let tails = self.marker.tails.len();
        self.marker.tails.retain(|dir, _| !gone.contains(dir));
        if self.marker.tails.len() != tails {
            self.marker.write(self.storage, &self.root)?;
        }
        if self.catalog.topics.len() != topics {
            self.catalog.write(self.storage)?;
        }
        Ok(())
    }

    /// Writes the files of the root directory. The marker comes last and completes the checkpoint.
    fn finish(
        &mut self,
        source: &Source,
        ends: &Ends,
        tails: BTreeMap<String, marker::Tail>,
        clean: bool,
    ) -> Result<()> {
        // Removes topics that were deleted in the meantime.
        self.forget_gone(source)?;
        let (storage, root) = (self.storage, self.root.as_path());
        let files =
            [(LOG_STARTS, &ends.log_starts), (RECOVERY_POINTS, &ends.ends), (HIGH_WATERMARKS, &ends.ends)];
        for (name, offsets) in files {
            let path = root.join(name);
            if read_offsets(storage, &path).ok().as_ref() != Some(offsets) {
                write_offsets(storage, &path, offsets)?;
            }
        }
        if self.catalog.topics != source.catalog {
            self.catalog.topics.clone_from(&source.catalog);
            self.catalog.write(storage)?;
        }
        if clean && !storage.list(root)?.iter().any(|entry| entry.name == CLEAN_SHUTDOWN) {
            replace(storage, &root.join(CLEAN_SHUTDOWN), CLEAN_MARK)?;
        }
        let marker = Marker { complete: true, tails };
        if self.marker != marker {
            marker.write(storage, root)?;
            self.marker = marker;
        }
        Ok(())
    }

    /// Removes files that the source no longer has. Nothing refers to them now.
    fn remove(&self, stale: &[PathBuf]) -> Result<()> {
        let mut dirs = BTreeSet::new();
        for path in stale {
            match self.storage.remove_file(path) {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => dirs.extend(path.parent()),
            }
        }
        dirs.into_iter().try_for_each(|dir| self.storage.sync_dir(dir))?;
        for entry in self.storage.list(&self.root)? {
            if parse_dir(&entry).is_some() && !self.marker.tails.contains_key(&entry.name) {
                remove_partition_dir(self.storage, &self.root.join(&entry.name)).1?;
            }
            if entry.name.ends_with(".tmp") {
                self.storage.remove_file(&self.root.join(&entry.name))?;
            }
        }
        Ok(())
    }
}

fn is_neutral(name: &str) -> bool {
    name == LOCK || name == "lost+found" || name.ends_with(".tmp")
}

#[cold]
fn not_a_checkpoint(path: &Path, why: String) -> Error {
    ErrorKind::NotACheckpoint { path: path.to_owned(), why }.into()
}

/// Returns the path without links and dots. Returns an error if it is inside the store.
fn resolved(storage: &dyn Storage, store: &Path, dir: PathBuf) -> Result<PathBuf> {
    let store = storage.canonical(store)?;
    let mut there = dir.as_path();
    let found = loop {
        match storage.canonical(there) {
            Ok(found) => break found,
            Err(error) if error.is_not_found() => match there.parent() {
                Some(parent) => there = parent,
                None => return Err(error),
            },
            Err(error) => return Err(error),
        }
    };
    let missing = dir.strip_prefix(there).unwrap_or(Path::new(""));
    if missing.components().any(|part| part == Component::ParentDir) {
        return Err(not_a_checkpoint(
            &dir,
            "its path contains \"..\" after a directory that does not exist".to_owned(),
        ));
    }
    if found.starts_with(&store) {
        return Err(not_a_checkpoint(&dir, "it is inside the store".to_owned()));
    }
    Ok(found.join(missing))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TopicConfig;
    use crate::storage::SimDisk;
    use crate::topic::catalog::TopicId;

    #[test]
    fn a_crash_never_leaves_a_deleted_partition_in_the_marker_only() {
        let (sim, root) = (SimDisk::new(1), Path::new("/copy"));
        sim.create_dir(root).unwrap();
        sim.sync_dir(Path::new("/")).unwrap();
        let name = TopicName::new("t").unwrap();
        let (id, config) = (TopicId::random().unwrap(), TopicConfig::default());
        let mut catalog = Catalog::empty(root);
        catalog.topics.insert(name.clone(), CatalogEntry { id, state: TopicState::Ready, config });
        catalog.write(&sim).unwrap();
        let tails = BTreeMap::from([("t-0".to_owned(), (0, 0))]);
        let marker = Marker { complete: true, tails };
        marker.write(&sim, root).unwrap();
        let ends = Ends::default();
        let mut target = Target { storage: &sim, root: root.to_owned(), marker, catalog, ends };
        // The topic was deleted after it was copied.
        let source = Source { topics: Vec::new(), catalog: BTreeMap::new(), meta: Vec::new() };
        sim.record_states(true);
        target.finish(&source, &Ends::default(), BTreeMap::new(), false).unwrap();
        let (mut there, mut gone) = (0, 0);
        for state in sim.crash_points().iter().flat_map(|point| point.states(100, 1)) {
            let vouched = Marker::read(&state, root).unwrap().unwrap().tails.contains_key("t-0");
            match Catalog::read(&state, root).unwrap().topics.contains_key(&name) {
                true => there += 1,
                false => {
                    assert!(!vouched, "it would be taken for a broker's");
                    gone += 1;
                }
            }
        }
        assert!(there > 0 && gone > 0);
    }
}
