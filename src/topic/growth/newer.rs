//! Finds the records that a part of one partition replaces in the other partitions, and its tombstones that hide a
//! value there. It changes nothing.
//!
//! Invariants:
//! - A record replaces one of its key that a smaller number of partitions has placed, if the hash has placed all keys
//!   since the first growth. In a topic that had not grown, both would be in one partition, in this order.
//! - A tombstone hides a value that a search finds before it: see [`History::place_of`].

use std::ops::Range;
use std::path::Path;

use super::{History, KeyPlace};
use crate::config::IsolationLevel;
use crate::error::{Error, Result};
use crate::log::compact::{CompactOptions, OffsetMap};
use crate::log::{Cursor, Found, Log, ReadOptions, RecordRef};
use crate::types::Offset;

/// The map of keys, what is known about them, and the offsets that are found each get this part of the memory.
const MEMORY_PARTS: usize = 4;

/// Why a search has ended early.
pub(super) enum Interrupted {
    Stopped,
    Failed(Error),
}

impl From<Error> for Interrupted {
    fn from(error: Error) -> Self {
        Interrupted::Failed(error)
    }
}

/// The last record of a key.
struct Newer {
    place: KeyPlace,
    offset: Offset,
    is_tombstone: bool,
    /// Another partition has an older value, which this record does not replace.
    has_value_that_stays: bool,
}

/// What is known about the keys of a partition, so that most of it is read only once.
#[derive(Clone, Debug, Default)]
pub(super) struct Survey {
    /// The number of partitions for which this holds.
    partitions: u32,
    read_to: Offset,
    /// All records below `read_to` whose keys belong to another partition now are in this range.
    moved: Range<Offset>,
}

impl Survey {
    fn include(&mut self, offsets: Range<Offset>) {
        if self.moved.is_empty() {
            self.moved.start = offsets.start;
        }
        self.moved.end = offsets.end;
    }
}

/// The replaced records of one partition.
#[derive(Default)]
pub(super) struct Older {
    /// Ascending.
    pub(super) offsets: Vec<Offset>,
    /// There are more than fit into memory.
    pub(super) has_more: bool,
    pub(super) has_damage: bool,
}

/// The keys of a part of a partition that can have older records in other partitions.
pub(super) struct NewerKeys<'k> {
    history: &'k History,
    options: &'k CompactOptions<'k>,
    partition: i32,
    /// The index in `records` for each key.
    indexes: OffsetMap,
    records: Vec<Newer>,
    /// Some of the keys belong to another partition now, so any record there can be older.
    has_moved_keys: bool,
    /// How many more offsets may be collected.
    room: usize,
    /// The offset after the part.
    pub(super) end: Offset,
}

impl<'k> NewerKeys<'k> {
    /// Reads the committed records at these offsets, or as many of the first ones as fit into memory.
    pub(super) fn read(
        log: &Log,
        offsets: Range<Offset>,
        history: &'k History,
        options: &'k CompactOptions<'k>,
    ) -> Result<Self, Interrupted> {
        let bytes = options.map_bytes.min(crate::sys::memory_share(8)) / MEMORY_PARTS;
        let records_max = (bytes / size_of::<Newer>()).max(1);
        let mut keys = NewerKeys {
            history,
            options,
            partition: log.partition(),
            indexes: OffsetMap::new(bytes, offsets.end.abs_diff(offsets.start)),
            records: Vec::new(),
            has_moved_keys: false,
            room: (bytes / size_of::<Offset>()).max(1),
            end: offsets.end,
        };
        walk(log, offsets.clone(), IsolationLevel::ReadCommitted, options, &mut |step| {
            // Nothing is known of damaged records, so they replace nothing.
            let WalkStep::Record(record) = step else { return true };
            let fits = keys.records.len() < records_max && keys.add(record);
            if !fits {
                keys.end = record.offset();
            }
            fits
        })?;
        if keys.records.is_empty() && keys.end < offsets.end {
            return Err(Error::io(
                Path::new(log.topic()),
                "compact",
                &std::io::ErrorKind::OutOfMemory.into(),
            )
            .into());
        }
        Ok(keys)
    }

    /// Returns `false` if the map is full.
    fn add(&mut self, record: RecordRef<'_>) -> bool {
        let Some(key) = record.key() else { return true };
        let Some(place) = self.history.place_of(key, record) else { return true };
        // Encrypted values are not read, so each of them can be a tombstone.
        let is_tombstone = record.value().is_none();
        // Where no record replaces one in another partition, only tombstones matter.
        if !place.has_others || !is_tombstone && !self.history.is_hashed {
            return true;
        }
        self.has_moved_keys |= place.has_moved;
        let newer = Newer { place, offset: record.offset(), is_tombstone, has_value_that_stays: false };
        if let Some(known) = self.get(key) {
            *known = newer;
            return true;
        }
        let fits = self.indexes.put(key, self.records.len() as Offset);
        if fits {
            self.records.push(newer);
        }
        fits
    }

    fn get(&mut self, key: &[u8]) -> Option<&mut Newer> {
        let index = self.indexes.get(key)?;
        self.records.get_mut(index as usize)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the older records in a partition of the topic, and brings its survey up to date. Those of open
    /// transactions are included, because they are replaced whatever the outcome.
    pub(super) fn older_in(&mut self, log: &Log, survey: &mut Survey) -> Result<Older, Interrupted> {
        let partitions = self.history.partitions();
        let is_own = log.partition() == self.partition;
        let mut known = survey.clone();
        if known.partitions != partitions || self.has_moved_keys && !is_own {
            known = Survey { partitions, ..Survey::default() };
        }
        let unread = known.read_to..log.high_watermark();
        let moved = if is_own { 0..0 } else { std::mem::take(&mut known.moved) };
        let is_encrypted = log.config().encrypted;
        let mut older = Older::default();
        known.read_to = unread.end;
        for offsets in [moved, unread] {
            walk(log, offsets, IsolationLevel::ReadUncommitted, self.options, &mut |step| {
                match step {
                    WalkStep::Record(record) => self.compare(record, is_encrypted, &mut known, &mut older),
                    WalkStep::Damage(offsets) => {
                        older.has_damage |= !is_own;
                        known.include(offsets);
                    }
                }
                true
            })?;
        }
        *survey = known;
        Ok(older)
    }

    fn compare(&mut self, record: RecordRef<'_>, is_encrypted: bool, survey: &mut Survey, older: &mut Older) {
        let Some(key) = record.key() else { return };
        let Some(place) = self.history.place_of(key, record) else { return };
        if place.has_moved {
            survey.include(record.offset()..record.offset() + 1);
        }
        if record.partition() == self.partition {
            return;
        }
        let is_hashed = self.history.is_hashed;
        let Some(newer) = self.get(key) else { return };
        // The rank 0 stands for a number of partitions that the topic may never have had.
        let is_replaced = is_hashed && (1..newer.place.order.rank).contains(&place.order.rank);
        if !is_replaced {
            let is_value = is_encrypted || record.value().is_some();
            newer.has_value_that_stays |= is_value && place.order < newer.place.order;
        } else if self.room == 0 {
            older.has_more = true;
        } else {
            self.room -= 1;
            older.offsets.push(record.offset());
        }
    }

    /// Returns the tombstones that still hide a value when the replaced records are removed.
    pub(super) fn needed_tombstones(&self) -> impl Iterator<Item = Offset> {
        let hides_value = |newer: &&Newer| newer.is_tombstone && newer.has_value_that_stays;
        self.records.iter().filter(hides_value).map(|newer| newer.offset)
    }
}

enum WalkStep<'r> {
    Record(RecordRef<'r>),
    Damage(Range<Offset>),
}

/// Passes what is at these offsets to `take`, until that returns `false`. It needs no encryption keys.
fn walk(
    log: &Log,
    offsets: Range<Offset>,
    isolation_level: IsolationLevel,
    options: &CompactOptions<'_>,
    take: &mut dyn FnMut(WalkStep<'_>) -> bool,
) -> Result<(), Interrupted> {
    let read =
        ReadOptions { isolation_level, up_to: offsets.end, ..ReadOptions::for_replay().without_values() };
    let mut cursor = Cursor::at(offsets.start);
    while let Some(found) = cursor.advance(log, read)? {
        if (options.stop)() {
            return Err(Interrupted::Stopped);
        }
        match found {
            Found::Records(records) => {
                for record in &records {
                    if record.offset() >= offsets.end || !take(WalkStep::Record(record)) {
                        return Ok(());
                    }
                }
            }
            Found::Damage(offsets, _) => {
                take(WalkStep::Damage(offsets));
            }
            Found::Gap(_) | Found::Reopened => {}
        }
    }
    Ok(())
}
