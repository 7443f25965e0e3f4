//! The index of the waiting timers, which decides which of them may fire. It uses no threads, no clock and no log.
//!
//! Invariants:
//! - The queues reflect the committed records below `position`, without the timers that have fired since.
//! - An id is *held* from before a record with it is written until the index has read past that record. A held timer
//!   does not fire, because it may be cancelled or replaced. Later timers wait for it.
//! - A timer fires only when all records have been read that were written before its time, because they may set an
//!   earlier timer.
//! - Nothing is written with the id of a timer while it fires, because its tombstone could delete the newer timer.

use std::collections::{HashMap, HashSet, VecDeque};

use super::queue::{Entry, IdHash, TimerQueue};
use crate::{Error, Offset};

#[derive(Default)]
pub(super) struct Index {
    waiting: TimerQueue,
    /// Timers whose record could not be sent. They are tried again later, apart from the others.
    failed: TimerQueue,
    /// Failed timers that are being tried again.
    retrying: TimerQueue,
    /// The offset of the next record to read.
    pub(super) position: Offset,
    /// The end of the log when reading began. No timer fires before it is reached.
    loads_to: Offset,
    /// The last records that could not be read, and the offset after them.
    pub(super) damage: Option<(Offset, Error)>,
    /// The number of holds on each id.
    held: HashMap<IdHash, u32>,
    /// Held ids whose records are written, up to an end offset that is not known yet.
    written: Vec<IdHash>,
    /// Held ids whose records are written, grouped by the end offset that the index must reach to release them.
    unread: VecDeque<(Offset, Vec<IdHash>)>,
    /// The barrier that firing waits for: a time, and the end offset of the records that were written before it. Later
    /// records do not move it, so timers fire even if there is always an open transaction.
    barrier: Option<(i64, Offset)>,
    firing: HashSet<IdHash>,
    has_restarted_while_firing: bool,
}

/// The timers that fire next.
#[derive(Default)]
pub(super) struct DueTimers {
    pub(super) entries: Vec<Entry>,
    /// Whether more timers may be due.
    pub(super) has_more: bool,
    /// Whether `entries` may lack a due timer, because a record that can cancel or replace it is written, but the index
    /// has not read that record yet. The caller must commit the written records, and ask again.
    pub(super) has_held: bool,
}

impl Index {
    // ───────── reading the log

    /// Clears all timers, to read the log again from its start to `end`.
    pub(super) fn restart(&mut self, end: Offset) {
        self.waiting = Default::default();
        self.failed = Default::default();
        self.retrying = Default::default();
        self.position = 0;
        self.loads_to = end;
        self.damage = None;
        self.barrier = None;
        // The ids in `unread` must not fire until the index has read up to an end offset, but those offsets can belong
        // to an earlier log. Move the ids back to `written`, so that `note_end` gives them an end in this one.
        self.written.extend(self.unread.drain(..).flat_map(|(_, ids)| ids));
        self.has_restarted_while_firing = !self.firing.is_empty();
    }

    /// Notes the current end of the log. The ids whose records are written are released once the index has read up to
    /// it.
    pub(super) fn note_end(&mut self, end: Offset) {
        if !self.written.is_empty() {
            self.unread.push_back((end, std::mem::take(&mut self.written)));
        }
        self.advance(self.position);
    }

    /// Notes that all records below `position` were applied to the index, and releases the holds that have waited for
    /// that. A *hold* keeps a timer from firing while a record with its id is written but not read back, because that
    /// record may cancel or replace it.
    pub(super) fn advance(&mut self, position: Offset) {
        debug_assert!(position >= self.position);
        self.position = position;
        // Each occurrence of an id in `unread` is one hold.
        while self.unread.front().is_some_and(|(end, _)| *end <= position) {
            for id in self.unread.pop_front().into_iter().flat_map(|(_, ids)| ids) {
                match self.held.get_mut(&id) {
                    Some(count) if *count > 1 => *count -= 1,
                    _ => {
                        self.held.remove(&id);
                    }
                }
            }
            // Free the memory that a large transaction has needed.
            if self.held.capacity() > 1_024 + 4 * self.held.len() {
                self.held.shrink_to_fit();
            }
        }
    }

    pub(super) fn set(&mut self, entry: Entry) {
        self.failed.remove(entry.id);
        self.retrying.remove(entry.id);
        self.waiting.insert(entry);
    }

    pub(super) fn delete(&mut self, id: IdHash) {
        self.waiting.remove(id).or_else(|| self.failed.remove(id)).or_else(|| self.retrying.remove(id));
    }

    // ───────── questions

    fn queues(&self) -> [&TimerQueue; 3] {
        [&self.waiting, &self.failed, &self.retrying]
    }

    pub(super) fn get(&self, id: IdHash) -> Option<Entry> {
        self.queues().into_iter().find_map(|queue| queue.get(id))
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.queues().into_iter().flat_map(TimerQueue::entries)
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.failing()
    }

    pub(super) fn failing(&self) -> usize {
        self.failed.len() + self.retrying.len()
    }

    pub(super) fn is_failing(&self, id: IdHash) -> bool {
        self.failed.get(id).or_else(|| self.retrying.get(id)).is_some()
    }

    /// Returns when the earliest timer is due that has not failed.
    pub(super) fn next_due_ms(&self) -> Option<i64> {
        self.waiting.entries().first().map(|entry| entry.due_ms)
    }

    /// Returns true if each timer that was set below `end` and is due at `now_ms` has fired, failed or was cancelled.
    pub(super) fn has_fired(&self, now_ms: i64, end: Offset) -> bool {
        let has_due = |queue: &TimerQueue| {
            queue.in_order().take_while(|entry| entry.due_ms <= now_ms).any(|entry| entry.offset < end)
        };
        self.position >= end && !has_due(&self.waiting) && !has_due(&self.retrying)
    }

    /// Returns the error of damaged records after `offset`. They could hide the cancellation of the timer at that
    /// offset.
    pub(super) fn damage_after(&self, offset: Offset) -> Option<Error> {
        self.damage.as_ref().filter(|(end, _)| offset < *end).map(|(_, error)| error.clone())
    }

    // ───────── writing

    pub(super) fn hold(&mut self, ids: &[IdHash]) {
        for id in ids {
            *self.held.entry(*id).or_default() += 1;
        }
    }

    /// Notes that the records for a call of [`Index::hold`] are written. The hold ends once the index has read them.
    pub(super) fn release(&mut self, ids: &[IdHash]) {
        self.written.extend(ids);
    }

    // ───────── firing

    pub(super) fn is_firing(&self, ids: &[IdHash]) -> bool {
        !self.firing.is_empty() && ids.iter().any(|id| self.firing.contains(id))
    }

    /// Makes the failed timers eligible for one more attempt, unless an earlier retry is still under way.
    pub(super) fn retry_failed(&mut self) {
        if self.retrying.is_empty() {
            std::mem::swap(&mut self.failed, &mut self.retrying);
        }
    }

    /// Chooses up to `count` due timers and up to `count` that are retried, in the order in which they fire, and marks
    /// them as firing. In each of the two queues it stops at a *held* timer: one for whose id a record is being
    /// written, or is not read yet. `now_ms` must have been read before the index was last told the end of the log
    /// (`note_end`).
    pub(super) fn begin_firing(&mut self, now_ms: i64, count: usize) -> DueTimers {
        // Timers may fire up to `until_ms`, because all records written before that time have been read. Without such a
        // time none fires.
        let Some(until_ms) = self.known_until(now_ms) else {
            return DueTimers { has_held: true, ..DueTimers::default() };
        };
        // Timers between `until_ms` and now may be due too, and are left for the next pass.
        let mut due = DueTimers { has_more: until_ms < now_ms, ..DueTimers::default() };
        for queue in [&self.waiting, &self.retrying] {
            let chosen_before = due.entries.len();
            // A held timer ends the choice from its queue, so that later timers do not overtake it.
            let is_not_held = |entry: &Entry| {
                let is_held = self.held.contains_key(&entry.id);
                due.has_held |= is_held;
                !is_held
            };
            due.entries.extend(
                queue
                    .in_order()
                    .take_while(|entry| entry.due_ms <= until_ms)
                    .take_while(is_not_held)
                    .take(count),
            );
            due.has_more |= due.entries.len() - chosen_before == count;
        }
        due.entries.sort_unstable();
        self.firing.extend(due.entries.iter().map(|entry| entry.id));
        due
    }

    /// Marks an id as firing, so that its timer can be set again. Returns `false` instead if the index may not have
    /// read all records with the id.
    pub(super) fn begin_replacing(&mut self, id: IdHash) -> bool {
        self.position >= self.loads_to && !self.held.contains_key(&id) && self.firing.insert(id)
    }

    /// Returns a time such that all records written before it have been read, so that timers up to that time may fire.
    /// Returns `None` if the index must read further before it can name such a time.
    fn known_until(&mut self, now_ms: i64) -> Option<i64> {
        if self.position < self.loads_to {
            return None;
        }
        // An index without unread writes is up to date.
        let Some((written_to, _)) = self.unread.back() else {
            self.barrier = None;
            return Some(now_ms);
        };
        // A *barrier* is a time, with the end offset of the records written until then. Once the index has read to that
        // offset, the time is the result. An existing barrier is kept, so that later writes cannot delay the timers for
        // ever.
        let (barrier_ms, barrier_end) = *self.barrier.get_or_insert((now_ms, *written_to));
        if barrier_end > self.position {
            return None;
        }
        self.barrier = None;
        Some(barrier_ms.min(now_ms))
    }

    /// Returns `true` if records were written that are not read yet. They may have a timer that is due.
    pub(super) fn has_unread(&self) -> bool {
        !self.unread.is_empty()
    }

    /// Removes a timer, unless it was replaced. Returns whether it was removed.
    pub(super) fn remove(&mut self, entry: Entry) -> bool {
        let is_current = self.get(entry.id).is_some_and(|current| current.offset == entry.offset);
        if is_current {
            self.delete(entry.id);
        }
        is_current
    }

    pub(super) fn fail(&mut self, entry: Entry) {
        if self.remove(entry) {
            self.failed.insert(entry);
        }
    }

    pub(super) fn end_firing(&mut self) {
        // The restart reads these timers again, and their tombstones can be beyond `loads_to`.
        if std::mem::take(&mut self.has_restarted_while_firing) {
            let ids = Vec::from_iter(self.firing.iter().copied());
            self.hold(&ids);
            self.release(&ids);
        }
        self.firing.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: IdHash = IdHash([1, 2, 3]);

    fn fires(index: &mut Index) -> bool {
        let due = index.begin_firing(5, 10);
        assert_eq!(index.is_firing(&[ID]), !due.entries.is_empty());
        index.end_firing();
        !due.entries.is_empty()
    }

    #[test]
    fn a_timer_does_not_fire_until_every_record_with_its_id_is_read() {
        let mut index = Index::default();
        index.restart(2);
        index.set(Entry::new(ID, 5, 0));
        index.advance(1);
        assert!(!fires(&mut index), "a record of the last run is unread");
        index.advance(2);
        assert!(fires(&mut index));
        index.hold(&[ID]);
        index.note_end(2);
        assert!(!fires(&mut index), "a record is about to be written");
        index.release(&[ID]);
        index.note_end(9);
        index.advance(8);
        assert!(!fires(&mut index), "the record is unread");
        // The partition is recovered, and has lost the record.
        index.restart(2);
        index.note_end(2);
        index.set(Entry::new(ID, 5, 0));
        index.advance(2);
        assert!(fires(&mut index));
    }

    #[test]
    fn a_timer_that_fires_during_a_restart_does_not_fire_again() {
        let mut index = Index::default();
        let entry = Entry::new(ID, 5, 0);
        index.restart(1);
        index.set(entry);
        index.advance(1);
        assert_eq!(index.begin_firing(5, 10).entries.len(), 1);
        index.restart(1);
        index.remove(entry);
        index.end_firing();
        index.note_end(3);
        index.set(entry);
        index.advance(1);
        assert!(!fires(&mut index), "its tombstone is unread");
    }

    #[test]
    fn a_timer_waits_for_records_that_were_written_before_its_time_but_not_for_later_ones() {
        let (mut index, [first, other]) = (Index::default(), [4, 5].map(|n| IdHash([n; 3])));
        let write = |index: &mut Index, id, end| {
            index.hold(&[id]);
            index.release(&[id]);
            index.note_end(end);
        };
        index.restart(0);
        index.set(Entry::new(ID, 5, 0));
        index.advance(1);
        // The earlier timer is behind an open transaction.
        write(&mut index, first, 9);
        assert!(!fires(&mut index));
        write(&mut index, other, 20);
        index.set(Entry::new(first, 4, 8));
        index.advance(9);
        let due = index.begin_firing(6, 10);
        assert_eq!(Vec::from_iter(due.entries.iter().map(|entry| entry.id)), [first, ID]);
        index.end_firing();
        index.advance(20);
        // A change of the earlier timer may still fail.
        index.hold(&[first]);
        assert!(!fires(&mut index));
    }
}
