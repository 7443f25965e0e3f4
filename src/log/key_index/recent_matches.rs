//! The entries of one hash that are not in a file yet. They are listed a part at a time, so that the cost of a search
//! is proportional to the records that it returns.

use std::collections::VecDeque;
use std::ops::Range;

use crate::base::types::Offset;
use crate::format::key_runs::Recent;

/// How many entries are listed first. Most values have fewer.
const FIRST_PART: usize = 8;
/// Each part has twice the size of the one before, up to this.
const PART_MAX: usize = 4_096;

/// Where a record may be: its offset, and the position of its batch.
pub(super) type RecordLocation = (Offset, u32);

/// The next location is not listed yet: call [`RecentMatches::list_more`].
pub(super) struct Unlisted;

#[derive(Debug)]
pub(super) struct RecentMatches {
    front: VecDeque<RecordLocation>,
    /// The offsets between `front` and `back`.
    unlisted: Range<Offset>,
    back: VecDeque<RecordLocation>,
    part_len: usize,
}

impl RecentMatches {
    /// Begins a search for the entries with `hash` within `offsets`, among the index entries that are still in memory
    /// (`recent`). Matches are collected a few at a time, from either end, into `front` and `back`. `unlisted` is the
    /// range of offsets between the two that is not searched yet. The last few matches are collected at once.
    pub(super) fn new(recent: &Recent, hash: u64, offsets: &Range<Offset>) -> RecentMatches {
        let front = VecDeque::new();
        let back = VecDeque::new();
        let unlisted = offsets.start.max(recent.from())..offsets.end;
        let mut matches = RecentMatches { front, unlisted, back, part_len: FIRST_PART };
        if !matches.unlisted.is_empty() {
            matches.list_back(recent, hash);
        }
        matches
    }

    pub(super) fn pop_front(&mut self) -> Result<Option<RecordLocation>, Unlisted> {
        match self.front.pop_front() {
            None if self.unlisted.is_empty() => Ok(self.back.pop_front()),
            location => location.map(Some).ok_or(Unlisted),
        }
    }

    pub(super) fn pop_back(&mut self) -> Result<Option<RecordLocation>, Unlisted> {
        match self.back.pop_back() {
            None if self.unlisted.is_empty() => Ok(self.front.pop_back()),
            location => location.map(Some).ok_or(Unlisted),
        }
    }

    /// Collects more matches of `hash` from `unlisted`, the range of offsets that is not searched yet: from its end if
    /// `from_back`, and else from its start. Each call takes twice as large a step as the last, up to `PART_MAX`.
    /// Returns `false` if the in-memory index `recent` cannot answer for that range any more.
    pub(super) fn list_more(&mut self, recent: &Recent, hash: u64, from_back: bool) -> bool {
        if self.unlisted.start < recent.from() || recent.linked_to() < self.unlisted.end {
            return false;
        }
        self.part_len = (self.part_len * 2).min(PART_MAX);
        if from_back {
            self.list_back(recent, hash);
        } else {
            self.list_front(recent, hash);
        }
        true
    }

    /// Moves the last `part_len` matches of `hash` from `unlisted`, the range of offsets that is not searched yet, to
    /// the front of `back`, and shrinks the range accordingly.
    fn list_back(&mut self, recent: &Recent, hash: u64) {
        let mut entries = recent.back_within(hash, self.unlisted.clone());
        for entry in entries.by_ref().take(self.part_len) {
            self.back.push_front((entry.offset, entry.position));
            self.unlisted.end = entry.offset;
        }
        // If no match is left, the whole range is searched.
        if entries.next().is_none() {
            self.unlisted.end = self.unlisted.start;
        }
    }

    /// Lists the next part at the front, which is empty. The hash chains lead backwards, so a part is a range of
    /// offsets here, and not a number of entries.
    fn list_front(&mut self, recent: &Recent, hash: u64) {
        let first = recent.first_offset(hash, self.unlisted.start).unwrap_or(self.unlisted.end);
        let end = first.saturating_add(self.part_len as Offset).min(self.unlisted.end);
        for entry in recent.back_within(hash, first..end) {
            self.front.push_front((entry.offset, entry.position));
        }
        self.unlisted.start = end;
    }
}
