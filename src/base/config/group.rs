//! The strategies by which a group assigns partitions to its members.

use std::fmt;
use std::str::FromStr;

use crate::base::error::Error;

/// How a group assigns partitions to its members, with Kafka's algorithms: `partition.assignment.strategy`.
///
/// With every strategy, members continue to read the partitions that they keep while others move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AssignmentStrategy {
    /// `range`: for each topic separately, every member gets a range of consecutive partitions. Partitions
    /// with the same number go to the same member in all topics, which is useful for joins. If a topic has
    /// fewer partitions than there are members, some members get none of them.
    Range,
    /// `roundrobin`: the partitions of all topics are assigned to the members in turn. The shares are equal,
    /// but most partitions move when a member joins or leaves.
    RoundRobin,
    /// `sticky`: the shares are equal, and as few partitions as possible move.
    Sticky,
    /// `cooperative-sticky`: the same as `sticky` here, because every group moves partitions one by one.
    CooperativeSticky,
}

impl AssignmentStrategy {
    const ALL: [(AssignmentStrategy, &'static str, &'static str); 4] = [
        (AssignmentStrategy::Range, "range", "RangeAssignor"),
        (AssignmentStrategy::RoundRobin, "roundrobin", "RoundRobinAssignor"),
        (AssignmentStrategy::Sticky, "sticky", "StickyAssignor"),
        (AssignmentStrategy::CooperativeSticky, "cooperative-sticky", "CooperativeStickyAssignor"),
    ];

    /// Returns Kafka's name of the strategy.
    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(strategy, ..)| *strategy == self).map_or("", |(_, name, _)| name)
    }
}

impl fmt::Display for AssignmentStrategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for AssignmentStrategy {
    type Err = Error;

    /// Accepts the name of the strategy, or the Java class name that Kafka's clients use.
    fn from_str(text: &str) -> Result<Self, Error> {
        let class = text.strip_prefix("org.apache.kafka.clients.consumer.");
        let found = Self::ALL.iter().find(|(_, name, known)| *name == text || class == Some(known));
        found.map(|(strategy, ..)| *strategy).ok_or_else(|| {
            let why = "it must be range, roundrobin, sticky or cooperative-sticky";
            Error::invalid_config("partition.assignment.strategy", text, why)
        })
    }
}
