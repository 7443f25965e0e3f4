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
    // Every member gets at least `least` partitions, and `more` members get one more.
    let least = all.len() / shares.len();
    let more = all.len() % shares.len();
    let most = least + usize::from(more > 0);
    // `with_more` counts the members that keep one more. `under` has the members below `least`, and `exact` those with
    // exactly `least`.
    let mut with_more = 0;
    let mut under = Vec::new();
    let mut exact = VecDeque::new();
    for (member, share) in shares.iter_mut().enumerate() {
        if share.len() < least {
            under.push(member);
            continue;
        }
        // A member keeps the partitions with the lowest numbers, across all topics.
        share.sort_unstable_by_key(|partition| (partition.partition, partition.topic));
        if share.len() >= most && with_more < more {
            with_more += 1;
            share.truncate(most);
        } else {
            share.truncate(least);
            exact.push_back(member);
        }
    }

    let mut kept = vec![false; numbers.count];
    for partition in shares.iter().flatten() {
        kept[numbers.of(partition)] = true;
    }
    // First the members below `least` get one partition each in turn. Then members with exactly `least` get
    // one more.
    let mut turn = 0;
    for partition in all.iter().filter(|partition| !kept[numbers.of(partition)]) {
        let member = if under.is_empty() {
            exact.pop_front()
        } else {
            turn %= under.len();
            Some(under[turn])
        };
        let Some(member) = member else { break };
        shares[member].push(*partition);
        // The member came from `exact`, and has its one more now.
        if under.get(turn) != Some(&member) {
            continue;
        }
        if shares[member].len() == least {
            under.remove(turn);
            exact.push_back(member);
        } else {
            turn += 1;
        }
    }
    shares
}
