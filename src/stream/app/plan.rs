//! How a topology runs on the topics of a store: its tasks, with equal numbers of partitions where records have to
//! meet, and the ways that records take from one task to another.

use std::sync::Arc;

use crate::sorted::SortedSet;
use crate::stream::graph::{Graph, Topology};
use crate::stream::ids::{StateId, StepId, TopicId};
use crate::stream::serde::Stored;
use crate::stream::windows::Windowed;
use crate::topic::partitioner::partition_of;
use crate::{ErrorKind, Result, Store, TimestampType, Topic};

/// The steps that run together, and what they use. There is a task for each partition.
pub(super) struct SubTopology {
    pub(super) steps: Vec<StepId>,
    pub(super) inputs: Vec<TopicId>,
    pub(super) states: Vec<StateId>,
    /// The states whose stream time several tasks share, in the order of their steps.
    pub(super) shared_clocks: Vec<StateId>,
    pub(super) partitions: u32,
}

/// A topic of the topology.
pub(super) struct PlannedTopic {
    /// The topic in the store. `None` for internal topics.
    pub(super) stored: Option<Topic>,
    pub(super) partitions: u32,
    /// The part that reads it.
    pub(super) reader: Option<usize>,
    /// Whether the records that the application sends there are passed to that part in memory.
    pub(super) is_passed_on: bool,
    /// Its keys are windows, and meet those of an aggregation in that part. An aggregation has all windows of a key in
    /// one task, so the times do not count for the partition.
    pub(super) meets_windows: bool,
}

impl PlannedTopic {
    #[inline]
    pub(super) fn partition_of(&self, key: &[u8]) -> u32 {
        let without_times = Windowed::<()>::record_key(key).filter(|_| self.meets_windows);
        partition_of(without_times.unwrap_or(key), self.partitions)
    }
}

pub(super) struct Plan {
    pub(super) topology: Topology,
    pub(super) parts: Vec<SubTopology>,
    /// In the order of [`Graph::topics`].
    pub(super) topics: Vec<PlannedTopic>,
}

impl Plan {
    /// Checks the topics of the user. This changes nothing in the store.
    pub(super) fn new(topology: &Topology, store: &Store) -> Result<Plan> {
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
            let stored = (!topic.internal).then(|| store.topic(&topic.name)).transpose()?;
            let reader = parts.iter().position(|part| part.inputs.contains(&id));
            let mut states = reader.into_iter().flat_map(|part| &parts[part].states);
            topics.push(PlannedTopic {
                meets_windows: topic.has_windows
                    && states.any(|id| topology.states[id.0].layout.has_windows()),
                partitions: stored.as_ref().map_or(1, Topic::partitions),
                is_passed_on: reader.is_some() && can_pass_on(topology, id, stored.as_ref()),
                reader,
                stored,
            });
        }
        count_partitions(topology, &mut topics)?;
        for part in &mut parts {
            // Tables that only get repartitioned records do not depend on the partitions of any input.
            if part.inputs.iter().all(|topic| topics[topic.0].stored.is_none())
                && let Some(count) = stored_partitions(topology, part, store)?
                && part.inputs.iter().map(|topic| topics[topic.0].partitions).max() != Some(count)
            {
                part.inputs.iter().for_each(|topic| topics[topic.0].partitions = count);
            }
            part.partitions = part.inputs.iter().map(|topic| topics[topic.0].partitions).max().unwrap_or(0);
            if part.partitions > 1 {
                part.shared_clocks.extend(part.states.iter().filter(|id| topology.states[id.0].shares_time));
            }
        }
        Ok(Plan { topology: Arc::clone(topology), parts, topics })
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

    /// The number of tasks that have this state.
    pub(super) fn partitions_of(&self, state: StateId) -> u32 {
        self.parts.iter().find(|part| part.states.contains(&state)).map_or(1, |part| part.partitions)
    }
}

pub(super) fn changelog_name(app: &str, state: &str) -> String {
    format!("{app}-{state}-changelog")
}

/// Returns a topic, or `None` if it does not exist.
pub(super) fn find_topic(store: &Store, name: &str) -> Result<Option<Topic>> {
    match store.topic(name) {
        Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// The numbers of this many partitions.
pub(super) fn numbers(partitions: u32) -> std::ops::Range<i32> {
    0..i32::try_from(partitions).unwrap_or(i32::MAX)
}

/// Whether anything was ever written to a topic.
pub(super) fn is_used(topic: &Topic) -> Result<bool> {
    for number in numbers(topic.partitions()) {
        if topic.partition(number)?.try_log_end_offset()? > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

fn part(topology: &Graph, steps: Vec<StepId>) -> SubTopology {
    let states = topology.states.iter().enumerate();
    let states = states.filter(|(_, state)| steps.contains(&state.step)).map(|(id, _)| StateId(id)).collect();
    SubTopology {
        inputs: topology.sources_of(&steps),
        steps,
        states,
        shared_clocks: Vec::new(),
        partitions: 0,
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

/// The number of partitions with which the states of a part were stored.
fn stored_partitions(topology: &Graph, part: &SubTopology, store: &Store) -> Result<Option<u32>> {
    for state in &part.states {
        let name = changelog_name(&topology.name, &topology.states[state.0].name);
        if let Some(changelog) = find_topic(store, &name)?
            && is_used(&changelog)?
        {
            return Ok(Some(changelog.partitions()));
        }
    }
    Ok(None)
}

/// Gives each internal topic as many partitions as the topics whose records it takes, but topics that are joined
/// must have the same number.
fn count_partitions(topology: &Graph, topics: &mut [PlannedTopic]) -> Result<()> {
    let sources_before = |step| topology.sources_of(&topology.upstream(step, |_| false));
    let internal: Vec<TopicId> =
        (0..topology.topics.len()).map(TopicId).filter(|topic| topology.topics[topic.0].internal).collect();
    // Each pass decides at least one topic, or repeats the result of the last one.
    for _ in 0..=internal.len() {
        for topic in &internal {
            let sources = topology.sinks(*topic).flat_map(sources_before);
            topics[topic.0].partitions = sources.map(|source| topics[source.0].partitions).max().unwrap_or(1);
        }
        for join in &topology.joins {
            let (made, given): (Vec<TopicId>, Vec<TopicId>) =
                sources_before(*join).into_iter().partition(|topic| topology.topics[topic.0].internal);
            let counts: Vec<u32> = given.iter().map(|topic| topics[topic.0].partitions).collect();
            if counts.windows(2).any(|two| two[0] != two[1]) {
                let topics = given.iter().map(|topic| topology.topic_name(*topic)).zip(counts).collect();
                return Err(ErrorKind::PartitionsDiffer { app: topology.name.clone(), topics }.into());
            }
            let most = made.iter().map(|topic| topics[topic.0].partitions).max().unwrap_or(1);
            let count = counts.first().copied().unwrap_or(most);
            made.iter().for_each(|topic| topics[topic.0].partitions = count);
        }
    }
    Ok(())
}
