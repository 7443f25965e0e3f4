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
        let closed_to = task.advance(self.state, added.time, self.grace)?;
        if added.time + self.size < closed_to {
            task.count_late();
            return Ok(());
        }
        // Windows begin at 0 or later, so none ends before the window size. A record with a smaller timestamp therefore
        // closes no window, and only needs to be added.
        if added.time < self.size {
            return self.add_early(task, added);
        }
        // Add the record, and collect the windows that its timestamp has closed. `add_and_close` chooses the order of
        // these two steps, which differs if the application imitates Kafka Streams.
        let add = |task: &mut Task| self.add_regular(task, added);
        let rows = add_and_close(task, self.results.semantics, add, |task| self.take_closed(task))?;
        self.results.emit_closed(task, rows)
    }

    /// Advances the stream time to `now` and emits the windows that close. Returns the stream time at which the next
    /// one closes. See [`Close`](super::graph::Close).
    pub(super) fn close(&self, task: &mut Task, now: i64) -> StepResult<i64> {
        let closed_to = task.clock(self.state).advance(now, self.grace)?;
        let rows = self.take_closed(task)?;
        self.results.emit_closed(task, rows)?;
        // The earliest start of a window that is still open.
        let next = self.rows.first_from(task, closed_to - self.size)?;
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

    /// Adds the record to the window that begins at `start`, unless that window is closed. `before` has the row to
    /// which the record is added, and whether the window is new. A new window can have such a row too, if it inherits
    /// the result of another window.
    fn update_from(
        &self,
        task: &mut Task,
        added: &AddedRecord<'_, K::Inner, V>,
        start: i64,
        before: (Option<Row<R>>, bool),
    ) -> StepResult {
        // A window is closed once its end lies more than the grace period behind the stream time.
        if start + self.size < task.closes(self.state, self.grace) {
            return Ok(());
        }
        let AddedRecord { key, value, time } = added;
        self.results.update(task, &*self.rows, key, start, value, before, *time)
    }

    /// Creates the window that begins right after the record. `row_of_later_records` is the row that has the records
    /// after it. Does nothing if there are none.
    fn begin_after(
        &self,
        task: &mut Task,
        added: &AddedRecord<'_, K::Inner, V>,
        row_of_later_records: Option<Row<R>>,
    ) -> StepResult {
        let Some((result, time)) = row_of_later_records.filter(|(_, time)| *time > added.time) else {
            return Ok(());
        };
        let start = added.time + 1;
        let result = Some(result);
        self.rows.put_window(task, added.key, start, &result, time)?;
        // With `on_close`, the result is emitted only when the window closes. In the other case it is emitted now, with
        // `&None` as the old value, because the window is new.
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
        // `row_at_zero` is the row of the window at 0, `row_of_later_records` a row with the records after this one,
        // and `previous_time` the timestamp of the record before this one.
        let mut row_at_zero = None;
        let mut row_of_later_records = None;
        let mut previous_time = None;
        for (Span(start, _), result, latest_time) in windows {
            if start == 0 {
                previous_time = (latest_time < time).then_some(latest_time);
                row_at_zero = Some((result, latest_time));
            } else if start <= time {
                row_of_later_records = Some((copied(&result)?, latest_time));
                self.update(task, added, start, Some((result, latest_time)))?;
            }
        }
        // If no other window has the later records, the window at 0 can have them.
        if row_of_later_records.is_none()
            && let Some((result, latest_time)) = &row_at_zero
            && *latest_time > time
        {
            row_of_later_records = Some((copied(result)?, *latest_time));
        }
        // Create the missing windows that begin right after this record and right after the previous one.
        if !existing_starts.contains(&(time + 1)) {
            self.begin_after(task, added, row_of_later_records)?;
        }
        if let Some(previous_time) = previous_time
            && !existing_starts.contains(&(previous_time + 1))
        {
            self.update(task, added, previous_time + 1, None)?;
        }
        self.update(task, added, 0, row_at_zero)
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
        // `preceding_result` is the result of the last window that ends before the record, `row_of_later_records` the
        // row of the last window that contains it and ends after it, and `previous_time` the timestamp of the record
        // before this one.
        let mut preceding_result = None;
        let mut row_of_later_records = None;
        let mut previous_time = None;
        for (Span(start, _), result, latest_time) in windows.into_iter().rev() {
            let end = start + size;
            // The window that begins right after the record does not contain it.
            if start == time + 1 {
                continue;
            }
            if end < time {
                previous_time = Some(latest_time);
                preceding_result = Some(result);
                break;
            }
            if end > time && row_of_later_records.is_none() {
                row_of_later_records = Some((copied(&result)?, latest_time));
            }
            self.update(task, added, start, Some((result, latest_time)))?;
            if end == time {
                if latest_time == time {
                    // Another record with this timestamp has created the windows around it.
                    return Ok(());
                }
                previous_time = Some(latest_time);
            }
        }
        // Create the window that begins after the previous record, if it contains this record. It has no earlier row
        // (`None`). `last_ms` is usually 1, which leaves a window that ends exactly with this record to the next step.
        // It is 0 if the application imitates Kafka Streams, which creates that window here and again below.
        if let Some(previous_time) = previous_time {
            let start = previous_time + 1;
            let contains_record = start + size >= time + self.results.semantics.last_ms();
            if contains_record && !existing_starts.contains(&start) {
                self.update(task, added, start, None)?;
            }
        }
        // Create the window that ends with this record. If the previous record is in it, it inherits the result
        // `preceding_result`.
        if !existing_starts.contains(&(time - size)) {
            let has_previous = previous_time.is_some_and(|previous_time| time - size <= previous_time);
            let shared = if has_previous { preceding_result } else { None };
            let inherited_row = shared.map(|result| (result, time));
            let is_new = true;
            self.update_from(task, added, time - size, (inherited_row, is_new))?;
        }
        if existing_starts.contains(&(time + 1)) {
            Ok(())
        } else {
            self.begin_after(task, added, row_of_later_records)
        }
    }

    /// Returns the windows that have closed since the last call, and notes them as emitted. Returns none unless results
    /// are emitted on close.
    fn take_closed(&self, task: &mut Task) -> StepResult<Closed<K::Inner, R>> {
        let clock = task.clock(self.state);
        let closed_to = clock.closed_to;
        if !self.results.on_close || closed_to <= clock.emitted_to {
            return Ok(Vec::new());
        }
        // The rows are sorted by the starts of their windows. A window is closed when its inclusive end is before
        // `closed_to`.
        let min_start = if clock.emitted_to == UNKNOWN { 0 } else { clock.emitted_to - self.size };
        clock.emitted_to = closed_to;
        let max_start = closed_to - self.size - 1;
        let rows = self.rows.between(task, min_start, max_start)?;
        let rows = rows.into_iter().map(|(Span(start, _), key, result, time)| (start, key, result, time));
        Ok(rows.collect())
    }
}
