//! Finds the records that a part of one partition replaces in the other partitions. It changes nothing.
//!
//! Invariants:
//! - "Older" means what it means for searches: see [`History::place_of`].
//! - The records of a key that are found in a partition are its first ones there. So their removal lets no earlier
//!   record count again.

use std::ops::Range;
use std::path::Path;

use super::{History, Place};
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
    place: Place,
    offset: Offset,
    is_tombstone: bool,
    /// Another partition has an older value.
    has_older_value: bool,
    /// One of these values is behind a record that is not older, so it cannot be removed.
    has_value_that_stays: bool,
    /// The last partition in which a record of the key was not older.
    passed_in: Option<i32>,
}

/// What is known about the keys of a partition, so that most of it is read only once.
#[derive(Clone, Debug, Default)]
pub(super) struct Survey {
    /// The number of partitions for which this holds.
    partitions: u32,
    read_to: Offset,
    /// All records below `read_to` whose keys belong to another partition now are in this range.
    moved: Range<Offset>,
    /// A record is in a partition to which its key has never belonged.
    pub(super) has_placed_by_sender: bool,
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
            let Step::Record(record) = step else { return true };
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
        // Values are only removed after a growth that is certain, so otherwise only tombstones matter.
        if !place.has_others || !is_tombstone && !self.history.has_grown {
            return true;
        }
        self.has_moved_keys |= place.has_moved;
        let newer = Newer {
            place,
            offset: record.offset(),
            is_tombstone,
            has_older_value: false,
            has_value_that_stays: false,
            passed_in: None,
        };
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
                    Step::Record(record) => self.compare(record, is_encrypted, &mut known, &mut older),
                    Step::Damage(offsets) => {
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
        let Some(place) = self.history.place_of(key, record) else {
            survey.has_placed_by_sender = true;
            return;
        };
        if place.has_moved {
            survey.include(record.offset()..record.offset() + 1);
        }
        if record.partition() == self.partition {
            return;
        }
        let Some(newer) = self.get(key) else { return };
        if place.order >= newer.place.order {
            newer.passed_in = Some(record.partition());
            return;
        }
        let is_value = is_encrypted || record.value().is_some();
        newer.has_older_value |= is_value;
        if newer.passed_in == Some(record.partition()) {
            newer.has_value_that_stays |= is_value;
        } else if self.room == 0 {
            older.has_more = true;
        } else {
            self.room -= 1;
            older.offsets.push(record.offset());
        }
    }

    /// Returns the tombstones that still hide a value, after the records that were found were removed or not.
    pub(super) fn needed_tombstones(&self, were_removed: bool) -> impl Iterator<Item = Offset> {
        let hides_value = move |newer: &&Newer| {
            newer.is_tombstone && (newer.has_value_that_stays || newer.has_older_value && !were_removed)
        };
        self.records.iter().filter(hides_value).map(|newer| newer.offset)
    }
}

enum Step<'r> {
    Record(RecordRef<'r>),
    Damage(Range<Offset>),
}

/// Passes what is at these offsets to `take`, until that returns `false`. It needs no encryption keys.
fn walk(
    log: &Log,
    offsets: Range<Offset>,
    isolation_level: IsolationLevel,
    options: &CompactOptions<'_>,
    take: &mut dyn FnMut(Step<'_>) -> bool,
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
                    if record.offset() >= offsets.end || !take(Step::Record(record)) {
                        return Ok(());
                    }
                }
            }
            Found::Damage(offsets, _) => {
                take(Step::Damage(offsets));
            }
            Found::Gap(_) | Found::Reopened => {}
        }
    }
    Ok(())
}
