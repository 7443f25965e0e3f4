//! Chooses the task of each input record.
//!
//! In a part that follows partitions, a key stays in the task that has rows of it, and a key without rows goes to the
//! task of its partition. Usually both are the task of its hash, and no map is needed. From the first record for which
//! that is not so, the part has *stray keys*, and the task of each key is kept in memory.
//!
//! A key that has only rows of plain tables is not *bound* to its task. These rows move to the task of the partition
//! from which its first record for a window comes. So the layout of a joined table does not decide its stream time.
//!
//! In a topic that has grown, a bound key moves too when it arrives in the partition of its hash (`migration`).
//!
//! The rows of a processor do not name their keys, so a key always has the processors of the task of its hash. If its
//! record goes to another task, that task borrows them for this record, and no other record is processed meanwhile.
//!
//! Invariant: all other rows of a key, and all its records in an inbox, are in the same task. So the map of keys can
//! always be rebuilt from these, and is not stored.

use std::collections::HashMap;
use std::sync::Arc;

use super::former::{FormerTask, FormerTasks};
use super::plan::Plan;
use super::unit::Unit;
use crate::Offset;
use crate::features::stream::fault::StepResult;
use crate::features::stream::ids::StateId;
use crate::features::stream::messages::Message;
use crate::features::stream::state::{KeyHasher, SharedState};

/// The map of keys is rebuilt when it has got as many new keys as there were rows, and this many more. That evicts the
/// keys whose rows have expired, at a constant cost for each key.
const NEW_KEYS_MIN: usize = 50_000;

pub(super) struct Router<'a> {
    plan: &'a Plan,
    parts: Vec<PartKeys>,
    /// For each part: the former tasks of its keys, if one of its inputs has grown.
    pub(super) former: Vec<Option<FormerTasks>>,
    /// The buffer for the key that chooses a task.
    key: Vec<u8>,
}

/// Which task has which key, in one part of the topology.
#[derive(Default)]
struct PartKeys {
    /// The states of the part, except those of processors, each with the number of its task.
    states: Vec<(StateId, i32, SharedState)>,
    has_strays: bool,
    tasks: KeyTasks,
    /// The size at which `tasks` is rebuilt.
    limit: usize,
}

/// The task of each key, by a 64-bit hash.
#[derive(Default)]
pub(super) struct KeyTasks {
    hasher: KeyHasher,
    tasks: HashMap<u64, KeyTask>,
}

struct KeyTask {
    task: i32,
    /// Whether the key has rows that depend on the stream time of `task`.
    is_bound: bool,
}

/// The task of a record, and what has to happen before that task can process it.
pub(super) struct Route {
    pub(super) task: i32,
    /// The task that still has the rows of its key, if that is another one: see [`Router::move_rows`].
    pub(super) rows_in: Option<i32>,
    /// The task to which its key is bound, if a growth has moved the key from there: see `migration`.
    pub(super) migrates_from: Option<i32>,
    /// The task that has the processors of its key, if that is another one.
    pub(super) processors_in: Option<i32>,
    /// The former tasks of its key that may have closed its windows.
    pub(super) closed_in: Vec<FormerTask>,
}

impl Route {
    /// Returns a route to `task` that moves no rows. `processor_task` has the processors of the key, if there are any
    /// to borrow.
    #[inline]
    fn to(task: i32, processor_task: Option<i32>) -> Route {
        let processors_in = processor_task.filter(|owner| *owner != task);
        Route { task, rows_in: None, migrates_from: None, processors_in, closed_in: Vec::new() }
    }

    /// Whether the record needs the processors or the stream time of another task, so that no other record can be
    /// processed meanwhile.
    pub(super) fn needs_other_task(&self) -> bool {
        self.processors_in.is_some() || !self.closed_in.is_empty()
    }
}

impl KeyTasks {
    /// Returns the task of a key. One that has none gets `task`.
    pub(super) fn get_or(&mut self, key: &[u8], task: i32) -> i32 {
        self.entry(key, task).task
    }

    fn entry(&mut self, key: &[u8], task: i32) -> &mut KeyTask {
        self.tasks.entry(self.hasher.hash(key)).or_insert(KeyTask { task, is_bound: false })
    }
}

impl<'a> Router<'a> {
    pub(super) fn new(plan: &'a Plan, has_strays: &[bool], former: Vec<Option<FormerTasks>>) -> Self {
        let parts = has_strays.iter().map(|&has_strays| PartKeys { has_strays, ..PartKeys::default() });
        Router { plan, parts: parts.collect(), former, key: Vec::new() }
    }

    /// Registers a state of a task, so that records follow its rows.
    pub(super) fn add(&mut self, part: usize, task: i32, id: StateId, state: &SharedState) {
        if !self.plan.topology.is_of_processor(id) {
            self.parts[part].states.push((id, task, Arc::clone(state)));
        }
    }

    pub(super) fn has_strays(&self, part: usize) -> bool {
        self.parts[part].has_strays
    }

    /// Chooses the task of an input record, and notes it as the task of the record's key. `message` has the partition
    /// from which the record was read. Each of the `units` runs some tasks, and its inbox has their records that are
    /// routed but not processed yet.
    #[inline]
    pub(super) fn task_of(
        &mut self,
        message: &Message<'_>,
        offset: Offset,
        units: &[Unit],
    ) -> StepResult<Route> {
        let topic = &self.plan.topics[message.topic.0];
        let key = topic.task_key(message.key, &mut self.key);
        let hashed = topic.task_of(key, message.partition);
        let processor_task = topic.processors_of(key, message.partition);
        if !topic.follows_rows {
            return Ok(Route::to(hashed, processor_task));
        }
        // A record without a key has no rows to follow.
        let (Some(key), Some(part)) = (key, topic.reader) else {
            return Ok(Route::to(hashed, processor_task));
        };
        let keys = &mut self.parts[part];
        // The task that the key gets if it has no rows yet: with `has_own_tasks` that of its partition, and else that
        // of its hash.
        let wanted = if topic.has_own_tasks { message.partition } else { hashed };
        // From the first key that is not in the task of its hash (a stray), the task of each key is kept in a map.
        keys.has_strays |= wanted != hashed;
        let mut route = Route::to(hashed, processor_task);
        if keys.has_strays {
            // When the map has grown to its limit, rebuild it, which evicts the keys whose rows have expired.
            if keys.tasks.tasks.len() >= keys.limit {
                keys.rebuild(self.plan, part, units)?;
            }
            let current = keys.tasks.entry(key, wanted);
            // Rows of windows or joins depend on the stream time of their task, so they *bind* their key to it. The
            // records of a topic that `is_timed` can make such rows. If the key is not bound yet, this record moves it
            // to `wanted`, and `rows_in` names the task from which its existing rows must be fetched.
            let mut rows_in = None;
            if topic.is_timed && topic.has_own_tasks && !current.is_bound && current.task != wanted {
                rows_in = Some(current.task);
                current.task = wanted;
            }
            current.is_bound |= topic.is_timed;
            route = Route { rows_in, ..Route::to(current.task, processor_task) };
            // Even a bound key moves to `wanted` if its topic has grown, and the record has arrived in the partition to
            // which the key now hashes.
            if current.task != wanted
                && self.former[part].as_ref().is_some_and(|former| former.has_grown(message.topic))
                && topic.partition_of(message.key, wanted) == wanted
            {
                let migrates_from = Some(std::mem::replace(&mut current.task, wanted));
                route = Route { migrates_from, ..Route::to(wanted, processor_task) };
            }
        }
        // After a growth, a task that had the key before may have closed the windows of this record.
        if let Some(former) = &mut self.former[part]
            && topic.is_timed
        {
            route.closed_in = former.ahead_of(self.plan, message, offset, key)?;
        }
        Ok(route)
    }

    /// Returns the route of a record whose key could not migrate, and so stays in `task`.
    #[cold]
    pub(super) fn stay_in(&mut self, part: usize, key: &[u8], message: &Message<'_>, task: i32) -> Route {
        self.parts[part].tasks.entry(key, task).task = task;
        let processor_task = self.plan.topics[message.topic.0].processors_of(Some(key), message.partition);
        Route::to(task, processor_task)
    }

    /// Moves the rows of a record's key from the task `from` to the task `to`. Only the rows of *plain* tables move,
    /// which depend neither on the stream time nor on other rows. No routed record may still be waiting to be
    /// processed.
    #[cold]
    pub(super) fn move_rows(&mut self, message: &Message<'_>, from: i32, to: i32) -> StepResult {
        let topology = &self.plan.topology;
        let topic = &self.plan.topics[message.topic.0];
        let (Some(key), Some(part)) = (topic.task_key(message.key, &mut self.key), topic.reader) else {
            return Ok(());
        };
        let states = &self.parts[part].states;
        let has_windows = self.plan.parts[part].has_windows;
        // All tasks have added their states in the same order.
        let states_of = |task: i32| states.iter().filter(move |(_, owner, _)| *owner == task);
        // Views read under this lock, so they never see a row between two tasks.
        let _moving = topology.moving.write();
        for ((id, _, from_state), (.., to_state)) in states_of(from).zip(states_of(to)) {
            let spec = &topology.states[id.0];
            // Move the row if the table is plain, and the row's whole key is the one that chooses its task, so that the
            // row is stored under exactly `key`.
            if spec.is_plain() && spec.task_key(key, has_windows) == key {
                from_state.lock().move_row(key, &mut to_state.lock())?;
            }
        }
        Ok(())
    }
}

impl PartKeys {
    /// Rebuilds the map from keys to tasks for the sub-topology `part`. Its keys are those that have rows in its
    /// states, and those of the records that are routed but still wait in the inboxes of `units`.
    #[cold]
    fn rebuild(&mut self, plan: &Plan, part: usize, units: &[Unit]) -> StepResult {
        let mut tasks = KeyTasks::default();
        let mut row_count = 0;
        let mut buffer = Vec::new();
        for (id, task, state) in &self.states {
            state.lock().for_each_row(|row, _| {
                row_count += 1;
                let spec = &plan.topology.states[id.0];
                let key = spec.task_key(row, plan.parts[part].has_windows);
                // A row *binds* its key to its task if `move_rows` cannot move it: if its table depends on the stream
                // time or on other rows (is not plain), or if it is stored under another key than the one that chooses
                // its task.
                tasks.entry(key, *task).is_bound |= !spec.is_plain() || key != row;
            })?;
        }
        // A record of a timed topic can make rows that bind its key to the task to which it was routed.
        for message in units.iter().flat_map(|unit| unit.inbox.iter()) {
            let topic = &plan.topics[message.topic.0];
            if !topic.follows_rows || topic.reader != Some(part) {
                continue;
            }
            if let Some(key) = topic.task_key(message.key, &mut buffer) {
                tasks.entry(key, message.partition).is_bound |= topic.is_timed;
            }
        }
        // The next rebuild is due after as many new keys as there are rows, plus a minimum. So its cost for each key is
        // constant.
        self.limit = tasks.tasks.len() + row_count + NEW_KEYS_MIN;
        self.tasks = tasks;
        Ok(())
    }
}
