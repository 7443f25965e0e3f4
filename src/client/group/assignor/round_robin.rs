//! Kafka's `roundrobin` strategy (`RoundRobinAssignor`): the partitions of all topics are assigned to the
//! members in turn. Members that do not subscribe to a topic are skipped.

use super::{GroupSpec, PartitionIndex, static_first};

/// Deals the partitions of all topics to the members in turn, and skips those that do not subscribe to the topic.
pub(super) fn assign(group: &GroupSpec) -> Vec<Vec<PartitionIndex>> {
    let circle = static_first(group);
    let mut shares = vec![Vec::new(); group.members.len()];
    // The position in `circle` of the next member.
    let mut turn = 0;
    for topic in 0..group.topics.len() {
        let is_subscribed: Vec<bool> =
            circle.iter().map(|&member| group.members[member].wants(topic)).collect();
        if !is_subscribed.contains(&true) {
            continue;
        }
        for partition in group.partitions(topic) {
            while !is_subscribed[turn] {
                turn = (turn + 1) % circle.len();
            }
            shares[circle[turn]].push(partition);
            turn = (turn + 1) % circle.len();
        }
    }
    shares
}
