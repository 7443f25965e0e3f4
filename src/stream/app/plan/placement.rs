//! Decides which task gets a record, so that all records of a key meet in one task before a step with state.
//!
//! A part with state gets each record in the task of its key, whatever partition the record is in. So its tables depend
//! neither on the numbers of partitions of its inputs, nor on the partitioners of their producers.
//!
//! States that were stored without `StateDescription::by_key` have each row in the task of its input's partition. If
//! that has put no key into two tasks, their part continues in this way. Otherwise these states are built again.

use super::{PlannedTopic, SubTopology};
use crate::stream::app::progress::Description;
use crate::stream::app::topics::{changelog_name, find_topic, is_used};
use crate::stream::graph::Graph;
use crate::stream::ids::{StateId, StepId, TopicId};
use crate::stream::serde::Serde;
use crate::{Result, Store, Topic};

/// Sets the number of tasks of a part, and how the records of its inputs reach them. Returns the stored states whose
/// rows are in other tasks than their records will be.
pub(super) fn place(
    topology: &Graph,
    part: &mut SubTopology,
    topics: &mut [PlannedTopic],
    stored: Option<&Description>,
    store: &Store,
) -> Result<Vec<StateId>> {
    let (mut stored_tasks, mut by_partition) = (None, Vec::new());
    for id in &part.states {
        let name = &topology.states[id.0].name;
        let described = stored.and_then(|stored| stored.states.iter().find(|state| state.name == *name));
        let changelog = find_topic(store, &changelog_name(&topology.name, name))?;
        let has_rows = changelog.as_ref().map(is_used).transpose()? == Some(true)
            && (described.is_some() || stored.is_none());
        stored_tasks = stored_tasks.or(changelog.filter(|_| has_rows).as_ref().map(Topic::partitions));
        by_partition.extend(described.map_or(has_rows, |state| !state.by_key).then_some(*id));
    }

    let partitions = |topic: &TopicId| topics[topic.0].partitions;
    let is_stored = |topic: &TopicId| topics[topic.0].stored.is_some();
    let most = part.inputs.iter().map(partitions).max().unwrap_or(0);
    let joins = topology.joins.iter().copied().filter(|step| part.steps.contains(step));
    let keyed = Vec::from_iter(part.states.iter().map(|id| topology.states[id.0].step).chain(joins));
    // The key `()` stands for any bytes.
    let ignores_keys = |step: StepId| {
        let mut states = topology.states.iter().filter(|state| state.step == step);
        states.any(|state| state.encodings[0] == <()>::ENCODING)
            && inputs(topology, step).iter().any(is_stored)
    };
    let splits_keys = |step: StepId| {
        let counts = Vec::from_iter(inputs(topology, step).iter().map(partitions));
        counts.iter().any(|count| *count != counts[0] || *count > 1 && ignores_keys(step))
    };

    part.by_key = !part.states.is_empty()
        && (by_partition.is_empty()
            || stored_tasks != Some(most)
            || keyed.iter().any(|step| splits_keys(*step)));
    if !part.by_key {
        part.partitions = most;
        return Ok(Vec::new());
    }
    // The bytes of equal keys can differ here, so only one task can have all records of a key.
    let needs_one_task = keyed.iter().any(|step| ignores_keys(*step) || mixes_codecs(topology, *step));
    part.partitions = if needs_one_task { 1 } else { stored_tasks.unwrap_or(most) };
    by_partition.retain(|id| {
        let step = topology.states[id.0].step;
        let has_moved =
            |topic: &TopicId| partitions(topic) != if is_stored(topic) { part.partitions } else { most };
        splits_keys(step) || inputs(topology, step).iter().any(has_moved)
    });
    for topic in &part.inputs {
        topics[topic.0].tasks = Some(part.partitions);
    }
    Ok(by_partition)
}

/// The topics whose records reach a step without a repartition.
fn inputs(topology: &Graph, step: StepId) -> Vec<TopicId> {
    topology.sources_of(&topology.upstream(step, |_| false))
}

/// Whether the keys of a typed topic, which has a codec of its own, meet those of another topic at this step.
fn mixes_codecs(topology: &Graph, step: StepId) -> bool {
    let before = topology.upstream(step, |_| false);
    topology.typed_sources.iter().any(|source| before.contains(source))
        && topology.sources_of(&before).len() > 1
}

/// Gives each internal topic as many partitions as the topics whose records it takes, or that it is joined with.
pub(super) fn count_partitions(topology: &Graph, topics: &mut [PlannedTopic]) {
    let is_internal = |topic: &TopicId| topology.topics[topic.0].internal;
    let internal = Vec::from_iter((0..topology.topics.len()).map(TopicId).filter(is_internal));
    let most = |of: &[TopicId], topics: &[PlannedTopic]| of.iter().map(|id| topics[id.0].partitions).max();
    // Each pass decides at least one topic, or repeats the result of the last one.
    for _ in 0..=internal.len() {
        for topic in &internal {
            let sources = Vec::from_iter(topology.sinks(*topic).flat_map(|sink| inputs(topology, sink)));
            topics[topic.0].partitions = most(&sources, topics).unwrap_or(1);
        }
        for join in &topology.joins {
            let (made, given): (Vec<_>, Vec<_>) = inputs(topology, *join).into_iter().partition(is_internal);
            let count = most(&given, topics).or(most(&made, topics)).unwrap_or(1);
            made.iter().for_each(|topic| topics[topic.0].partitions = count);
        }
    }
}
