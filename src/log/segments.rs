//! The segments of a log, oldest first.
//!
//! Invariants:
//! - Their base offsets increase. The last segment is the active one, and all others are sealed.
//! - The list changes in only four ways: a new active segment is added, retention removes the first segments,
//!   compaction replaces neighbours by one segment, and a read-only log takes over the list that it found on
//!   disk.
//! - The timestamps that are cached for searches by time ([`Maxima`]) always describe the current list.

use std::ops::Range;

use super::read::maxima::Maxima;
use crate::base::sync::{Arc, AtomicU64, Ordering, Rank, RwLock};
use crate::base::types::Offset;
use crate::format::segment::Segment;

#[derive(Debug)]
pub(super) struct Segments {
    list: RwLock<Vec<Arc<Segment>>>,
    /// The size of the closed segments. Each append to a queue or a compacted log needs it. It changes only while
    /// `list` is locked for writing.
    closed_bytes: AtomicU64,
    pub(super) maxima: Maxima,
}

/// A segment, and the base offset of the next one.
#[derive(Debug)]
pub(super) struct LocatedSegment {
    pub(super) segment: Arc<Segment>,
    pub(super) next_base: Offset,
}

impl Segments {
    pub(super) fn new(list: Vec<Arc<Segment>>) -> Self {
        let closed_bytes = AtomicU64::new(closed_bytes(&list));
        Segments { list: RwLock::ranked(Rank::Segments, list), closed_bytes, maxima: Maxima::default() }
    }

    pub(super) fn all(&self) -> Vec<Arc<Segment>> {
        self.list.read().clone()
    }

    pub(super) fn last(&self) -> Option<Arc<Segment>> {
        self.list.read().last().map(Arc::clone)
    }

    pub(super) fn first_base(&self) -> Option<Offset> {
        self.list.read().first().map(|first| first.base())
    }

    /// Returns the base of the first segment that begins after `offset`.
    pub(super) fn next_base(&self, offset: Offset) -> Option<Offset> {
        let list = self.list.read();
        list.get(list.partition_point(|segment| segment.base() <= offset)).map(|next| next.base())
    }

    /// Returns the number of segments and the total size of their `.log` files.
    pub(super) fn size(&self) -> (u64, u64) {
        let list = self.list.read();
        let active_bytes = list.last().map_or(0, |active| active.written());
        (list.len() as u64, self.closed_bytes() + active_bytes)
    }

    /// Returns the total size of the `.log` files without the active one.
    pub(super) fn closed_bytes(&self) -> u64 {
        self.closed_bytes.load(Ordering::Relaxed)
    }

    /// Returns the last segment that begins at or before `offset`, or the first segment if none does.
    pub(super) fn of(&self, offset: Offset) -> Option<LocatedSegment> {
        let list = self.list.read();
        let after = list.partition_point(|segment| segment.base() <= offset).max(1);
        let segment = Arc::clone(list.get(after - 1)?);
        let next_base = list.get(after).map_or(Offset::MAX, |next| next.base());
        Some(LocatedSegment { segment, next_base })
    }

    /// Returns the segments that may hold a part of `offsets`.
    pub(super) fn overlapping(&self, offsets: Range<Offset>) -> Vec<LocatedSegment> {
        self.overlapping_where(offsets, |_| true)
    }

    /// Returns the segments that may hold a part of `offsets` and for which `keep` returns true.
    pub(super) fn overlapping_where(
        &self,
        offsets: Range<Offset>,
        keep: impl Fn(&Segment) -> bool,
    ) -> Vec<LocatedSegment> {
        let list = self.list.read();
        let first = list.partition_point(|segment| segment.base() <= offsets.start).saturating_sub(1);
        let overlapping =
            list.iter().enumerate().skip(first).take_while(|(_, segment)| segment.base() < offsets.end);
        let locate = |(i, segment): (usize, &Arc<Segment>)| LocatedSegment {
            segment: Arc::clone(segment),
            next_base: list.get(i + 1).map_or(Offset::MAX, |next| next.base()),
        };
        overlapping.filter(|(_, segment)| keep(segment)).map(locate).collect()
    }

    /// Returns `at`, or the base of the first later segment that may have a record with at least this timestamp. Uses
    /// only the cached timestamps of sealed segments, so that a search over thousands of them opens one or two.
    pub(super) fn skip_older(&self, at: Offset, timestamp: i64) -> Offset {
        let list = self.list.read();
        let first = list.partition_point(|segment| segment.base() <= at).saturating_sub(1);
        let found = self.maxima.first_as_young(&list, first, timestamp);
        match list.get(found) {
            Some(segment) if found > first => segment.base(),
            _ => at,
        }
    }

    /// Adds the new active segment. It replaces an empty active segment of the same base, whose indexes were full.
    pub(super) fn roll(&self, new: &Arc<Segment>) {
        let mut list = self.list.write();
        match list.last() {
            Some(last) if last.base() == new.base() => drop(list.pop()),
            Some(last) => _ = self.closed_bytes.fetch_add(last.written(), Ordering::Relaxed),
            None => {}
        }
        list.push(Arc::clone(new));
    }

    /// Removes the first segments.
    pub(super) fn remove(&self, gone: &[Arc<Segment>]) {
        let mut list = self.list.write();
        let count = list.iter().zip(gone).take_while(|(first, gone)| Arc::ptr_eq(first, gone)).count();
        list.drain(..count);
        self.changed(&list);
    }

    /// Returns true if the list still contains exactly these segments, consecutively.
    pub(super) fn contains_run(&self, run: &[Arc<Segment>]) -> bool {
        let list = self.list.read();
        let Some(base) = run.first().map(|first| first.base()) else { return false };
        let at = list.partition_point(|segment| segment.base() < base);
        let there = list.get(at..at + run.len()).unwrap_or_default();
        there.len() == run.len() && there.iter().zip(run).all(|(a, b)| Arc::ptr_eq(a, b))
    }

    /// Replaces the consecutive segments `old` by the segment that a compaction made of them. No reader gets a segment
    /// between the call of `announce` and the replacement.
    pub(super) fn replace(&self, old: &[Arc<Segment>], new: &Arc<Segment>, announce: impl FnOnce()) {
        let mut list = self.list.write();
        announce();
        let at = list.partition_point(|segment| segment.base() < new.base());
        let end = (at + old.len()).min(list.len());
        list.splice(at..end, [Arc::clone(new)]);
        self.changed(&list);
    }

    /// Replaces the whole list with the segments that a read-only store has found on disk. With `reuses_unchanged`,
    /// unchanged sealed segments are reused, with their maps and indexes. `announce` is as in [`Segments::replace`].
    pub(super) fn take_over(
        &self,
        mut on_disk: Vec<Arc<Segment>>,
        reuses_unchanged: bool,
        announce: impl FnOnce(),
    ) {
        let mut list = self.list.write();
        announce();
        if reuses_unchanged {
            for segment in on_disk.iter_mut().filter(|segment| segment.is_sealed()) {
                if let Ok(index) = list.binary_search_by_key(&segment.base(), |current| current.base())
                    && let Some(current) = list.get(index)
                    && current.is_sealed()
                    && current.written() == segment.written()
                {
                    *segment = Arc::clone(current);
                }
            }
        }
        *list = on_disk;
        self.changed(&list);
    }

    /// Updates what is derived from the list, after segments were removed or replaced.
    fn changed(&self, list: &[Arc<Segment>]) {
        debug_assert!(list.is_sorted_by(|a, b| a.base() < b.base()));
        self.closed_bytes.store(closed_bytes(list), Ordering::Relaxed);
        self.maxima.forget();
    }
}

fn closed_bytes(list: &[Arc<Segment>]) -> u64 {
    list.iter().rev().skip(1).map(|segment| segment.written()).sum()
}
