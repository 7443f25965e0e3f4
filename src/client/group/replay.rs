//! Replays the committed records of one partition of `__consumer_offsets` into memory.
//!
//! Invariants:
//! - The log is the only source: records come from below the high watermark, in their order.
//! - Records of a transaction count from its commit marker on. Records of an aborted transaction never count.
//! - Damage is remembered. If the last commit of an offset may be in a damaged range, reading the offset is
//!   an error, instead of returning an older value or none. Intact records after the damage count, so a group
//!   is affected only until it commits again.
//! - Missing offsets that no compaction can have removed count as damaged. The log of this topic begins at
//!   offset 0.
//! - Damage that is older than the retention time of offsets no longer makes a group without committed
//!   offsets fail.
//! - An intact record whose key names no group is not damage. It is ignored.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::path::PathBuf;

use super::codec::{AWAITED, GroupValue, Key, OffsetValue, START};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::record::ControlType;
use crate::format::record::fields::Malformed;
use crate::log::{Log, Records, RecoveryEvent, Replay, Replayable};

/// A committed offset and the offset of its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OffsetEntry {
    at: Offset,
    value: std::result::Result<OffsetValue, Malformed>,
}

/// The last record about a group's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Listed {
    at: Offset,
    pub(super) generation: i32,
    /// When the group entered its current state, or -1 if unknown.
    pub(super) state_ms: i64,
    /// `true` for an ordinary consumer group, `false` for a group that only stores offsets.
    pub(super) has_type: bool,
    pub(super) members: usize,
}

/// Everything that the log contains about one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupOffsets {
    pub(super) topics: BTreeMap<Arc<str>, BTreeMap<i32, OffsetEntry>>,
    pub(super) listed: Option<Listed>,
}

impl GroupOffsets {
    fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.listed.is_none()
    }

    /// Returns all readable offsets with their topics and partitions.
    pub(super) fn offsets(&self) -> impl Iterator<Item = (&Arc<str>, i32, &OffsetValue)> {
        self.topics.iter().flat_map(|(topic, partitions)| {
            partitions
                .iter()
                .filter_map(move |(partition, entry)| Some((topic, *partition, entry.value.as_ref().ok()?)))
        })
    }

    /// Returns the committed offset of a partition, if it can be read.
    pub(super) fn offset(&self, topic: &str, partition: i32) -> Option<&OffsetValue> {
        self.topics.get(topic)?.get(&partition)?.value.as_ref().ok()
    }

    /// Returns `true` if the group has waited for a topic, and has committed nothing in its first partition since.
    pub(super) fn awaits(&self, topic: &str) -> bool {
        self.offset(topic, 0).is_some_and(|value| value.metadata == AWAITED)
    }

    /// Returns the partitions of a topic for which the group committed offsets, readable or not.
    pub(super) fn partitions(&self, topic: &str) -> impl Iterator<Item = i32> {
        self.topics.get(topic).into_iter().flat_map(|partitions| partitions.keys().copied())
    }
}

/// A range of offsets in the log that could not be read.
#[derive(Clone, Debug)]
struct Damage {
    file: PathBuf,
    position: u64,
    offsets: Range<Offset>,
    /// The timestamp of the first record after the range. The lost records are older.
    before_ms: Option<i64>,
    /// `true` if all lost records are older than the retention time of offsets.
    is_expired: bool,
}

/// A record whose transaction has not ended yet.
#[derive(Debug)]
struct UncommittedRecord {
    at: Offset,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
}

/// The content of one partition of the offsets topic.
#[derive(Debug, Default)]
pub(super) struct StoredOffsets {
    partition: i32,
    replay: Replay,
    pub(super) groups: BTreeMap<Arc<str>, GroupOffsets>,
    /// The highest [`OffsetValue::done_to`] that any group committed, by topic and partition.
    highest: HashMap<Arc<str>, BTreeMap<i32, Offset>>,
    damage: Vec<Damage>,
    /// Offsets that were deleted after a damaged range, with the offset of the deletion. Damage before it
    /// does not matter for them.
    deleted_after_damage: HashMap<(String, String, i32), Offset>,
    /// By the id and the epoch of the producer.
    pending: HashMap<(i64, i16), Vec<UncommittedRecord>>,
}

impl StoredOffsets {
    pub(super) fn new(partition: i32) -> StoredOffsets {
        StoredOffsets { partition, ..StoredOffsets::default() }
    }

    /// Reads the records that were committed since the last call.
    pub(super) fn catch_up(&mut self, log: &Log) -> Result<()> {
        Replay::catch_up(log, self).map(drop)
    }

    /// All records below this offset have been read.
    pub(super) fn next(&self) -> Offset {
        self.replay.next()
    }

    /// Returns `true` if offsets that have not expired may be lost.
    pub(super) fn is_damaged(&self) -> bool {
        self.damage.iter().any(|damage| !damage.is_expired)
    }

    /// Returns `false` if the group certainly has no committed offset. A stored start is none, but corrupt records and
    /// undecided transactions can hide one.
    pub(super) fn may_have_commit(&self, group: &str) -> bool {
        let is_start = |value: &OffsetValue| value.metadata == START || value.metadata == AWAITED;
        let topics = self.groups.get(group).into_iter().flat_map(|group| group.topics.values());
        let mut entries = topics.flat_map(BTreeMap::values);
        let has_only_starts = entries.all(|entry| entry.value.as_ref().is_ok_and(is_start));
        !has_only_starts || self.is_damaged() || self.has_open_transactions()
    }

    /// Marks the damage as expired whose lost records are all older than the retention time of offsets.
    pub(super) fn expire_damage(&mut self, is_over: impl Fn(i64) -> bool) {
        for damage in &mut self.damage {
            damage.is_expired |= damage.before_ms.is_some_and(&is_over);
        }
    }

    /// Describes what cannot be read, for the recovery report.
    pub(super) fn damages(&self) -> impl Iterator<Item = RecoveryEvent> {
        self.damage.iter().map(|damage| {
            let Range { start, end } = damage.offsets;
            let why = format!(
                "offsets {start}..{end} cannot be read; groups without a later commit get an error until they \
                 commit or are reset"
            );
            RecoveryEvent::Rot { file: damage.file.clone(), position: damage.position, why }
        })
    }

    /// Returns the groups that are ahead of a log that ends at `end`, each with its stored offset for this partition.
    /// Such a group has committed that it has processed a record at `end` or later.
    pub(super) fn behind(
        &self,
        topic: &str,
        partition: i32,
        end: Offset,
    ) -> impl Iterator<Item = (&Arc<str>, &OffsetValue)> {
        // Search the groups only if any has ever committed beyond `end`.
        let highest = self.highest.get(topic).and_then(|partitions| partitions.get(&partition));
        let is_any_beyond_end = highest.is_some_and(|highest| *highest > end);
        let groups = is_any_beyond_end.then_some(&self.groups);
        groups.into_iter().flatten().filter_map(move |(id, group)| {
            Some((id, group.offset(topic, partition).filter(|value| value.done_to() > end)?))
        })
    }

    /// Returns the offsets of a partition in undecided transactions, each with the offset of its record and its group.
    pub(super) fn undecided_offsets(
        &self,
        topic: &str,
        partition: i32,
    ) -> impl Iterator<Item = (Offset, Arc<str>, OffsetValue)> {
        self.pending.values().flatten().filter_map(move |record| {
            let key = Key::decode(record.key.as_deref()?).ok()?;
            let Key::Offset { group, topic: its_topic, partition: its_partition } = key else { return None };
            let value = OffsetValue::decode(record.value.as_deref()?).ok()?;
            (its_topic == topic && its_partition == partition).then(|| (record.at, group.into(), value))
        })
    }

    /// Returns `true` if the record at `at` has been read, and is not in an undecided transaction.
    pub(super) fn is_decided(&self, at: Offset) -> bool {
        at < self.next() && !self.pending.values().flatten().any(|record| record.at == at)
    }

    /// Returns the offset of the record that has the committed offset of a partition.
    pub(super) fn record_of(&self, group: &str, topic: &str, partition: i32) -> Option<Offset> {
        Some(self.groups.get(group)?.topics.get(topic)?.get(&partition)?.at)
    }

    /// Applies the batches of `records`. Those of a transaction are buffered until its marker commits or aborts them.
    fn apply_batches(&mut self, records: &Records) {
        for batch in records.batches() {
            // The first record after a damaged range gives the latest time that its lost records can have.
            for damage in self.damage.iter_mut().rev().take_while(|damage| damage.before_ms.is_none()) {
                damage.before_ms = batch.records().next().map(|record| record.timestamp_ms());
            }
            let producer_id = batch.producer_id();
            match batch.control_type() {
                // A commit marker applies the buffered records of its producer, and an abort marker drops them.
                Some(ControlType::Commit) => self.end_transactions(|id, _| id == producer_id),
                Some(ControlType::Abort) => self.pending.retain(|(id, _), _| *id != producer_id),
                Some(_) => {}
                None if batch.is_transactional() => {
                    let to_vec = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
                    let pending = self.pending.entry((producer_id, batch.producer_epoch())).or_default();
                    for record in batch.records() {
                        pending.push(UncommittedRecord {
                            at: record.offset(),
                            key: to_vec(record.key()),
                            value: to_vec(record.value()),
                        });
                    }
                }
                None => {
                    for record in batch.records() {
                        // A tombstone also cancels the offsets of open transactions for its key.
                        if record.value().is_none() {
                            self.forget_pending(record.key());
                        }
                        self.apply_record(record.offset(), record.key(), record.value());
                    }
                }
            }
        }
    }

    pub(super) fn has_open_transactions(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn has_undecided_offsets_of(&self, id: &str) -> bool {
        let mut keys = self.pending.values().flatten().filter_map(|record| record.key.as_deref());
        keys.any(|key| matches!(Key::decode(key), Ok(Key::Offset { group, .. }) if group == id))
    }

    /// Applies the buffered records of the transactions that `is_committed` accepts, by producer id and epoch.
    pub(super) fn end_transactions(&mut self, is_committed: impl Fn(i64, i16) -> bool) {
        let committed = self.pending.extract_if(|(id, epoch), _| is_committed(*id, *epoch));
        let committed: Vec<UncommittedRecord> = committed.flat_map(|(_, records)| records).collect();
        for UncommittedRecord { at, key, value } in committed {
            self.apply_record(at, key.as_deref(), value.as_deref());
        }
    }

    /// Drops the buffered records of open transactions for a key that is deleted now, as in Kafka.
    fn forget_pending(&mut self, key: Option<&[u8]>) {
        for records in self.pending.values_mut() {
            records.retain(|record| record.key.as_deref() != key);
        }
    }

    /// Applies one record. If two records have the same key, the one with the higher offset counts, in
    /// whichever order they are applied.
    fn apply_record(&mut self, at: Offset, key: Option<&[u8]>, value: Option<&[u8]>) {
        match key.map(Key::decode) {
            Some(Ok(Key::Offset { group, topic, partition })) => {
                self.apply_offset(at, &group, &topic, partition, value)
            }
            Some(Ok(Key::Group { group })) => self.apply_members(at, &group, value),
            // Kinds of records that this version does not know, and keys that cannot be decoded.
            // Committed offsets are never stored under such a key.
            Some(Ok(Key::Other(_)) | Err(_)) | None => {}
        }
    }

    /// Applies the record at `at`, which commits an offset or, without a value, deletes it. A later record about the
    /// same partition takes precedence.
    fn apply_offset(&mut self, at: Offset, group: &str, topic: &str, partition: i32, value: Option<&[u8]>) {
        let partitions = entry(&mut entry(&mut self.groups, group).topics, topic);
        let is_newest = partitions.get(&partition).is_none_or(|entry| entry.at < at);
        if is_newest {
            match value {
                Some(value) => {
                    let value = OffsetValue::decode(value);
                    let done_to = value.as_ref().map_or(0, OffsetValue::done_to);
                    // An invalid value is stored too, so that reading the offset returns an error.
                    partitions.insert(partition, OffsetEntry { at, value });
                    self.raise_highest(topic, partition, done_to);
                    return;
                }
                None => {
                    partitions.remove(&partition);
                    // Remember the deletion, so that the earlier damage does not make the missing offset an error.
                    if !self.damage.is_empty() {
                        self.deleted_after_damage.insert((group.to_owned(), topic.to_owned(), partition), at);
                    }
                }
            }
        }
        if partitions.is_empty() {
            self.group(group).topics.remove(topic);
            self.drop_if_empty(group);
        }
    }

    fn raise_highest(&mut self, topic: &str, partition: i32, done_to: Offset) {
        // Before the map grows, it forgets the topics in which no group has an offset any more.
        if self.highest.len() == self.highest.capacity() && !self.highest.contains_key(topic) {
            let used: HashSet<&Arc<str>> =
                self.groups.values().flat_map(|group| group.topics.keys()).collect();
            self.highest.retain(|topic, _| used.contains(topic));
            self.highest.reserve(self.highest.len());
        }
        let highest = self.highest.entry(topic.into()).or_default().entry(partition).or_default();
        *highest = done_to.max(*highest);
    }

    /// Applies the record at `at`, which lists the members of a group or, without a value, deletes that list. A later
    /// record about the members takes precedence.
    fn apply_members(&mut self, at: Offset, group: &str, value: Option<&[u8]>) {
        let stored = self.group(group);
        let is_newest = stored.listed.as_ref().is_none_or(|listed| listed.at < at);
        if is_newest {
            // A value that cannot be decoded counts as a deletion of the list. No committed offset is lost by that.
            let value = value.and_then(|value| GroupValue::decode(value).ok());
            stored.listed = value.map(|value| Listed {
                at,
                generation: value.generation,
                state_ms: value.state_ms,
                has_type: !value.protocol_type.is_empty(),
                members: value.members.len(),
            });
        }
        self.drop_if_empty(group);
    }

    fn group(&mut self, id: &str) -> &mut GroupOffsets {
        entry(&mut self.groups, id)
    }

    fn drop_if_empty(&mut self, id: &str) {
        if self.groups.get(id).is_some_and(GroupOffsets::is_empty) {
            self.groups.remove(id);
        }
    }

    /// Returns the stored offset of a partition. Returns `OffsetsDamaged` if its record is invalid, or if a damaged
    /// range may hide a newer one.
    pub(super) fn committed(&self, group: &str, topic: &str, partition: i32) -> Result<Option<&OffsetValue>> {
        let entry = self.groups.get(group).and_then(|group| group.topics.get(topic)?.get(&partition));
        let deleted_after_damage =
            || self.deleted_after_damage.get(&(group.to_owned(), topic.to_owned(), partition)).copied();
        // Damage after the stored record may hide a newer one. Without a record, any damage may hide one, unless it has
        // expired or the offset was deleted after it.
        let may_hide_commit = |damage: &&Damage| match entry {
            Some(entry) => entry.at < damage.offsets.start,
            None => !damage.is_expired && deleted_after_damage().is_none_or(|at| at < damage.offsets.start),
        };
        if let Some(damage) = self.damage.iter().rfind(may_hide_commit) {
            return Err(damage.error(group, topic, partition));
        }
        match entry {
            None => Ok(None),
            Some(OffsetEntry { value: Ok(value), .. }) => Ok(Some(value)),
            Some(OffsetEntry { at, value: Err(why) }) => {
                let group = group.to_owned();
                let topic = topic.to_owned();
                let file = super::OFFSETS_TOPIC.into();
                let why = format!("the record at offset {at} is invalid: {why}");
                Err(ErrorKind::OffsetsDamaged { group, topic, partition, file, position: 0, why }.into())
            }
        }
    }

    /// Returns `true` if no damage can hide a newer value of any offset of the group.
    pub(super) fn is_certain(&self, id: &str, group: &GroupOffsets) -> bool {
        group.offsets().all(|(topic, partition, _)| self.committed(id, topic, partition).is_ok())
    }

    /// Returns an error if committed offsets of a group may be lost and the group has not committed since.
    pub(super) fn check_offsets_of(&self, group: &str) -> Result<()> {
        let entries = self.groups.get(group).into_iter().flat_map(|group| group.topics.values());
        let last = entries.flat_map(|partitions| partitions.values().map(|entry| entry.at)).max();
        self.check_no_damage_after(last, group)
    }

    /// Returns an error if all records about a group may be lost.
    pub(super) fn check_anything_of(&self, group: &str) -> Result<()> {
        let listed = self.groups.get(group).and_then(|group| group.listed.as_ref()).map(|listed| listed.at);
        self.check_no_damage_after(listed, group).or_else(|_| self.check_offsets_of(group))
    }

    /// Returns an error if there is unexpired damage after `last`, the offset of the group's last record.
    fn check_no_damage_after(&self, last: Option<Offset>, group: &str) -> Result<()> {
        let hides =
            |damage: &&Damage| !damage.is_expired && last.is_none_or(|last| last < damage.offsets.start);
        match self.damage.iter().rfind(hides) {
            Some(damage) => Err(damage.error(group, super::OFFSETS_TOPIC, self.partition)),
            None => Ok(()),
        }
    }
}

impl Replayable for StoredOffsets {
    fn replay(&mut self) -> &mut Replay {
        &mut self.replay
    }

    fn clear(&mut self) -> Result<()> {
        *self = StoredOffsets::new(self.partition);
        Ok(())
    }

    fn apply(&mut self, records: &Records) -> Result<()> {
        self.apply_batches(records);
        Ok(())
    }

    fn damaged(&mut self, offsets: Range<Offset>, error: Error) -> Result<()> {
        match error.kind() {
            ErrorKind::Corrupt { file, position, .. } => {
                self.damage.push(Damage::new(file.clone(), *position, offsets))
            }
            _ => self.lost(offsets),
        }
        Ok(())
    }

    fn lost(&mut self, offsets: Range<Offset>) {
        let directory = format!("{}-{}", super::OFFSETS_TOPIC, self.partition);
        self.damage.push(Damage::new(directory.into(), 0, offsets));
    }
}

impl Damage {
    fn new(file: PathBuf, position: u64, offsets: Range<Offset>) -> Self {
        Damage { file, position, offsets, before_ms: None, is_expired: false }
    }

    fn error(&self, group: &str, topic: &str, partition: i32) -> Error {
        let why = format!("offsets {}..{} cannot be read", self.offsets.start, self.offsets.end);
        let group = group.to_owned();
        let topic = topic.to_owned();
        let file = self.file.clone();
        ErrorKind::OffsetsDamaged { group, topic, partition, file, position: self.position, why }.into()
    }
}

fn entry<'m, T: Default>(map: &'m mut BTreeMap<Arc<str>, T>, name: &str) -> &'m mut T {
    map.entry(name.into()).or_default()
}
