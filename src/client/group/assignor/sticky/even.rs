//! The sticky assignment if all members subscribe to the same topics. The numbers of partitions differ by at
//! most one, and a member gives away only what exceeds its share.

use std::collections::VecDeque;

use super::{Owned, PartitionNumbers};
use crate::client::group::assignor::{GroupSpec, PartitionIndex};

/// The sticky assignment for a group whose members all subscribe to the same topics. Each member keeps the partitions
/// that it owns, up to an even share, and the rest is dealt to the members that have too few. Returns the partitions of
/// each member.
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
    // Every member gets at least `min_share` partitions, and `extra_partitions` of the members get one more.
    let min_share = all.len() / shares.len();
    let extra_partitions = all.len() % shares.len();
    let max_share = min_share + usize::from(extra_partitions > 0);
    let mut members_with_extra = 0;
    let mut below_min_share = Vec::new();
    let mut at_min_share = VecDeque::new();
    for (member, share) in shares.iter_mut().enumerate() {
        if share.len() < min_share {
            below_min_share.push(member);
            continue;
        }
        // A member keeps the partitions with the lowest numbers, across all topics.
        share.sort_unstable_by_key(|partition| (partition.partition, partition.topic));
        if share.len() >= max_share && members_with_extra < extra_partitions {
            members_with_extra += 1;
            share.truncate(max_share);
        } else {
            share.truncate(min_share);
            at_min_share.push_back(member);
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
        let member = if below_min_share.is_empty() {
            at_min_share.pop_front()
        } else {
            turn %= below_min_share.len();
            Some(below_min_share[turn])
        };
        let Some(member) = member else { break };
        shares[member].push(*partition);
        // A member that came from `at_min_share` has its extra partition now, and is in neither list any more.
        if below_min_share.get(turn) != Some(&member) {
            continue;
        }
        // The member came from `below_min_share`. It moves to `at_min_share` if it has reached `min_share`, and else
        // the next member has its turn.
        if shares[member].len() == min_share {
            below_min_share.remove(turn);
            at_min_share.push_back(member);
        } else {
            turn += 1;
        }
    }
    shares
}
