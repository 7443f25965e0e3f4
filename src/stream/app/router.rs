//! Chooses the task of each input record.
//!
//! In a part that follows partitions, a key stays in the task that has rows of it, and a key without rows goes to the
//! task of its partition. Usually both are the task of its hash, and nothing has to be remembered. From the first
//! record for which that is not so, the part has *stray keys*, and the task of each key is kept in memory.
//!
//! Invariant: all rows of a key, and all its records that wait for a task, are in the same task. So the list of keys
//! can always be read from these, and is not stored.

use std::collections::HashMap;
use std::sync::Arc;

use super::plan::Plan;
use super::unit::Unit;
use crate::stream::fault::StepResult;
use crate::stream::ids::StateId;
use crate::stream::messages::Message;
use crate::stream::state::{KeyHasher, SharedState};

/// A list of keys is read again when it has got as many new keys as there were rows, and this many more. So it loses
/// the keys whose rows have expired, at a constant cost for each key.
const NEW_KEYS_MIN: usize = 50_000;

pub(super) struct Router<'a> {
    plan: &'a Plan,
    parts: Vec<PartKeys>,
    key: Vec<u8>,
}

#[derive(Default)]
struct PartKeys {
    /// Each with the number of its task.
    states: Vec<(StateId, i32, SharedState)>,
    has_strays: bool,
    tasks: KeyTasks,
    /// The size at which `tasks` is read again.
    limit: usize,
}

/// The task of each key, by a 64-bit hash.
#[derive(Default)]
pub(super) struct KeyTasks {
    hasher: KeyHasher,
    tasks: HashMap<u64, i32>,
}

impl KeyTasks {
    /// Returns the task of a key. One that has none gets `task`.
    pub(super) fn get_or(&mut self, key: &[u8], task: i32) -> i32 {
        *self.tasks.entry(self.hasher.hash(key)).or_insert(task)
    }
}

impl<'a> Router<'a> {
    pub(super) fn new(plan: &'a Plan, has_strays: &[bool]) -> Self {
        let parts = has_strays.iter().map(|&has_strays| PartKeys { has_strays, ..PartKeys::default() });
        Router { plan, parts: parts.collect(), key: Vec::new() }
    }

    /// Makes records follow the rows of this state of a task.
    pub(super) fn add(&mut self, part: usize, task: i32, id: StateId, state: &SharedState) {
        if !self.plan.topology.is_of_processor(id) {
            self.parts[part].states.push((id, task, Arc::clone(state)));
        }
    }

    pub(super) fn has_strays(&self, part: usize) -> bool {
        self.parts[part].has_strays
    }

    /// `message` has the partition from which it was read. The inboxes of `units` have the records that wait.
    #[inline]
    pub(super) fn task_of(&mut self, message: &Message<'_>, units: &[Unit]) -> StepResult<i32> {
        let topic = &self.plan.topics[message.topic.0];
        let key = topic.task_key(message.key, &mut self.key);
        let hashed = topic.task_of(key, message.partition);
        let (true, Some(key), Some(part)) = (topic.follows_rows, key, topic.reader) else {
            return Ok(hashed);
        };
        let (keys, wanted) =
            (&mut self.parts[part], if topic.has_own_tasks { message.partition } else { hashed });
        keys.has_strays |= wanted != hashed;
        if !keys.has_strays {
            return Ok(hashed);
        }
        if keys.tasks.tasks.len() >= keys.limit {
            keys.read(self.plan, part, units)?;
        }
        Ok(keys.tasks.get_or(key, wanted))
    }
}

impl PartKeys {
    #[cold]
    fn read(&mut self, plan: &Plan, part: usize, units: &[Unit]) -> StepResult {
        let (mut tasks, mut rows, mut buffer) = (KeyTasks::default(), 0, Vec::new());
        for (id, task, state) in &self.states {
            state.lock().for_each_row(|row, _| {
                rows += 1;
                tasks.get_or(plan.topology.states[id.0].task_key(row, plan.parts[part].has_windows), *task);
            })?;
        }
        for message in units.iter().flat_map(|unit| unit.inbox.iter()) {
            let topic = &plan.topics[message.topic.0];
            let key = message.key.filter(|_| topic.follows_rows && topic.reader == Some(part));
            if let Some(key) = topic.task_key(key, &mut buffer) {
                tasks.get_or(key, message.partition);
            }
        }
        (self.limit, self.tasks) = (tasks.tasks.len() + rows + NEW_KEYS_MIN, tasks);
        Ok(())
    }
}
