//! Finds the end offsets that the partitions of an input had at each *growth*, when the topic got more partitions. The
//! records before them are processed first, because later records of their keys can be in other partitions.

use std::collections::VecDeque;

use super::context::AppContext;
use crate::features::handlers::Stoppable;
use crate::features::stream::graph::{Graph, StepKind};
use crate::features::stream::grouped::Method;
use crate::features::stream::ids::{StepId, TopicId};
use crate::wall::{Period, murmur2};
use crate::{Offset, Result, Topic};

/// Returns the end offsets of all partitions at each growth, the oldest first. `starts` has the offsets from which the
/// partitions are read. The result is empty if the order of the records does not matter: see [`is_ordered_by_time`].
pub(super) fn ends(
    context: &AppContext,
    id: TopicId,
    topic: &Topic,
    starts: &[Offset],
) -> Result<VecDeque<Vec<Offset>>> {
    let topology = &context.topology;
    let mut growths = VecDeque::<Vec<Offset>>::new();
    if is_ordered_by_time(topology, id) {
        return Ok(growths);
    }
    let history = topic.history()?;
    let mut starts = starts.to_vec();
    // A period is the time between two growths, and `period.end` the offset at which it ends in a partition.
    for period in &history.periods {
        // A copy or a repair of the store can end earlier.
        let end = |number| Ok(period.end(number).min(topic.partition(number)?.try_log_end_offset()?));
        let ends: Vec<Offset> = (0..).take(starts.len()).map(end).collect::<Result<_>>()?;
        // Search for a growth that the store has not recorded, but only if the records go to a table.
        if period.may_have_grown() && history.producers.is_empty() && is_table(topology, id) {
            growths.extend(ends_at_unrecorded_growth(context, topic, period, &starts, &ends)?);
        }
        // The next period begins where this one ends.
        for (start, end) in starts.iter_mut().zip(&ends) {
            *start = (*start).max(*end);
        }
        // The current period has no `ends`, because no growth has ended it.
        if period.ends.is_some() {
            growths.push_back(ends);
        }
    }
    Ok(growths)
}

/// Returns where each partition ended at a growth that happened during `period`, but was not recorded. A partition is
/// taken to have ended after its last record in `starts..ends` whose key the hash has placed for a smaller number of
/// partitions.
///
/// Returns `None` if the producers do not place records by the hash of their key.
fn ends_at_unrecorded_growth(
    context: &AppContext,
    topic: &Topic,
    period: &Period,
    starts: &[Offset],
    ends: &[Offset],
) -> Result<Option<Vec<Offset>>> {
    let mut growth_ends = starts.to_vec();
    for (number, (growth_end, end)) in (0..).zip(growth_ends.iter_mut().zip(ends)) {
        let partition = topic.raw_partition(number)?;
        // A read error ends this scan. The application reports it when it reads that record itself.
        let scan_start = partition.try_log_start_offset()?.max(*growth_end);
        for records in partition.scan(scan_start).map_while(Result::ok) {
            for record in records.iter().filter(|record| record.offset() < *end) {
                let Some(key) = record.key() else { continue };
                // `count` is the largest number of partitions that the topic may have had in this period and with which
                // the key belongs in this partition. Without such a number, the hash has not placed the record.
                let Some(count) = period.count_for(murmur2(key), number) else { return Ok(None) };
                if count < period.partitions() {
                    *growth_end = record.offset() + 1;
                }
            }
            if context.is_stopping() || records.next_offset().is_none_or(|next| next >= *end) {
                break;
            }
        }
    }
    Ok(Some(growth_ends))
}

/// Whether records of `topic` reach `step`, directly or through other topics.
fn reads(topology: &Graph, step: StepId, topic: TopicId) -> bool {
    topology.sources_of(&topology.upstream(step, |_| true)).contains(&topic)
}

/// Whether records of `topic` reach a table that is read from a topic.
fn is_table(topology: &Graph, topic: TopicId) -> bool {
    let mut steps = (0..).map(StepId).zip(&topology.steps);
    steps.any(|(id, step)| step.kind == StepKind::TableOfTopic && reads(topology, id, topic))
}

/// Returns whether the records of `topic` should be processed in the order of their timestamps. That is so if they go
/// to windows or joins of streams, and to no table that depends on their order. Any other order would gain nothing, and
/// would make some records late for their windows.
fn is_ordered_by_time(topology: &Graph, topic: TopicId) -> bool {
    let states = topology.states.iter().filter(|state| reads(topology, state.step, topic));
    // Each state that is not that of a window or a stream join has to be a count, whose result does not depend on the
    // order, or has to come after such a state.
    let (timed, others): (Vec<_>, Vec<_>) = states.partition(|state| state.layout.retention().is_some());
    let follows_timed =
        |step| timed.iter().any(|state| topology.upstream(step, |_| true).contains(&state.step));
    !timed.is_empty()
        && !is_table(topology, topic)
        && others.iter().all(|state| state.method == Method::Count.name() || follows_timed(state.step))
}
