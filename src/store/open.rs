//! Opening a store: check whose directory it is, take the lock, find out how it was closed, and find the
//! topics.
//!
//! The order matters. Only the [`RecoveryMark`] is written before the lock is held. The marker of a clean shutdown is
//! durably removed before anything else is changed, so that a crash from then on is detected.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::checkpoint::marker::{self, Marker};
use super::checkpoint::renames;
use super::dirs::{self, PartitionDirs, list_root, parse_dir, partition_dirs, remove_partition_dir};
use super::offset_files::SavedOffsets;
use super::partitions::{make_partitions, partition_dir, unmake_partitions};
use super::{RecoveryReport, journal, meta};
use crate::config::TopicConfig;
use crate::error::{ErrorKind, Result};
use crate::failures::Work;
use crate::log::journal::{DIR_NAME as JOURNAL_DIR, damage, has_entries};
use crate::log::offset_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, Offsets, RECOVERY_POINTS, read_offsets, write_offsets,
};
use crate::log::producers::names;
use crate::log::recovery::unchanged::{CHECKED_PARTITIONS_MAX, is_unchanged};
use crate::log::state::RecoveryMark;
use crate::log::{LogEnv, OpenHints, PartitionReport, RecoveryEvent};
use crate::segment::name::SegmentFile;
use crate::sorted::{SortedMap, SortedSet};
use crate::storage::{Entry, EntryKind, LockGuard, Storage, read_small};
use crate::sync::{Arc, Mutex, in_parallel};
use crate::topic::catalog::{self, Catalog, CatalogEntry, TopicId, TopicState};
use crate::topic::{TopicInner, Topics};
use crate::txn::STATE_TOPIC;
use crate::types::TopicName;

pub(super) const LOCK: &str = crate::storage::LOCK_FILE;
pub(super) const CLEAN_SHUTDOWN: &str = crate::log::state::CLEAN_MARK;
pub(super) const CLEAN_MARK: &[u8] = b"{\"version\":0,\"brokerEpoch\":-1}";

pub(super) struct OpenedStore {
    pub(super) lock: Option<Box<dyn LockGuard>>,
    pub(super) catalog: Catalog,
    /// The partitions that have a directory, in a read-only store that is no checkpoint.
    pub(super) dirs: Option<PartitionDirs>,
    pub(super) topics: Topics,
    pub(super) saved_offsets: SavedOffsets,
    /// The store was closed cleanly, and no other process can have opened it since.
    clean: bool,
    /// The partitions of a crashed store that are as they were when they were last closed.
    pub(super) unchanged: SortedSet<(String, i32)>,
    pub(super) report: RecoveryReport,
    /// Whether an earlier process may have left transactions open.
    pub(super) may_have_transactions: bool,
}

/// Finds the topics of a read-only store again.
pub(super) fn reread(env: &Arc<LogEnv>) -> Result<OpenedStore> {
    open_files(env, Duration::ZERO)
}

pub(super) fn open(env: &Arc<LogEnv>, lock_timeout: Duration) -> Result<OpenedStore> {
    let mut opened = open_files(env, lock_timeout)?;
    if env.is_read_only() {
        opened.report.unreadable_files.extend(damage(env.storage.as_ref(), &env.root)?);
    }
    Ok(opened)
}

fn open_files(env: &Arc<LogEnv>, lock_timeout: Duration) -> Result<OpenedStore> {
    let storage = env.storage.as_ref();
    let root = &env.root;
    let (lock, recovering, entries) = if env.is_read_only() {
        let entries = list_root(storage, root).map_err(|error| match error.is_not_found() {
            true => {
                let why = "it does not exist; Store::open creates it".to_owned();
                ErrorKind::NotAStore { path: root.clone(), why }.into()
            }
            false => error,
        })?;
        check_ours(&entries, storage, root)?;
        (None, None, entries)
    } else {
        match list_root(storage, root) {
            Ok(mut entries) => {
                if entries.iter().all(|entry| entry.name != meta::FILE_NAME) {
                    entries.retain(|entry| !dirs::may_be_beside_new_store(storage, root, entry));
                }
                check_ours(&entries, storage, root)?;
            }
            Err(error) if error.is_not_found() => storage.create_dir(root)?,
            Err(error) => return Err(error),
        }
        let (lock, recovering) = lock_within(storage, root, lock_timeout)?;
        (Some(lock), Some(recovering), list_root(storage, root)?)
    };
    let mut report = RecoveryReport::default();
    let marker = read_marker(env, &mut report)?;
    let clean = entries.iter().any(|entry| entry.name == CLEAN_SHUTDOWN);
    // After a broker used the directory, all partitions are checked. Producers may have left open
    // transactions there, which nobody can end any more.
    let mark = if clean { read_small(storage, &root.join(CLEAN_SHUTDOWN))? } else { None };
    let looks = !clean || mark.is_some_and(|mark| mark != CLEAN_MARK);
    report.clean =
        clean || !entries.iter().any(|entry| parse_dir(entry).is_some() && !dirs::is_neutral(&entry.name));
    if !env.is_read_only() {
        if clean {
            env.clean_mark.keep();
        }
        if looks {
            env.clean_mark.remove()?;
        }
        meta::ensure(storage, root, has_topics_without_catalog(storage, root, &entries))?;
        if !clean && entries.iter().any(|entry| !dirs::is_neutral(&entry.name)) {
            // A second crash must not lose the names of files whose records are about to be used.
            storage.sync_dir(root)?;
        }
    }
    if !env.is_read_only() {
        report.unreadable_files.extend(journal::replay(env, &entries)?);
    }
    let mut catalog = read_catalog(env, &mut report)?;
    // On a full disk the store opens nevertheless. Maintenance tries again.
    let _ = env.journal.remove(env, || catalog.set_has_journal(storage, false));
    let entries = if env.is_read_only() { list_with_catalog(env, &mut catalog)? } else { entries };
    read_names(env, &mut report)?;
    let recovery_points = read_offset_file(env, RECOVERY_POINTS, &mut report);
    let log_starts = read_offset_file(env, LOG_STARTS, &mut report);
    let cleaned = read_offset_file(env, CLEANER_OFFSETS, &mut report);
    let has_high_watermarks = entries.iter().any(|entry| entry.name == HIGH_WATERMARKS);
    let mut found = partition_dirs(storage, root, &entries, &catalog);
    let mut opened = OpenedStore {
        lock,
        catalog,
        dirs: (env.is_read_only() && marker.is_none()).then(|| found.clone()),
        topics: Topics::new(env),
        saved_offsets: SavedOffsets {
            recovery_points,
            log_starts,
            cleaned,
            has_high_watermarks,
            is_uncertain: false,
        },
        clean: clean && !env.is_read_only(),
        unchanged: SortedSet::new(),
        report,
        // A copy has the transactions that were open when it was made.
        may_have_transactions: !env.is_read_only() && (looks || marker.is_some()),
    };
    if lacks_catalog(storage, root, &entries) {
        opened.report.unreadable_files.push(root.join(catalog::FILE_NAME));
    }
    if !clean && marker.is_none() && !env.is_read_only() {
        opened.find_unchanged(env);
    }
    if let Some(marker) = marker {
        leave_checkpoint(env, &marker, &opened.catalog, &mut found)?;
        if marker.is_mixed && !env.is_read_only() {
            let (topic, events) = (STATE_TOPIC.to_owned(), vec![RecoveryEvent::RefreshUnfinished]);
            opened.report.add([PartitionReport { topic, partition: 0, events }]);
        }
    }
    if !env.is_read_only() {
        // The next open removes what could not be removed now.
        env.failures.report(Work::Files, "deleted topics", &remove_deleted(env, &entries).1);
    }
    add_topics(env, &mut opened, found)?;
    // A read-only store checks a partition when it is first used: there may be many, and another process may
    // be writing to them.
    if looks && !env.is_read_only() {
        recover_all(env, &mut opened)?;
    }
    recovering.map_or(Ok(()), |mark| mark.remove(root))?;
    Ok(opened)
}

/// Takes the lock of the directory. The system's locks cannot wait with a timeout, so this tries again and again.
pub(super) fn lock_within<'s>(
    storage: &'s dyn Storage,
    root: &Path,
    timeout: Duration,
) -> Result<(Box<dyn LockGuard>, RecoveryMark<'s>)> {
    const PAUSE: Duration = Duration::from_millis(10);
    let began = Instant::now();
    loop {
        let left = timeout.saturating_sub(began.elapsed());
        let recovering = RecoveryMark::set_if_crashed(storage, root);
        match storage.lock(&root.join(LOCK)).map(|lock| (lock, recovering)) {
            Err(error) if matches!(error.kind(), ErrorKind::Locked { .. }) && !left.is_zero() => {
                std::thread::sleep(left.min(PAUSE));
            }
            locked => return locked,
        }
    }
}

/// Returns an error if the directory contains something other than a store. This runs before anything is
/// written.
pub(super) fn check_ours(entries: &[Entry], storage: &dyn Storage, root: &Path) -> Result<()> {
    check_journal_belongs(storage, root, entries)?;
    let ours = |entry: &Entry| {
        [catalog::FILE_NAME, catalog::COPY_NAME, meta::FILE_NAME, RECOVERY_POINTS, LOG_STARTS]
            .contains(&entry.name.as_str())
    };
    let neutral = |entry: &&Entry| dirs::is_neutral(&entry.name);
    if entries.iter().any(ours) || entries.iter().all(|entry| neutral(&entry)) {
        return Ok(());
    }
    let holds_log = |dir: PathBuf| {
        let is_log = |file: &Entry| matches!(SegmentFile::parse(&file.name), Some(SegmentFile::Log(_)));
        storage.list(&dir).is_ok_and(|files| files.iter().any(is_log))
    };
    if entries.iter().any(|entry| parse_dir(entry).is_some() && holds_log(root.join(&entry.name))) {
        return Ok(());
    }
    let name =
        entries.iter().find(|entry| !neutral(entry)).map(|entry| entry.name.clone()).unwrap_or_default();
    let why = format!("it contains {name:?} but no log; use an empty or a new directory");
    Err(ErrorKind::NotAStore { path: root.to_owned(), why }.into())
}

/// Returns an error if a journal with entries lies among the files of a checkpoint or of a closed store. These have
/// none, so they were copied over another store, and the entries would damage them.
fn check_journal_belongs(storage: &dyn Storage, root: &Path, entries: &[Entry]) -> Result<()> {
    let has = |name: &str| entries.iter().any(|entry| entry.name == name);
    if has(JOURNAL_DIR) && (has(CLEAN_SHUTDOWN) || has(marker::FILE_NAME)) && has_entries(storage, root)? {
        let why = format!(
            "it has the files of a backup or of a closed store, and the {JOURNAL_DIR} of another store; copy the backup \
             to an empty directory"
        );
        return Err(ErrorKind::NotAStore { path: root.to_owned(), why }.into());
    }
    Ok(())
}

/// Returns an error if the directory has no files of a store. A check or a copy of it would succeed and mean nothing.
pub(super) fn check_not_empty(entries: &[Entry], root: &Path) -> Result<()> {
    if entries.iter().any(|entry| !dirs::is_neutral(&entry.name)) {
        return Ok(());
    }
    let why = "it is empty; is its volume mounted?".to_owned();
    Err(ErrorKind::NotAStore { path: root.to_owned(), why }.into())
}

/// Lists the directories together with the matching catalog. A writer may be changing both.
fn list_with_catalog(env: &LogEnv, catalog: &mut Catalog) -> Result<Vec<Entry>> {
    loop {
        let entries = list_root(env.storage.as_ref(), &env.root)?;
        let before = std::mem::replace(catalog, read_catalog(env, &mut RecoveryReport::default())?);
        if before.topics == catalog.topics {
            return Ok(entries);
        }
    }
}

pub(super) fn read_catalog(env: &LogEnv, report: &mut RecoveryReport) -> Result<Catalog> {
    let storage = env.storage.as_ref();
    match Catalog::read(storage, &env.root) {
        Err(error) if error.is_corrupt() => {
            let path = env.root.join(catalog::FILE_NAME);
            report.unreadable_files.push(path.clone());
            if !env.is_read_only() {
                storage.rename(&path, &env.root.join(format!("{}.damaged", catalog::FILE_NAME)))?;
                storage.sync_dir(&env.root)?;
            }
            Ok(Catalog::empty(&env.root))
        }
        read => {
            let mut catalog = read?;
            report.unreadable_files.extend(catalog.damage.iter().map(|(file, _)| env.root.join(file)));
            if !env.is_read_only() {
                // On a full disk the store opens nevertheless. The next change or open tries again.
                if let Err(error) = catalog.repair(storage) {
                    env.failures.warn(format_args!("the list of topics has only one sound copy: {error}"));
                }
            }
            Ok(catalog)
        }
    }
}

/// Returns `true` if this crate created the store, it has topics, and the catalog is missing.
pub(super) fn lacks_catalog(storage: &dyn Storage, root: &Path, entries: &[Entry]) -> bool {
    has_topics_without_catalog(storage, root, entries) && meta::is_of_ours(storage, root)
}

fn has_topics_without_catalog(storage: &dyn Storage, root: &Path, entries: &[Entry]) -> bool {
    let has_files = |entry: &Entry| {
        storage.list(&root.join(&entry.name)).is_ok_and(|files| files.iter().any(dirs::is_of_partition))
    };
    !entries.iter().any(|entry| [catalog::FILE_NAME, catalog::COPY_NAME].contains(&entry.name.as_str()))
        && entries.iter().any(|entry| parse_dir(entry).is_some() && has_files(entry))
}

/// Reads the names of producers. If their file is missing or damaged, a second file replaces it, and the
/// report mentions that.
fn read_names(env: &LogEnv, report: &mut RecoveryReport) -> Result<()> {
    let storage = env.storage.as_ref();
    match env.producers.names.read(storage, &env.root) {
        Err(error) if error.is_corrupt() => {
            let path = env.root.join(names::FILE_NAME);
            if !env.is_read_only() {
                match storage.rename(&path, &env.root.join(format!("{}.damaged", names::FILE_NAME))) {
                    Err(error) if !error.is_not_found() => return Err(error),
                    _ => storage.sync_dir(&env.root)?,
                }
            }
            report.unreadable_files.push(path);
        }
        read => read?,
    }
    if !env.is_read_only() {
        // On a full disk the store opens nevertheless. The next open tries again.
        if let Err(error) = env.producers.names.copy(storage, &env.root) {
            env.failures.warn(format_args!("the names of producers have no second copy: {error}"));
        }
    }
    Ok(())
}

/// Reads the marker of a directory that is a checkpoint of another store. A damaged marker counts as one
/// without entries.
fn read_marker(env: &LogEnv, report: &mut RecoveryReport) -> Result<Option<Marker>> {
    let root = &env.root;
    match Marker::read(env.storage.as_ref(), root) {
        Ok(Some(mut marker)) => {
            if !env.is_read_only() {
                renames::complete(env.storage.as_ref(), root, &mut marker)?;
            }
            if marker.complete { Ok(Some(marker)) } else { Err(marker.unfinished(root)) }
        }
        Err(error) if error.is_corrupt() => {
            report.unreadable_files.push(root.join(marker::FILE_NAME));
            Ok(Some(Marker::default()))
        }
        other => other,
    }
}

/// Ignores partitions that an interrupted checkpoint has left. If the store is opened for writing, it stops
/// being a checkpoint.
fn leave_checkpoint(
    env: &LogEnv,
    marker: &Marker,
    catalog: &Catalog,
    found: &mut PartitionDirs,
) -> Result<()> {
    let mut leftovers = Vec::new();
    if marker.complete {
        for (topic, partitions) in &mut *found {
            partitions.retain(|partition| {
                let leftover = marker.is_leftover(catalog, topic, *partition);
                if leftover {
                    leftovers.push(env.root.join(format!("{topic}-{partition}")));
                }
                !leftover
            });
        }
        found.retain(|_, partitions| !partitions.is_empty());
    }
    match env.is_read_only() {
        true => Ok(()),
        false => marker::adopt(env.storage.as_ref(), &env.root, &leftovers),
    }
}

/// Reads an offset file. If it is damaged, it counts as empty, so recovery checks everything. The file is
/// written again later from the state of the logs.
fn read_offset_file(env: &LogEnv, name: &str, report: &mut RecoveryReport) -> Offsets {
    let (storage, path) = (env.storage.as_ref(), env.root.join(name));
    read_offsets(storage, &path).unwrap_or_else(|error| {
        if error.is_corrupt() && !env.is_read_only() {
            // A broker would not start with a damaged file. If this fails, the next open tries again.
            let _ = write_offsets(storage, &path, &Offsets::new());
        }
        report.unreadable_files.push(path);
        Offsets::new()
    })
}

impl OpenedStore {
    fn find_unchanged(&mut self, env: &LogEnv) {
        let ready = self.catalog.topics.iter().filter(|(_, entry)| entry.state == TopicState::Ready);
        let all = Vec::from_iter(
            ready.flat_map(|(name, entry)| (0..entry.config.partitions).map(move |p| (name, p))),
        );
        // A journal that is still there, or was damaged, has records that the files lack.
        if all.len() <= CHECKED_PARTITIONS_MAX
            || env.journal.exists()
            || !self.report.unreadable_files.is_empty()
        {
            return;
        }
        // After an error the partition is recovered, which reports it.
        let unchanged = all.into_iter().filter(|(name, p)| {
            is_unchanged(env.storage.as_ref(), &partition_dir(env, name, *p), &self.hints(name, *p, true))
                .unwrap_or(false)
        });
        self.unchanged = unchanged.map(|(name, p)| (name.to_string(), p.cast_signed())).collect();
    }

    fn hints(&self, topic: &TopicName, partition: u32, contiguous: bool) -> OpenHints {
        let key = (topic.to_string(), i32::try_from(partition).unwrap_or(i32::MAX));
        OpenHints {
            recovery_point: self.saved_offsets.recovery_points.get(&key).copied(),
            log_start: self.saved_offsets.log_starts.get(&key).copied(),
            clean: self.clean || self.unchanged.contains(&key),
            contiguous,
            cleaned_to: self.saved_offsets.cleaned.get(&key).copied(),
        }
    }

    fn insert(
        &self,
        env: &Arc<LogEnv>,
        name: TopicName,
        id: Option<TopicId>,
        config: TopicConfig,
        hints: Vec<Option<OpenHints>>,
    ) -> Arc<TopicInner> {
        let index = self.topics.next_index();
        let topic = Arc::new(TopicInner::new(index, name, id, config, Arc::clone(env), hints));
        self.topics.insert(&topic);
        topic
    }
}

fn add_topics(env: &Arc<LogEnv>, opened: &mut OpenedStore, mut found: PartitionDirs) -> Result<()> {
    let before = opened.catalog.topics.clone();
    let mut made = Vec::new();
    for (name, entry) in before.clone() {
        let dirs = found.remove(&name).unwrap_or_default();
        match entry.state {
            TopicState::Deleting => finish_deletion(env, opened, &name, &entry),
            TopicState::Creating => made.extend(finish_creation(env, opened, name, entry)),
            TopicState::Ready => add_ready(env, opened, name, entry, &dirs),
            TopicState::Foreign => add_foreign(env, opened, name, entry.config, &dirs),
        }
    }
    for (name, dirs) in found {
        add_foreign(env, opened, name, foreign_config(), &dirs);
    }
    if opened.catalog.topics != before {
        match opened.catalog.write(env.storage.as_ref()) {
            // A full disk must not prevent opening the store. The next open does the same work again.
            Err(error) if matches!(error.kind(), ErrorKind::Full { .. }) => {
                opened.catalog.topics = before;
                made.clear();
            }
            written => written?,
        }
    }
    for (name, entry) in made {
        let hints = (0..entry.config.partitions).map(|p| Some(opened.hints(&name, p, true))).collect();
        opened.insert(env, name, Some(entry.id), entry.config, hints);
    }
    Ok(())
}

fn add_ready(
    env: &Arc<LogEnv>,
    opened: &mut OpenedStore,
    name: TopicName,
    entry: CatalogEntry,
    dirs: &SortedSet<u32>,
) {
    let partitions = 0..entry.config.partitions;
    for left in dirs.range(partitions.end..).filter(|_| !env.is_read_only()) {
        // These directories are left over from an interrupted call that added partitions. If they contain
        // records, they belong to someone else and are kept.
        let _ = unmake_partitions(env, &name, &entry.id, *left..left + 1);
    }
    let hints = partitions.clone().map(|p| Some(opened.hints(&name, p, true))).collect();
    let topic = opened.insert(env, name, Some(entry.id), entry.config, hints);
    for partition in partitions.filter(|p| !dirs.contains(p)) {
        let why = why_missing(env, &topic.name, partition).to_owned();
        let partition = i32::try_from(partition).unwrap_or(i32::MAX);
        if !env.is_read_only() {
            topic.set_damaged(partition, why.clone());
        }
        opened.report.partitions.extend(topic.report(partition, vec![RecoveryEvent::Damaged { why }]));
    }
}

fn why_missing(env: &LogEnv, name: &TopicName, partition: u32) -> &'static str {
    let name = format!("{name}-{partition}");
    let entries = list_root(env.storage.as_ref(), &env.root).unwrap_or_default();
    match entries.iter().any(|entry| entry.name == name && entry.kind == EntryKind::Other) {
        true => "it is a symbolic link whose target does not exist; check that the disk is mounted",
        false => "its directory is missing",
    }
}

/// The settings of a topic that a broker created. The broker keeps the real ones elsewhere, so nothing is
/// deleted because of its age.
fn foreign_config() -> TopicConfig {
    TopicConfig::default().retention_ms(None)
}

/// Adds a topic that a broker created. Some of its partitions may be in other directories.
fn add_foreign(
    env: &Arc<LogEnv>,
    opened: &OpenedStore,
    name: TopicName,
    config: TopicConfig,
    dirs: &SortedSet<u32>,
) {
    let Some(last) = dirs.last() else { return };
    let config = config.partitions(last + 1);
    if config.validate().is_err() {
        return;
    }
    let hints = (0..=*last).map(|p| dirs.contains(&p).then(|| opened.hints(&name, p, false))).collect();
    opened.insert(env, name, None, config, hints);
}

/// Completes the creation of a topic that was interrupted or failed. The returned topic exists once the
/// catalog is written.
fn finish_creation(
    env: &LogEnv,
    opened: &mut OpenedStore,
    name: TopicName,
    entry: CatalogEntry,
) -> Option<(TopicName, CatalogEntry)> {
    // A full disk must not prevent opening the store.
    if env.is_read_only()
        || opened.saved_offsets.forget(env, &name).is_err()
        || make_partitions(env, &name, &entry.id, 0..entry.config.partitions).is_err()
    {
        return None;
    }
    let entry = CatalogEntry { state: TopicState::Ready, ..entry };
    opened.catalog.topics.insert(name.clone(), entry.clone());
    Some((name, entry))
}

/// Completes the deletion of a topic that was interrupted. The caller writes the catalog afterwards.
fn finish_deletion(env: &LogEnv, opened: &mut OpenedStore, name: &TopicName, entry: &CatalogEntry) {
    if env.is_read_only() {
        return;
    }
    let Ok(left) = put_partitions_away(env, name, entry) else { return };
    for dir in left {
        // The next open removes what could not be removed now.
        let _ = remove_partition_dir(env.storage.as_ref(), &dir);
    }
    if opened.saved_offsets.forget(env, name).is_ok() {
        opened.catalog.topics.remove(name);
    }
}

/// Checks the changed partitions after an unclean shutdown, before any of them is used.
fn recover_all(env: &LogEnv, opened: &mut OpenedStore) -> Result<()> {
    let partitions: Vec<_> = opened
        .topics
        .sorted()
        .into_iter()
        .flat_map(|topic| {
            (0..i32::try_from(topic.partitions()).unwrap_or(0)).map(move |p| (Arc::clone(&topic), p))
        })
        .filter(|(topic, p)| !opened.unchanged.contains(&(topic.name.to_string(), *p)))
        .collect();
    let reports: Mutex<SortedMap<(String, i32), PartitionReport>> = Mutex::default();
    in_parallel(env.pool.threads_max(), &partitions, |(topic, partition)| {
        let report = match topic.open(*partition) {
            Ok((_, report)) => report,
            Err(error) => match error.kind() {
                ErrorKind::Damaged { why, .. } => {
                    topic.report(*partition, vec![RecoveryEvent::Damaged { why: why.clone() }])
                }
                ErrorKind::Io { .. } => {
                    topic.report(*partition, vec![RecoveryEvent::Damaged { why: error.to_string() }])
                }
                _ => None,
            },
        };
        let key = (topic.name.to_string(), *partition);
        report.into_iter().for_each(|report| drop(reports.lock().insert(key.clone(), report)));
        Ok(())
    })?;
    let known = |key: &(String, i32)| {
        opened.report.partitions.iter().any(|r| (r.topic.as_str(), r.partition) == (&key.0, key.1))
    };
    let reports = std::mem::take(&mut *reports.lock());
    let more: Vec<_> = reports.into_iter().filter(|(key, _)| !known(key)).map(|(_, report)| report).collect();
    opened.report.partitions.extend(more);
    Ok(())
}

/// Durably renames the directories of a deleted topic to Kafka's `<topic>-<p>.<32 hex>-delete`. The topic's
/// name is cut if the result would be too long for a file name. Returns the new paths.
pub(super) fn put_partitions_away(
    env: &LogEnv,
    name: &TopicName,
    entry: &CatalogEntry,
) -> Result<Vec<PathBuf>> {
    const FILE_NAME_MAX: usize = 255;
    env.journal.release_topic(env, name.as_str())?;
    let storage = env.storage.as_ref();
    let entries = list_root(storage, &env.root)?;
    let mut away = Vec::new();
    let is_counted =
        |(topic, partition): &(TopicName, u32)| topic == name && *partition < entry.config.partitions;
    for (topic, partition) in entries.iter().filter_map(parse_dir).filter(is_counted) {
        // A broker's topic can lack partitions, and a user's directory can have the name of one.
        let files = storage.list(&partition_dir(env, name, partition)).unwrap_or_default();
        if dirs::is_of_user(&files) {
            continue;
        }
        let suffix = format!("-{partition}.{}{DELETED}", TopicId::random()?.hex());
        let topic = topic.as_str();
        let cut = topic.get(..FILE_NAME_MAX - suffix.len()).unwrap_or(topic);
        let to = env.root.join(format!("{cut}{suffix}"));
        storage.rename(&partition_dir(env, name, partition), &to)?;
        away.push(to);
    }
    storage.sync_dir(&env.root)?;
    Ok(away)
}

/// The ending of directory names of deleted topics.
const DELETED: &str = "-delete";

/// Removes the remaining directories of topics that this crate or a broker has deleted.
/// Returns the size of their records, and the first error.
fn remove_deleted(env: &LogEnv, entries: &[Entry]) -> (u64, Result<()>) {
    let deleted = |name: &str| {
        let hex = name.strip_suffix(DELETED).and_then(|name| name.rsplit_once('.'));
        hex.is_some_and(|(_, hex)| hex.len() == 32 && hex.bytes().all(|c| c.is_ascii_hexdigit()))
    };
    let (mut freed, mut outcome) = (0, Ok(()));
    for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Directory && deleted(&entry.name)) {
        let (bytes, removed) = remove_partition_dir(env.storage.as_ref(), &env.root.join(&entry.name));
        // The call that deletes the topic may be removing it too.
        outcome =
            outcome.and(removed.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) }));
        freed += bytes;
    }
    (freed, outcome)
}

#[cfg(feature = "events")]
impl super::Store {
    /// Removes, durably, what the deletion of topics has left.
    pub(crate) fn remove_deleted_topics(&self) -> Result<()> {
        let env = &self.shared().env;
        self.shared().check_writable()?;
        let (freed, removed) = remove_deleted(env, &list_root(env.storage.as_ref(), &env.root)?);
        env.quota.subtract(freed);
        removed.and_then(|()| env.storage.sync_dir(&env.root))
    }
}
