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

use super::{Cut, opened, partitions, usable};
use crate::error::{Error, ErrorKind, Result};
use crate::group::OFFSETS_TOPIC;
use crate::log::offset_files::{LOG_STARTS, Offsets, read_offsets};
use crate::log::{Log, LogSnapshot};
use crate::sorted::{SortedMap, SortedSet, sort_by_key};
use crate::store::checkpoint::Checkpointer;
use crate::store::{journal, open};
use crate::sync::Arc;
use crate::topic::TopicInner;
use crate::txn::STATE_TOPIC;

/// How often the partitions are opened again because the writer has changed them meanwhile.
const ATTEMPTS: u32 = 100;

/// How often the ends of the partitions are noted again because the writer has decided transactions meanwhile.
const END_ATTEMPTS: u32 = 2_000;

/// The partitions that the writer has changed during earlier attempts. They are opened first, and their files are the
/// first to be kept open.
pub(crate) type ChangingPartitions = SortedSet<(String, i32)>;

/// The ends of all partitions between two decisions.
struct EndsBetweenDecisions {
    states: Vec<Arc<Log>>,
    ends: Offsets,
}

impl EndsBetweenDecisions {
    /// Returns true if the writer has decided nothing since the ends were noted.
    fn lasts(&self) -> Result<bool> {
        Ok(ends_of(&self.states)?.iter().all(|(key, end)| self.ends.get(key) == Some(end)))
    }
}

impl Checkpointer<'_> {
    pub(super) fn cut_read_only(&self, busy: &mut ChangingPartitions) -> Result<Cut> {
        journal::check_for_backup(self.env, &self.store.report)?;
        let mut starts = Offsets::new();
        for _ in 0..ATTEMPTS {
            if let Some(cut) = self.try_cut(busy, &mut starts)? {
                // The names are read after the records. If one were missing, a new producer could get its identity.
                return match self.env.producers.names.read(self.env.storage.as_ref(), &self.env.root) {
                    Err(error) if !error.is_corrupt() => Err(error),
                    // If the file is damaged, the names of the second one are used.
                    _ => Ok(cut),
                };
            }
        }
        Err(self.changes_too_often())
    }

    /// Returns `None` if the writer has changed too much. `starts` has those that earlier attempts have seen.
    fn try_cut(&self, busy: &mut ChangingPartitions, starts: &mut Offsets) -> Result<Option<Cut>> {
        let storage = self.env.storage.as_ref();
        // If the file is damaged, this attempt finds the starts for the next one.
        for (key, told) in read_offsets(storage, &self.env.root.join(LOG_STARTS)).unwrap_or_default() {
            let start = starts.entry(key).or_default();
            *start = told.max(*start);
        }
        let between = self.ends_between_decisions()?;
        let is_offsets = |topic: &Arc<TopicInner>| topic.name.as_str() == OFFSETS_TOPIC;
        let offsets = open::reread(self.env)?.topics.sorted().into_iter().find(is_offsets);
        let mut taken = Vec::new();
        if let Some(topic) = &offsets {
            // These are copied last, so all their files stay open.
            let snapshot = |partition| snapshot(topic, partition, between.as_ref(), &mut { usize::MAX });
            taken.extend(partitions(topic).map(|partition| (key(topic, partition), snapshot(partition))));
        }
        // Listed after the offsets were read, so that every partition that these name is listed.
        let found = open::reread(self.env)?;
        let mut topics = found.topics.sorted();
        if topics.iter().any(is_offsets) != offsets.is_some() {
            return Ok(None);
        }
        topics.retain(|topic| !is_offsets(topic));
        let mut others: Vec<_> = topics
            .iter()
            .flat_map(|topic| partitions(topic).map(move |partition| (topic, partition)))
            .collect();
        sort_by_key(&mut others, |(topic, partition)| !busy.contains(&key(topic, *partition)));
        let mut room = storage.max_open_files() / 2;
        for (topic, partition) in others {
            self.check_open()?;
            let key = key(topic, partition);
            let mut snapshot = snapshot(topic, partition, between.as_ref(), &mut room);
            if let Ok(Some(LogSnapshot { log_start, .. })) = snapshot
                && starts.insert(key.clone(), log_start).unwrap_or(0) < log_start
                && offsets.is_some()
            {
                snapshot = Ok(None);
            }
            taken.push((key, snapshot));
        }
        let changed = taken.iter().filter(|(_, snapshot)| matches!(snapshot, Ok(None)));
        let changed: ChangingPartitions = changed.map(|(key, _)| key.clone()).collect();
        // If the store's first transaction has begun meanwhile, the cut may have only a part of it.
        if !changed.is_empty() || between.is_none() && self.has_transactions_now()? {
            busy.extend(changed);
            return Ok(None);
        }
        let mut taken: SortedMap<_, _> = taken.into_iter().collect();
        let with_snapshots = |topic: Arc<TopicInner>| {
            let snapshots =
                partitions(&topic).filter_map(|partition| taken.remove(&key(&topic, partition))?.transpose());
            let snapshots = snapshots.collect();
            (topic, snapshots)
        };
        let topics = topics.into_iter().chain(offsets).map(with_snapshots).collect();
        // The records that name the partitions of open transactions may be missing, so whoever opens a copy has to look
        // for them.
        Ok(Some(Cut { topics, catalog: usable(&found.catalog), clean: between.is_none() }))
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

    /// Notes the ends of all partitions while the writer decides nothing. Returns `None` if there are no transactions.
    ///
    /// The records of a transaction are known to readers before it is decided, and its markers are written after the
    /// decision is known to them. So it is enough that the decisions are the same before and after.
    fn ends_between_decisions(&self) -> Result<Option<EndsBetweenDecisions>> {
        for attempt in 0..END_ATTEMPTS {
            self.check_open()?;
            if attempt % 100 == 0 && !self.has_transactions_now()? {
                return Ok(None);
            }
            let topics = self.topics.sorted();
            let of = |name: &str| opened(topics.iter().filter(|topic| topic.name.as_str() == name));
            let is_other =
                |topic: &&Arc<TopicInner>| ![STATE_TOPIC, OFFSETS_TOPIC].contains(&topic.name.as_str());
            let states = of(STATE_TOPIC);
            let groups = of(OFFSETS_TOPIC);
            let others = opened(topics.iter().filter(is_other));
            let mut between = EndsBetweenDecisions { ends: ends_of(&states)?, states };
            between.ends.extend(ends_of(&groups)?);
            between.ends.extend(ends_of(&others)?);
            if between.lasts()? {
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

/// Opens a partition as it is now, or as it was before the next decision. Returns `None` if that is not known any more.
fn snapshot(
    topic: &TopicInner,
    partition: i32,
    between: Option<&EndsBetweenDecisions>,
    room: &mut usize,
) -> Result<Option<LogSnapshot>> {
    let log = topic.snapshot_log(partition, room)?;
    match between {
        // The offsets of groups must not be newer than the ends that were noted for other partitions.
        Some(between) if log.topic() == OFFSETS_TOPIC || !between.lasts()? => {
            between.ends.get(&log.key()).map_or(Ok(None), |end| LogSnapshot::at(&log, *end))
        }
        _ => LogSnapshot::take(&log).map(Some),
    }
}
