//! Kafka's `range` strategy (`RangeAssignor`): for each topic separately, every subscribed member gets a
//! range of consecutive partitions.

use super::{GroupSpec, PartitionIndex, static_first};

/// Splits each topic into equal ranges for its subscribers. The first ones get one partition more if some are left
/// over.
pub(super) fn assign(group: &GroupSpec) -> Vec<Vec<PartitionIndex>> {
    let mut subscribers = vec![Vec::new(); group.topics.len()];
    // The members are taken in Kafka's order: static members by instance id, then the others by member id.
    for member in static_first(group) {
        for &topic in &group.members[member].topics {
            if let Some(subscribers) = subscribers.get_mut(topic) {
                subscribers.push(member);
            }
        }
    }
    let mut shares = vec![Vec::new(); group.members.len()];
    for (topic, members) in subscribers.iter().enumerate().filter(|(_, members)| !members.is_empty()) {
        let mut partitions = group.partitions(topic);
        let per_member = partitions.len() / members.len();
        let remainder = partitions.len() % members.len();
        for (rank, &member) in members.iter().enumerate() {
            let count = if rank < remainder { per_member + 1 } else { per_member };
            shares[member].extend(partitions.by_ref().take(count));
        }
    }
    shares
}
