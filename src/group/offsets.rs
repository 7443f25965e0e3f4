//! Committing offsets to `__consumer_offsets` and reading them back.
//!
//! Invariants:
//! - A committer is checked and its commit is appended while the group's `commits` lock is held. So a member
//!   that reads its start offset, and the next committer, see every commit that was accepted before.
//! - Only committed records are read. A read first waits until everything is committed that the group wrote
//!   before.
//! - No thread waits for a sync or calls user code while it holds `commits`. The log is notified of an append
//!   after the lock is released.
//! - While `commits` is held, the commit also checks that the topic's name still belongs to the topic that
//!   was looked up.
//! - No offset is committed that is above the high watermark of its partition. Kafka accepts such an offset,
//!   and the group then skips records that are written below it later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::codec::{GroupValue, Key, OffsetValue};
use super::coordinator::Wakeups;
use super::replay::{GroupOffsets, Replay};
use super::{GroupCell, Groups, MemberHandle, OFFSETS_TOPIC};
use crate::error::{Error, ErrorKind, Result};
use crate::limits::{OFFSET_METADATA_BYTES_MAX, OFFSETS_BATCH_BYTES};
use crate::log::{GroupPositions, Identity, Log};
use crate::record::fields::partition_of;
use crate::record::{BatchBuilder, Compression, Sealed, increment_sequence};
use crate::sync::{Arc, Mutex, Rank, Weak, callback};
use crate::topic::TopicInner;
use crate::types::{Offset, TopicPartition};

/// A position of a group in a partition: the offset of the next record to read, and optional metadata.
///
/// ```
/// use logstead::OffsetAndMetadata;
///
/// assert_eq!(OffsetAndMetadata::from(7).offset, 7);
/// assert_eq!(OffsetAndMetadata::from(7).metadata("host a").metadata, "host a");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct OffsetAndMetadata {
    /// The offset of the next record to read.
    pub offset: Offset,
    /// Any text of up to 4096 bytes.
    pub metadata: String,
    /// The Kafka leader epoch of the last record read, if known.
    pub leader_epoch: Option<i32>,
}

impl OffsetAndMetadata {
    /// Sets the metadata.
    #[must_use]
    pub fn metadata(mut self, metadata: impl Into<String>) -> Self {
        self.metadata = metadata.into();
        self
    }

    pub(super) fn of(value: &OffsetValue) -> Self {
        let leader_epoch = Some(value.leader_epoch).filter(|epoch| *epoch >= 0);
        OffsetAndMetadata { offset: value.offset, metadata: value.metadata.clone(), leader_epoch }
    }
}

impl From<Offset> for OffsetAndMetadata {
    fn from(offset: Offset) -> Self {
        OffsetAndMetadata { offset, ..OffsetAndMetadata::default() }
    }
}

/// Who commits offsets.
#[derive(Clone, Copy)]
pub(crate) enum Committer<'s> {
    /// A member, for partitions that it owns.
    Member(&'s MemberHandle),
    /// Code outside the group, while the group has no members.
    Outside,
}

/// A partition with a committed offset, and its log when the offset was checked.
pub(super) type CommittedPartition = (Arc<TopicInner>, i32, Arc<Log>);

/// Offsets that were checked for a commit.
pub(super) struct CheckedOffsets<'o> {
    pub(super) accepted: Vec<(&'o str, i32)>,
    pub(super) changes: Vec<Change>,
    pub(super) places: Vec<CommittedPartition>,
    /// The first error of the others.
    pub(super) refused: Result<()>,
}

/// A record about a group. `None` deletes what was written before.
pub(super) enum Change {
    Offset { topic: Arc<str>, partition: i32, value: Option<OffsetValue> },
    Members(Option<GroupValue>),
}

/// The end of the last append for a group, and its log.
#[derive(Debug, Default)]
pub(super) struct Written {
    log: Weak<Log>,
    end: Offset,
    /// How many transactions with offsets of the group are being committed.
    pub(super) undecided: usize,
    /// The error if it is not known whether such a transaction is committed.
    pub(super) doubt: Option<Error>,
}

impl Written {
    /// Returns `true` if the append is committed, or if its log is closed.
    pub(super) fn is_committed(&self) -> bool {
        self.undecided == 0 && self.log.upgrade().is_none_or(|log| log.high_watermark() >= self.end)
    }

    /// Notes the end of an append.
    pub(super) fn note(&mut self, log: &Arc<Log>, end: Offset) {
        (self.log, self.end) = (Arc::downgrade(log), end);
    }

    /// The end in `log`, or 0 if the append went to another log. A log that was reopened may have lost
    /// records, so nobody may wait for their offsets.
    pub(super) fn end_in(&self, log: &Arc<Log>) -> Offset {
        if std::ptr::eq(self.log.as_ptr(), Arc::as_ptr(log)) { self.end } else { 0 }
    }
}

impl Groups {
    /// Returns the offsets topic, or `None` if no offset was ever committed.
    pub(super) fn offsets_topic(&self) -> Result<Option<Arc<TopicInner>>> {
        match self.topics.get(OFFSETS_TOPIC) {
            Ok(topic) => Ok(Some(topic)),
            Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the log that stores a group's records.
    pub(super) fn log_of(&self, group: &str) -> Result<Option<Arc<Log>>> {
        let Some(topic) = self.offsets_topic()? else { return Ok(None) };
        topic.log_as_it_is(partition_of(group, topic.partitions())).map(Some)
    }

    /// Returns the log that stores a group's records. Creates the offsets topic if it does not exist.
    pub(super) fn log_to_write(&self, cell: &GroupCell) -> Result<Arc<Log>> {
        if let Some(log) = self.log_of(&cell.id)? {
            return Ok(log);
        }
        self.env.hooks().ok_or(ErrorKind::Closed)?.create_internal_topic(OFFSETS_TOPIC)?;
        // There was no log for the members until now.
        self.write_members(cell)?;
        let unknown = || ErrorKind::UnknownTopic { topic: OFFSETS_TOPIC.to_owned() }.into();
        self.log_of(&cell.id)?.ok_or_else(unknown)
    }

    /// Commits offsets. With `sync`, it returns when they are durable. An invalid offset does not prevent the
    /// commit of the others. If a partition belongs to another member, nothing is committed.
    pub(crate) fn commit(
        &self,
        cell: &GroupCell,
        by: Committer<'_>,
        offsets: &[(&str, i32, OffsetAndMetadata)],
        sync: bool,
    ) -> Result<()> {
        let mut asked = false;
        loop {
            match self.try_commit(cell, by, offsets, sync) {
                Err(full) if full.is_full() && self.env.make_room(&full, &mut asked) => {}
                committed => return committed,
            }
        }
    }

    fn try_commit(
        &self,
        cell: &GroupCell,
        by: Committer<'_>,
        offsets: &[(&str, i32, OffsetAndMetadata)],
        sync: bool,
    ) -> Result<()> {
        if sync {
            callback::check_outside("committing offsets")?;
        }
        self.check_writable()?;
        let commit_ms = self.env.clock.now_ms();
        let CheckedOffsets { accepted, changes, places: checked, refused } =
            self.check_offsets(cell, offsets, commit_ms);
        let mut wakeups = Wakeups::default();
        if changes.is_empty() {
            // The caller must also learn here that it is no longer a member.
            let checked = self.check_committer(cell, by, &[], self.time(), &mut wakeups);
            wakeups.notify();
            return checked.and(refused);
        }
        let log = self.log_to_write(cell)?;
        let mut batches = encode(&cell.id, &changes, commit_ms, None)?;
        let time = self.time();
        let end = writing(cell, &log, |written| {
            // If the topics and logs are still the same, two other operations come after this append and see
            // it: deleting the offsets of a removed topic, and comparing offsets with the end of a reopened
            // partition.
            if let Some(gone) = checked.iter().position(|checked| !self.is_there(checked)) {
                return Ok(Err(gone));
            }
            self.check_committer(cell, by, &accepted, time, &mut wakeups)?;
            append(&log, &mut batches, written).map(Ok)
        });
        wakeups.notify();
        let end = match end? {
            Ok(end) => end,
            Err(gone)
                if self
                    .topics
                    .known(checked[gone].0.name.as_str())
                    .is_ok_and(|t| Arc::ptr_eq(&t, &checked[gone].0)) =>
            {
                // The partition was reopened and may have a lower end now.
                return self.commit(cell, by, offsets, sync);
            }
            Err(gone) => {
                // Commits the others, after checking them again.
                let gone = &checked[gone].0.name;
                let others: Vec<_> =
                    offsets.iter().filter(|(topic, _, _)| *topic != gone.as_str()).cloned().collect();
                let deleted = ErrorKind::TopicDeleted { topic: gone.to_string() };
                return self.commit(cell, by, &others, sync).and(Err(deleted.into()));
            }
        };
        if sync {
            log.wait_committed(end, None)?;
        }
        log.bound_unsynced()?;
        refused
    }

    /// Checks offsets that are to be committed, and prepares their records.
    pub(super) fn check_offsets<'o>(
        &self,
        cell: &GroupCell,
        offsets: &[(&'o str, i32, OffsetAndMetadata)],
        commit_ms: i64,
    ) -> CheckedOffsets<'o> {
        let count = offsets.len();
        let mut all = CheckedOffsets {
            accepted: Vec::with_capacity(count),
            changes: Vec::with_capacity(count),
            places: Vec::with_capacity(count),
            refused: Ok(()),
        };
        for (topic, partition, wanted) in offsets {
            match self.check_offset(&cell.id, topic, *partition, wanted) {
                Err(error) => all.refused = all.refused.and(Err(error)),
                Ok((inner, log)) => {
                    all.accepted.push((*topic, *partition));
                    let value = OffsetValue {
                        offset: wanted.offset,
                        leader_epoch: wanted.leader_epoch.unwrap_or(-1),
                        metadata: wanted.metadata.clone(),
                        commit_ms,
                        expire_ms: None,
                    };
                    let value = Some(if cell.keeps_offsets() { value.kept() } else { value });
                    all.changes.push(Change::Offset {
                        topic: inner.name.shared(),
                        partition: *partition,
                        value,
                    });
                    all.places.push((inner, *partition, log));
                }
            }
        }
        all
    }

    /// Returns `true` if the topic still has its name and the partition still has the same log. Does not
    /// block.
    pub(super) fn is_there(&self, (topic, partition, log): &CommittedPartition) -> bool {
        // A log is closed before it is replaced. `opened_log` returns nothing while the partition is locked.
        let is_same =
            || log.is_in_use() || topic.opened_log(*partition).is_some_and(|now| Arc::ptr_eq(&now, log));
        self.topics.known(topic.name.as_str()).is_ok_and(|known| Arc::ptr_eq(&known, topic)) && is_same()
    }

    /// Checks that an offset is valid for its partition, and waits until the records below it are committed.
    fn check_offset(
        &self,
        group: &str,
        topic: &str,
        partition: i32,
        wanted: &OffsetAndMetadata,
    ) -> Result<(Arc<TopicInner>, Arc<Log>)> {
        let inner = self.topics.get(topic)?;
        if wanted.metadata.len() > OFFSET_METADATA_BYTES_MAX {
            let (group, topic, bytes) = (group.to_owned(), topic.to_owned(), wanted.metadata.len());
            return Err(ErrorKind::OffsetMetadataTooLarge { group, topic, partition, bytes }.into());
        }
        let log = inner.log(partition)?;
        if !(0..=log.log_end()).contains(&wanted.offset) {
            return Err(log.out_of_range(wanted.offset, log.log_start()..log.log_end()));
        }
        // A crash must not remove records that a group has read.
        log.wait_committed(wanted.offset, None)?;
        Ok((inner, log))
    }

    /// Checks whether `by` may commit these partitions now. The caller handles `wakeups` when no lock is held.
    pub(super) fn check_committer(
        &self,
        cell: &GroupCell,
        by: Committer<'_>,
        partitions: &[(&str, i32)],
        (now, now_ms): (Duration, i64),
        wakeups: &mut Wakeups,
    ) -> Result<()> {
        let version = self.topics.version();
        let mut state = cell.state.lock();
        state.expire(now, now_ms, wakeups);
        // If a topic was deleted and created again, members lose the partitions of the old one.
        state.refresh(version, &|name| self.look(name));
        let Committer::Member(handle) = by else { return cell.check_empty(&state) };
        match state.check_owner(handle.no, handle.instance.as_deref(), partitions.iter().copied()) {
            Err(gone) => Err(handle.error(gone)),
            Ok(Some((topic, partition))) => {
                let (group, topic) = (cell.id.to_string(), topic.to_owned());
                Err(ErrorKind::NotOwner { group, topic, partition }.into())
            }
            Ok(None) => Ok(()),
        }
    }

    /// Appends the changes that `decide` returns. `decide` sees every earlier record of the group, and no
    /// commit runs meanwhile. Returns the number of changes.
    pub(super) fn rewrite(
        &self,
        cell: &GroupCell,
        decide: impl Fn(&GroupOffsets) -> Result<Vec<Change>>,
    ) -> Result<usize> {
        self.write_moved(Some(&cell.id))?;
        self.rewrite_as_written(cell, |group, _| decide(group))
    }

    /// Like [`Groups::rewrite`], but without writing pending moves first. [`Groups::write_moved`] uses this
    /// itself.
    pub(super) fn rewrite_as_written(
        &self,
        cell: &GroupCell,
        decide: impl Fn(&GroupOffsets, &Written) -> Result<Vec<Change>>,
    ) -> Result<usize> {
        callback::check_outside("changing the offsets of a group")?;
        self.check_writable()?;
        let log = self.log_to_write(cell)?;
        loop {
            let now_ms = self.env.clock.now_ms();
            let replay = self.as_written(cell, &log)?;
            let outcome = writing(cell, &log, |written| {
                let replay = replay.lock();
                if replay.next() < written.end_in(&log) {
                    return Ok(None);
                }
                let nothing = GroupOffsets::default();
                let changes = decide(replay.groups.get(&cell.id).unwrap_or(&nothing), written)?;
                drop(replay);
                let mut batches = encode(&cell.id, &changes, now_ms, None)?;
                Ok(Some((append(&log, &mut batches, written)?, changes.len())))
            });
            if let Some((end, count)) = outcome? {
                log.wait_committed(end, None)?;
                return Ok(count);
            }
        }
    }

    /// Writes the list of members to the log, if the offsets topic exists. Kafka's tools read it, and the
    /// group's epoch and the time it became empty survive a restart. Nothing waits for this write.
    pub(super) fn write_members(&self, cell: &GroupCell) -> Result<()> {
        let Some(log) = self.log_of(&cell.id)? else { return Ok(()) };
        let now_ms = self.env.clock.now_ms();
        let written = writing(cell, &log, |written| {
            let value = {
                let mut state = cell.state.lock();
                if !std::mem::take(&mut state.unwritten) {
                    return Ok(());
                }
                state.value(now_ms)
            };
            let mut batches = encode(&cell.id, &[Change::Members(Some(value))], now_ms, None)?;
            append(&log, &mut batches, written).map(drop)
        });
        if written.is_err() {
            cell.state.lock().unwritten = true;
        }
        written
    }

    /// Returns the replay of a log, after it has read all committed records.
    pub(super) fn replay(&self, log: &Arc<Log>) -> Result<Arc<Mutex<Replay>>> {
        let new = || Arc::new(Mutex::ranked(Rank::Replay, Replay::default()));
        let replay = Arc::clone(self.replays.lock().entry(log.partition()).or_insert_with(new));
        let still = self.env.freeze_clock();
        // In a read-only store, markers may be missing behind the last records.
        let looked = self.env.decisions_around(|| {
            log.refresh()?;
            replay.lock().catch_up(log)
        })?;
        let is_damaged = {
            let mut replay = replay.lock();
            match looked {
                Some(looked) => replay.end_transactions(|id, epoch| looked.is_committed(log, id, epoch)),
                None => {
                    replay.catch_up(log)?;
                    replay.end_transactions(|id, epoch| self.env.producers.outcomes.is_committed(id, epoch));
                    // A commit is forgotten when its marker is synced, which may have happened in between.
                    replay.catch_up(log)?;
                }
            }
            replay.is_damaged()
        };
        drop(still);
        if is_damaged && let Some(retention_ms) = self.retention.ms {
            let now = self.env.checked_now();
            let is_over = |before_ms| now.age_ms(before_ms).is_some_and(|age| age >= retention_ms);
            replay.lock().let_damage_pass(is_over);
        }
        Ok(replay)
    }

    /// Like [`Groups::replay`], but first waits until everything is committed that the group wrote before
    /// this call, including offsets that were moved back.
    fn settled(&self, cell: &GroupCell, log: &Arc<Log>) -> Result<Arc<Mutex<Replay>>> {
        self.write_moved(Some(&cell.id))?;
        cell.wait_for_transactions()?;
        let readable = self.env.producers.outcomes.check_readable();
        let replay = self.as_written(cell, log)?;
        if readable.is_err() && replay.lock().has_open_transactions() {
            // These transactions may be committed. With its older offsets, the group would process records twice.
            readable?;
        }
        Ok(replay)
    }

    fn as_written(&self, cell: &GroupCell, log: &Arc<Log>) -> Result<Arc<Mutex<Replay>>> {
        let end = cell.commits.lock().end_in(log);
        if end > log.high_watermark() {
            log.wait_committed(end, None)?;
        }
        self.replay(log)
    }

    /// Calls `f` with the replay that contains this group. Returns `None` if no offset was ever committed in
    /// the store.
    pub(super) fn with_replay<T>(&self, cell: &GroupCell, f: impl FnOnce(&Replay) -> T) -> Result<Option<T>> {
        let Some(log) = self.log_of(&cell.id)? else { return Ok(None) };
        let replay = self.settled(cell, &log)?;
        let replay = replay.lock();
        Ok(Some(f(&replay)))
    }

    /// Returns the group's committed offset of each partition.
    pub(crate) fn committed(
        &self,
        cell: &GroupCell,
        partitions: &[(&str, i32)],
    ) -> Result<Vec<Result<Option<OffsetAndMetadata>>>> {
        self.compare_with(partitions);
        let Some(log) = self.log_of(&cell.id)? else {
            return Ok(partitions.iter().map(|_| Ok(None)).collect());
        };
        let replay = self.settled(cell, &log)?;
        let told: Vec<Result<Option<OffsetAndMetadata>>> = {
            let replay = replay.lock();
            let of = |(topic, partition): &(&str, i32)| {
                Ok(replay.committed(&cell.id, topic, *partition)?.map(OffsetAndMetadata::of))
            };
            partitions.iter().map(of).collect()
        };
        let at_most_end = |((topic, partition), told): (&(&str, i32), Result<Option<OffsetAndMetadata>>)| {
            Ok(told?.map(|told| {
                let offset = self.at_most_end(topic, *partition, told.offset);
                OffsetAndMetadata { offset, ..told }
            }))
        };
        Ok(partitions.iter().zip(told).map(at_most_end).collect())
    }

    /// Returns all committed offsets of a group, and those of `others`, by topic and partition.
    pub(super) fn all_committed(
        &self,
        cell: &GroupCell,
        others: impl IntoIterator<Item = (Arc<str>, i32)>,
    ) -> Result<Vec<(TopicPartition, Option<OffsetAndMetadata>)>> {
        let known: Option<Result<BTreeSet<_>>> = self.with_replay(cell, |replay| {
            replay.check_offsets_of(&cell.id)?;
            let topics = replay.groups.get(&cell.id).into_iter().flat_map(|group| &group.topics);
            let known = topics.flat_map(|(topic, partitions)| {
                partitions.keys().map(|partition| (Arc::clone(topic), *partition))
            });
            Ok(known.collect())
        })?;
        let mut all = known.transpose()?.unwrap_or_default();
        all.extend(others);
        let names: Vec<(&str, i32)> = all.iter().map(|(topic, partition)| (&**topic, *partition)).collect();
        let told = self.committed(cell, &names)?;
        let with_name =
            |((topic, partition), told): (_, Result<_>)| Ok((TopicPartition { topic, partition }, told?));
        all.into_iter().zip(told).map(with_name).collect()
    }

    /// Returns every group that has records in the offsets topic.
    pub(super) fn written_groups(&self) -> Result<BTreeMap<Arc<str>, GroupOffsets>> {
        let mut groups = BTreeMap::new();
        let Some(topic) = self.offsets_topic()? else { return Ok(groups) };
        for partition in 0..i32::try_from(topic.partitions()).unwrap_or(i32::MAX) {
            let log = match topic.log_as_it_is(partition) {
                Ok(log) => log,
                // A broker's directory may contain only some of the partitions.
                Err(error) if matches!(error.kind(), ErrorKind::UnknownPartition { .. }) => continue,
                Err(error) => return Err(error),
            };
            let replay = self.replay(&log)?;
            let replay = replay.lock();
            groups.extend(replay.groups.iter().map(|(id, group)| (Arc::clone(id), group.clone())));
        }
        Ok(groups)
    }
}

/// Gives topics access to the committed offsets of groups, so that they can keep records that a group has not
/// read. It holds a weak reference, because the topics are part of [`Groups`].
pub(crate) struct Positions(pub(crate) Weak<Groups>);

impl GroupPositions for Positions {
    /// Returns the durable committed offset of a group. Does not wait.
    fn position(&self, group: &str, topic: &str, partition: i32) -> Result<Option<Offset>> {
        let Some(groups) = self.0.upgrade() else { return Ok(None) };
        let Some(log) = groups.log_of(group)? else { return Ok(None) };
        let replay = groups.replay(&log)?;
        let replay = replay.lock();
        let told = replay.committed(group, topic, partition)?.map(|value| value.offset);
        // An offset that is to be moved back counts even before the change is written: the records above it
        // may not be those that the group read.
        Ok(told.map(|told| groups.moved_to(group, topic, partition).map_or(told, |to| to.min(told))))
    }
}

/// Encodes records about a group. `writer` is the identity of the transaction to which they belong, and its next
/// sequence number.
pub(super) fn encode(
    group: &str,
    changes: &[Change],
    now_ms: i64,
    mut writer: Option<(&Identity, i32)>,
) -> Result<Vec<Sealed>> {
    let mut batches = Vec::new();
    let mut builder = BatchBuilder::new(changes.len().min(1_000) * 128);
    let mut seal = |builder: &mut BatchBuilder| -> Result<Sealed> {
        if let Some((identity, next)) = &mut writer {
            builder.producer(identity.id, identity.epoch, *next);
            builder.transactional();
            *next = increment_sequence(*next, builder.count() as i32);
        }
        Ok(builder.seal(Compression::None, None, &mut Vec::new())?)
    };
    for change in changes {
        let (key, value) = match change {
            Change::Offset { topic, partition, value } => {
                (Key::offset(group, topic, *partition), value.as_ref().map(OffsetValue::encode))
            }
            Change::Members(value) => (Key::group(group), value.as_ref().map(GroupValue::encode)),
        };
        builder.push(now_ms, Some(&key), value.as_deref(), &[]).map_err(Error::from)?;
        if builder.bytes() > OFFSETS_BATCH_BYTES {
            batches.push(seal(&mut builder)?);
            builder = BatchBuilder::new(0);
        }
    }
    if !builder.is_empty() {
        batches.push(seal(&mut builder)?);
    }
    Ok(batches)
}

/// Runs `work` while no other commit of the group runs. Notifies the log of the append after the lock is
/// released.
pub(super) fn writing<T>(
    cell: &GroupCell,
    log: &Arc<Log>,
    work: impl FnOnce(&mut Written) -> Result<T>,
) -> Result<T> {
    // An append reads the clock, and may let a sync go first that notifies other threads. Both can run the
    // user's code. So the clock is read before the lock is taken, and the notifications wait until it is
    // released.
    let hold = callback::DelayedNotifications::begin();
    let still = log.freeze_clock();
    let (result, appended) = {
        let mut written = cell.commits.lock();
        let before = written.end_in(log);
        let result = work(&mut written);
        (result, written.end_in(log) != before)
    };
    drop(still);
    drop(hold);
    log.notify_appended(appended);
    result
}

/// Appends all batches. Returns the end of the last one.
pub(super) fn append(log: &Arc<Log>, batches: &mut [Sealed], written: &mut Written) -> Result<Offset> {
    let before = written.end_in(log);
    let mut end = before;
    let appended = log.append_all_without_notifying(batches, &mut end);
    if end != before {
        written.note(log, end);
    }
    appended.map(|()| end)
}
