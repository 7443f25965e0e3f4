//! The connections between the steps of a topology.
//!
//! A step is a function that gets a record and passes results to the steps after it. All tasks share these functions,
//! which are immutable. The mutable data of a step is in the [`Task`] that it gets with each record.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::fault::StepResult;
use super::task::Task;

/// The functions that get the results of a step, in the order in which they were declared.
///
/// Functions are only added while the program builds the topology. The list is complete when the first record
/// passes, because the handles with which one can add to it borrow the builder.
pub(super) struct Edge<F: ?Sized> {
    declared: Mutex<Vec<Box<F>>>,
    complete: OnceLock<Box<[Box<F>]>>,
}

pub(super) type OnRecord<K, V> = dyn Fn(&mut Task, &K, &V, i64) -> StepResult + Send + Sync;
pub(super) type OnChange<K, V> = dyn Fn(&mut Task, &K, Change<'_, V>, i64) -> StepResult + Send + Sync;

/// A stream of records between two steps.
pub(super) type Records<K, V> = Edge<OnRecord<K, V>>;
/// A stream of changes of a table between two steps.
pub(super) type Changes<K, V> = Edge<OnChange<K, V>>;

/// The new and the old value of a row. `None` means that there is no row.
pub(super) struct Change<'a, V> {
    pub(super) new: &'a Option<V>,
    /// Always `None` if no later step needs it.
    pub(super) old: &'a Option<V>,
}

impl<V> Clone for Change<'_, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V> Copy for Change<'_, V> {}

impl<F: ?Sized> Edge<F> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Edge { declared: Mutex::new(Vec::new()), complete: OnceLock::new() })
    }

    pub(super) fn add(&self, function: Box<F>) {
        self.declared.lock().push(function);
    }

    /// Whether no step consumes the results of this step.
    pub(super) fn is_end(&self) -> bool {
        self.functions().is_empty()
    }

    /// Returns the functions. The first call freezes the list, so that later calls take no lock.
    pub(super) fn functions(&self) -> &[Box<F>] {
        self.complete.get_or_init(|| std::mem::take(&mut *self.declared.lock()).into())
    }
}

impl<K, V> Records<K, V> {
    pub(super) fn send(&self, task: &mut Task, key: &K, value: &V, time: i64) -> StepResult {
        for next in self.functions() {
            next(task, key, value, time)?;
        }
        Ok(())
    }
}

impl<K, V> Changes<K, V> {
    pub(super) fn send(&self, task: &mut Task, key: &K, change: Change<'_, V>, time: i64) -> StepResult {
        for next in self.functions() {
            next(task, key, change, time)?;
        }
        Ok(())
    }
}
