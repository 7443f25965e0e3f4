//! The numbers by which the steps, topics and states of a topology are found.

/// The index of a step in `Graph::steps`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StepId(pub(super) usize);

/// The index of a topic in `Graph::topics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct TopicId(pub(super) usize);

/// The index of a state in `Graph::states`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct StateId(pub(super) usize);
