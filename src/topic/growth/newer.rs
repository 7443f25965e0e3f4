//! Finds the records in other partitions that an offset range of one partition replaces, and the range's tombstones
//! that hide a value there. It changes nothing.
//!
//! Invariants:
//! - A record replaces a record of its key that was placed with a smaller number of partitions, if the hash has placed
//!   all keys since the first growth. In a topic that had not grown, both would be in one partition, in this order.
//!   Both must lie where the hash put their key at the time.
//! - A tombstone hides a value that a search finds before it: see [`History::position_of`].

use std::ops::Range;
use std::path::Path;

use super::{History, KeyPosition};
use crate::base::config::IsolationLevel;
use crate::base::error::{Error, Result};
use crate::base::types::Offset;
use crate::log::compact::{CompactOptions, OffsetMap};
use crate::log::{Cursor, CursorItem, Log, ReadOptions, RecordRef};

/// The key map, the entries of the keys, and the collected offsets each get the memory limit divided by this.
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

/// The last record of a key in the range that was read.
struct NewerRecord {
    position: KeyPosition,
    offset: Offset,
    is_tombstone: bool,
    /// Another partition has an older value, which this record does not replace.
    has_value_that_stays: bool,
}

/// Where a partition has records whose keys have moved to another partition. With it, later searches skip most of the
/// partition.
#[derive(Clone, Debug, Default)]
pub(super) struct MovedKeysSurvey {
    /// The number of partitions for which the survey is valid.
    partitions: u32,
    /// The survey covers the offsets below this one.
    read_to: Offset,
    /// All records below `read_to` whose keys belong to another partition now are in this range.
    moved: Range<Offset>,
}

impl MovedKeysSurvey {
    fn include(&mut self, offsets: Range<Offset>) {
        if self.moved.is_empty() {
            self.moved.start = offsets.start;
        }
        self.moved.end = offsets.end;
    }
}

/// The replaced records of one partition.
#[derive(Default)]
pub(super) struct ReplacedRecords {
    /// Ascending.
    pub(super) offsets: Vec<Offset>,
    /// More were found than fit into memory.
    pub(super) has_more: bool,
    pub(super) has_damage: bool,
}

/// The keys in an offset range of one partition that can have older records in other partitions.
pub(super) struct NewerKeys<'k> {
    history: &'k History,
    options: &'k CompactOptions<'k>,
    partition: i32,
    /// The index in `records` for each key.
    indexes: OffsetMap,
    records: Vec<NewerRecord>,
    /// Some of the keys belong to another partition now, so any record there can be older.
    has_moved_keys: bool,
    /// How many more offsets of replaced records fit into memory.
    offset_budget: usize,
    /// The end of the range that was read. It is before the requested end if the memory was full.
    pub(super) end: Offset,
}

impl<'k> NewerKeys<'k> {
    /// Collects the keys of the committed records at `offsets`, or of as many of the first ones as fit into memory.
    pub(super) fn read(
        log: &Log,
        offsets: Range<Offset>,
        history: &'k History,
        options: &'k CompactOptions<'k>,
    ) -> Result<Self, Interrupted> {
        // The memory limit is `map_bytes`, but at most an eighth of what the process may use. The map of keys, their
        // records and the collected offsets each get `bytes` of it.
        let bytes = options.map_bytes.min(crate::base::sys::memory_share(8)) / MEMORY_PARTS;
        let records_max = (bytes / size_of::<NewerRecord>()).max(1);
        let mut keys = NewerKeys {
            history,
            options,
            partition: log.partition(),
            indexes: OffsetMap::new(bytes, offsets.end.abs_diff(offsets.start))?,
            records: Vec::new(),
            has_moved_keys: false,
            offset_budget: (bytes / size_of::<Offset>()).max(1),
            end: offsets.end,
        };
        walk(log, offsets.clone(), IsolationLevel::ReadCommitted, options, &mut |step| {
            // The keys of damaged records are unknown, so they replace nothing.
            let WalkStep::Record(record) = step else { return true };
            let fits = keys.records.len() < records_max && keys.add(record);
            if !fits {
                keys.end = record.offset();
            }
            fits
        })?;
        // If the walk has stopped before it collected any key, not even one fits into memory, and the search could
        // never advance.
        if keys.records.is_empty() && keys.end < offsets.end {
            let out_of_memory = std::io::ErrorKind::OutOfMemory.into();
            return Err(Error::io(Path::new(log.topic()), "compact", &out_of_memory).into());
        }
        Ok(keys)
    }

    /// Remembers a record as the latest of its key, if the key can have an older record in another partition. Returns
    /// `false` if the map is full.
    fn add(&mut self, record: RecordRef<'_>) -> bool {
        // A record without a key, or one that the hash has not placed, is skipped.
        let Some(key) = record.key() else { return true };
        let Some(position) = self.history.position_of(key, record) else { return true };
        // The values of encrypted records are not read, so all such records look like tombstones here, and are treated
        // as possible ones.
        let is_tombstone = record.value().is_none();
        // Without the promise that the hash has placed all keys, no record replaces one in another partition, so only
        // tombstones matter.
        let can_matter = is_tombstone || self.history.is_hashed;
        let was_in_other_partition = position.has_others;
        if !was_in_other_partition || !can_matter {
            return true;
        }
        self.has_moved_keys |= position.has_moved;
        let newer =
            NewerRecord { position, offset: record.offset(), is_tombstone, has_value_that_stays: false };
        if let Some(earlier) = self.get(key) {
            *earlier = newer;
            return true;
        }
        let fits = self.indexes.put(key, self.records.len() as Offset);
        if fits {
            self.records.push(newer);
        }
        fits
    }

    fn get(&mut self, key: &[u8]) -> Option<&mut NewerRecord> {
        let index = self.indexes.get(key)?;
        self.records.get_mut(index as usize)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the records in `log`, a partition of the topic, that are replaced by the newer records collected in
    /// `self`. Records of open transactions are included, because they are replaced whatever the outcome.
    ///
    /// `survey` remembers how far earlier searches have read `log`, and the range of offsets in which it has records
    /// whose keys now belong to another partition. Usually only that range and the unread records are read. The survey
    /// is brought up to date.
    pub(super) fn older_in(
        &mut self,
        log: &Log,
        survey: &mut MovedKeysSurvey,
    ) -> Result<ReplacedRecords, Interrupted> {
        let is_own_partition = log.partition() == self.partition;
        // The survey is replaced only at the end, so that an interrupted search leaves it valid.
        let mut updated = self.survey_to_continue(survey, is_own_partition);
        let unread = updated.read_to..log.high_watermark();
        updated.read_to = unread.end;
        // The survey's range is read again and rebuilt, because some of its records may be gone. Nothing is replaced in
        // the partition from which the keys were collected, so there the survey is only extended.
        let reread = if is_own_partition { 0..0 } else { std::mem::take(&mut updated.moved) };
        let is_encrypted = log.config().encrypted;
        let mut older = ReplacedRecords::default();
        for offsets in [reread, unread] {
            walk(log, offsets, IsolationLevel::ReadUncommitted, self.options, &mut |step| {
                match step {
                    WalkStep::Record(record) => {
                        self.classify_record(record, is_encrypted, &mut updated, &mut older)
                    }
                    WalkStep::Damage(offsets) => {
                        // The damage may hide moved keys, so the next search must read it again.
                        older.has_damage |= !is_own_partition;
                        updated.include(offsets);
                    }
                }
                // Continue the walk.
                true
            })?;
        }
        *survey = updated;
        Ok(older)
    }

    /// Returns a copy of `survey` if a search can rely on it. Otherwise returns an empty one, so that the whole
    /// partition is read.
    fn survey_to_continue(&self, survey: &MovedKeysSurvey, is_own_partition: bool) -> MovedKeysSurvey {
        let partitions = self.history.partitions();
        let has_grown_again = survey.partitions != partitions;
        // If a collected key now belongs to another partition itself, its older records there are outside of the
        // survey's range, which has only keys that have left that partition.
        let may_miss_records = self.has_moved_keys && !is_own_partition;
        if has_grown_again || may_miss_records {
            return MovedKeysSurvey { partitions, ..MovedKeysSurvey::default() };
        }
        survey.clone()
    }

    /// Compares one record of a searched partition with the newer record that was collected for its key. If the record
    /// is replaced, its offset is added to `older`, or `older.has_more` is set if the memory for offsets is used up. If
    /// it is an older value that is not replaced, the newer record gets `has_value_that_stays`.
    ///
    /// `survey` has the range of offsets with records whose keys now belong to another partition. It is extended if
    /// this is such a record.
    fn classify_record(
        &mut self,
        record: RecordRef<'_>,
        is_encrypted: bool,
        survey: &mut MovedKeysSurvey,
        older: &mut ReplacedRecords,
    ) {
        let Some(key) = record.key() else { return };
        let Some(position) = self.history.position_of(key, record) else { return };
        if position.has_moved {
            survey.include(record.offset()..record.offset() + 1);
        }
        if record.partition() == self.partition {
            return;
        }
        let is_hashed = self.history.is_hashed;
        let Some(newer) = self.get(key) else { return };
        // The *rank* of a record is the latest number of partitions that the topic has certainly had and that maps the
        // key to the record's partition. A record is replaced if its rank is smaller than that of the newer record.
        // Rank 0 is excluded, because it stands for a number that the topic may never have had.
        let are_in_place = is_hashed && position.is_in_place && newer.position.is_in_place;
        let is_replaced = are_in_place && (1..newer.position.order.rank).contains(&position.order.rank);
        if !is_replaced {
            let is_value = is_encrypted || record.value().is_some();
            newer.has_value_that_stays |= is_value && position.order < newer.position.order;
        } else if self.offset_budget == 0 {
            older.has_more = true;
        } else {
            self.offset_budget -= 1;
            older.offsets.push(record.offset());
        }
    }

    /// Returns the tombstones that still hide a value when the replaced records are removed.
    pub(super) fn needed_tombstones(&self) -> impl Iterator<Item = Offset> {
        let hides_value = |newer: &&NewerRecord| newer.is_tombstone && newer.has_value_that_stays;
        self.records.iter().filter(hides_value).map(|newer| newer.offset)
    }
}

enum WalkStep<'r> {
    Record(RecordRef<'r>),
    Damage(Range<Offset>),
}

/// Passes each record and each damaged range at `offsets` to `visit`, until that returns `false` for a record. It needs
/// no encryption keys.
fn walk(
    log: &Log,
    offsets: Range<Offset>,
    isolation_level: IsolationLevel,
    options: &CompactOptions<'_>,
    visit: &mut dyn FnMut(WalkStep<'_>) -> bool,
) -> Result<(), Interrupted> {
    let read_options =
        ReadOptions { isolation_level, up_to: offsets.end, ..ReadOptions::for_replay().without_values() };
    let mut cursor = Cursor::at(offsets.start);
    while let Some(item) = cursor.advance(log, read_options)? {
        if (options.stop)() {
            return Err(Interrupted::Stopped);
        }
        match item {
            CursorItem::Records(records) => {
                for record in &records {
                    if record.offset() >= offsets.end || !visit(WalkStep::Record(record)) {
                        return Ok(());
                    }
                }
            }
            CursorItem::Damage(offsets, _) => {
                visit(WalkStep::Damage(offsets));
            }
            CursorItem::Gap(_) => {}
        }
    }
    Ok(())
}
