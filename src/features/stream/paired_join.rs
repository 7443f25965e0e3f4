//! A join of two tables that stores the last pair of rows of each key.
//!
//! Other joins of tables need no state: they look up the row of the other table when one table changes. That is not
//! enough if one record changes the rows of both before the join gets either change, or if a window can expire in one
//! table before the other table emits its row for that window.

use std::sync::Arc;

use super::builder::Builder;
use super::expiry::Expiry;
use super::fault::StepResult;
use super::graph::{Graph, StateSpec};
use super::ids::{StateId, StepId};
use super::pair::{NO_TAG, Pair};
use super::serde::{Stored, copied};
use super::state::{Layout, Rows, StateLookup};
use super::table::{Getter, Table, TableNode, rows_getter};
use super::task::Task;
use super::windows::TableWindows;

/// Returns the row of a join of two tables.
pub(super) type Join<A, B, R> = Arc<dyn Fn(Option<&A>, Option<&B>) -> Option<R> + Send + Sync>;

struct PairedJoin<K, A, B, R> {
    pairs: Rows<K, Pair<A, B>>,
    join: Join<A, B, R>,
    table: Arc<TableNode<K, R>>,
    expiry: Option<Expiry>,
}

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
        let expiry = windows.map(|windows| Expiry::new(&self.app.graph(), step, windows));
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
        let retention = 0;
        self.expiry.as_ref().map_or(Ok(()), |expiry| expiry.sweep(task, self.pairs, key, retention))
    }
}
