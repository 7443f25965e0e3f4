//! Moves all rows of one key to the task of its partition, after a growth has sent the key there.
//!
//! After the move, the windows of the key follow the stream time of its own partition, and its records no longer
//! advance that of its former one.
//!
//! A record for windows from before the growth leaves its key in the former task, if the move would lose records:
//! - The new task is ahead of the record and of the former task, so it may have closed a window that is still open.
//! - The key has a row with a later time. Rows expire by the newest one of their task, so that row could expire windows
//!   which the new partition has not reached.

use super::former::FormerTasks;
use super::routes::Routes;
use super::unit::Unit;
use crate::features::stream::clock::UNKNOWN;
use crate::features::stream::fault::StepResult;
use crate::features::stream::graph::RowMove;
use crate::features::stream::ids::StateId;
use crate::features::stream::messages::Message;
use crate::features::stream::state::{StateLookup, StoredRow};
use crate::features::stream::task::Task;

/// The move of one key to another task. The inboxes of all units must be empty.
pub(super) struct Migration<'m> {
    pub(super) routes: &'m Routes<'m>,
    pub(super) units: &'m mut [Unit],
    pub(super) part: usize,
    /// The bytes of the key that choose its task.
    pub(super) key: &'m [u8],
    pub(super) from: i32,
    pub(super) to: i32,
}

impl Migration<'_> {
    /// Moves the rows of the key from its former task (`self.from`) to its new task (`self.to`) after a growth of the
    /// topic, before the record `message` is processed. Returns `false`, and moves nothing, if the move could lose
    /// records: the new task may have closed a window of the record, or a row of the key is later than the record and
    /// could make windows of the new task expire.
    #[cold]
    pub(super) fn run(mut self, former: &mut FormerTasks, message: &Message<'_>) -> StepResult<bool> {
        let plan = self.routes.plan;
        // The key stays in its former task if the new task is ahead, and the record's windows began before the growth.
        // The new task may have closed these windows.
        let is_new_task_ahead = self.time_of(self.to) > self.time_of(self.from).max(message.time);
        if is_new_task_ahead && former.is_time_before_growth(plan, message)? {
            return Ok(false);
        }
        // Collect all rows first, because one that is later than the record makes the key stay.
        let mut leaving = Vec::new();
        for &id in plan.parts[self.part].states.iter().filter(|id| !plan.topology.is_of_processor(**id)) {
            let rows = self.rows_of_key(id)?;
            let layout = plan.topology.states[id.0].layout;
            let mut times = rows.iter().filter_map(|row| layout.times(&row.key));
            if times.any(|(row_time, ..)| row_time > message.time) {
                return Ok(false);
            }
            leaving.push((id, rows));
        }
        for (id, rows) in leaving {
            self.move_rows(id, &rows)?;
        }
        // Discard the undo logs of both tasks, so that a failure in processing the record does not roll the move back.
        self.task(self.from).commit_record();
        self.task(self.to).commit_record();
        Ok(true)
    }

    fn task(&mut self, number: i32) -> &mut Task {
        let (unit, slot) = self.routes.slot(self.part, number);
        &mut self.units[unit].tasks[slot].task
    }

    /// Returns the time by which the rows of the task `number` expire: the greatest time that any of its windowed
    /// aggregations and stream joins has reached. A stream time that all tasks share does not count, because a move
    /// does not change it.
    fn time_of(&mut self, number: i32) -> i64 {
        let plan = self.routes.plan;
        let mut time = UNKNOWN;
        for &id in &plan.parts[self.part].states {
            let state_spec = &plan.topology.states[id.0];
            // Only the states of windowed aggregations and stream joins have `closing`.
            if state_spec.closing.is_none() {
                continue;
            }
            if !state_spec.shares_time {
                time = time.max(self.task(number).clock(id).now);
            }
            // The records of a join expire by the newest one of their side and task, also in a left or outer join,
            // whose stream time is shared.
            if !state_spec.layout.has_windows() {
                time = time.max(self.task(number).state(id).newest_row_time);
            }
        }
        time
    }

    /// Returns the rows of the key in one state of the task that it leaves.
    fn rows_of_key(&mut self, id: StateId) -> StepResult<Vec<StoredRow>> {
        let spec = &self.routes.plan.topology.states[id.0];
        let has_windows = self.routes.plan.parts[self.part].has_windows;
        let key = self.key;
        let prefix = if spec.rows_begin_with_key { key } else { &[] };
        let is_of_key = |row: &[u8]| spec.task_key(row, has_windows) == key;
        self.task(self.from).state(id).find_rows(spec.layout, prefix, is_of_key)
    }

    /// Moves these rows of one state to the new task. Views are locked out meanwhile.
    fn move_rows(&mut self, id: StateId, rows: &[StoredRow]) -> StepResult {
        let topology = &self.routes.plan.topology;
        let spec = &topology.states[id.0];
        let _moving = topology.moving.write();
        for row in rows {
            let from = self.task(self.from);
            // `note_move` informs a step that keeps an index of its rows in memory. The row must be in the task during
            // that call, so the call comes before the removal and after the insertion.
            spec.note_move(from, &row.key, RowMove::Leaving)?;
            let bound = from.state(id).remove_moved_row(spec.layout, &row.key)?;
            let to = self.task(self.to);
            to.state(id).add_moved_row(spec.layout, row, bound)?;
            spec.note_move(to, &row.key, RowMove::Arrived)?;
        }
        if spec.shares_time {
            self.take_over_clock(id);
        }
        Ok(())
    }

    /// Advances the new task to where the former task has closed and emitted windows, so that no moved window is
    /// emitted again. The new task can be behind although both share the stream time, because a task updates
    /// `emitted_to` only when it has results.
    fn take_over_clock(&mut self, id: StateId) {
        let former_clock = *self.task(self.from).clock(id);
        let new_task = self.task(self.to);
        let clock = new_task.clock(id);
        clock.closed_to = clock.closed_to.max(former_clock.closed_to);
        clock.emitted_to = clock.emitted_to.max(former_clock.emitted_to);
        // The moved rows invalidate the cached times of the oldest unmatched record and of the next due result.
        clock.oldest = None;
        new_task.closes_at.fill(i64::MIN);
    }
}
