//! Assignors decide which member of a group reads which partitions. They are pure functions.
//!
//! The result is always the complete target assignment. The coordinator makes sure that a member gets a
//! partition only after its previous owner has given it back, whichever assignor is used.

mod range;
mod round_robin;
mod sticky;
#[cfg(test)]
mod tests;

use crate::base::config::AssignmentStrategy;
use crate::base::sync::Arc;

/// A partition, identified by the index of its topic in [`GroupSpec::topics`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionIndex {
    /// The index of the topic.
    pub topic: usize,
    /// The number of the partition.
    pub partition: i32,
}

/// A topic that exists and that a member subscribes to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicSpec {
    /// The name of the topic.
    pub name: Arc<str>,
    /// The number of its partitions.
    pub partitions: u32,
}

impl TopicSpec {
    /// Creates a description of a topic.
    pub fn new(name: &str, partitions: u32) -> Self {
        TopicSpec { name: name.into(), partitions }
    }
}

/// A member of a group, as described to an assignor.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberSpec {
    /// The member id. A consumer gets a new one each time it joins.
    pub member_id: Arc<str>,
    /// The member's `group.instance.id`, if it is a static member. It stays the same when the member joins
    /// again.
    pub instance_id: Option<Arc<str>>,
    /// The topics that the member subscribes to, as indexes in [`GroupSpec::topics`], in ascending order.
    pub topics: Vec<usize>,
    /// The partitions that the previous assignment gave to the member, in ascending order. Topics that no
    /// longer exist are left out.
    pub owned: Vec<PartitionIndex>,
    /// The generation of that assignment. A higher number is newer, and -1 means that there was none.
    pub generation: i32,
}

impl MemberSpec {
    /// Creates a member that has no partitions yet.
    pub fn new(member_id: &str, mut topics: Vec<usize>) -> Self {
        topics.sort_unstable();
        topics.dedup();
        MemberSpec {
            member_id: member_id.into(),
            instance_id: None,
            topics,
            owned: Vec::new(),
            generation: -1,
        }
    }

    fn wants(&self, topic: usize) -> bool {
        self.topics.binary_search(&topic).is_ok()
    }

    /// Makes this a static member with this `group.instance.id`.
    #[must_use]
    pub fn instance_id(mut self, instance_id: &str) -> Self {
        self.instance_id = Some(instance_id.into());
        self
    }

    /// Sets the partitions that the member has from an earlier assignment, and the generation of that
    /// assignment.
    #[must_use]
    pub fn owned(mut self, mut owned: Vec<PartitionIndex>, generation: i32) -> Self {
        owned.sort_unstable();
        self.owned = owned;
        self.generation = generation;
        self
    }
}

/// The input of an assignor: the topics and members of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupSpec {
    /// The topics, sorted by name.
    pub topics: Vec<TopicSpec>,
    /// The members, sorted by member id.
    pub members: Vec<MemberSpec>,
}

impl GroupSpec {
    /// Creates the input of an assignor. `topics` must be sorted by name, because members refer to them by
    /// index.
    pub fn new(topics: Vec<TopicSpec>, mut members: Vec<MemberSpec>) -> Self {
        members.sort_by(|a, b| a.member_id.cmp(&b.member_id));
        GroupSpec { topics, members }
    }

    /// Returns the partitions of a topic, or none if the topic does not exist.
    fn partitions(&self, topic: usize) -> impl ExactSizeIterator<Item = PartitionIndex> + use<> {
        let count =
            self.topics.get(topic).map_or(0, |topic| i32::try_from(topic.partitions).unwrap_or(i32::MAX));
        (0..count).map(move |partition| PartitionIndex { topic, partition })
    }

    fn has(&self, partition: &PartitionIndex) -> bool {
        let topic = self.topics.get(partition.topic);
        topic.is_some_and(|topic| u32::try_from(partition.partition).is_ok_and(|p| p < topic.partitions))
    }
}

/// Returns the members in Kafka's order for `range` and `roundrobin`: static members by instance id, then the
/// others by member id. So a static member gets the same partitions when it comes back with a new member id.
fn static_first(group: &GroupSpec) -> Vec<usize> {
    let mut order: Vec<usize> = (0..group.members.len()).collect();
    order.sort_by_key(|&member| {
        let member = &group.members[member];
        (member.instance_id.is_none(), member.instance_id.as_ref(), &member.member_id)
    });
    order
}

/// Decides which member of a group reads which partitions.
///
/// The thread that polls calls this, with no lock held, when members, their subscriptions or their topics
/// have changed. The same input must always give the same result.
/// [`AssignmentStrategy`](crate::assignor::AssignmentStrategy) implements this trait with Kafka's algorithms.
///
/// ```
/// use logstead::assignor::{Assignor, GroupSpec, MemberSpec, PartitionIndex, TopicSpec};
///
/// /// Gives everything to the first member; the others are standbys.
/// struct Leader;
///
/// impl Assignor for Leader {
///     fn name(&self) -> &str {
///         "leader"
///     }
///
///     fn assign(&self, group: &GroupSpec) -> Vec<Vec<PartitionIndex>> {
///         let mut shares = vec![Vec::new(); group.members.len()];
///         if let (Some(first), Some(share)) = (group.members.first(), shares.first_mut()) {
///             for &topic in &first.topics {
///                 let partitions = 0..group.topics[topic].partitions as i32;
///                 share.extend(partitions.map(|partition| PartitionIndex { topic, partition }));
///             }
///         }
///         shares
///     }
/// }
///
/// let group = GroupSpec::new(
///     vec![TopicSpec::new("t", 2)],
///     vec![MemberSpec::new("a", vec![0]), MemberSpec::new("b", vec![0])],
/// );
/// assert_eq!(Leader.assign(&group)[0].len(), 2);
/// ```
pub trait Assignor: Send + Sync {
    /// Returns the name by which members agree on the assignor, as in Kafka's
    /// `partition.assignment.strategy`.
    fn name(&self) -> &str;

    /// Returns the partitions of each member, in the order of [`GroupSpec::members`].
    ///
    /// A partition may be left unassigned. The assignment is invalid if it contains a partition twice, a
    /// partition that does not exist, or one of a topic to which the member does not subscribe. The poll that
    /// asked for it then fails with [`ErrorKind::InvalidAssignment`](crate::ErrorKind::InvalidAssignment),
    /// and all members keep their partitions.
    fn assign(&self, group: &GroupSpec) -> Vec<Vec<PartitionIndex>>;
}

impl Assignor for AssignmentStrategy {
    fn name(&self) -> &str {
        AssignmentStrategy::name(*self)
    }

    fn assign(&self, group: &GroupSpec) -> Vec<Vec<PartitionIndex>> {
        match self {
            AssignmentStrategy::Range => range::assign(group),
            AssignmentStrategy::RoundRobin => round_robin::assign(group),
            AssignmentStrategy::Sticky | AssignmentStrategy::CooperativeSticky => {
                sticky::assign(group).assignment
            }
        }
    }
}
