//! The reference of a store: maps and vectors, and the manual's rules for what may be deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::{CleanupPolicy, Durability, Offset, TopicConfig};

use crate::log::{Content, Fate, Log, Presence, Row, RowNumber, TransactionNumber};
use crate::outcome::Outcome;

/// Tells a topic from a later one with its name.
pub(crate) type TopicNumber = u64;

/// For each partition, the offset from which on records are not read yet.
pub(crate) type Positions = BTreeMap<(TopicNumber, i32), Offset>;

/// Whether the hash of the key or the sender selected a record's partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    Hash,
    Sender,
}

#[derive(Clone, Debug)]
pub(crate) struct Topic {
    pub(crate) number: TopicNumber,
    pub(crate) config: TopicConfig,
    pub(crate) logs: Vec<Log>,
    pub(crate) has_grown: bool,
    pub(crate) is_all_hashed: bool,
    pub(crate) is_hashed_since_growth: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct StoredEvent {
    pub(crate) position: Offset,
    pub(crate) stream: &'static str,
    pub(crate) data: String,
    pub(crate) timestamp_ms: i64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct EventStore {
    pub(crate) events: Vec<StoredEvent>,
    /// A new subscription continues between these two positions.
    pub(crate) committed_to: Offset,
    pub(crate) returned_to: Offset,
}

#[derive(Clone, Debug)]
pub(crate) struct WaitingTimer {
    pub(crate) due_ms: i64,
    pub(crate) value: String,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Reference {
    pub(crate) topics: BTreeMap<&'static str, Topic>,
    pub(crate) groups: BTreeMap<&'static str, Positions>,
    pub(crate) event_store: Option<EventStore>,
    pub(crate) waiting_timers: BTreeMap<&'static str, WaitingTimer>,
    pub(crate) fired_timers: Vec<String>,
    pub(crate) has_named_producer: bool,
    last_number: u64,
}

impl Reference {
    /// Returns a number that no topic, row, transaction or value has.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(crate) fn create(&mut self, name: &'static str, config: TopicConfig) {
        let topic = Topic {
            number: self.next_number(),
            logs: vec![Log::default(); config.get_partitions() as usize],
            config,
            has_grown: false,
            is_all_hashed: true,
            is_hashed_since_growth: true,
        };
        self.topics.insert(name, topic);
    }

    pub(crate) fn delete(&mut self, name: &str) {
        let Some(deleted) = self.topics.remove(name) else { return };
        for positions in self.groups.values_mut() {
            positions.retain(|(topic, _), _| *topic != deleted.number);
        }
    }

    pub(crate) fn by_number(&self, number: TopicNumber) -> Option<&Topic> {
        self.topics.values().find(|topic| topic.number == number)
    }

    pub(crate) fn log(&mut self, name: &str, partition: i32) -> &mut Log {
        &mut self.topics.get_mut(name).unwrap().logs[partition as usize]
    }

    pub(crate) fn logs(&mut self) -> impl Iterator<Item = &mut Log> {
        self.topics.values_mut().flat_map(|topic| &mut topic.logs)
    }

    /// Adds a record whose append is committed.
    pub(crate) fn add(
        &mut self,
        (name, partition, offset): (&str, i32, Offset),
        content: Content,
        fate: Fate,
        placement: Placement,
    ) -> Outcome {
        let row = Row {
            number: self.next_number(),
            content,
            fate,
            presence: Presence::Stored,
            delete_horizon_ms: None,
        };
        let topic = self.topics.get_mut(name).unwrap();
        if placement == Placement::Sender {
            topic.is_all_hashed = false;
            topic.is_hashed_since_growth &= !topic.has_grown;
        }
        let log = &mut topic.logs[partition as usize];
        log.add(offset, row)?;
        if topic.config.get_durability() == Durability::Disk {
            log.note_synced();
        }
        Ok(())
    }

    pub(crate) fn end_transaction(&mut self, number: TransactionNumber, fate: Fate) {
        for log in self.logs() {
            if log.end_transaction(number, fate) && fate == Fate::Committed {
                log.durable_end = log.committed_end;
            }
        }
    }

    /// Notes all that retention and compaction may remove at this time.
    pub(crate) fn allow_cleaning(&mut self, now_ms: i64) {
        for topic in self.topics.values_mut() {
            if topic.deletes() {
                topic.allow_retention(now_ms);
            }
            if topic.compacts() {
                topic.allow_delete_horizons(now_ms);
                topic.allow_compaction(now_ms);
            }
        }
    }
}

fn has_age(row: &Row, age: Duration, now_ms: i64) -> bool {
    now_ms - row.content.timestamp_ms >= age.as_millis() as i64
}

impl Topic {
    pub(crate) fn deletes(&self) -> bool {
        [CleanupPolicy::DELETE, CleanupPolicy::COMPACT_DELETE].contains(&self.config.get_cleanup_policy())
    }

    pub(crate) fn compacts(&self) -> bool {
        [CleanupPolicy::COMPACT, CleanupPolicy::COMPACT_DELETE].contains(&self.config.get_cleanup_policy())
    }

    fn allow_retention(&mut self, now_ms: i64) {
        for log in &mut self.logs {
            if self.config.get_retention_bytes().is_some() {
                log.latest_start = log.end;
            }
            let Some(retention) = self.config.get_retention() else { continue };
            let mut young = log.rows.iter().filter(|(_, row)| !has_age(row, retention, now_ms));
            let first_young =
                young.find(|(offset, row)| **offset >= log.latest_start && row.presence == Presence::Stored);
            log.latest_start = first_young.map_or(log.end, |(offset, _)| *offset);
        }
    }

    fn allow_delete_horizons(&mut self, now_ms: i64) {
        let horizon_ms = now_ms + self.config.get_delete_retention().as_millis() as i64;
        for row in self.logs.iter_mut().flat_map(|log| log.rows.values_mut()) {
            let is_tombstone = row.content.value.is_none() && row.fate == Fate::Committed;
            if is_tombstone && has_age(row, self.config.get_min_compaction_lag(), now_ms) {
                row.delete_horizon_ms =
                    Some(row.delete_horizon_ms.map_or(horizon_ms, |earlier| earlier.min(horizon_ms)));
            }
        }
    }

    fn allow_compaction(&mut self, now_ms: i64) {
        for partition in 0..self.logs.len() {
            let offsets = Vec::from_iter(self.logs[partition].rows.keys().copied());
            for offset in offsets {
                let presence = self.presence_after_compaction(partition, offset, now_ms);
                self.logs[partition].rows.get_mut(&offset).unwrap().presence = presence;
            }
        }
    }

    fn presence_after_compaction(&self, partition: usize, offset: Offset, now_ms: i64) -> Presence {
        let row = &self.logs[partition].rows[&offset];
        if row.presence == Presence::Removed {
            return row.presence;
        }
        let is_expired_tombstone = row.delete_horizon_ms.is_some_and(|horizon_ms| horizon_ms <= now_ms);
        if is_expired_tombstone || matches!(row.fate, Fate::Aborting | Fate::Aborted) {
            return Presence::Removable;
        }
        if !has_age(row, self.config.get_min_compaction_lag(), now_ms) {
            // Despite the lag, it goes before the record of another partition that replaces it is deleted.
            let is_deletable = |other, log: &Log, offset| other != partition && offset < log.latest_start;
            return self.presence_if_replaced(partition, row, is_deletable);
        }
        if matches!(row.fate, Fate::Open(_)) {
            return self.presence_if_replaced(partition, row, |other, _, _| other != partition);
        }
        self.presence_if_replaced(partition, row, |_, _, _| true)
    }

    /// Looks for the first committed record that replaces `row`, among those whose partition, log and offset `counts`
    /// accepts.
    fn presence_if_replaced(
        &self,
        partition: usize,
        row: &Row,
        counts: impl Fn(usize, &Log, Offset) -> bool,
    ) -> Presence {
        let is_across_partitions = self.has_grown && self.is_hashed_since_growth;
        let replaces = |later: &Row| {
            later.number > row.number
                && later.content.key == row.content.key
                && later.fate == Fate::Committed
                && later.presence != Presence::Removed
        };
        let mut replacements: Vec<RowNumber> = Vec::new();
        for (other, log) in
            self.logs.iter().enumerate().filter(|(other, _)| *other == partition || is_across_partitions)
        {
            let stored = log
                .rows
                .range(log.start..)
                .filter(|(offset, later)| counts(other, log, **offset) && replaces(later));
            replacements.extend(stored.map(|(_, later)| later.number));
        }
        match replacements.into_iter().min() {
            Some(first) if row.presence == Presence::Stored => Presence::ReplacedBy(first),
            _ => row.presence,
        }
    }
}
