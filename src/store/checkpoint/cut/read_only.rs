//! The cut of a read-only store, whose writer is another process.
//!
//! The partitions are opened one after the other, each as it is at one moment (`log::follower::snapshot`). The cut is
//! taken again until the order of these moments does not matter:
//!
//! - The committed offsets of groups come first. So no group has committed more than a partition contains.
//! - No partition starts later than it did before these offsets were read. So nothing is missing that was deleted
//!   because a group had read it.
//! - All partitions end between the same two decisions of transactions. So each transaction is decided and has all its
//!   records in the cut, or has no marker there.

use std::collections::{BTreeMap, BTreeSet};

use super::{Cut, usable};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::Arc;
use crate::client::group::OFFSETS_TOPIC;
use crate::client::txn::STATE_TOPIC;
use crate::log::offset_files::{LOG_STARTS, Offsets, read_offsets};
use crate::log::{Log, LogSnapshot};
use crate::store::checkpoint::Checkpointer;
use crate::store::{journal, open};
use crate::topic::TopicInner;

/// How often the partitions are opened again because the writer has changed them meanwhile.
const ATTEMPTS: u32 = 100;

/// How often the ends of the partitions are read again because the writer has decided transactions meanwhile.
const END_ATTEMPTS: u32 = 2_000;

/// The partitions that the writer has changed during earlier attempts. They are opened first, and their files are the
/// first to be kept open.
pub(crate) type ChangingPartitions = BTreeSet<(String, i32)>;

/// The ends of all partitions between two decisions.
struct EndsBetweenDecisions {
    states: Vec<Arc<Log>>,
    ends: Offsets,
}

impl EndsBetweenDecisions {
    /// Returns true if the writer has decided no transaction since the ends were read.
    fn is_current(&self) -> Result<bool> {
        Ok(ends_of(&self.states)?.iter().all(|(key, end)| self.ends.get(key) == Some(end)))
    }
}

impl Checkpointer<'_> {
    /// Takes a cut beside a writer in another process. Retries while the writer's changes make the cut inconsistent.
    pub(super) fn cut_read_only(&self, changing: &mut ChangingPartitions) -> Result<Cut> {
        journal::check_for_backup(self.env, &self.store.report)?;
        let mut starts = Offsets::new();
        for _ in 0..ATTEMPTS {
            if let Some(mut cut) = self.try_cut(changing, &mut starts)? {
                self.sync_committed_ends(&mut cut.topics);
                // Read the names of producers after the records, so that the backup has the name of each named producer
                // with records in the cut. If a name were missing there, a new producer could get the id that belongs
                // to that name.
                return match self.env.producers.names.read(self.env.storage.as_ref(), &self.env.root) {
                    Err(error) if !error.is_corrupt() => Err(error),
                    // Damage in `logstead-producers` is no error, because the names then come from `logstead-names`.
                    _ => Ok(cut),
                };
            }
        }
        Err(self.changes_too_often())
    }

    /// Makes one attempt at a cut. Returns `None` if a concurrent change of the writer has made it inconsistent, and
    /// adds the partitions concerned to `changing`. `starts` has the log starts that earlier attempts have seen.
    fn try_cut(&self, changing: &mut ChangingPartitions, starts: &mut Offsets) -> Result<Option<Cut>> {
        let storage = self.env.storage.as_ref();
        // Raise `starts` to the log starts in `log-start-offset-checkpoint`, before the offsets of groups are read. If
        // that file is damaged, the check of the log starts below can fail this attempt, but it leaves the right values
        // in `starts` for the next one.
        for (key, saved_start) in read_offsets(storage, &self.env.root.join(LOG_STARTS)).unwrap_or_default() {
            let start = starts.entry(key).or_default();
            *start = saved_start.max(*start);
        }
        let decided_ends = self.ends_between_decisions()?;
        // Take the snapshots of `__consumer_offsets` first. In `taken`, `Ok(None)` marks a partition that the writer
        // has changed, so that the attempt fails.
        let is_offsets = |topic: &Arc<TopicInner>| topic.name.as_str() == OFFSETS_TOPIC;
        let offsets_topic = open::reread(self.topics)?.topics.sorted().into_iter().find(is_offsets);
        let mut taken = Vec::new();
        if let Some(topic) = &offsets_topic {
            // The backup copies `__consumer_offsets` last, so all files of this topic are kept open until then, without
            // a limit.
            for partition in topic.partition_numbers() {
                let mut file_budget = usize::MAX;
                let snapshot = snapshot(topic, partition, decided_ends.as_ref(), &mut file_budget);
                taken.push((key(topic, partition), snapshot));
            }
        }
        // List the other topics after the offsets were read, so that every partition with a committed offset is listed.
        let on_disk = open::reread(self.topics)?;
        let mut topics = on_disk.topics.sorted();
        // Try again if `__consumer_offsets` has appeared between the two listings, with the first commit of a group.
        if topics.iter().any(is_offsets) != offsets_topic.is_some() {
            return Ok(None);
        }
        topics.retain(|topic| !is_offsets(topic));
        let mut other_partitions: Vec<_> = topics
            .iter()
            .flat_map(|topic| topic.partition_numbers().map(move |partition| (topic, partition)))
            .collect();
        // The partitions that changed in earlier attempts come first, because `false` sorts before `true`.
        other_partitions.sort_by_key(|(topic, partition)| !changing.contains(&key(topic, *partition)));
        let mut file_budget = storage.max_open_files() / 2;
        for (topic, partition) in other_partitions {
            self.check_open()?;
            let key = key(topic, partition);
            let mut snapshot = snapshot(topic, partition, decided_ends.as_ref(), &mut file_budget);
            if let Ok(Some(LogSnapshot { log_start, .. })) = snapshot {
                let earlier_start = starts.insert(key.clone(), log_start).unwrap_or(0);
                // If the log start has moved since the offsets were read, the cut may lack records that a group in it
                // has not consumed.
                if earlier_start < log_start && offsets_topic.is_some() {
                    snapshot = Ok(None);
                }
            }
            taken.push((key, snapshot));
        }
        for (key, snapshot) in &taken {
            if let Err(error) = snapshot {
                self.store.syncs_of_cuts.note_failure(key.clone(), error);
            }
        }
        let changed = taken.iter().filter(|(_, snapshot)| matches!(snapshot, Ok(None)));
        let changed: ChangingPartitions = changed.map(|(key, _)| key.clone()).collect();
        if !changed.is_empty() {
            changing.extend(changed);
            return Ok(None);
        }
        // If the store's first transaction has begun meanwhile, the cut may have only a part of it.
        if decided_ends.is_none() && self.has_transactions_now()? {
            return Ok(None);
        }
        // The cut is consistent. Group the snapshots by topic.
        let mut taken: BTreeMap<_, _> = taken.into_iter().collect();
        let with_snapshots = |topic: Arc<TopicInner>| {
            let snapshots = topic
                .partition_numbers()
                .filter_map(|partition| taken.remove(&key(&topic, partition))?.transpose());
            let snapshots = snapshots.collect();
            (topic, snapshots)
        };
        let topics = topics.into_iter().chain(offsets_topic).map(with_snapshots).collect();
        // The records of `__transaction_state` that name the partitions of open transactions may be missing. So a copy
        // with transactions is not clean, and its recovery searches all partitions.
        Ok(Some(Cut { topics, catalog: usable(&on_disk.catalog), clean: decided_ends.is_none() }))
    }

    /// Returns the logs of these topics that can be opened.
    fn readable_logs<'t>(&self, topics: impl Iterator<Item = &'t Arc<TopicInner>>) -> Vec<Arc<Log>> {
        let mut logs = Vec::new();
        for topic in topics {
            for partition in topic.partition_numbers() {
                match topic.log(partition) {
                    Ok(log) => logs.push(log),
                    Err(error) => self.store.syncs_of_cuts.note_failure(key(topic, partition), &error),
                }
            }
        }
        logs
    }

    fn check_open(&self) -> Result<()> {
        if self.outlasts_close { Ok(()) } else { self.store.check_open() }
    }

    fn has_transactions_now(&self) -> Result<bool> {
        if self.outlasts_close {
            self.store.follow_topics_while_closing(None)?;
        } else {
            self.store.follow_topics(None)?;
        }
        Ok(self.topics.contains(STATE_TOPIC))
    }

    /// Reads the ends of all partitions during a time in which the writer decides no transaction. Returns `None` if the
    /// store has no transactions.
    ///
    /// The writer makes the records of a transaction visible before it writes the decision to `__transaction_state`,
    /// and the markers after that. So it is enough that this topic has the same ends before and after the other ends
    /// are read: each transaction is then either decided with all its records below these ends, or has no marker below
    /// them.
    fn ends_between_decisions(&self) -> Result<Option<EndsBetweenDecisions>> {
        for attempt in 0..END_ATTEMPTS {
            self.check_open()?;
            // `has_transactions_now` reads the writer's list of topics again, and is called only at the first and every
            // hundredth attempt.
            if attempt % 100 == 0 && !self.has_transactions_now()? {
                return Ok(None);
            }
            let topics = self.topics.sorted();
            let logs_of =
                |name: &str| self.readable_logs(topics.iter().filter(|topic| topic.name.as_str() == name));
            let is_other =
                |topic: &&Arc<TopicInner>| ![STATE_TOPIC, OFFSETS_TOPIC].contains(&topic.name.as_str());
            let state_logs = logs_of(STATE_TOPIC);
            let offset_logs = logs_of(OFFSETS_TOPIC);
            let other_logs = self.readable_logs(topics.iter().filter(is_other));
            // Read the ends of `__transaction_state` first, and those of the offsets of groups before the records.
            let mut between = EndsBetweenDecisions { ends: ends_of(&state_logs)?, states: state_logs };
            between.ends.extend(ends_of(&offset_logs)?);
            between.ends.extend(ends_of(&other_logs)?);
            // `is_current` reads the ends of `__transaction_state` again, and returns true if they are unchanged.
            if between.is_current()? {
                return Ok(Some(between));
            }
        }
        Err(self.changes_too_often())
    }

    pub(in crate::store::checkpoint) fn changes_too_often(&self) -> Error {
        ErrorKind::TransactionsInCopy { path: self.env.root.clone() }.into()
    }
}

fn key(topic: &TopicInner, partition: i32) -> (String, i32) {
    (topic.name.to_string(), partition)
}

fn ends_of(logs: &[Arc<Log>]) -> Result<Offsets> {
    logs.iter().map(|log| log.refresh().map(|()| (log.key(), log.log_end()))).collect()
}

/// Takes a snapshot of a partition. `between` has the ends of all partitions at an earlier moment between two decisions
/// of transactions, or is `None` if the store has no transactions. The snapshot ends at the partition's present end, or
/// at that earlier end if the writer has decided a transaction since. Returns `None` if the earlier state is no longer
/// available. `file_budget` is how many more files may be kept open.
fn snapshot(
    topic: &TopicInner,
    partition: i32,
    between: Option<&EndsBetweenDecisions>,
    file_budget: &mut usize,
) -> Result<Option<LogSnapshot>> {
    let log = topic.snapshot_log(partition, file_budget)?;
    let Some(between) = between else { return LogSnapshot::take(&log).map(Some) };
    // This partition could not be opened when the ends were read, so its decisions since then were not noticed.
    if log.topic() == STATE_TOPIC && !between.ends.contains_key(&log.key()) {
        return Ok(None);
    }
    // `__consumer_offsets` always uses its earlier end, because the offsets of groups must not be newer than the ends
    // that were read for the other partitions.
    let needs_earlier_end = log.topic() == OFFSETS_TOPIC || !between.is_current()?;
    if !needs_earlier_end {
        return LogSnapshot::take(&log).map(Some);
    }
    match between.ends.get(&log.key()) {
        Some(end) => LogSnapshot::at(&log, *end),
        None => Ok(None),
    }
}
