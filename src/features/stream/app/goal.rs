//! What a call of `wait_caught_up` waits for, and how far an application has come.
//!
//! A goal has the ends that the inputs had when it was set, so later records do not keep the caller waiting.

use std::collections::HashMap;

use crate::Offset;
use crate::features::stream::ids::TopicId;
use crate::wall::TruncationCount;

/// The records and timers for which a call waits.
pub(super) struct Goal {
    /// The end offset of each partition when the goal was set.
    pub(super) ends: Vec<((TopicId, i32), Offset)>,
    /// The timers that were due at this time must have fired.
    pub(super) called_ms: i64,
    /// Positions from before one of these truncations do not count.
    pub(super) truncations: TruncationCount,
}

/// How far the inputs were processed at a moment when no message was in flight.
pub(super) struct Point {
    positions: HashMap<(TopicId, i32), Offset>,
    /// When the next timer that follows the wall clock is due.
    due: Option<i64>,
    /// How many records the application had sent to topics from which they can come back to the same topic.
    pub(super) looped_records: u64,
    /// The count for which the positions are valid.
    truncations: TruncationCount,
}

impl Point {
    pub(super) fn new(
        positions: impl Iterator<Item = (TopicId, i32, Offset)>,
        due: Option<i64>,
        looped_records: u64,
        truncations: TruncationCount,
    ) -> Point {
        let positions = positions.map(|(topic, number, offset)| ((topic, number), offset)).collect();
        Point { positions, due, looped_records, truncations }
    }

    pub(super) fn reaches(&self, goal: &Goal) -> bool {
        let has_due_timer = self.due.is_some_and(|due| due <= goal.called_ms);
        let is_read_to =
            |partition, end| self.positions.get(partition).is_some_and(|position| position >= end);
        let is_current = self.truncations >= goal.truncations;
        is_current && !has_due_timer && goal.ends.iter().all(|(partition, end)| is_read_to(partition, end))
    }
}
