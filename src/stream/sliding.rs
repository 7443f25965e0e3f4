//! Aggregations in sliding windows.
//!
//! For each record there is a window that ends with it, and one that begins right after it if later records
//! belong to that one. Only these windows have a row, since all others contain the same records as one of
//! them. The order of the results is that of Kafka Streams.

use std::sync::Arc;

use super::clock::UNKNOWN;
use super::fault::StepResult;
use super::ids::StateId;
use super::serde::{Data, Serde, Stored, copied};
use super::state::{Span, Spans};
use super::task::Task;
use super::window_results::{ByStart, Closed, Results, add_and_close};

pub(super) struct SlidingAggregator<K: Data, V, R>
where
    K::Inner: Serde,
{
    pub(super) rows: Arc<Spans<K::Inner, R>>,
    pub(super) state: StateId,
    pub(super) results: Results<K, V, R>,
    /// The greatest difference between the times of two records in one window.
    pub(super) size: i64,
    pub(super) grace: i64,
}

pub(super) struct AddedRecord<'a, K, V> {
    pub(super) key: &'a K,
    pub(super) value: &'a V,
    pub(super) time: i64,
}

/// A window that exists: its result, and the greatest timestamp in it.
type Row<R> = (R, i64);

impl<K: Data, V: Data, R: Stored> SlidingAggregator<K, V, R>
where
    K::Inner: Serde,
{
    /// Adds a record to all open windows that contain it, and creates the windows that it defines. Drops it if it is
    /// late.
    pub(super) fn add(&self, task: &mut Task, added: &AddedRecord<'_, K::Inner, V>) -> StepResult {
        let closed = task.advance(self.state, added.time, self.grace)?;
        if added.time + self.size < closed {
            task.count_late();
            return Ok(());
        }
        // A record with a timestamp below the window size closes no window.
        if added.time < self.size {
            return self.add_early(task, added);
        }
        let add = |task: &mut Task| self.add_regular(task, added);
        let rows = add_and_close(task, self.results.semantics, add, |task| self.take_closed(task))?;
        self.results.emit_closed(task, rows)
    }

    /// Advances the stream time to `now` and emits the windows that close. Returns the stream time at which the next
    /// one closes. See [`Close`](super::graph::Close).
    pub(super) fn close(&self, task: &mut Task, now: i64) -> StepResult<i64> {
        let closed = task.clock(self.state).advance(now, self.grace)?;
        let rows = self.take_closed(task)?;
        self.results.emit_closed(task, rows)?;
        // The earliest start of a window that is still open.
        let next = self.rows.first_from(task, closed - self.size)?;
        Ok(next.map_or(i64::MAX, |start| start + self.size + self.grace + 1))
    }

    /// Adds the record to the window that begins at `start`, unless that is closed. `before` is its row, if it exists.
    fn update(
        &self,
        task: &mut Task,
        added: &AddedRecord<'_, K::Inner, V>,
        start: i64,
        before: Option<Row<R>>,
    ) -> StepResult {
        let is_new = before.is_none();
        self.update_from(task, added, start, (before, is_new))
    }

    /// Like `update`, but a new window can inherit the result of another one. `before` is the result to add to, and
    /// whether the window is new.
    fn update_from(
        &self,
        task: &mut Task,
        added: &AddedRecord<'_, K::Inner, V>,
        start: i64,
        before: (Option<Row<R>>, bool),
    ) -> StepResult {
        if start + self.size < task.closes(self.state, self.grace) {
            return Ok(());
        }
        let AddedRecord { key, value, time } = added;
        self.results.update(task, &*self.rows, key, start, value, before, *time)
    }

    /// Creates the window that begins right after the record. `later` is the row that has the records after it. Does
    /// nothing if there are none.
    fn begin_after(
        &self,
        task: &mut Task,
        added: &AddedRecord<'_, K::Inner, V>,
        later: Option<Row<R>>,
    ) -> StepResult {
        let Some((result, time)) = later.filter(|(_, time)| *time > added.time) else { return Ok(()) };
        let start = added.time + 1;
        let result = Some(result);
        self.rows.put_window(task, added.key, start, &result, time)?;
        if self.results.on_close {
            Ok(())
        } else {
            self.results.emit(task, added.key, start, &result, &None, time)
        }
    }

    /// Adds a record whose timestamp is below the window size. No window begins before 0, so all such records share the
    /// window that begins at 0.
    fn add_early(&self, task: &mut Task, added: &AddedRecord<'_, K::Inner, V>) -> StepResult {
        let time = added.time;
        let windows = self.rows.of_key(task, added.key, 0, time + 1)?;
        let existing_starts: Vec<i64> = windows.iter().map(|(span, ..)| span.0).collect();
        // `first` is the row of the window at 0, `later` a row with the records after this one, and `previous` the
        // timestamp of the record before this one.
        let mut first = None;
        let mut later = None;
        let mut previous = None;
        for (Span(start, _), result, latest) in windows {
            if start == 0 {
                previous = (latest < time).then_some(latest);
                first = Some((result, latest));
            } else if start <= time {
                later = Some((copied(&result)?, latest));
                self.update(task, added, start, Some((result, latest)))?;
            }
        }
        // If no other window has the later records, the window at 0 can have them.
        if later.is_none()
            && let Some((result, latest)) = &first
            && *latest > time
        {
            later = Some((copied(result)?, *latest));
        }
        // Create the missing windows that begin right after this record and right after the previous one.
        if !existing_starts.contains(&(time + 1)) {
            self.begin_after(task, added, later)?;
        }
        if let Some(previous) = previous
            && !existing_starts.contains(&(previous + 1))
        {
            self.update(task, added, previous + 1, None)?;
        }
        self.update(task, added, 0, first)
    }

    /// Adds a record whose timestamp is at least the window size. Updates the windows that contain it, and creates
    /// those that are missing of these three: the one that begins after the previous record, the one that ends with
    /// this record, and the one that begins after it.
    fn add_regular(&self, task: &mut Task, added: &AddedRecord<'_, K::Inner, V>) -> StepResult {
        let time = added.time;
        let size = self.size;
        // The window that holds the previous record can begin up to two sizes earlier.
        let windows = self.rows.of_key(task, added.key, (time - 2 * size).max(0), time + 1)?;
        let existing_starts: Vec<i64> = windows.iter().map(|(span, ..)| span.0).collect();
        // `before` is the result of the last window that ends before the record, `later` the row of the last window
        // that contains it and ends after it, and `previous` the timestamp of the record before this one.
        let mut before = None;
        let mut later = None;
        let mut previous = None;
        for (Span(start, _), result, latest) in windows.into_iter().rev() {
            let end = start + size;
            // The window that begins right after the record does not contain it.
            if start == time + 1 {
                continue;
            }
            if end < time {
                previous = Some(latest);
                before = Some(result);
                break;
            }
            if end > time && later.is_none() {
                later = Some((copied(&result)?, latest));
            }
            self.update(task, added, start, Some((result, latest)))?;
            if end == time {
                if latest == time {
                    // Another record with this timestamp has created the windows around it.
                    return Ok(());
                }
                previous = Some(latest);
            }
        }
        // If the window after the previous record ends with this one, Kafka Streams creates it here and again below.
        if let Some(previous) = previous
            && !existing_starts.contains(&(previous + 1))
            && previous + size + 1 >= time + self.results.semantics.last_ms()
        {
            self.update(task, added, previous + 1, None)?;
        }
        // Create the window that ends with this record. If the previous record is in it, it inherits the result
        // `before`.
        if !existing_starts.contains(&(time - size)) {
            let has_previous = previous.is_some_and(|previous| time - size <= previous);
            let shared = if has_previous { before } else { None };
            self.update_from(task, added, time - size, (shared.map(|result| (result, time)), true))?;
        }
        if existing_starts.contains(&(time + 1)) { Ok(()) } else { self.begin_after(task, added, later) }
    }

    /// Returns the windows that have closed since the last call, and notes them as emitted. Returns none unless results
    /// are emitted on close.
    fn take_closed(&self, task: &mut Task) -> StepResult<Closed<K::Inner, R>> {
        let clock = task.clock(self.state);
        let closed = clock.closed_to;
        if !self.results.on_close || closed <= clock.emitted_to {
            return Ok(Vec::new());
        }
        // `first` and the other bound are starts of windows. A window is closed when its inclusive end is before
        // `closed`.
        let first = if clock.emitted_to == UNKNOWN { 0 } else { clock.emitted_to - self.size };
        clock.emitted_to = closed;
        let rows = self.rows.between(task, first, closed - self.size - 1)?;
        let rows = rows.into_iter().map(|(Span(start, _), key, result, time)| (start, key, result, time));
        Ok(rows.collect())
    }
}
