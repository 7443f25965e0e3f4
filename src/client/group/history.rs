//! Detects whether offsets of a group have changed since an earlier moment, even if they have the same values again.

use super::Group;
use super::codec::Key;
use crate::base::error::Result;
use crate::base::types::Offset;
use crate::log::{Cursor, CursorItem, ReadOptions};

impl Group {
    /// Returns an offset in the log of the group's commits. All later changes of the group are at or after it.
    pub(crate) fn end_of_commits(&self) -> Result<Offset> {
        let Some(log) = self.groups.log_of(self.id())? else { return Ok(0) };
        log.refresh()?;
        Ok(log.high_watermark())
    }

    /// Returns true if it is certain that no offset of these partitions was committed or deleted since
    /// [`Group::end_of_commits`] returned `end`.
    pub(crate) fn is_unchanged_since(&self, end: Offset, partitions: &[(&str, i32)]) -> Result<bool> {
        if partitions.is_empty() {
            return Ok(true);
        }
        // Like every read of a group's offsets, this call first waits until the group's earlier writes are committed.
        // So they are below the high watermark that ends the scan.
        let any_time_ms = i64::MAX;
        let all_have_offsets = self.has_committed_before(any_time_ms, partitions)?;
        // Without a log nothing was ever committed, which fits only an `end` of 0.
        let Some(log) = self.groups.log_of(self.id())? else { return Ok(end == 0) };
        let is_change = |key: &[u8]| {
            matches!(Key::decode(key), Ok(Key::Offset { group, topic, partition })
                if group == self.id() && partitions.contains(&(&topic, partition)))
        };
        let options = ReadOptions { up_to: log.high_watermark(), ..ReadOptions::for_replay() };
        let log_id = log.id();
        let mut cursor = Cursor::at(end);
        while let Some(item) = cursor.advance(&log, options)? {
            match item {
                // No record in these batches commits or deletes one of the offsets, so the scan goes on.
                CursorItem::Records(records)
                    if !records.iter().filter_map(|record| record.key()).any(is_change) => {}
                // Offsets that were deleted or compacted. The check after the loop covers what a compaction can hide.
                CursorItem::Gap(_) => {}
                // A change was found, or damage may hide one.
                CursorItem::Records(_) | CursorItem::Damage(..) => return Ok(false),
            }
        }
        // The scan has found no change. That is proof only under two conditions. First, the log must reach `end`, which
        // a restored or truncated log may not. Second, no compaction may have removed the tombstone of a deleted
        // offset. That is certain if each partition has an offset (the scan would have found the commit after the
        // deletion), or if nothing from `end` on is compacted (`sparse_below <= end`).
        let reaches_end = end <= options.up_to && log.id() == log_id;
        Ok(reaches_end && (all_have_offsets || log.compaction.cleaned().sparse_below <= end))
    }

    /// Returns true if each of these partitions has an offset that was committed before this time.
    pub(crate) fn has_committed_before(&self, time_ms: i64, partitions: &[(&str, i32)]) -> Result<bool> {
        let all_are_older = self.groups.with_replay(&*self.cell()?, |replay| {
            partitions.iter().all(|(topic, partition)| {
                let value = replay.groups.get(self.id()).and_then(|group| group.offset(topic, *partition));
                value.is_some_and(|value| value.commit_ms < time_ms)
            })
        })?;
        Ok(all_are_older.unwrap_or(partitions.is_empty()))
    }
}
