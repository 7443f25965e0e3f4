//! Which tasks can run at the same time, and which have to share a unit.

use super::plan::{Plan, SubTopology};
use super::topics::numbers;
use crate::features::stream::fault::Fault;
use crate::features::stream::graph::StepKind;
use crate::features::stream::ids::TopicId;

/// Which unit has which task.
pub(super) struct Routes<'a> {
    pub(super) plan: &'a Plan,
    /// For each part and partition: the index of the unit, and the slot of the task in it.
    pub(super) slots: Vec<Vec<(usize, usize)>>,
    /// The units, grouped into stages. Those of one stage can run at the same time, and send only to later stages.
    pub(super) stages: Vec<Vec<usize>>,
    /// Whether a record that fails is skipped, instead of ending the application.
    pub(super) skips: bool,
}

impl<'a> Routes<'a> {
    /// Groups the tasks into units, and the units into stages. A part of the topology is a set of steps that run
    /// together, with one task for each partition. A unit is a set of tasks that one thread runs at a time. The units
    /// of a stage can run in parallel, and send only to later stages.
    ///
    /// Each task is a unit of its own, but tasks share one if they send to each other in a loop, share their stream
    /// time, or roll a record back together. With one thread, all tasks share one unit. `skips` says whether the
    /// application rolls back and skips a record that fails.
    pub(super) fn new(plan: &'a Plan, threads: usize, skips: bool) -> Self {
        let count = plan.parts.len();
        let reaches = reachability(plan, threads, skips);
        // Give each task its unit.
        let mut slots = Vec::<Vec<(usize, usize)>>::new();
        let mut stages = vec![Vec::new(); count];
        let mut unit_sizes: Vec<usize> = Vec::new();
        for (index, part) in plan.parts.iter().enumerate() {
            // A part runs after all parts that reach it from outside of its loop.
            let stage = (0..count).filter(|other| reaches[*other][index] && !reaches[index][*other]).count();
            // An earlier part in the same loop, whose unit this part joins.
            let earlier_in_loop = (0..index).find(|other| reaches[*other][index] && reaches[index][*other]);
            let mut loop_unit = earlier_in_loop.and_then(|other| slots[other].first()).map(|(unit, _)| *unit);
            // Outside of a loop, each task gets a new unit.
            let mut next_slot = |_| {
                let unit = loop_unit.unwrap_or_else(|| {
                    stages[stage].push(unit_sizes.len());
                    unit_sizes.push(0);
                    unit_sizes.len() - 1
                });
                loop_unit = reaches[index][index].then_some(unit);
                unit_sizes[unit] += 1;
                (unit, unit_sizes[unit] - 1)
            };
            slots.push(numbers(part.partitions).map(&mut next_slot).collect());
        }
        stages.retain(|units| !units.is_empty());
        Routes { plan, slots, stages, skips }
    }

    /// Returns the unit and the slot of a task. A partition beyond the tasks of the part wraps around.
    #[inline]
    pub(super) fn slot(&self, part: usize, partition: i32) -> (usize, usize) {
        let slots = &self.slots[part];
        let partition = partition.unsigned_abs() as usize;
        // The remainder is computed only if necessary, because a division takes longer than the rest of this function.
        slots.get(partition).copied().unwrap_or_else(|| slots[partition % slots.len()])
    }

    /// Returns the unit and the slot of the task that reads a partition of `topic`.
    #[inline]
    pub(super) fn reader(&self, topic: TopicId, partition: i32) -> (usize, usize) {
        self.slot(
            self.plan.topics[topic.0].reader.expect("only topics that are read have messages"),
            partition,
        )
    }

    /// Whether a fault ends the application.
    pub(super) fn is_fatal(&self, fault: &Fault) -> bool {
        !self.skips || !fault.is_of_record()
    }
}

/// Returns a matrix in which `[from][to]` says whether records get from one part of the topology to another, directly
/// or through others. A part is a set of steps that run together, with one task for each partition.
///
/// The caller puts all tasks of a loop into one unit, which one thread runs at a time. So parts whose tasks must share
/// a unit are entered as a loop. `skips` says whether the application rolls back and skips a record that fails.
fn reachability(plan: &Plan, threads: usize, skips: bool) -> Vec<Vec<bool>> {
    let count = plan.parts.len();
    // With one thread, all tasks share a unit.
    let mut reaches = vec![vec![threads == 1; count]; count];
    for (from, part) in plan.parts.iter().enumerate() {
        let written_topics = outputs(plan, part).map(|topic| &plan.topics[topic.0]);
        for topic in written_topics.filter(|topic| topic.is_passed_on) {
            if let Some(to) = topic.reader {
                reaches[from][to] = true;
            }
        }
        // Tasks that share their stream time share a unit.
        reaches[from][from] |= !part.shared_clocks.is_empty();
    }
    let together = if skips { rolled_back_together(plan) } else { Vec::new() };
    for from in &together {
        for to in &together {
            reaches[*from][*to] = true;
        }
    }
    // Compute the transitive closure.
    for via in 0..count {
        let onwards = reaches[via].clone();
        for row in reaches.iter_mut().filter(|row| row[via]) {
            for (is_reached, is_reached_via) in row.iter_mut().zip(&onwards) {
                *is_reached |= is_reached_via;
            }
        }
    }
    reaches
}

/// The topics to which a part writes.
fn outputs(plan: &Plan, part: &SubTopology) -> impl Iterator<Item = TopicId> {
    part.steps.iter().filter_map(|step| match plan.topology.steps[step.0].kind {
        StepKind::Sink(topic) => Some(topic),
        _ => None,
    })
}

/// Returns the indexes of the parts of the topology (sets of steps that run together) that must all finish one input
/// record before any of them begins the next, so that a failure in one of them can be rolled back in all.
fn rolled_back_together(plan: &Plan) -> Vec<usize> {
    // `count_by` adds up counts in the memory of a task, and flushes them to an internal topic. These counts belong to
    // no single input record, so such a topic ties no parts together. But the part that writes to it counts as having
    // state.
    let carries_counts = |topic: TopicId| plan.topology.releases.iter().any(|release| release.to == topic);
    let carries_records = |topic: TopicId| plan.topics[topic.0].is_passed_on && !carries_counts(topic);
    let receives = |part: &SubTopology| part.inputs.iter().copied().any(carries_records);
    let sends = |part: &SubTopology| outputs(plan, part).any(carries_records);
    let is_stateful = |part: &SubTopology| !part.states.is_empty() || outputs(plan, part).any(carries_counts);
    let has_to_roll_back = |part: &SubTopology| is_stateful(part) && (receives(part) || sends(part));
    // The result is empty unless a part with state sends records to another part or receives some. If there is such a
    // part, the result also includes every part that receives records, even one without state.
    if !plan.parts.iter().any(has_to_roll_back) {
        return Vec::new();
    }
    (0..plan.parts.len())
        .filter(|at| receives(&plan.parts[*at]) || has_to_roll_back(&plan.parts[*at]))
        .collect()
}
