//! Reads a whole store, and compares it with the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;

use logstead::reading::SharedRecord;
use logstead::testing::SimDisk;
use logstead::{Durability, IsolationLevel, Partition, Store, Topic};

use super::entries::{Certainty, Id, Policy, Sender, TopicNumber};
use super::records::{NO_TIMESTAMP, id_of, place_of};
use super::removal::Contents;
use super::world::{World, add};
use crate::outcome::{Outcome, Stop, require, require_equal};
use crate::plan::{Dice, KEYS};

type Found = logstead::Result<Vec<SharedRecord>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audit {
    /// Of the writer, at any moment.
    Busy,
    /// Of the writer, when all is synced and no transaction is open.
    Calm,
    /// Of another store without open transactions. The ledger learns nothing from it.
    Copy,
    /// Like `Copy`, but the decisions of transactions may be unreadable.
    CorruptCopy,
}

impl Audit {
    fn is_of_writer(self) -> bool {
        matches!(self, Audit::Busy | Audit::Calm)
    }

    fn is_decided(self) -> bool {
        matches!(self, Audit::Calm | Audit::Copy)
    }
}

/// For a store that cannot read all its files: an error is allowed, but no wrong answer.
pub(super) fn right_or_error<T>(audit: Outcome<T>) -> Outcome {
    match audit {
        Ok(_) | Err(Stop::Failed(_)) => Ok(()),
        Err(stop) => Err(stop),
    }
}

impl World {
    /// Returns the committed records.
    pub(super) fn audit(&mut self, dice: &mut Dice, store: &Store, audit: Audit) -> Outcome<BTreeSet<Id>> {
        add!(self, "audit({audit:?})");
        let mut topics = BTreeMap::new();
        for (name, number) in self.ledger.live.clone() {
            if !audit.is_of_writer() && self.ledger.topics[number].exists.is_none() {
                continue;
            }
            let topic = store.topic(name)?;
            let mut contents = Contents::default();
            for partition in topic.iter_partitions() {
                self.read_partition(dice, partition, audit, &mut contents)?;
            }
            if audit.is_decided() {
                self.check_topic_search(&topic, dice.pick(&KEYS), &contents)?;
            }
            topics.insert(number, contents);
        }
        // A record of one topic can prove a transaction in another, so all are read first.
        for (number, contents) in &topics {
            self.check_missing(*number, contents, audit)?;
        }
        let all =
            BTreeSet::from_iter(topics.into_values().flat_map(|contents| contents.committed.into_keys()));
        let mut copied = BTreeSet::new();
        for source in all.iter().filter_map(|id| self.ledger.entries[*id].copy_of) {
            require(copied.insert(source), "a transaction processes a record once", source)?;
        }
        Ok(all)
    }

    fn read_partition(
        &mut self,
        dice: &mut Dice,
        partition: Partition,
        audit: Audit,
        contents: &mut Contents,
    ) -> Outcome {
        let number = self.ledger.live[partition.topic().name()];
        let of_committed = partition.clone().isolation_level(IsolationLevel::ReadCommitted);
        let partition = partition.isolation_level(IsolationLevel::ReadUncommitted);
        let stable_end = partition.last_stable_offset()?;
        let committed = of_committed.range(..)?.collect::<Found>()?;
        let all = partition.range(..)?.collect::<Found>()?;
        let start = partition.try_log_start_offset()?;
        if audit.is_decided() {
            require_equal(
                stable_end,
                partition.try_high_watermark()?,
                "only open transactions hold readers up",
            )?;
        }
        let lowest_start = self.ledger.topics[number].lowest_starts.get(&partition.number());
        require(Some(&start) >= lowest_start, "the log start does not move back", (&partition, start))?;
        contents.log_starts.push(start);
        let unstable = all.iter().filter(|record| record.offset() >= stable_end);
        contents.unstable.extend(unstable.filter_map(|record| id_of(record.record())));
        let mut last_of_sender = BTreeMap::new();
        for record in committed.iter().map(SharedRecord::record) {
            let id = if audit.is_of_writer() { self.adopt_read(record) } else { self.check_read(record) };
            let Some(id) = id? else { continue };
            let entry = &self.ledger.entries[id];
            let is_deleted = entry.topic != number
                || entry.is_gone && audit.is_of_writer()
                || entry.is_forgotten && entry.value_bytes.is_some();
            require(!is_deleted, "what is deleted stays deleted", (id, entry))?;
            let other_place = contents.committed.insert(id, place_of(record));
            require(other_place.is_none(), "a record has one place", (id, entry))?;
            let previous = last_of_sender.insert(entry.sender, id);
            require(previous < Some(id), "the records of a sender keep their order", (id, entry))?;
        }
        check_key_search(&of_committed, dice.pick(&KEYS), &committed, stable_end)?;
        check_time_search(dice, &partition, &all)
    }

    /// A search of a topic has at least the records in the partition of the key.
    fn check_topic_search(&self, topic: &Topic, key: &str, contents: &Contents) -> Outcome {
        let records = topic.of_key(key, ..)?.collect::<Found>()?;
        let mut found = BTreeSet::new();
        for id in records.iter().filter_map(|record| id_of(record.record())) {
            require(contents.has(id) && found.insert(id), "a search finds only what a read finds", id)?;
        }
        for id in contents.committed.keys().filter(|id| !found.contains(id)) {
            let entry = &self.ledger.entries[*id];
            require(
                entry.key != key || !entry.is_in_partition_of_key,
                "a search finds each record",
                (id, entry),
            )?;
        }
        Ok(())
    }

    fn check_missing(&mut self, number: TopicNumber, contents: &Contents, audit: Audit) -> Outcome {
        let topic = self.ledger.topics[number].clone();
        let shows_written = topic.durability == Durability::PageCache
            && !topic.is_durability_in_doubt
            && !self.may_have_lost_pages;
        let least_required = if shows_written { Certainty::Written } else { Certainty::Durable };
        for id in 0..self.ledger.entries.len() {
            let entry = &self.ledger.entries[id];
            if entry.topic != number || contents.has(id) || entry.may_be_deleted {
                continue;
            }
            if matches!(entry.sender, Sender::Named(_)) && topic.policy == Policy::Keep {
                self.check_no_gap(id, contents)?;
            }
            let may_be_undecided = audit == Audit::CorruptCopy && self.ledger.fate_of(entry).is_some();
            if entry.stored < least_required || may_be_undecided {
                continue;
            }
            let may_be_removed = self.ledger.may_be_removed(id, contents, self.right_time_ms());
            require(may_be_removed, "no record is lost", (id, entry, &contents.log_starts))?;
            if audit.is_decided() && !topic.may_have_grown {
                self.check_no_older_value(id, contents)?;
            }
            if audit == Audit::Calm && entry.stored == Certainty::Durable {
                self.ledger.entries[id].is_gone = true;
            }
        }
        Ok(())
    }

    fn check_no_gap(&self, missing: Id, contents: &Contents) -> Outcome {
        let entry = &self.ledger.entries[missing];
        let Some(gap) = entry.place else { return Ok(()) };
        for (later, place) in contents.committed.range(missing..) {
            let follows =
                place.partition == gap.partition && self.ledger.entries[*later].sender == entry.sender;
            require(!follows, "a named producer leaves no gap", (missing, later))?;
        }
        Ok(())
    }

    fn check_no_older_value(&self, missing: Id, contents: &Contents) -> Outcome {
        let entries = &self.ledger.entries;
        let Some(gap) = entries[missing].place else { return Ok(()) };
        let of_key = contents.committed.iter().filter(|(id, place)| {
            entries[**id].key == entries[missing].key && place.partition == gap.partition
        });
        let Some((last, place)) = of_key.max_by_key(|(_, place)| **place) else { return Ok(()) };
        let is_older_value = place.is_before(gap) && entries[*last].value_bytes.is_some();
        require(!is_older_value, "a key does not get an older value back", (missing, last))
    }

    pub(super) fn verify(&mut self, disk: &SimDisk, dir: &str) -> Outcome {
        add!(self, "verify({dir})");
        let mut damaged = self.options_on(disk).verify(dir)?.damaged;
        // A corrupt index is rebuilt only when a call notices it.
        damaged.retain(|finding| !self.corrupt_hints.iter().any(|hint| finding.file.ends_with(hint)));
        if self.may_have_kept_unsynced_index {
            let is_index = |extension: &OsStr| extension == "index" || extension == "timeindex";
            damaged.retain(|finding| !finding.file.extension().is_some_and(is_index));
        }
        require(damaged.is_empty(), "no file is damaged", damaged)
    }
}

fn check_key_search(
    partition: &Partition,
    key: &str,
    committed: &[SharedRecord],
    stable_end: logstead::Offset,
) -> Outcome {
    let of_key = committed.iter().filter(|record| record.key() == Some(key.as_bytes()));
    let expected = Vec::from_iter(of_key.map(|record| record.offset()));
    let found = partition.of_key(key, ..)?.collect::<Found>()?;
    // A search also finds the committed records after an open transaction, where a read stops.
    let found =
        Vec::from_iter(found.iter().map(|record| record.offset()).filter(|offset| *offset < stable_end));
    require(found == expected, "a search finds what a read finds", (partition, key, &found, &expected))?;
    let last = partition.last_of(key)?.map(|record| record.offset());
    let is_last = last == expected.last().copied() || last >= Some(stable_end);
    require(is_last, "the last record of a key is that of a read", (partition, key, last, expected))
}

fn check_time_search(dice: &mut Dice, partition: &Partition, all: &[SharedRecord]) -> Outcome {
    let time_ms = all.get(dice.below(all.len())).map_or(NO_TIMESTAMP, |record| record.timestamp_ms());
    if time_ms == NO_TIMESTAMP {
        return Ok(());
    }
    let expected = all.iter().find(|record| record.timestamp_ms() >= time_ms).map(|record| record.offset());
    let found = partition.offset_for_time(time_ms)?.map(|(offset, _)| offset);
    require(found == expected, "a time leads to its first record", (partition, time_ms, found, expected))
}
