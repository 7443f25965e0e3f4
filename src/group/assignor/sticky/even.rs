//! The sticky assignment if all members subscribe to the same topics. The numbers of partitions differ by at
//! most one, and a member gives away only what exceeds its share.

use std::collections::VecDeque;

use super::{Owned, PartitionNumbers};
use crate::group::assignor::{GroupSpec, PartitionIndex};

/// Lets each member keep its partitions up to its share, and deals the rest to the members that have too few.
pub(super) fn assign(
    group: &GroupSpec,
    numbers: &PartitionNumbers,
    owned: &Owned,
) -> Vec<Vec<PartitionIndex>> {
    let mut shares: Vec<Vec<PartitionIndex>> = vec![Vec::new(); group.members.len()];
    let Some(first) = group.members.first() else { return shares };
    let all: Vec<PartitionIndex> = first.topics.iter().flat_map(|&topic| group.partitions(topic)).collect();

    for partition in &all {
        if let Some(owner) = owned.by[numbers.of(partition)] {
            shares[owner].push(*partition);
        }
    }
    // Every member gets at least `min_share` partitions, and each of the `extra_partitions` goes to another member.
    let min_share = all.len() / shares.len();
    let extra_partitions = all.len() % shares.len();
    let max_share = min_share + usize::from(extra_partitions > 0);
    // `members_with_extra` counts the members that keep one more. `below_min` has the members below `min_share`, and
    // `at_min` those with exactly `min_share`.
    let mut members_with_extra = 0;
    let mut below_min = Vec::new();
    let mut at_min = VecDeque::new();
    for (member, share) in shares.iter_mut().enumerate() {
        if share.len() < min_share {
            below_min.push(member);
            continue;
        }
        // A member keeps the partitions with the lowest numbers, across all topics.
        share.sort_unstable_by_key(|partition| (partition.partition, partition.topic));
        if share.len() >= max_share && members_with_extra < extra_partitions {
            members_with_extra += 1;
            share.truncate(max_share);
        } else {
            share.truncate(min_share);
            at_min.push_back(member);
        }
    }

    let mut is_kept = vec![false; numbers.count];
    for partition in shares.iter().flatten() {
        is_kept[numbers.of(partition)] = true;
    }
    // First the members below `min_share` get one partition each in turn. Then members with exactly `min_share` get
    // one more.
    let mut turn = 0;
    for partition in all.iter().filter(|partition| !is_kept[numbers.of(partition)]) {
        let member = if below_min.is_empty() {
            at_min.pop_front()
        } else {
            turn %= below_min.len();
            Some(below_min[turn])
        };
        let Some(member) = member else { break };
        shares[member].push(*partition);
        // The member came from `at_min`, and has its one more now.
        if below_min.get(turn) != Some(&member) {
            continue;
        }
        if shares[member].len() == min_share {
            below_min.remove(turn);
            at_min.push_back(member);
        } else {
            turn += 1;
        }
    }
    shares
}
