//! Runs a plan, shrinks one that fails, and counts the outcomes of the steps.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::outcome::{Stop, name_of};
use crate::plan::{Dice, Plan, Planned};
use crate::steps;
use crate::world::World;

pub(crate) struct Failure {
    /// The step and the rule that it has broken.
    kind: String,
    detail: String,
    trace: Vec<String>,
}

#[derive(Default)]
pub(crate) struct Run {
    /// The steps that have reached their end.
    succeeded: Vec<&'static str>,
    failure: Option<Failure>,
}

pub(crate) fn execute(plan: &Plan) -> Run {
    let mut world = World::new(&plan.settings);
    let mut run = Run::default();
    let last = Planned { step: steps::LAST, seed: 0 };
    for Planned { step, seed } in plan.steps.iter().chain([&last]) {
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            world.writer()?;
            (step.run)(&mut world, &mut Dice::new(*seed))
        }));
        let has_size_limit = plan.settings.max_store_bytes.is_some();
        let broken = match outcome {
            Ok(Ok(())) => {
                run.succeeded.push(step.name);
                None
            }
            Ok(Err(Stop::Impossible | Stop::Refused)) => None,
            Ok(Err(Stop::Failed(error))) if error.is_full() && has_size_limit => None,
            Ok(Err(Stop::Failed(error))) => Some((name_of(error.kind()), error.to_string())),
            Ok(Err(Stop::Wrong { rule, detail })) => Some((rule.to_owned(), detail)),
            Err(panic) => {
                Some(("a panic".to_owned(), panic.downcast_ref::<String>().cloned().unwrap_or_default()))
            }
        };
        if let Some((rule, detail)) = broken {
            let trace = std::mem::take(&mut world.trace);
            run.failure = Some(Failure { kind: format!("{}: {rule}", step.name), detail, trace });
            break;
        }
        world.live.allow_cleaning(world.now_ms());
    }
    // A store that has panicked may do so again when it is closed.
    let _ = catch_unwind(AssertUnwindSafe(|| world.drop_stores()));
    run
}

/// Leaves out steps as long as the plan fails in the same way.
fn shrink(mut plan: Plan, mut failure: Failure) -> (Plan, Failure) {
    for at_once in [16, 4, 1, 1] {
        let mut end = plan.steps.len();
        while end > 0 {
            let start = end.saturating_sub(at_once);
            let mut shorter = plan.clone();
            shorter.steps.drain(start..end);
            if let Some(same) = execute(&shorter).failure.filter(|other| other.kind == failure.kind) {
                plan = shorter;
                failure = same;
            }
            end = start;
        }
    }
    (plan, failure)
}

/// The runs that have failed in one way.
struct FailedRuns {
    count: usize,
    first_run: usize,
    plan: Plan,
    failure: Failure,
}

#[derive(Default)]
pub(crate) struct Tally {
    runs: usize,
    successes: BTreeMap<&'static str, usize>,
    /// In how many runs both steps have succeeded.
    meetings: BTreeMap<[&'static str; 2], usize>,
    failures: BTreeMap<String, FailedRuns>,
}

impl Tally {
    pub(crate) fn add(&mut self, number: usize, plan: Plan, run: Run) {
        self.runs += 1;
        for step in &run.succeeded {
            *self.successes.entry(step).or_default() += 1;
        }
        let kinds = BTreeSet::from_iter(run.succeeded);
        for one in &kinds {
            for other in kinds.iter().filter(|other| one < *other) {
                *self.meetings.entry([one, other]).or_default() += 1;
            }
        }
        if let Some(failure) = run.failure {
            let kind = failure.kind.clone();
            self.failures
                .entry(kind)
                .or_insert(FailedRuns { count: 0, first_run: number, plan, failure })
                .count += 1;
        }
    }

    pub(crate) fn statistics(&self) -> String {
        const RAREST_PAIRS: usize = 5;
        let names = BTreeSet::from_iter(steps::all().map(|step| step.name));
        let successes =
            Vec::from_iter(names.iter().map(|name| (name, self.successes.get(name).unwrap_or(&0))));
        let mut meetings = Vec::new();
        for one in &names {
            for other in names.iter().filter(|other| one < *other) {
                meetings.push((self.meetings.get(&[*one, *other]).unwrap_or(&0), one, other));
            }
        }
        meetings.sort_unstable();
        meetings.truncate(RAREST_PAIRS);
        format!("{} runs\nsuccesses: {successes:?}\nrarest pairs: {meetings:?}", self.runs)
    }

    /// Returns the shortest case that was found for each kind of failure, as text.
    pub(crate) fn shrunk_failures(self) -> Vec<String> {
        let describe = |FailedRuns { count, first_run, plan, failure }| {
            let (plan, Failure { kind, detail, trace }) = shrink(plan, failure);
            let calls = trace.join("\n    ");
            format!("## {kind} ({count} runs, first {first_run})\n{:?}\n    {calls}\n{detail}", plan.settings)
        };
        self.failures.into_values().map(describe).collect()
    }
}
