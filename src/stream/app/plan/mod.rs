//! How a topology runs on the topics of a store: its tasks, and the ways that records take from one task to another.

mod placement;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::progress::{Description, Placement, Spelling};
use crate::sorted::SortedSet;
use crate::stream::graph::{Graph, Topology};
use crate::stream::ids::{StateId, StepId, TopicId};
use crate::stream::keys::{Encode, Respell};
use crate::stream::serde::Stored;
use crate::stream::state::SharedState;
use crate::stream::task::Task;
use crate::stream::windows::Windowed;
use crate::topic::partitioner::partition_of;
use crate::{ErrorKind, Result, Store, TimestampType, Topic};
use placement::{count_partitions, place, stored_states};

/// The steps that run together, and what they use. There is a task for each of its `partitions`.
pub(super) struct SubTopology {
    pub(super) steps: Vec<StepId>,
    pub(super) inputs: Vec<TopicId>,
    pub(super) states: Vec<StateId>,
    /// The states whose stream time several tasks share, in the order of their steps.
    pub(super) shared_clocks: Vec<StateId>,
    pub(super) partitions: u32,
    /// That of all states that are neither `shared` nor `processors`.
    placement: Placement,
    /// The states of the processors that were planned for each task, and their placement unless they become `shared`.
    pub(super) processors: Vec<StateId>,
    processor_placement: Placement,
    /// The states of the processors that all tasks share.
    pub(super) shared: Vec<StateId>,
    /// The stored states whose rows were placed in another way.
    pub(super) moved: Vec<StateId>,
    /// Whether it has an aggregation in windows, and so all windows of a key in one task.
    pub(super) has_windows: bool,
    /// Whether a key stays in the task that has its rows, which need not be that of its hash.
    pub(super) follows_partitions: bool,
    /// It does, but an earlier version has put its rows into the tasks of their hashes, whatever their partitions were.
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

    /// Whether the key of a table's row tells which task gets its records.
    pub(super) fn can_move(&self) -> bool {
        matches!(self.placement, Placement::Hash(1, _) | Placement::Hash(_, Spelling::State))
    }

    /// How many of the tasks use a state of their own.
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
    /// How many of these have processors, if a record can need those of another task.
    processor_tasks: Option<u32>,
    /// Whether the records that the application sends there are passed to that part in memory.
    pub(super) is_passed_on: bool,
    /// Its keys are windows, and meet those of an aggregation in that part. An aggregation has all windows of a key in
    /// one task, so the times do not count for the partition.
    pub(super) meets_windows: bool,
    /// How its keys become the bytes that choose the task, if they can be spelled in other ways.
    respell: Option<(Respell, Option<Encode>)>,
    /// Whether its records go to the task that has rows of their key.
    pub(super) follows_rows: bool,
    /// Whether the other records go to the task of their partition.
    pub(super) has_own_tasks: bool,
    /// Whether its records can make rows that depend on the stream time of their task, and so have to stay there.
    pub(super) is_timed: bool,
}

impl PlannedTopic {
    /// Returns the bytes of a key that choose its task.
    #[inline]
    pub(super) fn task_key<'k>(&self, key: Option<&'k [u8]>, buffer: &'k mut Vec<u8>) -> Option<&'k [u8]> {
        let mut key = key?;
        if let Some((respell, encode)) = &self.respell
            && self.tasks > Some(1)
        {
            buffer.clear();
            // A key that cannot be decoded makes its record fail in whichever task gets it.
            if catch_unwind(AssertUnwindSafe(|| respell(key, *encode, buffer))).unwrap_or(false) {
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

    /// The task with the processors for such a record. `None` if that is always the task of the record.
    #[inline]
    pub(super) fn processors_of(&self, task_key: Option<&[u8]>, partition: i32) -> Option<i32> {
        self.processor_tasks.map(|tasks| choose(task_key, partition, tasks))
    }
}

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
    /// Checks the topics of the user. This changes nothing in the store. `split` are the states that were found to have
    /// the same row in two tasks.
    pub(super) fn new(
        topology: &Topology,
        stored: Option<&Description>,
        split: &[StateId],
        store: &Store,
    ) -> Result<Plan> {
        let mut names = SortedSet::new();
        if let Some(state) = topology.states.iter().find(|state| !names.insert(&state.name)) {
            let why = format!("two tables have the name {:?}", state.name);
            return Err(ErrorKind::InvalidTopology { app: topology.name.clone(), why }.into());
        }
        let mut parts: Vec<SubTopology> =
            topology.parts().into_iter().map(|steps| part(topology, steps)).collect();
        let mut topics = Vec::new();
        for (id, topic) in topology.topics.iter().enumerate() {
            let id = TopicId(id);
            let stored = if topic.internal { None } else { Some(store.topic(&topic.name)?) };
            let reader = parts.iter().position(|part| part.inputs.contains(&id));

            topics.push(PlannedTopic {
                meets_windows: topic.has_windows && reader.is_some_and(|part| parts[part].has_windows),
                respell: None,
                follows_rows: false,
                has_own_tasks: false,
                is_timed: false,
                partitions: stored.as_ref().map_or(1, Topic::partitions),
                is_passed_on: reader.is_some() && can_pass_on(topology, id, stored.as_ref()),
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
        let states = ids.map(|id| if self.parts[part].states.contains(&id) { Some(state(id)) } else { None });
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

    /// The place of each topic among records with the same timestamp. A table gets its records before a stream that is
    /// joined with it.
    pub(super) fn precedence(&self) -> Vec<usize> {
        let topology = &self.topology;
        let sources =
            |step| topology.sources_of(&topology.upstream(step, |topic| self.topics[topic.0].is_passed_on));
        let mut pairs = Vec::new();
        for (tables, streams) in
            topology.lookups.iter().map(|(table, stream)| (sources(*table), sources(*stream)))
        {
            let all = tables.iter().flat_map(|table| streams.iter().map(move |stream| (*table, *stream)));
            pairs.extend(all.filter(|(table, stream)| !(streams.contains(table) && tables.contains(stream))));
        }
        // The results of one join can be the table of the next one.
        let mut places = vec![0; self.topics.len()];
        for (table, stream) in (0..self.topics.len()).flat_map(|_| &pairs) {
            places[stream.0] = places[stream.0].max(places[table.0] + 1);
        }
        places
    }

    /// The part that has this state.
    pub(super) fn part_of(&self, state: StateId) -> &SubTopology {
        self.parts.iter().find(|part| part.states.contains(&state)).expect("each step is in a part")
    }
}

fn part(topology: &Graph, steps: Vec<StepId>) -> SubTopology {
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

/// Records have to go through the store if they can come back to the same topic, because that may never end, and if
/// the topic gives them other timestamps.
fn can_pass_on(topology: &Graph, topic: TopicId, stored: Option<&Topic>) -> bool {
    let Some(stored) = stored else { return true };
    let is_loop = |sink| topology.sources_of(&topology.upstream(sink, |_| true)).contains(&topic);
    topology.sinks(topic).next().is_some()
        && !topology.sinks(topic).any(is_loop)
        && stored.config().get_timestamp_type() == TimestampType::CreateTime
}
