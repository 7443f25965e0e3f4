//! A join of two tables that stores the last pair of rows of each key.
//!
//! Other joins of tables need no state: they look up the row of the other table when one table changes. That is not
//! enough if one record changes the rows of both before the join gets either change, or if a window can expire in one
//! table before the other table emits its row for that window.

use std::sync::Arc;

use super::builder::Builder;
use super::fault::StepResult;
use super::graph::{Graph, StateSpec};
use super::ids::{StateId, StepId};
use super::pair::{NO_TAG, Pair};
use super::serde::{Stored, copied};
use super::state::{Layout, Rows, StateLookup};
use super::table::{Getter, Table, TableNode, TableWindows, rows_getter};
use super::task::{MemorySlot, Task, TaskLocal};

/// Returns the row of a join of two tables.
pub(super) type Join<A, B, R> = Arc<dyn Fn(Option<&A>, Option<&B>) -> Option<R> + Send + Sync>;

struct PairedJoin<K, A, B, R> {
    pairs: Rows<K, Pair<A, B>>,
    join: Join<A, B, R>,
    table: Arc<TableNode<K, R>>,
    expiry: Option<Expiry>,
}

/// When the pairs of windows are removed.
struct Expiry {
    /// How long a pair stays after the end of its window.
    after: i64,
    /// The states before the join that close windows or hold results back.
    clocks: Vec<StateId>,
    countdown: MemorySlot<Countdown>,
}

/// The number of changes before the next search for expired pairs. It begins at the number of pairs, so the searches
/// take a constant time for each change.
#[derive(Default)]
struct Countdown(usize);

impl TaskLocal for Countdown {}

/// Returns true if a lookup in `table` reads a state whose changes also reach `other`. A table without stored rows
/// passes the lookup on to its parent steps.
fn reads_input_of(graph: &Graph, table: StepId, other: StepId) -> bool {
    // The state of `suppress`, which holds results back and has no windows, has only the rows that are held back. So a
    // lookup passes through it.
    let has_rows = |state: &&StateSpec| state.close.is_none() || state.layout.has_windows();
    if graph.states.iter().filter(has_rows).any(|state| state.step == table) {
        graph.upstream_in_part(other).contains(&table)
    } else {
        graph.steps[table.0].parents.iter().any(|parent| reads_input_of(graph, *parent, other))
    }
}

/// Whether `table`, or a step before it in its part, holds results back until a stream time.
fn holds_results(graph: &Graph, table: StepId) -> bool {
    let before = graph.upstream_in_part(table);
    graph.states.iter().any(|state| state.close.is_some() && before.contains(&state.step))
}

impl<'b, K: Stored, A: Stored> Table<'b, K, A> {
    /// Returns true if a join with `other` has to store its pairs, which are the last rows of both tables for each key.
    /// Call it after `getter` of both tables, which can add states.
    pub(super) fn needs_pairs<B>(&self, other: &Table<'b, K, B>) -> bool {
        let graph = self.app.graph();
        // An application that imitates Kafka Streams never stores pairs.
        if !graph.semantics.stores_pairs() {
            return false;
        }
        // Pairs are needed if both tables have windows, if one holds the results of its windows back until they close,
        // or if one record can change the rows of both.
        let both_have_windows = self.windows.is_some() && other.windows.is_some();
        let windows_are_held =
            TableWindows::joined(self.windows, other.windows).is_some_and(TableWindows::are_held);
        both_have_windows
            || windows_are_held
            || reads_input_of(&graph, self.step, other.step)
            || reads_input_of(&graph, other.step, self.step)
    }

    /// Adds a join with `other` that stores a pair for each key: the last row of this table, and that of `other`.
    pub(super) fn paired_join<B: Stored, R: Stored>(
        &self,
        other: &Table<'b, K, B>,
        step: StepId,
        join: Join<A, B, R>,
    ) -> Table<'b, K, R> {
        let windows = TableWindows::joined(self.windows, other.windows);
        let expiry = windows.map(|windows| Expiry::new(self.app, step, windows));
        let pairs = Rows::new(self.app.graph().state::<K, Pair<A, B>>(Layout::Plain, step));
        let paired = Arc::new(PairedJoin { pairs, join, table: TableNode::new(), expiry });
        // When one table changes, the row of the other table is looked up if possible, so that no result pairs a new
        // row with an outdated one. There are two exceptions. A table that delays its results until a stream time, as
        // `suppress` does, is not looked up, because the lookup could return a row before it is emitted. Nor is a table
        // with windows, if the changes of windows are held back on either side of the join.
        let can_look_up = |side: StepId, side_windows: Option<TableWindows>| {
            let has_held_windows = side_windows.is_some() && windows.is_some_and(TableWindows::are_held);
            !holds_results(&self.app.graph(), side) && !has_held_windows
        };

        // A change of this table replaces the first row of the pair, and a change of `other` the second.
        let this = Arc::clone(&paired);
        let partner_lookup = if can_look_up(other.step, other.windows) { Some(other.lookup()) } else { None };
        self.node.out.add(Box::new(move |task, key, change, time| {
            this.update(task, key, time, |task, pair| {
                pair.first = change.new.as_ref().map(copied).transpose()?;
                look_up(partner_lookup.as_ref(), task, key, &mut pair.second)
            })
        }));
        let this = Arc::clone(&paired);
        let partner_lookup = if can_look_up(self.step, self.windows) { Some(self.lookup()) } else { None };
        other.node.out.add(Box::new(move |task, key, change, time| {
            this.update(task, key, time, |task, pair| {
                pair.second = change.new.as_ref().map(copied).transpose()?;
                look_up(partner_lookup.as_ref(), task, key, &mut pair.first)
            })
        }));

        let node = Arc::clone(&paired.table);
        let old = Arc::clone(&paired.table);
        let getter = move |_: &Builder| -> Getter<K, R> {
            let this = Arc::clone(&paired);
            match paired.table.rows.get() {
                Some(rows) => rows_getter(*rows),
                None => Arc::new(move |task, key| {
                    Ok(this.pairs.get(task, key)?.and_then(|(pair, time)| Some((this.row(&pair)?, time))))
                }),
            }
        };
        Table { windows, ..Table::new(self.app, step, node, move |_, _| old.send_old(), getter) }
    }

    fn lookup(&self) -> Lookup<K, A> {
        (self.getter(), Box::new(self.has_expired()))
    }

    /// Returns a function that checks whether the window of a key has expired in a state of this table.
    pub(super) fn has_expired(&self) -> impl Fn(&Task, &K) -> bool + Send + Sync + use<K, A> {
        let graph = self.app.graph();
        let steps_in_part = graph.upstream_in_part(self.step);
        let states =
            (0..).map(StateId).zip(&graph.states).filter(|(_, state)| steps_in_part.contains(&state.step));
        let layouts = states.map(|(id, state)| (id, state.layout));
        let windowed_states = Vec::from_iter(layouts.filter(|(_, layout)| layout.has_windows()));
        move |task, key| {
            let Some(window) = key.window_bounds() else { return false };
            windowed_states.iter().any(|(id, layout)| task.state(*id).has_expired(*layout, window))
        }
    }
}

/// The functions that return a row of a table, and whether its window has expired there.
type Lookup<K, V> = (Getter<K, V>, Box<dyn Fn(&Task, &K) -> bool + Send + Sync>);

/// Refreshes `row` from its table. Keeps it if there is no `lookup`, or if the window has expired in that table.
fn look_up<K, V>(lookup: Option<&Lookup<K, V>>, task: &Task, key: &K, row: &mut Option<V>) -> StepResult {
    if let Some((get, _)) = lookup.filter(|(_, has_expired)| !has_expired(task, key)) {
        *row = get(task, key)?.map(|(value, _)| value);
    }
    Ok(())
}

impl<K: Stored, A: Stored, B: Stored, R: Stored> PairedJoin<K, A, B, R> {
    fn row(&self, pair: &Pair<A, B>) -> Option<R> {
        (self.join)(pair.first.as_ref(), pair.second.as_ref())
    }

    /// Applies `change` to the stored pair of `key`, which has the last rows of both tables, and sends the change of
    /// the joined row to the later steps.
    fn update(
        &self,
        task: &mut Task,
        key: &K,
        time: i64,
        change: impl FnOnce(&Task, &mut Pair<A, B>) -> StepResult,
    ) -> StepResult {
        let (mut pair, pair_time) =
            self.pairs.get(task, key)?.unwrap_or((Pair { tag: NO_TAG, first: None, second: None }, time));
        let old = task.map_old_value(|| self.row(&pair));
        let time = time.max(pair_time);
        change(task, &mut pair)?;
        let new = self.row(&pair);
        // A pair without any row is deleted.
        let has_row = pair.first.is_some() || pair.second.is_some();
        self.pairs.put(task, key, &has_row.then_some(pair), time)?;
        if old.is_some() || new.is_some() {
            self.table.put(task, key, &new, time)?;
            self.table.send(task, key, &new, &old, time)?;
        }
        self.remove_expired(task, key)
    }

    /// Removes the pairs of expired windows. That needs a scan of all pairs, so it is done only when a countdown in the
    /// memory of the task has run out. `changed` is the key that was just updated.
    fn remove_expired(&self, task: &mut Task, changed: &K) -> StepResult {
        let (Some(expiry), Some((changed_start, _))) = (&self.expiry, changed.window_bounds()) else {
            return Ok(());
        };
        if let Countdown(changes_until_scan @ 1..) = task.memory(&expiry.countdown) {
            *changes_until_scan -= 1;
            return Ok(());
        }
        // The time is at most the start of the window of `changed`, because a step advances its stream time before it
        // emits its closed windows in order. So later windows may still arrive.
        let now = expiry.clocks.iter().map(|state| task.clock(*state).now).fold(changed_start, i64::min);
        let mut expired = Vec::new();
        let mut remaining_pairs = 0;
        self.pairs.scan(task, |stored_key, key, _| {
            match key.window_bounds() {
                Some((_, end)) if end.saturating_add(expiry.after) < now => {
                    expired.push(stored_key.to_owned())
                }
                _ => remaining_pairs += 1,
            }
            true
        })?;
        // The next scan comes after as many changes as there are pairs left.
        task.memory(&expiry.countdown).0 = remaining_pairs;
        for key in &expired {
            self.pairs.remove_stored(task, key)?;
        }
        Ok(())
    }
}

impl Expiry {
    /// Computes when the pairs of `join` expire. After the end of its window, a pair stays for the longest retention of
    /// the states before the join, and at least until the window closes. The time for which results are held back is
    /// added.
    fn new(app: &Builder, join: StepId, windows: TableWindows) -> Expiry {
        // Each task counts down in this slot of its memory the changes until its next scan for expired pairs.
        let countdown = app.memory();
        let graph = app.graph();
        let upstream_steps = graph.upstream_in_part(join);
        // The stream time of these states decides the expiry: they have windows, or hold results back.
        let is_upstream_with_clock = |id: &StateId| {
            let state = &graph.states[id.0];
            upstream_steps.contains(&state.step) && (state.layout.has_windows() || state.close.is_some())
        };
        let clocks: Vec<_> = (0..graph.states.len()).map(StateId).filter(is_upstream_with_clock).collect();
        let retentions = clocks.iter().filter_map(|id| graph.states[id.0].layout.retention());
        let longest = retentions.fold(windows.closes_after, i64::max);
        let after = longest.saturating_add(windows.held_for.unwrap_or(0));
        Expiry { after, clocks, countdown }
    }
}
