//! Removes old windows from the states that have them as plain keys: named tables after a windowed aggregation, and the
//! pairs of a join.
//!
//! These rows are not sorted by time, so a sweep reads them all. One begins whenever the time has advanced by half of
//! their retention. So each row is read a few times, and `Clock::closed_to` has the time of the last sweep.

use std::time::Duration;

use super::fault::StepResult;
use super::graph::Graph;
use super::ids::{StateId, StepId};
use super::serde::{Serde, Stored};
use super::state::{Rows, StateLookup};
use super::table::{Table, TableWindows};
use super::task::Task;
use super::windows::Windowed;
use crate::base::config::to_ms;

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

impl<K: Serde, V: Stored> Table<'_, Windowed<K>, V> {
    /// Keeps the rows of this table at least for this long after the end of their windows, and then removes them
    /// without a change for the later steps. It is for the result of a `filter`, `map_values`, suppression or join. An
    /// aggregation has [its own setting](super::TimeWindowedStream::retention).
    ///
    /// By default, a [named](Table::named) table keeps a window as long as the aggregation before it. If its rows have
    /// waited for the close of their windows or in a suppression, it keeps them for 1,000 times the length of a window.
    /// A table that version 0.2 has stored keeps all windows until it gets a retention.
    pub fn retention(self, duration: Duration) -> Self {
        self.keep_rows();
        if self.node.expiry.get().is_none() {
            let why = "Table::retention needs a filter, map_values, suppression or join of an aggregation in windows";
            self.app.graph().record_mistake(why.to_owned());
        }
        let _ = self.node.retention.set(i64::try_from(to_ms(duration)).unwrap_or(i64::MAX));
        self
    }
}
