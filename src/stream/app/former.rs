//! Keeps the windows of a key closed after a growth has sent the key to another task.
//!
//! Each task has its own stream time, and a key without rows goes to the task of its partition. That task can be behind
//! the *former task* of the key, which has closed some of its windows already. So such a record is processed with the
//! later of both times. The other keys of the new task keep their own time.
//!
//! Invariants:
//! - The time of a former task counts only up to the last window that it can have had for a key that leaves it. So the
//!   partitions become independent again.
//! - That limit is committed with the clock of the task.
//!
//! The hash of a key tells its former tasks. If the producers have placed keys in another way, the last records before
//! each growth tell them.

use std::collections::HashSet;
use std::sync::Arc;

use super::plan::{Plan, PlannedTopic, SubTopology};
use super::progress::Departures;
use super::topics::{numbers, read_last_keys};
use crate::stream::clock::{Closing, UNKNOWN};
use crate::stream::ids::TopicId;
use crate::stream::messages::Message;
use crate::topic::growth::{History, Period};
use crate::topic::partitioner::murmur2;
use crate::{Offset, Result, Topic};

/// The former tasks of the keys of one part, of which an input has grown.
#[derive(Clone)]
pub(super) struct FormerTasks {
    inputs: Vec<Input>,
    /// See [`Departures::partitions`].
    partitions: u32,
    /// The shortest grace period and the longest reach of its steps.
    grace: i64,
    reach: i64,
    tasks: Vec<TaskTimes>,
    /// `None` until a record needs it.
    placed: Option<Placed>,
}

#[derive(Clone)]
struct Input {
    id: TopicId,
    topic: Topic,
    history: Arc<History>,
}

#[derive(Clone, Copy)]
struct TaskTimes {
    /// See [`Departures::latest`].
    departures: i64,
    /// Its stream time is not later than this.
    now_max: i64,
}

/// How the producers have placed the keys before the growths.
#[derive(Clone)]
enum Placed {
    ByHash,
    Otherwise {
        /// The hash of each key that was read, with its partition.
        keys: HashSet<(u32, i32)>,
        /// The partitions with further records, which can have had any key.
        incomplete: HashSet<i32>,
    },
}

/// An input record with the key that chooses its task.
#[derive(Clone, Copy)]
pub(super) struct Routed<'r> {
    pub(super) message: &'r Message<'r>,
    pub(super) offset: Offset,
    pub(super) key: &'r [u8],
    pub(super) task: i32,
    /// Whether the key stays in this task only as long as it has rows there.
    pub(super) is_stray: bool,
}

impl FormerTasks {
    /// Returns `None` if no key of the part can have changed its task. `stored` returns the departures of a task that
    /// the last commit has, and its stream time.
    pub(super) fn new(
        plan: &Plan,
        part: &SubTopology,
        stored: impl Fn(usize) -> (Option<Departures>, i64),
    ) -> Result<Option<FormerTasks>> {
        let mut inputs = Vec::new();
        let mut partitions = 0;
        for &id in &part.inputs {
            let planned = &plan.topics[id.0];
            if let Some(topic) = &planned.stored
                && planned.follows_rows
            {
                inputs.push(Input { id, topic: topic.clone(), history: topic.history()? });
                partitions += planned.partitions;
            }
        }
        if !inputs.iter().any(Input::has_grown) {
            return Ok(None);
        }
        let mut tasks = Vec::new();
        for task in 0..part.partitions as usize {
            let departures = match stored(task) {
                (Some(known), _) if known.partitions == partitions => known.latest,
                // After a new growth, each key that the task has had can leave it.
                (_, now) => now,
            };
            tasks.push(TaskTimes { departures, now_max: i64::MAX });
        }
        let closings = || part.states.iter().filter_map(|id| plan.topology.states[id.0].closing);
        let grace = closings().map(|closing| closing.grace).min().unwrap_or(0);
        let reach = closings().map(Closing::reach).max().unwrap_or(0);
        Ok(Some(FormerTasks { inputs, partitions, grace, reach, tasks, placed: None }))
    }

    /// Returns what a commit stores for a task.
    pub(super) fn departures(&self, task: i32) -> Departures {
        Departures { partitions: self.partitions, latest: self.times(task).departures }
    }

    /// Takes over the departures of a copy with which the input was processed again.
    pub(super) fn take_departures(&mut self, replayed: &FormerTasks) {
        for (own, replayed) in self.tasks.iter_mut().zip(&replayed.tasks) {
            own.departures = replayed.departures;
        }
    }

    fn times(&self, task: i32) -> &TaskTimes {
        &self.tasks[task.unsigned_abs() as usize]
    }

    /// Takes the stream time of a task while no record waits for it.
    pub(super) fn set_now(&mut self, task: i32, now: i64) {
        self.tasks[task.unsigned_abs() as usize].now_max = now;
    }

    /// Notes that a record goes to its task.
    pub(super) fn add(&mut self, record: &Routed<'_>) {
        let Message { topic, partition, time, .. } = *record.message;
        let input = self.inputs.iter().find(|input| input.id == topic);
        let is_before_growth = input.is_some_and(|input| record.offset < input.last_growth(partition));
        let times = &mut self.tasks[record.task.unsigned_abs() as usize];
        times.now_max = times.now_max.max(time);
        if record.is_stray || is_before_growth {
            times.departures = times.departures.max(time);
        }
    }

    /// Returns the former tasks of a record's key that may have closed a window of the record.
    pub(super) fn ahead_of(&mut self, plan: &Plan, record: &Routed<'_>) -> Result<Vec<i32>> {
        let mut ahead = Vec::new();
        for task in numbers(self.tasks.len() as u32) {
            let TaskTimes { departures, now_max } = *self.times(task);
            let latest = now_max.min(departures.saturating_add(self.reach));
            let may_be_closed =
                departures != UNKNOWN && record.message.time < latest.saturating_sub(self.grace);
            if task != record.task && may_be_closed && self.has_had(plan, task, record)? {
                ahead.push(task);
            }
        }
        Ok(ahead)
    }

    /// Returns whether a task may have had the key of a record.
    fn has_had(&mut self, plan: &Plan, task: i32, record: &Routed<'_>) -> Result<bool> {
        let placed = match &mut self.placed {
            Some(placed) => placed,
            unknown => unknown.insert(Placed::read(plan, &self.inputs)?),
        };
        let hash = murmur2(record.key);
        let was_hashed_there = |hash| self.inputs.iter().any(|input| input.has_placed(hash, task));
        let Placed::Otherwise { keys, incomplete } = placed else {
            // Producers hash the key as they have spelled it.
            return Ok(
                was_hashed_there(hash) || was_hashed_there(murmur2(record.message.key.unwrap_or_default()))
            );
        };
        let is_in_new_task = self.inputs.iter().any(|input| input.has_added(record.task));
        let is_routed_by_hash = !plan.topics[record.message.topic.0].has_own_tasks;
        Ok(keys.contains(&(hash, task))
            || is_in_new_task && incomplete.contains(&task)
            || is_routed_by_hash && was_hashed_there(hash))
    }
}

impl Input {
    fn has_grown(&self) -> bool {
        self.history.periods.len() > 1 || self.history.periods.iter().any(Period::may_have_grown)
    }

    /// Returns where a partition ended at the last growth whose offsets are known.
    fn last_growth(&self, partition: i32) -> Offset {
        self.history.periods.iter().rev().nth(1).map_or(0, |period| period.end(partition))
    }

    /// Returns whether a growth has added this partition.
    fn has_added(&self, partition: i32) -> bool {
        self.history.periods.first().is_some_and(|first| partition.unsigned_abs() >= first.partitions())
            && self.has_grown()
    }

    /// Returns whether an earlier number of partitions has placed the keys with this hash in a partition.
    fn has_placed(&self, hash: u32, partition: i32) -> bool {
        let current = self.history.periods.last().map_or(0, Period::partitions);
        let mut counts = self.history.periods.iter().filter_map(|period| period.count_for(hash, partition));
        counts.any(|count| count < current)
    }

    /// Returns the offsets of a partition before which keys can have had other tasks than now.
    fn ends(&self, planned: &PlannedTopic, partition: i32) -> Vec<Offset> {
        let periods = self.history.periods.iter();
        let earlier = periods
            .filter(|period| period.ends.is_some() || period.may_have_grown() || !planned.has_own_tasks);
        earlier.map(|period| period.end(partition)).collect()
    }
}

impl Placed {
    #[cold]
    fn read(plan: &Plan, inputs: &[Input]) -> Result<Placed> {
        let mut keys = HashSet::new();
        let mut incomplete = HashSet::new();
        let mut is_by_hash = true;
        let mut buffer = Vec::new();
        for input in inputs.iter().filter(|input| plan.topics[input.id.0].is_timed) {
            let planned = &plan.topics[input.id.0];
            for number in numbers(planned.partitions) {
                let mut add = |key: &[u8]| {
                    let mut periods = input.history.periods.iter();
                    is_by_hash &= periods.any(|period| period.count_for(murmur2(key), number).is_some());
                    let key = planned.task_key(Some(key), &mut buffer).unwrap_or(key);
                    keys.insert((murmur2(key), number));
                };
                let mut start = 0;
                for end in input.ends(planned, number) {
                    if !read_last_keys(&input.topic, number, start..end, &mut add)? {
                        incomplete.insert(number);
                    }
                    start = end;
                }
            }
        }
        Ok(if is_by_hash { Placed::ByHash } else { Placed::Otherwise { keys, incomplete } })
    }
}
