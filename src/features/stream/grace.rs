//! The default grace period of a step, which follows from how long the steps before it hold their results back.
//!
//! A result keeps the timestamp of its record. If all results are delayed alike, the stream time of a later step lags
//! with them, and none is late. So a grace period has to cover only the difference between the delays.

use super::delay::{Delay, Grid};
use super::graph::Graph;
use super::ids::StepId;

/// The grace period of windows and joins for which the program names none, if no earlier step holds results back.
const DEFAULT_GRACE_MS: i64 = 60_000;

impl Graph {
    /// Returns the default grace period of a step that gets the results of `inputs`.
    pub(super) fn default_grace(&self, inputs: &[StepId], grid: Option<Grid>) -> i64 {
        let Delay { most, least, .. } = self.delay_after(inputs, grid);
        DEFAULT_GRACE_MS + most - least
    }

    /// Returns how long the results of `steps` can have been held back on their way from the inputs.
    pub(super) fn delay_after(&self, steps: &[StepId], grid: Option<Grid>) -> Delay {
        // A step comes after its parents. The sink of a topic can come after its source, and then has no entry yet.
        let mut after_step: Vec<Delay> = Vec::with_capacity(self.steps.len());
        let after_any = |steps: &[StepId], after_step: &[Delay]| {
            steps
                .iter()
                .filter_map(|step| after_step.get(step.0).copied())
                .reduce(Delay::or)
                .unwrap_or_default()
        };
        for (id, step) in self.steps.iter().enumerate() {
            let before = after_any(&self.timing_parents(StepId(id)), &after_step);
            after_step.push(before.plus(step.delay.as_seen_by(grid)));
        }
        after_any(steps, &after_step)
    }

    /// Returns the steps whose results cause those of `step`. The changes of a table that it only looks up cause none.
    fn timing_parents(&self, step: StepId) -> Vec<StepId> {
        if let Some(topic) = self.source(step) {
            return self.sinks(topic).collect();
        }
        match self.steps[step.0].parents[..] {
            [stream, table] if self.lookups.contains(&(table, stream)) => vec![stream],
            ref parents => parents.to_vec(),
        }
    }
}
