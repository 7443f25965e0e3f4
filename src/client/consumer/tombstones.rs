//! Tells a consumer that tombstones have expired before it has read them.
//!
//! A log knows the offset after its last expired tombstone. That alone would refuse each new reader. But a tombstone in
//! the part that was compacted when a reader began deletes no value that this reader has got. So a partition notes the
//! end of that part, `compacted_to`, and a read fails only if a tombstone has expired beyond both it and the position.
//!
//! | a reader that continues | takes the note |
//! |---|---|
//! | after a seek, or at the start of a log in a topic that has never grown | anew |
//! | in a partition that was added while it had the topic, unless the tombstones have waited | 0 |
//! | at a saved position | from the file |
//! | at a recent offset of its group, for which the tombstones have waited | anew |
//! | at an old offset of its group | 0 |

use super::position::Assigned;
use crate::base::error::{ErrorKind, Result};
use crate::base::types::Offset;
use crate::client::group::{GroupCell, Groups};
use crate::log::Log;

impl Assigned {
    /// Takes the note of a partition that continues the work of its group, whose offset in `partition` has its age.
    pub(super) fn note_if_idle(&mut self, groups: &Groups, cell: &GroupCell, partition: i32) {
        if groups.may_be_idle_in(cell, &self.topic, partition) {
            self.compacted_to = Some(0);
        }
    }

    /// Takes the note if the reader begins at `position`. Call it before the read.
    pub(super) fn note_if_beginning(&mut self, log: &Log, position: Offset) {
        if self.compacted_to.is_none() || self.has_no_values(log, position) {
            self.compacted_to = Some(log.compacted_end());
        }
    }

    pub(super) fn has_missed_tombstones(&self, log: &Log, position: Offset) -> bool {
        let has_missed = |compacted_to: Offset| position.max(compacted_to) < log.compaction.tombstones_to();
        self.compacted_to.is_some_and(has_missed) && !self.has_no_values(log, position)
    }

    /// After a growth, a reader can have the value of a key from another partition.
    fn has_no_values(&self, log: &Log, position: Offset) -> bool {
        position <= log.log_start() && !self.topic.may_have_grown()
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
