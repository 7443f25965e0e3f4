//! Tells a consumer that tombstones have expired before it has read them.
//!
//! A log knows the offset after its last expired tombstone. That alone would refuse each new reader. But a tombstone in
//! the part that was compacted when a reader began deletes no value that this reader has got. So a partition notes the
//! end of that part, `compacted_to`, and a read fails only if a tombstone has expired beyond both it and the position.
//!
//! | a reader that continues | takes the note |
//! |---|---|
//! | after a seek, or at the start of the log | anew |
//! | at a saved position | from the file |
//! | at a recent offset of its group, for which the tombstones have waited | anew |
//! | at an old offset of its group | 0 |

use super::position::Assigned;
use crate::base::error::{ErrorKind, Result};
use crate::base::types::Offset;
use crate::client::group::{GroupCell, Groups};
use crate::log::Log;

impl Assigned {
    /// Takes the note of a partition that begins at the stored offset of its group.
    pub(super) fn note_if_idle(&mut self, groups: &Groups, cell: &GroupCell) {
        if self.topic.config().cleanup.compact && groups.may_be_idle_in(cell, &self.topic, self.partition) {
            self.compacted_to = Some(0);
        }
    }

    /// Takes the note if the reader begins at `position`. Call it before the read.
    pub(super) fn note_if_beginning(&mut self, log: &Log, position: Offset) {
        if self.compacted_to.is_none() || position <= log.log_start() {
            self.compacted_to = Some(log.compacted_end());
        }
    }

    pub(super) fn has_missed_tombstones(&self, log: &Log, position: Offset) -> bool {
        let has_missed = |compacted_to: Offset| position.max(compacted_to) < log.compaction.tombstones_to();
        self.compacted_to.is_some_and(has_missed) && position > log.log_start()
    }

    /// Call it after the read, which can have seen the result of a compaction that was not finished before it.
    pub(super) fn check_tombstones(&self, log: &Log, position: Offset) -> Result<()> {
        if !self.has_missed_tombstones(log, position) {
            return Ok(());
        }
        let topic = self.topic.name.to_string();
        Err(ErrorKind::MissedTombstones { topic, partition: self.partition, position }.into())
    }
}
