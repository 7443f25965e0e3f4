//! Which tasks can run at the same time, and which have to share a unit.

use super::plan::{Plan, SubTopology};
use super::topics::numbers;
use crate::stream::fault::Fault;
use crate::stream::graph::StepKind;
use crate::stream::ids::TopicId;

/// Which unit has which task.
pub(super) struct Routes<'a> {
    pub(super) plan: &'a Plan,
    /// For each part and partition, the unit and the place of the task in it.
    pub(super) slots: Vec<Vec<(usize, usize)>>,
    /// The units that can run at the same time. They send only to those of later stages.
    pub(super) stages: Vec<Vec<usize>>,
    /// Whether a record that cannot be processed is left out.
    pub(super) skips: bool,
}

impl<'a> Routes<'a> {
    /// Each task is a unit, but tasks share one if they send to each other in a circle, have the same stream time, or
    /// undo a record together. So do all tasks if there is only one thread.
    pub(super) fn new(plan: &'a Plan, threads: usize, skips: bool) -> Self {
        let count = plan.parts.len();
        let mut reaches = vec![vec![threads == 1; count]; count];
        for (from, part) in plan.parts.iter().enumerate() {
            for topic in
                outputs(plan, part).map(|topic| &plan.topics[topic.0]).filter(|topic| topic.is_passed_on)
            {
                if let Some(to) = topic.reader {
                    reaches[from][to] = true;
                }
            }
            reaches[from][from] |= !part.shared_clocks.is_empty();
        }
        let together = if skips { undone_together(plan) } else { Vec::new() };
        for from in &together {
            for to in &together {
                reaches[*from][*to] = true;
            }
        }
        for via in 0..count {
            let onwards = reaches[via].clone();
            for row in reaches.iter_mut().filter(|row| row[via]) {
                for (known, more) in row.iter_mut().zip(&onwards) {
                    *known |= more;
                }
            }
        }
        let mut slots = Vec::<Vec<(usize, usize)>>::new();
        let mut stages = vec![Vec::new(); count];
        let mut sizes: Vec<usize> = Vec::new();
        for (index, part) in plan.parts.iter().enumerate() {
            let stage = (0..count).filter(|other| reaches[*other][index] && !reaches[index][*other]).count();
            let circle = (0..index).find(|other| reaches[*other][index] && reaches[index][*other]);
            let mut shared = circle.and_then(|other| slots[other].first()).map(|(unit, _)| *unit);
            let mut slot = |_| {
                let unit = shared.unwrap_or_else(|| {
                    stages[stage].push(sizes.len());
                    sizes.push(0);
                    sizes.len() - 1
                });
                shared = if reaches[index][index] { Some(unit) } else { None };
                sizes[unit] += 1;
                (unit, sizes[unit] - 1)
            };
            slots.push(numbers(part.partitions).map(&mut slot).collect());
        }
        stages.retain(|units| !units.is_empty());
        Routes { plan, slots, stages, skips }
    }

    #[inline]
    pub(super) fn slot(&self, part: usize, partition: i32) -> (usize, usize) {
        let slots = &self.slots[part];
        let partition = partition.unsigned_abs() as usize;
        // A division takes longer than everything else here.
        slots.get(partition).copied().unwrap_or_else(|| slots[partition % slots.len()])
    }

    /// The place of the task that reads a partition.
    #[inline]
    pub(super) fn reader(&self, topic: TopicId, partition: i32) -> (usize, usize) {
        self.slot(
            self.plan.topics[topic.0].reader.expect("only topics that are read have messages"),
            partition,
        )
    }

    /// Whether this ends the application.
    pub(super) fn is_fatal(&self, fault: &Fault) -> bool {
        !self.skips || !fault.is_of_record()
    }
}

/// The topics to which a part writes.
fn outputs(plan: &Plan, part: &SubTopology) -> impl Iterator<Item = TopicId> {
    part.steps.iter().filter_map(|step| match plan.topology.steps[step.0].kind {
        StepKind::Sink(topic) => Some(topic),
        _ => None,
    })
}

/// The parts that must finish one input record before any of them begins the next, so that a failure in one of them can
/// be undone in all.
fn undone_together(plan: &Plan) -> Vec<usize> {
    // Partial counts belong to no input record.
    let has_counts = |topic: TopicId| plan.topology.releases.iter().any(|release| release.to == topic);
    let has_records = |topic: TopicId| plan.topics[topic.0].is_passed_on && !has_counts(topic);
    let receives = |part: &SubTopology| part.inputs.iter().copied().any(has_records);
    let sends = |part: &SubTopology| outputs(plan, part).any(has_records);
    let remembers = |part: &SubTopology| !part.states.is_empty() || outputs(plan, part).any(has_counts);
    let has_to_undo = |part: &SubTopology| remembers(part) && (receives(part) || sends(part));
    if !plan.parts.iter().any(has_to_undo) {
        return Vec::new();
    }
    (0..plan.parts.len()).filter(|at| receives(&plan.parts[*at]) || has_to_undo(&plan.parts[*at])).collect()
}
