//! How a topology runs on the topics of a store: its tasks, and the ways that records take from one task to another.

mod placement;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::progress::{Description, Placement, Spelling};
use crate::features::stream::graph::{Graph, Topology};
use crate::features::stream::ids::{StateId, StepId, TopicId};
use crate::features::stream::keys::{Encode, Respell};
use crate::features::stream::serde::Stored;
use crate::features::stream::state::SharedState;
use crate::features::stream::task::Task;
use crate::features::stream::windows::Windowed;
use crate::wall::partition_of;
use crate::writing::TimestampType;
use crate::{ErrorKind, Result, Store, Topic};
use placement::{count_partitions, place, stored_states};

/// A part of the topology: steps that run together, with their inputs and states. It has `partitions` tasks.
pub(super) struct SubTopology {
    pub(super) steps: Vec<StepId>,
    pub(super) inputs: Vec<TopicId>,
    pub(super) states: Vec<StateId>,
    /// The states whose stream time several tasks share, in the order of their steps.
    pub(super) shared_clocks: Vec<StateId>,
    pub(super) partitions: u32,
    /// The placement of all states that are in neither `shared` nor `processors`.
    placement: Placement,
    /// The states of the processors that were planned for each task, and their placement unless they become `shared`.
    pub(super) processors: Vec<StateId>,
    processor_placement: Placement,
    /// The states of the processors that all tasks share.
    pub(super) shared: Vec<StateId>,
    /// The stored states whose rows were placed in another way, and have to be moved.
    pub(super) moved: Vec<StateId>,
    /// Whether it has an aggregation in windows, and so all windows of a key in one task.
    pub(super) has_windows: bool,
    /// Whether a key stays in the task that has its rows, which need not be that of its hash.
    pub(super) follows_partitions: bool,
    /// Whether the part follows partitions, but an earlier version of this crate has put its rows into the tasks of
    /// their hashes. The partitions of the keys are then learned from recent records.
    pub(super) learns_partitions: bool,
}

impl SubTopology {
    pub(super) fn placement_of(&self, state: StateId) -> Placement {
        if self.shared.contains(&state) {
            Placement::Shared
        } else if self.processors.contains(&state) {
            self.processor_placement
        } else {
            self.placement
        }
    }

    /// Whether the task of a stored row can be computed from its key, so that the row can be moved there.
    pub(super) fn can_move(&self) -> bool {
        matches!(self.placement, Placement::Hash(1, _) | Placement::Hash(_, Spelling::State))
    }

    /// The number of tasks that have their own copy of a state.
    pub(super) fn tasks_with(&self, state: StateId) -> u32 {
        match self.placement_of(state) {
            Placement::Partition => self.partitions,
            Placement::Hash(tasks, _) => tasks,
            Placement::Shared => 1,
        }
    }
}

/// A topic of the topology.
pub(super) struct PlannedTopic {
    /// The topic in the store. `None` for internal topics.
    pub(super) stored: Option<Topic>,
    pub(super) partitions: u32,
    /// The part that reads it.
    pub(super) reader: Option<usize>,
    /// The number of tasks of that part, if it gets its records by key.
    pub(super) tasks: Option<u32>,
    /// How many of these tasks have processors, if a record can need the processors of another task.
    processor_tasks: Option<u32>,
    /// Whether the records that the application sends to this topic are passed to its reader in memory.
    pub(super) is_passed_on: bool,
    /// Whether the records that the application reads from this topic can lead to further records in it.
    pub(super) is_in_loop: bool,
    /// Whether its keys are windows that meet those of an aggregation in the reading part. An aggregation has all
    /// windows of a key in one task, so the times of a window are not hashed.
    pub(super) meets_windows: bool,
    /// The function that normalizes its keys before they are hashed, if they can be encoded in several ways.
    respell: Option<(Respell, Option<Encode>)>,
    /// Whether its records go to the task that has rows of their key.
    pub(super) follows_rows: bool,
    /// Whether a record whose key has no rows yet goes to the task of its partition.
    pub(super) has_own_tasks: bool,
    /// Whether its records can make rows that depend on the stream time of their task, and so have to stay there.
    pub(super) is_timed: bool,
}

impl PlannedTopic {
    /// Returns the bytes of a key whose hash chooses its task. A key that can be encoded in several ways is first
    /// normalized into `buffer`: `respell` decodes it and encodes it again, so that equal keys have equal bytes.
    #[inline]
    pub(super) fn task_key<'k>(&self, key: Option<&'k [u8]>, buffer: &'k mut Vec<u8>) -> Option<&'k [u8]> {
        let mut key = key?;
        let has_several_tasks = self.tasks.is_some_and(|tasks| tasks > 1);
        if let Some((respell, encode)) = &self.respell
            && has_several_tasks
        {
            buffer.clear();
            // A key that cannot be decoded makes its record fail in whichever task gets it.
            let is_normalized =
                catch_unwind(AssertUnwindSafe(|| respell(key, *encode, buffer))).unwrap_or(false);
            if is_normalized {
                key = buffer;
            }
        }
        if self.meets_windows
            && let Some(record_key) = Windowed::<()>::record_key(key)
        {
            return Some(record_key);
        }
        Some(key)
    }

    /// The partition for a record that the task `from` sends to this topic.
    #[inline]
    pub(super) fn partition_of(&self, key: Option<&[u8]>, from: i32) -> i32 {
        let count = match self.tasks {
            Some(tasks) if self.stored.is_none() => tasks,
            _ => self.partitions,
        };
        choose(key, from, count)
    }

    /// The task for a record of this partition, by the hash of its [`task_key`](PlannedTopic::task_key).
    #[inline]
    pub(super) fn task_of(&self, task_key: Option<&[u8]>, partition: i32) -> i32 {
        self.tasks.map_or(partition, |tasks| choose(task_key, partition, tasks))
    }

    /// The task that has the processors for a record with this key. `None` if that is always the task of the record.
    #[inline]
    pub(super) fn processors_of(&self, task_key: Option<&[u8]>, partition: i32) -> Option<i32> {
        self.processor_tasks.map(|tasks| choose(task_key, partition, tasks))
    }
}

/// Chooses one of `count` partitions or tasks by the hash of `key`. Without a key it takes `keyless`, modulo `count`.
#[inline]
fn choose(key: Option<&[u8]>, keyless: i32, count: u32) -> i32 {
    let chosen = match key {
        Some(key) if count > 1 => partition_of(key, count),
        _ => keyless.unsigned_abs() % count,
    };
    chosen as i32
}

pub(super) struct Plan {
    pub(super) topology: Topology,
    pub(super) parts: Vec<SubTopology>,
    /// In the order of [`Graph::topics`].
    pub(super) topics: Vec<PlannedTopic>,
    /// The stored states whose rows cannot be brought to the tasks that get their records.
    pub(super) misplaced: Vec<StateId>,
}

impl Plan {
    /// Plans the tasks of a topology for the current topics. Fails if a topic of the user is missing, and changes
    /// nothing in the store. `stored` describes the states that an earlier run has stored. `split` lists the states in
    /// which two tasks were found to have a row with the same key.
    pub(super) fn new(
        topology: &Topology,
        stored: Option<&Description>,
        split: &[StateId],
        store: &Store,
    ) -> Result<Plan> {
        let mut names = BTreeSet::new();
        if let Some(state) = topology.states.iter().find(|state| !names.insert(&state.name)) {
            let why = format!("two tables have the name {:?}", state.name);
            return Err(ErrorKind::InvalidTopology { app: topology.name.clone(), why }.into());
        }
        // A part is a sub-topology: steps that run together in each of its tasks.
        let mut parts: Vec<SubTopology> =
            topology.parts().into_iter().map(|steps| new_part(topology, steps)).collect();
        // Describe each topic. How its records reach their tasks is set below, by `place`.
        let mut topics = Vec::new();
        for (id, topic) in topology.topics.iter().enumerate() {
            let id = TopicId(id);
            let stored = if topic.internal { None } else { Some(store.topic(&topic.name)?) };
            let reader = parts.iter().position(|part| part.inputs.contains(&id));
            let is_in_loop = is_in_loop(topology, id);
            topics.push(PlannedTopic {
                meets_windows: topic.has_windows && reader.is_some_and(|part| parts[part].has_windows),
                respell: None,
                follows_rows: false,
                has_own_tasks: false,
                is_timed: false,
                partitions: stored.as_ref().map_or(1, Topic::partitions),
                is_passed_on: reader.is_some() && can_pass_on(topology, id, stored.as_ref(), is_in_loop),
                is_in_loop,
                reader,
                tasks: None,
                processor_tasks: None,
                stored,
            });
        }
        count_partitions(topology, &mut topics);
        let mut misplaced = Vec::new();
        for part in &mut parts {
            let stored = stored_states(topology, part, stored, store)?;
            misplaced.extend(place(topology, part, &mut topics, &stored, split));
            // If the part has several tasks, list the states for which all its tasks must have the same stream time.
            if part.partitions > 1 {
                let shares_time =
                    |id: &&StateId| topology.states[id.0].shares_time || part.shared.contains(id);
                part.shared_clocks.extend(part.states.iter().filter(shares_time));
            }
        }
        Ok(Plan { topology: Arc::clone(topology), parts, topics, misplaced })
    }

    /// Returns a task of a part. `state` returns each of its states.
    pub(super) fn new_task(&self, part: usize, mut state: impl FnMut(StateId) -> SharedState) -> Task {
        let ids = (0..self.topology.states.len()).map(StateId);
        let states = ids.map(|id| self.parts[part].states.contains(&id).then(|| state(id)));
        Task::new(self.topology.memories, states.collect())
    }

    /// Whether the application reads an encrypted topic.
    pub(super) fn is_encrypted(&self) -> bool {
        self.inputs().any(|(_, topic)| topic.config().get_encrypted())
    }

    pub(super) fn name(&self) -> &str {
        &self.topology.name
    }

    /// The topics of the user that the application reads.
    pub(super) fn inputs(&self) -> impl Iterator<Item = (TopicId, &Topic)> {
        let read = self.topics.iter().enumerate().filter(|(_, topic)| topic.reader.is_some());
        read.filter_map(|(id, topic)| Some((TopicId(id), topic.stored.as_ref()?)))
    }

    /// Returns the rank of each topic among records with the same timestamp, the lowest first. A table gets its records
    /// before a stream that is joined with it.
    pub(super) fn precedence(&self) -> Vec<usize> {
        let topology = &self.topology;
        let sources =
            |step| topology.sources_of(&topology.upstream(step, |topic| self.topics[topic.0].is_passed_on));
        // Collect the pairs of topics of which the first feeds a table, and the second a stream that looks rows up in
        // it. Two topics that both feed both sides have no order.
        let mut pairs = Vec::new();
        for (table_step, stream_step) in &topology.lookups {
            let tables = sources(*table_step);
            let streams = sources(*stream_step);
            let candidates = tables.iter().flat_map(|table| streams.iter().map(|stream| (*table, *stream)));
            let both_feed_both =
                |(table, stream): &(TopicId, TopicId)| streams.contains(table) && tables.contains(stream);
            pairs.extend(candidates.filter(|pair| !both_feed_both(pair)));
        }
        // The results of one join can be the table of the next one, so the ranks are propagated once for each topic.
        let mut ranks = vec![0; self.topics.len()];
        for _ in 0..self.topics.len() {
            for (table, stream) in &pairs {
                ranks[stream.0] = ranks[stream.0].max(ranks[table.0] + 1);
            }
        }
        ranks
    }

    /// The part that has this state.
    pub(super) fn part_of(&self, state: StateId) -> &SubTopology {
        self.parts.iter().find(|part| part.states.contains(&state)).expect("each step is in a part")
    }
}

/// Creates the plan of the part of the topology (the sub-topology) that consists of `steps`. Its number of tasks, and
/// the distribution of its rows over them, have placeholder values until `place` sets them.
fn new_part(topology: &Graph, steps: Vec<StepId>) -> SubTopology {
    let states = topology.states.iter().enumerate();
    let states: Vec<StateId> =
        states.filter(|(_, state)| steps.contains(&state.step)).map(|(id, _)| StateId(id)).collect();
    SubTopology {
        inputs: topology.sources_of(&steps),
        has_windows: states.iter().any(|id| topology.states[id.0].layout.has_windows()),
        steps,
        states,
        shared_clocks: Vec::new(),
        partitions: 0,
        placement: Placement::Partition,
        processors: Vec::new(),
        processor_placement: Placement::Partition,
        shared: Vec::new(),
        moved: Vec::new(),
        follows_partitions: false,
        learns_partitions: false,
    }
}

fn is_in_loop(topology: &Graph, topic: TopicId) -> bool {
    topology.sinks(topic).any(|sink| topology.sources_of(&topology.upstream(sink, |_| true)).contains(&topic))
}

/// Whether the application can pass its own records for a topic on in memory. They have to go through the store if they
/// can come back to the same topic, because that may never end, and if the topic gives them other timestamps.
fn can_pass_on(topology: &Graph, topic: TopicId, stored: Option<&Topic>, is_in_loop: bool) -> bool {
    let Some(stored) = stored else { return true };
    topology.sinks(topic).next().is_some()
        && !is_in_loop
        && stored.config().get_timestamp_type() == TimestampType::CreateTime
}
