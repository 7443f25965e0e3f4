//! Judges an answer by that of Kafka Streams. `differences.txt` lists the runs in which the two must differ.

use serde_json::Value as Json;

const LISTED: &str = include_str!("differences.txt");

/// The seeds of the random runs that the list covers. The name of such a run begins with its seed.
const LISTED_SEEDS: [u64; 2] = [1, 2026];

/// The result of comparing our answer with that of Kafka Streams.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Verdict {
    Same,
    /// It differs as the list says.
    Listed,
    /// It differs in a run of another seed, which has a step that can differ.
    Possible,
    Wrong,
}

/// Returns the checksum by which the list knows an answer.
pub(crate) fn sum_of(answer: &Json) -> String {
    format!("{:08x}", crc32fast::hash(format!("{}{}", answer["output"], answer["stores"]).as_bytes()))
}

pub(crate) fn judge(run: &Json, answer: &Json) -> Verdict {
    let name = run["name"].as_str().unwrap_or_default();
    let listed = LISTED.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let is_same = ["output", "stores"].iter().all(|part| answer[part] == run["expect"][part]);
    let seed = name.split('-').next().and_then(|seed| seed.parse::<u64>().ok());
    let has_other_seed = seed.is_some_and(|seed| !LISTED_SEEDS.contains(&seed));
    match listed {
        Some(line) if line.starts_with(&sum_of(answer)) => Verdict::Listed,
        None if is_same => Verdict::Same,
        None if has_other_seed && can_differ(run) => Verdict::Possible,
        _ => Verdict::Wrong,
    }
}

/// Returns whether the topology has a step to which one of the listed reasons applies.
fn can_differ(run: &Json) -> bool {
    let steps = || run["topology"].as_array().into_iter().flatten();
    let has_step = |op: &str| steps().any(|step| step["op"] == op);
    let has_inclusive_end = |step: &Json| {
        ["sliding", "session"].iter().any(|kind| step["window"].get(kind).is_some())
            || step["op"].as_str().is_some_and(|op| op.ends_with("join")) && step.get("window").is_some()
    };
    let filters_aggregate = |(step, next): (&Json, &Json)| {
        ["count", "aggregate"].iter().any(|op| step["op"] == *op)
            && ["filter", "filter_not"].iter().any(|op| next["op"] == *op)
    };
    steps().any(|step| has_inclusive_end(step) || step.get("emit").is_some())
        || steps().zip(steps().skip(1)).any(filters_aggregate)
        || has_step("suppress")
        || has_step("group_by") && has_step("count")
}
