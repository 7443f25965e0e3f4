//! The time of one partition assignment: 100 members and ten topics of 100 partitions, with each of Kafka's
//! strategies.
//!
//! `fresh`: no member has partitions yet. `join`: 99 members share all partitions, and one more joins.
//! `mixed`: the same, but each member subscribes to three of the ten topics. This measures only the function
//! that computes the assignment.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::collections::HashSet;

use criterion::{Criterion, Throughput};
use logstead::{AssignmentStrategy, Assignor, GroupSpec, MemberSpec, TopicSpec};

const MEMBERS: usize = 100;
const TOPICS: usize = 10;
const PARTITIONS: u32 = 100;
const ALL_PARTITIONS: u64 = TOPICS as u64 * PARTITIONS as u64;

/// The members `0..count`, which subscribe to all topics, or with `mixed` to three each.
fn group(count: usize, mixed: bool) -> GroupSpec {
    let topics = (0..TOPICS).map(|topic| TopicSpec::new(&format!("topic-{topic}"), PARTITIONS)).collect();
    let wants = |member: usize| match mixed {
        true => vec![member % TOPICS, (member + 3) % TOPICS, (member * 7 + 1) % TOPICS],
        false => (0..TOPICS).collect(),
    };
    let member = |member: usize| MemberSpec::new(&format!("consumer-{member:03}"), wants(member));
    GroupSpec::new(topics, (0..count).map(member).collect())
}

/// A group with a stable assignment that one more member has joined.
fn joined(mixed: bool) -> GroupSpec {
    let before = group(MEMBERS - 1, mixed);
    let shares = AssignmentStrategy::CooperativeSticky.assign(&before);
    let mut now = group(MEMBERS, mixed);
    for (member, share) in now.members.iter_mut().zip(shares) {
        *member = member.clone().owned(share, 1);
    }
    now
}

/// Checks that no partition has two members, and that most have one. A cooperative strategy leaves out those that move.
fn check(strategy: AssignmentStrategy, spec: &GroupSpec) {
    let assigned = Vec::from_iter(strategy.assign(spec).into_iter().flatten());
    assert_eq!(HashSet::<_>::from_iter(&assigned).len(), assigned.len());
    assert!(assigned.len() as u64 > ALL_PARTITIONS / 2);
}

fn main() {
    let mut criterion: Criterion = support::criterion();
    let cases = [
        ("fresh", AssignmentStrategy::Range, group(MEMBERS, false)),
        ("fresh", AssignmentStrategy::RoundRobin, group(MEMBERS, false)),
        ("fresh", AssignmentStrategy::CooperativeSticky, group(MEMBERS, false)),
        ("join", AssignmentStrategy::CooperativeSticky, joined(false)),
        ("mixed", AssignmentStrategy::CooperativeSticky, joined(true)),
    ];
    let mut assignments = criterion.benchmark_group("assign");
    assignments.throughput(Throughput::Elements(ALL_PARTITIONS));
    for (name, strategy, spec) in &cases {
        check(*strategy, spec);
        assignments.bench_function(format!("{strategy}/{name}"), |bencher| {
            bencher.iter(|| strategy.assign(std::hint::black_box(spec)));
        });
    }
    assignments.finish();
    support::finish(criterion);
}
