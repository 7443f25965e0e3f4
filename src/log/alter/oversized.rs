//! Finds the records beyond `retention.bytes` at the start of a segment that retention must keep.
//!
//! A segment normally has a quarter of `retention.bytes`. One that began before the limit was lowered can have much
//! more. Then the log start advances inside it, and its file is removed when none of its records is left.
//!
//! Invariants:
//! - The log start only passes records that are beyond `retention.bytes` and that no hold keeps.
//! - Other segments are deleted whole, as in Kafka.

use std::ops::Range;

use crate::base::config::TopicConfig;
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::segment::Segment;
use crate::log::Log;
use crate::log::retention::log_start::{LogStartMove, RetentionInput};
use crate::log::sizes::largest_bytes;

/// Stands for an offset that is not inside the segment. It is below every log start.
const NOT_INSIDE: Offset = -1;

impl Log {
    /// Returns true if a segment of this size is larger than any that `config` would produce.
    pub(crate) fn is_oversized(config: &TopicConfig, segment_bytes: u64) -> bool {
        segment_bytes > largest_bytes(config)
    }

    /// Plans what retention removes now: whole segments, and the first records of the next one.
    pub(crate) fn plan_retention(self: &Arc<Self>, input: &RetentionInput) -> Result<Option<LogStartMove>> {
        let whole_segments = self.retention().plan(input)?;
        // The program has released the records below `released`, so they may be deleted. If a large active segment has
        // such records, close it.
        if self.retention().is_worth_closing(input.rules.released) {
            // A segment that still gets appends is never released as a whole, so its space would not be freed.
            self.retention().close_before_deleting(input.rules.released)?;
        }
        let plan = match self.excess_inside(input) {
            Some(to) if to > whole_segments.map_or(self.log_start(), |whole_segments| whole_segments.to) => {
                Some(self.retention().plan_to(to)?.because_of(Some("retention.bytes")))
            }
            _ => whole_segments,
        };
        // Note the position of the hold in the plan, so that a deletion of records that its group has not read is
        // logged.
        Ok(plan.map(|plan| plan.despite(input.rules.held.as_ref())))
    }

    /// Applies `retention.bytes` inside the oldest segment that retention keeps, if that segment is larger than the
    /// current settings would make it. Returns the new log start: the first offset that must stay because of
    /// `retention.bytes` or a hold, or -1 if that offset is not inside the segment. Returns `None` if the segment can
    /// only be deleted whole, or cannot be read.
    pub(crate) fn excess_inside(self: &Arc<Self>, input: &RetentionInput) -> Option<Offset> {
        let rules = &input.rules;
        if !rules.delete {
            return None;
        }
        let limit = rules.retention_bytes?;
        // The decisions end with the first segment that stays, so the last one has the index of that segment.
        let kept_index = self.retention().decide_up_to_first_kept(input).ok()?.len().checked_sub(1)?;
        let segment = input.segments.get(kept_index)?;
        let view = input.views.get(kept_index)?;
        if !Log::is_oversized(&self.config(), view.bytes) || rules.high_watermark < view.end {
            return None;
        }
        let total: u64 = input.views.iter().skip(kept_index).map(|view| view.bytes).sum();
        // Returns the first offset that must stay so that at least `bytes` remain in the log.
        let first_within =
            |bytes: u64| first_offset_beyond(segment, view.base..view.end, total.saturating_sub(bytes));
        let mut new_start = first_within(limit)?;
        if let Some(held) = &rules.held {
            // A hold keeps the records from its group's position on, but only within its own size limit.
            let first_held = match held.max_bytes {
                Some(max_bytes) => held.position.max(first_within(max_bytes)?),
                None => held.position,
            };
            new_start = new_start.min(first_held);
        }
        Some(if (view.base + 1..view.end).contains(&new_start) { new_start } else { NOT_INSIDE })
    }
}

/// Binary search for the first of `offsets` whose batch does not lie within the first `excess_bytes` of the segment.
/// Returns the end of `offsets` if there is none, and `None` if the segment cannot be read.
fn first_offset_beyond(segment: &Segment, offsets: Range<Offset>, excess_bytes: u64) -> Option<Offset> {
    let mut low = offsets.start;
    let mut high = offsets.end;
    while low < high {
        let middle = low + (high - low) / 2;
        match segment.find(middle).ok()? {
            Some(batch) if batch.position + batch.header.size() as u64 <= excess_bytes => low = middle + 1,
            _ => high = middle,
        }
    }
    Some(low)
}
