//! Finds the offsets of groups that are beyond one end of a log, and describes how each of them moves back.

use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::client::group::codec::OffsetValue;
use crate::client::group::replay::StoredOffsets;
use crate::log::{OpenedLog, PartitionReport, RecoveryEvent, UnsettledEnd};

/// A committed offset that was beyond the end of its partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MovedOffset {
    pub(super) group: Arc<str>,
    pub(super) topic: Arc<str>,
    pub(super) partition: i32,
    pub(super) from: Offset,
    pub(super) to: Offset,
    /// The end that it was compared with.
    pub(super) end: UnsettledEnd,
}

impl MovedOffset {
    /// Describes how the committed `value` of a group moves back to an end of `log`.
    fn back_to(end: UnsettledEnd, log: &OpenedLog, group: &Arc<str>, value: &OffsetValue) -> Self {
        MovedOffset {
            group: Arc::clone(group),
            topic: Arc::clone(&log.topic),
            partition: log.partition,
            // Includes the records beyond the offset that a worker pool has listed as finished.
            from: value.done_to(),
            to: value.offset.min(end.offset),
            end,
        }
    }

    /// Returns the committed value, if it is still the one that was found beyond the end.
    pub(super) fn stored<'r>(&self, replay: &'r StoredOffsets) -> Option<&'r OffsetValue> {
        let at = replay.record_of(&self.group, &self.topic, self.partition)?;
        let stored = replay.groups.get(&self.group)?.offset(&self.topic, self.partition)?;
        (self.end.applies_to(at) && stored.done_to() == self.from).then_some(stored)
    }

    /// Returns `true` if an undecided transaction has a later commit in this partition, which the move would replace.
    pub(super) fn has_undecided_successor(&self, replay: &StoredOffsets) -> bool {
        let mut undecided = replay.undecided_offsets(&self.topic, self.partition);
        undecided.any(|(at, group, _)| group == self.group && !self.end.applies_to(at))
    }

    pub(super) fn event(&self) -> RecoveryEvent {
        RecoveryEvent::OffsetMovedBack { group: self.group.to_string(), from: self.from, to: self.to }
    }

    pub(super) fn report(&self) -> PartitionReport {
        PartitionReport {
            topic: self.topic.to_string(),
            partition: self.partition,
            events: vec![self.event()],
        }
    }
}

/// An offset beyond the end of its partition, in a transaction that was undecided at the comparison.
#[derive(Debug)]
pub(super) struct UndecidedOffset {
    /// The offset of its record in the offsets log.
    pub(super) at: Offset,
    pub(super) if_committed: MovedOffset,
}

/// Returns the moves of the committed offsets that are beyond an end of `log`.
pub(super) fn committed_beyond(
    end: UnsettledEnd,
    log: &OpenedLog,
    replay: &StoredOffsets,
) -> Vec<MovedOffset> {
    let behind = replay.behind(&log.topic, log.partition, end.offset);
    let moves = behind.map(|(group, value)| MovedOffset::back_to(end, log, group, value));
    // An inherited end does not apply to the offsets that were committed after its comparison.
    moves.filter(|moved| moved.stored(replay).is_some()).collect()
}

/// Returns the offsets in undecided transactions that are beyond an end of `log`.
pub(super) fn undecided_beyond(
    end: UnsettledEnd,
    log: &OpenedLog,
    replay: &StoredOffsets,
) -> Vec<UndecidedOffset> {
    let mut beyond = Vec::new();
    for (at, group, value) in replay.undecided_offsets(&log.topic, log.partition) {
        if end.applies_to(at) && value.done_to() > end.offset {
            let if_committed = MovedOffset::back_to(end, log, &group, &value);
            beyond.push(UndecidedOffset { at, if_committed });
        }
    }
    beyond
}
