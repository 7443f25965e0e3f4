//! The reference of one partition.
//!
//! The manual lets the store delete and compact at any time. So the reference knows which records must be there and
//! which may be, and adopts what the writer is seen to have removed: that must not come back.

use std::collections::BTreeMap;
use std::ops::Range;

use logstead::{IsolationLevel, Offset, RecordRef};

use crate::outcome::{Outcome, may_refuse, refused_if, require};

pub(crate) type TransactionNumber = u64;

/// Orders the records of all partitions by the time of their append.
pub(crate) type RowNumber = u64;

/// The fields of a record that the sender sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) key: String,
    pub(crate) value: Option<String>,
    pub(crate) tag: Option<String>,
    pub(crate) timestamp_ms: i64,
}

/// A record that a call has returned.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    pub(crate) offset: Offset,
    pub(crate) content: Content,
}

pub(crate) const TAG: &str = "tag";

impl Seen {
    pub(crate) fn of(record: RecordRef<'_>) -> Seen {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let content = Content {
            key: record.key().map(text).unwrap_or_default(),
            value: record.value().map(text),
            tag: record.headers().get(TAG).map(text),
            timestamp_ms: record.timestamp_ms(),
        };
        Seen { offset: record.offset(), content }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Committed,
    Open(TransactionNumber),
    /// An abort syncs nothing, so readers can take the transaction for open until its marker is committed.
    Aborting,
    Aborted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Stored,
    /// A compaction may have removed it, unless a power cut has taken that later record.
    ReplacedBy(RowNumber),
    Removable,
    Removed,
}

#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) number: RowNumber,
    pub(crate) content: Content,
    pub(crate) fate: Fate,
    pub(crate) presence: Presence,
    /// The time from which a tombstone may be removed. `None` while no compaction can have read it.
    pub(crate) delete_horizon_ms: Option<i64>,
}

/// Which records of transactions a call returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visible {
    All,
    NotAborted,
    Committed,
    CommittedBeforeOpen,
}

impl Visible {
    pub(crate) fn to_read(level: IsolationLevel) -> Visible {
        if level == IsolationLevel::ReadCommitted { Visible::CommittedBeforeOpen } else { Visible::All }
    }

    pub(crate) fn to_look_up(level: IsolationLevel) -> Visible {
        if level == IsolationLevel::ReadCommitted { Visible::Committed } else { Visible::All }
    }
}

/// The records that a call asks for.
pub(crate) struct Selection<'s> {
    pub(crate) offsets: Range<Offset>,
    pub(crate) visible: Visible,
    pub(crate) matches: &'s dyn Fn(&Content) -> bool,
}

impl Selection<'_> {
    pub(crate) fn of(offsets: Range<Offset>, visible: Visible) -> Selection<'static> {
        Selection { offsets, visible, matches: &|_| true }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Never,
    Maybe,
    /// It may lie before the start or behind the end of the answer, but not between two of its records.
    UnlessAtEdge,
    Always,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    pub(crate) rows: BTreeMap<Offset, Row>,
    /// The log start is in `start..=latest_start`.
    pub(crate) start: Offset,
    pub(crate) latest_start: Offset,
    /// The high watermark is in `committed_end..=end`. Only markers of transactions lie between the two.
    pub(crate) committed_end: Offset,
    pub(crate) end: Offset,
    /// A power cut takes no record below this offset.
    pub(crate) durable_end: Offset,
    /// The last record of the named producer, unless a power cut may have taken it.
    pub(crate) last_of_named: Option<Offset>,
    pub(crate) has_markers: bool,
}

impl Log {
    /// Adds a record whose append is committed.
    pub(crate) fn add(&mut self, offset: Offset, row: Row) -> Outcome {
        require(offset == self.end, "an append gets the next offset", (offset, self.end))?;
        self.rows.insert(offset, row);
        self.end += 1;
        self.note_committed();
        Ok(())
    }

    pub(crate) fn note_committed(&mut self) {
        self.committed_end = self.end;
        for row in self.rows.values_mut().filter(|row| row.fate == Fate::Aborting) {
            row.fate = Fate::Aborted;
        }
    }

    pub(crate) fn note_synced(&mut self) {
        self.note_committed();
        self.durable_end = self.end;
    }

    /// Gives the records of a transaction their fate. Returns true if it has any here, and so has got a marker.
    pub(crate) fn end_transaction(&mut self, number: TransactionNumber, fate: Fate) -> bool {
        let mut has_records = false;
        for row in self.rows.values_mut().filter(|row| row.fate == Fate::Open(number)) {
            row.fate = fate;
            has_records = true;
        }
        self.end += Offset::from(has_records);
        self.has_markers |= has_records;
        has_records
    }

    /// Returns true if a transaction was open. The caller adopts the end, which the markers have moved.
    pub(crate) fn abort_open_transactions(&mut self) -> bool {
        let mut has_any = false;
        for row in self.rows.values_mut().filter(|row| matches!(row.fate, Fate::Open(_))) {
            row.fate = Fate::Aborting;
            has_any = true;
        }
        self.has_markers |= has_any;
        has_any
    }

    pub(crate) fn adopt_start(&mut self, start: Offset) -> Outcome {
        self.check_start(start)?;
        self.start = start;
        Ok(())
    }

    pub(crate) fn check_start(&self, start: Offset) -> Outcome {
        require(start >= self.start, "the log start does not move back", (start, self.start))?;
        require(start <= self.latest_start, "only what may be deleted is deleted", (start, self.latest_start))
    }

    pub(crate) fn check_high_watermark(&self, end: Offset) -> Outcome {
        let allowed = self.committed_end..=self.end;
        require(allowed.contains(&end), "the high watermark is the committed end", (end, allowed))
    }

    /// Returns the lowest and the highest offset at which readers of committed records may stop.
    pub(crate) fn stable_ends(&self) -> (Offset, Offset) {
        let mut undecided =
            self.rows.iter().filter(|(_, row)| matches!(row.fate, Fate::Open(_) | Fate::Aborting));
        let lowest = undecided.next().map_or(self.committed_end, |(offset, _)| *offset);
        let is_open = |row: &Row| matches!(row.fate, Fate::Open(_)) && row.presence == Presence::Stored;
        let mut open = self.rows.range(self.latest_start..).filter(|(_, row)| is_open(row));
        let highest = open.next().map_or(self.end, |(offset, _)| *offset);
        (lowest, highest)
    }

    /// Requires `OffsetOutOfRange` from a call that begins below the log start.
    pub(crate) fn beginning_at<T>(&self, offset: Offset, result: logstead::Result<T>) -> Outcome<T> {
        if (self.start..self.latest_start).contains(&offset) {
            return may_refuse(result, &["OffsetOutOfRange"]);
        }
        refused_if(offset < self.start, result, &["OffsetOutOfRange"])
    }

    fn due(&self, offset: Offset, row: &Row, selection: &Selection<'_>) -> Due {
        if offset < self.start || !selection.offsets.contains(&offset) || !(selection.matches)(&row.content) {
            return Due::Never;
        }
        let (lowest_stable_end, highest_stable_end) = self.stable_ends();
        let by_fate = match (selection.visible, row.fate) {
            (Visible::CommittedBeforeOpen, _) if offset >= highest_stable_end => Due::Never,
            (Visible::CommittedBeforeOpen, Fate::Committed) if offset >= lowest_stable_end => {
                Due::UnlessAtEdge
            }
            (Visible::All, _) | (_, Fate::Committed) | (Visible::NotAborted, Fate::Open(_)) => Due::Always,
            (Visible::NotAborted, Fate::Aborting) => Due::Maybe,
            _ => Due::Never,
        };
        let by_presence = match row.presence {
            Presence::Removed => Due::Never,
            Presence::Removable | Presence::ReplacedBy(_) => Due::Maybe,
            Presence::Stored if offset < self.latest_start => Due::UnlessAtEdge,
            Presence::Stored => Due::Always,
        };
        by_fate.min(by_presence)
    }

    /// Returns the selected records that no answer may lack.
    pub(crate) fn certain<'l>(
        &'l self,
        selection: &'l Selection<'_>,
    ) -> impl Iterator<Item = (Offset, &'l Row)> {
        let rows = self.rows.iter().map(|(offset, row)| (*offset, row));
        rows.filter(|(offset, row)| self.due(*offset, row, selection) == Due::Always)
    }

    /// Checks that `found` is an allowed answer for the whole selection.
    pub(crate) fn check(&self, selection: &Selection<'_>, found: &[Seen]) -> Outcome {
        let offsets = Vec::from_iter(found.iter().map(|seen| seen.offset));
        require(offsets.is_sorted_by(|one, next| one < next), "records come in order, and once", &offsets)?;
        for seen in found {
            let row = self.rows.get(&seen.offset).filter(|row| row.content == seen.content);
            require(
                row.is_some(),
                "a record is read as it was written",
                (seen, self.rows.get(&seen.offset)),
            )?;
            let Some(row) = row else { continue };
            let is_deleted = seen.offset < self.start || row.presence == Presence::Removed;
            require(!is_deleted, "what is deleted stays deleted", (seen.offset, row))?;
            let is_selected = self.due(seen.offset, row, selection) != Due::Never;
            require(is_selected, "only the selected records are returned", (seen.offset, row))?;
        }
        for (offset, row) in self.rows.iter().filter(|(offset, _)| !offsets.contains(offset)) {
            let is_inside =
                offsets.first().is_some_and(|first| first < offset) && Some(offset) < offsets.last();
            let least_missed = if is_inside { Due::UnlessAtEdge } else { Due::Always };
            let is_missed = self.due(*offset, row, selection) >= least_missed;
            require(!is_missed, "no record is lost", (offset, row, &offsets))?;
        }
        Ok(())
    }

    /// Like [`Log::check`], for a call that may return only the first records, but at least one if there is one.
    pub(crate) fn check_first(&self, from: Offset, visible: Visible, found: &[Seen]) -> Outcome {
        let end = found.last().map_or(Offset::MAX, |last| last.offset + 1);
        self.check(&Selection::of(from..end, visible), found)
    }

    /// Checks all records that the writer has, and adopts the removal of the others.
    pub(crate) fn adopt_all(&mut self, found: &[Seen]) -> Outcome {
        self.check(&Selection::of(0..Offset::MAX, Visible::All), found)?;
        let mut keys_with_value = Vec::new();
        for (offset, row) in self.rows.range_mut(self.start..) {
            let is_found = found.iter().any(|seen| seen.offset == *offset);
            let is_committed = row.fate == Fate::Committed;
            if is_found && is_committed && row.content.value.is_some() {
                keys_with_value.push(row.content.key.clone());
            }
            if !is_found && row.presence != Presence::Removed {
                let was_tombstone = is_committed && row.content.value.is_none();
                let is_last = matches!(row.presence, Presence::Removable);
                let revives_value = was_tombstone && is_last && keys_with_value.contains(&row.content.key);
                require(!revives_value, "a tombstone goes after the values that it hides", (offset, &row))?;
                require(row.presence != Presence::Stored, "no record is lost", (offset, &row))?;
                row.presence = Presence::Removed;
            }
        }
        Ok(())
    }
}
