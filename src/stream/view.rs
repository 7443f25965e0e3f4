//! Reads the rows of a table from outside.

use std::marker::PhantomData;

use super::fault::{StepResult, stored};
use super::graph::Topology;
use super::ids::StateId;
use super::serde::Stored;
use super::state::{Layout, SharedState};
use crate::{ErrorKind, Result};

/// The current rows of a table. It can be read while the application runs, from any thread.
///
/// A row can change with the next record, and before its change is committed. While the application restores its
/// tables, the calls wait.
pub struct View<K, V> {
    app: String,
    /// Returns the states of all partitions.
    states: Box<dyn Fn() -> Result<Vec<SharedState>> + Send + Sync>,
    layout: Layout,
    types: PhantomData<fn(K) -> V>,
}

/// A row of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Row<K, V> {
    /// The key.
    pub key: K,
    /// The value.
    pub value: V,
    /// The timestamp of the row, in milliseconds.
    pub timestamp_ms: i64,
}

impl<K: Stored, V: Stored> View<K, V> {
    /// Finds a table by its name. `states` returns the states with this index.
    pub(super) fn find(
        topology: &Topology,
        name: &str,
        states: impl Fn(StateId) -> Result<Vec<SharedState>> + Send + Sync + 'static,
    ) -> Result<Self> {
        let index = topology.states.iter().position(|state| state.name == name);
        let index = index.ok_or_else(|| ErrorKind::UnknownTable {
            app: topology.name.clone(),
            table: name.to_owned(),
            known: topology.states.iter().map(|state| state.name.clone()).collect(),
        })?;
        let layout = topology.states[index].layout;
        let states = Box::new(move || states(StateId(index)));
        Ok(View { app: topology.name.clone(), states, layout, types: PhantomData })
    }

    /// Returns the value of a key, or `None`.
    ///
    /// # Errors
    /// - [`ErrorKind::StreamFailed`] if the state cannot be read, or has values of another type
    /// - [`ErrorKind::AppStopped`] if the application was stopped, or the error that has ended it
    /// - [`ErrorKind::WouldWaitForItself`] if a function of the application calls this while tables are rebuilt
    pub fn get(&self, key: &K) -> Result<Option<V>> {
        self.find_row(key).map_err(|fault| fault.into_error(&self.app, None))
    }

    fn find_row(&self, key: &K) -> StepResult<Option<V>> {
        let mut bytes = Vec::new();
        key.store(&mut bytes);
        let Some(row) = self.layout.key_in_state(&bytes) else { return Ok(None) };
        for state in (self.states)()? {
            let mut state = state.lock();
            if let Some((value, _)) = state.read(&row)?
                && self.is_visible(&row, &state)
            {
                return Ok(Some(value));
            }
        }
        Ok(None)
    }

    fn is_visible(&self, row: &[u8], state: &super::state::LocalState) -> bool {
        let Some(retention) = self.layout.retention() else { return true };
        self.layout.key_of_table(row).is_some_and(|(_, time)| time > state.expired(retention))
    }

    /// Returns all rows, sorted by key in each partition. The rows of tumbling and hopping windows are sorted
    /// by the start of the window first.
    ///
    /// # Errors
    /// Returns the errors of [`View::get`].
    pub fn rows(&self) -> Result<Vec<Row<K, V>>> {
        let mut rows = Vec::new();
        for state in (self.states)()? {
            let state = state.lock();
            let read = state.read_all(&[], |key, value, time| {
                if self.is_visible(key, &state)
                    && let Some((key, _)) = self.layout.key_of_table(key)
                {
                    rows.push(Row { key: stored(K::load(&key))?, value, timestamp_ms: time });
                }
                Ok(true)
            });
            read.map_err(|fault| fault.into_error(&self.app, None))?;
        }
        Ok(rows)
    }
}
