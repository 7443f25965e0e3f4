//! Kafka's `sticky` and `cooperative-sticky` strategies (`AbstractStickyAssignor`). Members get equal shares,
//! and as many partitions as possible stay where they are.
//!
//! - If several members claim a partition, the one with the highest generation owns it. If two members of that
//!   generation claim it, it has no owner.
//! - Every partition of a topic with subscribed members is assigned to exactly one of them.
//! - A partition in `transferring` is claimed by a member that does not keep it. No member may take it until
//!   all such members have given it back.
//!
//! In some cases Kafka's result depends on the order of a hash map, for example which members get one
//! partition more than the others. Here the member ids decide, so the same input always gives the same
//! result.

mod even;
mod mixed;

use super::{GroupSpec, PartitionIndex};

/// An assignment, and the partitions that move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The partitions of each member, in ascending order.
    pub(super) assignment: Vec<Vec<PartitionIndex>>,
    /// The partitions that move from one member to another or that several members claimed, in ascending
    /// order. Kafka's cooperative assignor leaves them out of its result. Here the coordinator holds back
    /// partitions that still have an owner, whichever strategy is used.
    pub(super) transferring: Vec<PartitionIndex>,
}

/// Computes the assignment with the algorithm for equal or for different subscriptions, and lists the partitions that
/// move.
pub(super) fn assign(group: &GroupSpec) -> Outcome {
    let numbers = PartitionNumbers::new(group);
    let owned = Owned::new(group, &numbers);
    let have_same_topics = group.members.windows(2).all(|pair| pair[0].topics == pair[1].topics);
    let mut assignment = if have_same_topics {
        even::assign(group, &numbers, &owned)
    } else {
        mixed::assign(group, &numbers, &owned)
    };
    let mut transferring = Vec::new();
    for (member, share) in assignment.iter_mut().enumerate() {
        share.sort_unstable();
        let changes_owner = |partition: &&PartitionIndex| {
            let number = numbers.of(partition);
            owned.claimed[number] && owned.by[number] != Some(member)
        };
        transferring.extend(share.iter().filter(changes_owner).copied());
    }
    transferring.sort_unstable();
    Outcome { assignment, transferring }
}

/// Numbers all partitions consecutively, topic by topic. The number of a partition is its index in the tables of the
/// assignor.
struct PartitionNumbers {
    firsts: Vec<usize>,
    count: usize,
}

impl PartitionNumbers {
    /// Numbers the partitions of all topics consecutively. `firsts` gets the number of each topic's partition 0, and
    /// `count` the total.
    fn new(group: &GroupSpec) -> Self {
        let mut count = 0;
        let first = |topic| {
            let first = count;
            count += group.partitions(topic).len();
            first
        };
        let firsts = (0..group.topics.len()).map(first).collect();
        PartitionNumbers { firsts, count }
    }

    fn of(&self, partition: &PartitionIndex) -> usize {
        self.firsts[partition.topic] + partition.partition as usize
    }
}

/// The owners of partitions, according to the members.
struct Owned {
    /// The owner, by partition number.
    by: Vec<Option<usize>>,
    /// Whether any member claims the partition, by partition number.
    claimed: Vec<bool>,
    /// By partition number: the owner according to the newest claim that is older than the newest generation of the
    /// group.
    previous_owner: Vec<Option<usize>>,
}

impl Owned {
    /// Determines the owner of each partition from the claims of the members, which are the partitions that each member
    /// says it owns. The claim with the highest generation wins, and a tie leaves the partition without an owner.
    fn new(group: &GroupSpec, numbers: &PartitionNumbers) -> Self {
        let newest = group.members.iter().map(|member| member.generation).max().unwrap_or(NEVER);
        let mut owned = Owned {
            by: vec![None; numbers.count],
            claimed: vec![false; numbers.count],
            previous_owner: vec![None; numbers.count],
        };
        // For each partition number: the generation of the claim in `by`, and that of the claim in `previous_owner`.
        let mut generations = vec![(i32::MIN, i32::MIN); numbers.count];
        // For each partition number: the last member that has claimed it.
        let mut last_claim = vec![usize::MAX; numbers.count];
        for (member, spec) in group.members.iter().enumerate() {
            for partition in spec.owned.iter().filter(|partition| group.has(partition)) {
                let number = numbers.of(partition);
                if std::mem::replace(&mut last_claim[number], member) == member {
                    continue; // the same member lists it twice
                }
                owned.claimed[number] = true;
                let (owner_generation, previous_generation) = &mut generations[number];
                match spec.generation.cmp(owner_generation) {
                    std::cmp::Ordering::Greater => {
                        owned.by[number] = Some(member);
                        *owner_generation = spec.generation;
                    }
                    std::cmp::Ordering::Equal => owned.by[number] = None,
                    std::cmp::Ordering::Less => {}
                }
                // The previous owner is the member with the newest claim among those from before the group's newest
                // generation.
                if spec.generation < newest && spec.generation > *previous_generation {
                    owned.previous_owner[number] = Some(member);
                    *previous_generation = spec.generation;
                }
            }
        }
        owned
    }
}

/// The generation of a member that never had an assignment.
const NEVER: i32 = -1;
