//! Computes and emits the results of tumbling, hopping and sliding windows.

use std::sync::Arc;

use super::fault::StepResult;
use super::grouped::Fold;
use super::serde::{Data, Serde, Stored, copied};
use super::state::{Span, Spans, WindowRows};
use super::table::TableNode;
use super::task::Task;
use super::windows::Windowed;

/// Rows that are found by the start of their window.
pub(super) trait ByStart<K, R> {
    fn put_window(&self, task: &Task, key: &K, start: i64, result: &Option<R>, time: i64) -> StepResult;
}

impl<K: Stored, R: Stored> ByStart<K, R> for WindowRows<K, R> {
    fn put_window(&self, task: &Task, key: &K, start: i64, result: &Option<R>, time: i64) -> StepResult {
        self.put(task, key, start, result, time)
    }
}

impl<K: Stored, R: Stored> ByStart<K, R> for Spans<K, R> {
    fn put_window(&self, task: &Task, key: &K, start: i64, result: &Option<R>, time: i64) -> StepResult {
        self.put(task, key, Span(start, 0), result.as_ref(), time)
    }
}

/// Computes and emits the results of windows.
pub(super) struct Results<K: Data, V, R>
where
    K::Inner: Serde,
{
    pub(super) node: Arc<TableNode<Windowed<K::Inner>, R>>,
    pub(super) fold: Fold<K, V, R>,
    pub(super) size: i64,
    pub(super) on_close: bool,
}

/// The start, the key, the result and the timestamp of each window that has closed.
pub(super) type Closed<K, R> = Vec<(i64, K, R, i64)>;

impl<K: Data, V: 'static, R: Stored> Results<K, V, R>
where
    K::Inner: Serde,
{
    /// Adds a record to the result of the window at `start`, and emits the change unless results wait for the close.
    /// `before` is the result to which the record is added, with its timestamp. `is_new` says that the window has no
    /// row yet. A new window can still have a `before`: the result of the earlier records that it shares with another
    /// window.
    #[allow(clippy::too_many_arguments, reason = "they are the record and its window")]
    pub(super) fn update(
        &self,
        task: &mut Task,
        rows: &impl ByStart<K::Inner, R>,
        key: &K::Inner,
        start: i64,
        value: &V,
        (before, is_new): (Option<(R, i64)>, bool),
        time: i64,
    ) -> StepResult {
        let time = before.as_ref().map_or(time, |(_, row_time)| time.max(*row_time));
        let needs_old = !self.on_close && self.node.sends_old();
        let old = match &before {
            Some((result, _)) if needs_old && !is_new => Some(copied(result)?),
            _ => None,
        };
        let new = (self.fold.add)(key, value, before.map(|(result, _)| result))?;
        rows.put_window(task, key, start, &new, time)?;
        if self.on_close || self.node.out.is_end() {
            Ok(())
        } else {
            self.emit(task, key, start, &new, &old, time)
        }
    }

    pub(super) fn emit(
        &self,
        task: &mut Task,
        key: &K::Inner,
        start: i64,
        new: &Option<R>,
        old: &Option<R>,
        time: i64,
    ) -> StepResult {
        let window = Windowed::new(copied(key)?, start, start + self.size);
        self.node.send(task, &window, new, old, time)
    }

    pub(super) fn emit_closed(&self, task: &mut Task, rows: Closed<K::Inner, R>) -> StepResult {
        for (start, key, result, time) in rows {
            let window = Windowed::new(key, start, start + self.size);
            task.detached(|task| self.node.send(task, &window, &Some(result), &None, time))?;
        }
        Ok(())
    }
}
