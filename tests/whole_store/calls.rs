//! Compares the steps with the public API, so that a new call of the core must become a step or get a reason.

use std::collections::BTreeSet;

use crate::steps;

const CORE_TYPES: &str = "Store Topic Partition Producer Transaction Writer Consumer Group ResetPlan Events Aggregates \
                          View Subscription Timers";

/// The calls of these types that are no steps, with the reason.
const NO_STEPS: [(&str, &str); 10] = [
    (
        "The model uses the form of `StoreOptions`, with its disk.",
        "Store::in_memory Store::open Store::open_read_only Store::options Store::verify",
    ),
    ("They need the directory of a broker.", "Store::hand_to_broker Store::take_from_broker"),
    (
        "Worker pools have threads, and a model of their own.",
        "Group::jobs Group::jobs_with Group::run_batches Group::run_transactional_with Group::run_with Store::dead_letters \
         Events::process_manager Group::skip Store::failing_records",
    ),
    (
        "They matter only with several members, which `group_model` has.",
        "Group::assignor Consumer::on_rebalance",
    ),
    (
        "They wait for another thread, or adapt a call that is a step.",
        "Consumer::poll_next Subscription::into_async Subscription::next Subscription::progress Subscription::waker",
    ),
    (
        "The reference has neither types of events nor states of queries.",
        "Aggregates::command_over Aggregates::snapshots_with Aggregates::snapshot_version Events::snapshots Events::view_with Events::with_type Events::query_of",
    ),
    ("They have a model with threads, `rules_model`.", "Aggregates::deadlines Events::claimed_by"),
    ("It is `open_topic` and then `update_topic`, which are steps.", "Store::declare_topic"),
    ("It only reads the clock.", "Events::now_ms"),
    ("The reference has no timers that repeat.", "Timers::repeat"),
];

/// Returns `Type::method` for a line of the listing that has a method of a core type.
fn core_call(line: &str) -> Option<String> {
    let (_, path) = line.strip_prefix("pub ")?.split_once("fn logstead::")?;
    let without_module = path.trim_start_matches(|c: char| c.is_ascii_lowercase()).trim_start_matches("::");
    let name =
        |text: &str| String::from_iter(text.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_'));
    let (owner, method) = without_module.split_once("::")?;
    let owner = name(owner);
    let method = name(method);
    let is_core = CORE_TYPES.split_whitespace().any(|core| core == owner) && !path.starts_with("stream::");
    (is_core && !["fmt", "clone", "drop"].contains(&method.as_str())).then(|| format!("{owner}::{method}"))
}

#[test]
fn each_call_of_the_core_is_a_step_or_has_a_reason() {
    let api = BTreeSet::from_iter(include_str!("../../docs/public-api.txt").lines().filter_map(core_call));
    let of_steps = steps::all().map(|step| step.calls);
    let with_reason = NO_STEPS.iter().map(|(_reason, calls)| *calls);
    let mut known =
        BTreeSet::from_iter(of_steps.chain(with_reason).flat_map(str::split_whitespace).map(str::to_owned));
    known.retain(|call| !call.starts_with("StoreOptions::"));
    assert_eq!(Vec::from_iter(api.symmetric_difference(&known)), [] as [&String; 0]);
}
