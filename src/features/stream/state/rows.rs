//! The rows of a table: the value and the timestamp of each key.

use std::marker::PhantomData;

use super::{LocalState, StateLookup};
use crate::features::stream::fault::StepResult;
use crate::features::stream::ids::StateId;
use crate::features::stream::serde::Stored;

pub(in crate::features::stream) struct Rows<K, V> {
    state: StateId,
    types: PhantomData<fn(K) -> V>,
}

impl<K, V> Clone for Rows<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Rows<K, V> {}

impl<K: Stored, V: Stored> Rows<K, V> {
    pub(in crate::features::stream) fn new(state: StateId) -> Self {
        Rows { state, types: PhantomData }
    }

    pub(in crate::features::stream) fn state(&self) -> StateId {
        self.state
    }

    pub(in crate::features::stream) fn get(
        &self,
        task: &impl StateLookup,
        key: &K,
    ) -> StepResult<Option<(V, i64)>> {
        let state = &mut *task.state(self.state);
        state.store_key(|out| key.store(out))?;
        state.get()
    }

    /// The value of a row, or `None`.
    pub(in crate::features::stream) fn value(
        &self,
        task: &impl StateLookup,
        key: &K,
    ) -> StepResult<Option<V>> {
        Ok(self.get(task, key)?.map(|(value, _)| value))
    }

    /// Writes a row, or removes it if `value` is `None`.
    pub(in crate::features::stream) fn put(
        &self,
        task: &impl StateLookup,
        key: &K,
        value: &Option<V>,
        time: i64,
    ) -> StepResult {
        let mut state = task.state(self.state);
        state.store_key(|out| key.store(out))?;
        state.put(value.as_ref(), time)
    }

    /// Removes all rows whose encoded keys differ from that of `key` at most in the last `suffix_len` bytes.
    pub(in crate::features::stream) fn remove_ignoring_suffix(
        &self,
        task: &impl StateLookup,
        key: &K,
        suffix_len: usize,
    ) -> StepResult {
        let state = &mut *task.state(self.state);
        state.store_key(|out| key.store(out))?;
        let key_len = state.key.len();
        state.key.truncate(key_len - suffix_len);
        let mut matching_keys = Vec::new();
        state.scan(|row, _| {
            let has_prefix = row.starts_with(&state.key);
            // A row of another length has a longer key that only begins with the same bytes.
            if has_prefix && row.len() == key_len {
                matching_keys.push(row.to_owned());
            }
            Ok(has_prefix)
        })?;
        for row in matching_keys {
            state.set_key(|out| out.extend(row));
            // A removal does not use the timestamp.
            state.put::<V>(None, 0)?;
        }
        Ok(())
    }

    /// Removes those rows in the next part of a sweep whose windows end before `end`.
    pub(in crate::features::stream) fn remove_windows(
        &self,
        task: &impl StateLookup,
        end: i64,
    ) -> StepResult {
        let state = &mut *task.state(self.state);
        let is_old = |key: K| key.window_bounds().is_some_and(|(_, own_end)| own_end < end);
        for key in state.sweep(&[], |state, key| Ok(Some(is_old(state.key_of(key)?))))? {
            state.remove(&key)?;
        }
        Ok(())
    }

    /// Calls `visit` with the rows whose keys begin with these bytes.
    pub(in crate::features::stream) fn scan_prefix(
        state: &mut LocalState,
        prefix: &[u8],
        mut visit: impl FnMut(K, V),
    ) -> StepResult {
        state.set_key(|out| out.extend(prefix));
        state.scan(|key, value| {
            let has_prefix = key.starts_with(prefix);
            if has_prefix {
                visit(state.key_of(key)?, state.decode(value)?.0);
            }
            Ok(has_prefix)
        })
    }

    /// Calls `visit` with the stored key, the decoded key and the value of each row, in the order of the stored keys,
    /// until it returns `false`. Use the stored key to find the row again, because the decoded key may now be encoded
    /// to other bytes.
    pub(in crate::features::stream) fn scan(
        &self,
        task: &impl StateLookup,
        mut visit: impl FnMut(&[u8], K, V) -> bool,
    ) -> StepResult {
        let state = task.state(self.state);
        state.scan_from(&[], |key, value| Ok(visit(key, state.key_of(key)?, state.decode(value)?.0)))
    }

    /// Like [`Rows::get`], for a stored key.
    pub(in crate::features::stream) fn get_stored(
        &self,
        task: &impl StateLookup,
        key: &[u8],
    ) -> StepResult<Option<(V, i64)>> {
        task.state(self.state).read(key)
    }

    pub(in crate::features::stream) fn remove_stored(
        &self,
        task: &impl StateLookup,
        key: &[u8],
    ) -> StepResult {
        task.state(self.state).remove(key)
    }
}
