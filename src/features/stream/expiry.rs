//! Removes old windows from the states that have them as plain keys: named tables after a windowed aggregation, and the
//! pairs of a join.
//!
//! These rows are not sorted by time, so a sweep reads them all. One begins whenever the time has advanced by half of
//! their retention. So each row is read a few times, and `Clock::closed_to` has the time of the last sweep.

use super::fault::StepResult;
use super::graph::Graph;
use super::ids::{StateId, StepId};
use super::serde::Stored;
use super::state::{Rows, StateLookup};
use super::task::Task;
use super::windows::TableWindows;

/// A table with final results keeps them for this many lengths of a window, so that programs can read them.
const FINAL_LENGTHS: i64 = 1_000;

pub(super) struct Expiry {
    /// For how long after the end of its window a row can still change.
    changes_for: i64,
    /// How long a row stays after the end of its window, unless the program names a retention.
    pub(super) default_retention: i64,
    /// The earlier states that close windows or hold results back.
    clocks: Vec<StateId>,
}

impl Expiry {
    /// A row of `step` can change for the longest retention of the states before it, and at least until its window
    /// closes. The time for which results are held back is added.
    pub(super) fn new(graph: &Graph, step: StepId, windows: TableWindows) -> Expiry {
        let upstream_steps = graph.upstream_in_part(step);
        let is_upstream_with_clock = |id: &StateId| {
            let state = &graph.states[id.0];
            upstream_steps.contains(&state.step) && (state.layout.has_windows() || state.close.is_some())
        };
        let clocks: Vec<_> = (0..graph.states.len()).map(StateId).filter(is_upstream_with_clock).collect();
        let retentions = clocks.iter().filter_map(|id| graph.states[id.0].layout.retention());
        let longest = retentions.fold(windows.closes_after, i64::max);
        let changes_for = longest.saturating_add(windows.held_for.unwrap_or(0));
        let length = windows.shared.map_or(windows.closes_after, |(size, _)| size);
        let default_retention = if windows.are_held() { length.saturating_mul(FINAL_LENGTHS) } else { 0 };
        Expiry { changes_for, default_retention, clocks }
    }

    /// Begins or continues a sweep, after the row of `changed` was written.
    pub(super) fn sweep<K: Stored, V: Stored>(
        &self,
        task: &mut Task,
        rows: Rows<K, V>,
        changed: &K,
        retention: i64,
    ) -> StepResult {
        let Some((changed_start, _)) = changed.window_bounds() else { return Ok(()) };
        // The time is at most the start of the window of `changed`, because a step advances its stream time before it
        // emits its closed windows in order. So later windows may still arrive.
        let now = self.clocks.iter().map(|state| task.clock(*state).now).fold(changed_start, i64::min);
        let retention = retention.max(self.changes_for);
        let is_sweeping = task.state(rows.state()).parts.unswept.is_some();
        let swept_at = &mut task.clock(rows.state()).closed_to;
        if !is_sweeping {
            if now.saturating_sub(*swept_at) <= retention / 2 {
                return Ok(());
            }
            *swept_at = now;
        }
        let end = swept_at.saturating_sub(retention);
        rows.remove_windows(task, end)
    }
}
