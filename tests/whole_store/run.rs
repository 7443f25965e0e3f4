//! Runs a plan, shrinks one that fails, and counts the outcomes of the steps.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use crate::common::{Random, in_parallel, seed};
use crate::outcome::{Outcome, Stop, name_of};
use crate::plan::{Dice, Plan, Planned};
use crate::steps::Step;

/// The world of a model whose runs are sequences of steps.
pub(crate) trait Model: Sized + 'static {
    type Settings: std::fmt::Debug + Send;

    /// Each run ends with this step.
    const LAST: &'static Step<Self>;

    fn steps() -> impl Iterator<Item = &'static Step<Self>>;
    fn draw(seed: u64) -> Plan<Self>;
    fn begin(settings: &Self::Settings) -> Self;
    fn take(&mut self, step: &Step<Self>, dice: &mut Dice) -> Outcome;
    /// The calls that a failure prints.
    fn trace(&mut self) -> &mut Vec<String>;
    fn end(&mut self);
}

/// Makes so many runs, and panics with the shortest case of each kind of failure. With `LOGSTEAD_RUN` it makes only
/// the run whose settings have that seed.
pub(crate) fn check<M: Model>(runs: usize) {
    let (first_seed, runs) = match std::env::var("LOGSTEAD_RUN") {
        Ok(seed) => (seed.parse().expect("LOGSTEAD_RUN: a number"), 1),
        Err(_) => (Random(seed()).next(), runs),
    };
    let tally = Mutex::new(Tally::<M>::new());
    in_parallel(runs, |number| {
        let plan = M::draw(first_seed.wrapping_add(number as u64));
        let run = execute(&plan);
        tally.lock().unwrap().add(number, plan, run);
    });
    let tally = tally.into_inner().unwrap();
    println!("{}", tally.statistics());
    let failures = tally.shrunk_failures();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

struct Failure {
    /// The step and the rule that it has broken.
    kind: String,
    detail: String,
    trace: Vec<String>,
}

#[derive(Default)]
struct Run {
    /// The steps that have reached their end.
    succeeded: Vec<&'static str>,
    failure: Option<Failure>,
}

fn execute<M: Model>(plan: &Plan<M>) -> Run {
    let mut world = M::begin(&plan.settings);
    let mut run = Run::default();
    let last = Planned { step: M::LAST, seed: 0 };
    for Planned { step, seed } in plan.steps.iter().chain([&last]) {
        let outcome = catch_unwind(AssertUnwindSafe(|| world.take(step, &mut Dice::new(*seed))));
        let broken = match outcome {
            Ok(Ok(())) => {
                run.succeeded.push(step.name);
                None
            }
            Ok(Err(Stop::Impossible | Stop::Refused | Stop::Crashed)) => None,
            Ok(Err(Stop::Failed(error))) => Some((name_of(error.kind()), error.to_string())),
            Ok(Err(Stop::Wrong { rule, detail })) => Some((rule.to_owned(), detail)),
            Err(panic) => {
                Some(("a panic".to_owned(), panic.downcast_ref::<String>().cloned().unwrap_or_default()))
            }
        };
        if let Some((rule, detail)) = broken {
            let trace = std::mem::take(world.trace());
            run.failure = Some(Failure { kind: format!("{}: {rule}", step.name), detail, trace });
            break;
        }
    }
    // A store that has panicked may do so again when it is closed.
    let _ = catch_unwind(AssertUnwindSafe(|| world.end()));
    run
}

/// Leaves out steps as long as the plan fails in the same way.
fn shrink<M: Model>(mut plan: Plan<M>, mut failure: Failure) -> (Plan<M>, Failure) {
    for at_once in [16, 4, 1, 1] {
        let mut end = plan.steps.len();
        while end > 0 {
            let start = end.saturating_sub(at_once);
            let left_out = Vec::from_iter(plan.steps.drain(start..end));
            if let Some(same) = execute(&plan).failure.filter(|other| other.kind == failure.kind) {
                failure = same;
            } else {
                plan.steps.splice(start..start, left_out);
            }
            end = start;
        }
    }
    (plan, failure)
}

/// The runs that have failed in one way.
struct FailedRuns<M: Model> {
    count: usize,
    first_run: usize,
    plan: Plan<M>,
    failure: Failure,
}

struct Tally<M: Model> {
    runs: usize,
    successes: BTreeMap<&'static str, usize>,
    /// In how many runs both steps have succeeded.
    meetings: BTreeMap<[&'static str; 2], usize>,
    failures: BTreeMap<String, FailedRuns<M>>,
}

impl<M: Model> Tally<M> {
    fn new() -> Self {
        Tally { runs: 0, successes: BTreeMap::new(), meetings: BTreeMap::new(), failures: BTreeMap::new() }
    }

    fn add(&mut self, number: usize, plan: Plan<M>, run: Run) {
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

    fn statistics(&self) -> String {
        const RAREST_PAIRS: usize = 5;
        let names = BTreeSet::from_iter(M::steps().map(|step| step.name));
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
    fn shrunk_failures(self) -> Vec<String> {
        let describe = |FailedRuns { count, first_run, plan, failure }| {
            let (plan, Failure { kind, detail, trace }) = shrink::<M>(plan, failure);
            let calls = trace.join("\n    ");
            format!("## {kind} ({count} runs, first {first_run})\n{:?}\n    {calls}\n{detail}", plan.settings)
        };
        self.failures.into_values().map(describe).collect()
    }
}
