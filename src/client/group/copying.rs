//! Copies the positions of all groups in one topic from another store, for a topic that is restored from there.

use super::Groups;
use super::codec::OffsetValue;
use super::offsets::Change;
use super::replay::StoredOffsets;
use super::slowest::is_idle;
use crate::base::checked_clock::CheckedTime;
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;

/// The offsets of one group in one topic, by partition.
pub(crate) struct GroupInTopic {
    pub(crate) group: Arc<str>,
    offsets: Vec<(i32, OffsetValue)>,
}

impl Groups {
    /// Returns the offsets of all groups in a topic, for a copy whose partitions have these `ends`. An offset that
    /// corruption may have hidden is left out, with a warning.
    pub(crate) fn positions_in(&self, topic: &str, ends: &[Offset]) -> Result<Vec<GroupInTopic>> {
        let mut groups = Vec::from_iter(self.written_groups()?.into_keys());
        // The first commit of a running group may not be synced yet.
        groups.extend(self.known_cells().iter().map(|cell| Arc::clone(&cell.id)));
        groups.sort();
        groups.dedup();
        let mut positions = Vec::new();
        for group in groups {
            let read_all = |replay: &StoredOffsets| {
                let read =
                    |(partition, _)| replay.committed(&group, topic, partition).map(|value| value.cloned());
                Vec::from_iter((0..).zip(ends).map(read))
            };
            let stored = self.with_replay(&*self.cell(&group)?, read_all)?.unwrap_or_default();
            let mut offsets = Vec::new();
            for ((partition, &end), stored) in (0..).zip(ends).zip(stored) {
                match stored {
                    Ok(None) => {}
                    // The group has gone on since the copy was taken.
                    Ok(Some(value)) if value.done_to() > end => {
                        let offset = value.offset.min(end);
                        offsets.push((partition, value.moved_back_to(offset)));
                    }
                    Ok(Some(value)) => offsets.push((partition, value)),
                    Err(error) => self.env.failures.warn(format_args!(
                        "the position of group {group:?} in {topic}-{partition} is not restored: {}",
                        error.without_data()
                    )),
                }
            }
            if !offsets.is_empty() {
                positions.push(GroupInTopic { group, offsets });
            }
        }
        Ok(positions)
    }

    /// Creates the offsets topic if these positions need it. [`Groups::store_positions`] runs under the lock of the
    /// catalog, and cannot.
    pub(crate) fn prepare_for(&self, positions: &[GroupInTopic]) -> Result<()> {
        let Some(first) = positions.first() else { return Ok(()) };
        self.log_to_write(&*self.cell(&first.group)?).map(drop)
    }

    /// Stores the positions durably, for a topic that is about to appear. They get the present time, because with
    /// their old times they could expire at once. But an idle group may have missed tombstones, which only the age of
    /// its offset tells.
    pub(crate) fn store_positions(
        &self,
        topic: &str,
        positions: &[GroupInTopic],
        is_compacted: bool,
        now: CheckedTime,
    ) -> Result<()> {
        let commit_ms = |value: &OffsetValue| {
            let keeps_time = is_compacted && !self.retention.is_set && is_idle(value, &now);
            if keeps_time { value.commit_ms } else { now.now_ms }
        };
        let topic: Arc<str> = topic.into();
        let to_change = |(partition, value): &(i32, OffsetValue)| Change::Offset {
            topic: Arc::clone(&topic),
            partition: *partition,
            value: Some(OffsetValue { commit_ms: commit_ms(value), ..value.clone() }),
        };
        for GroupInTopic { group, offsets } in positions {
            self.rewrite(&*self.cell(group)?, |_| Ok(offsets.iter().map(to_change).collect()))?;
        }
        Ok(())
    }
}
