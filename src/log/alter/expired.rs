//! Finds expired records at the start of a segment that retention must keep because of its newest records.
//!
//! A segment normally spans a quarter of `retention.ms` or `retention.bytes`. One that began before a limit was lowered
//! can span much more. Then the log start advances inside it, and its file is removed when none of its records is left.
//!
//! Invariants:
//! - The log start only passes records that are beyond `retention.ms` or `retention.bytes` and that no hold keeps.
//! - Other segments are deleted whole, as in Kafka. That includes those whose records were old when they arrived.

use std::ops::Range;

use crate::config::{IsolationLevel, TopicConfig};
use crate::error::Result;
use crate::log::Log;
use crate::log::age::{AgeBasis, is_plausible};
use crate::log::retention::RetentionDecision;
use crate::log::retention::log_start::{LogStartMove, RetentionInput};
use crate::log::sizes::{largest_bytes, span_ms};
use crate::sync::Arc;
use crate::types::Offset;

impl Log {
    /// If a segment spans more time than `config` allows, returns for how many milliseconds its records may stay after
    /// they have expired. `times` is the range from its first to its newest timestamp, and `written` is the
    /// modification time of its file. Returns `None` for other segments, and if the records were already old when they
    /// were written.
    pub(crate) fn expiry_slack_ms(config: &TopicConfig, times: Range<i64>, written: i64) -> Option<u64> {
        let span = span_ms(config)?;
        // A compaction merges segments.
        let longest = span.saturating_mul(if config.cleanup.compact { 2 } else { 1 });
        let is_long = times.start >= 0 && times.start.saturating_add_unsigned(longest) < times.end;
        (is_long && written <= times.end.saturating_add_unsigned(span)).then_some(span / 2)
    }

    /// Returns true if a segment of this size is larger than any that `config` would produce.
    pub(crate) fn is_oversized(config: &TopicConfig, segment_bytes: u64) -> bool {
        segment_bytes > largest_bytes(config)
    }

    /// Plans what retention removes now: whole segments, and the first records of the next one.
    pub(crate) fn plan_retention(self: &Arc<Self>, input: &RetentionInput) -> Result<Option<LogStartMove>> {
        let whole = self.retention().plan(input)?;
        if self.retention().is_worth_closing(input.rules.released) {
            // Only a closed segment can be released as a whole while records are appended.
            self.retention().close_before_deleting(input.rules.released)?;
        }
        // Take the furthest new log start: that of the whole segments, or one inside the next segment by age or by
        // size. The -1 for "not inside the segment" never wins.
        let plan = match self.expired_inside(input).map(|(to, _)| to).max(self.excess_inside(input)) {
            Some(to) if to > whole.map_or(self.log_start(), |whole| whole.to) => {
                Some(self.retention().plan_to(to)?)
            }
            _ => whole,
        };
        Ok(plan.map(|plan| plan.despite(input.rules.held.as_ref())))
    }

    /// Applies `retention.bytes` inside the oldest segment that retention keeps, if that is oversized. Returns the
    /// first offset that the limit or a hold keeps, or -1 if that offset is not inside the segment. Returns `None` if
    /// the segment can only be deleted whole, or cannot be read.
    pub(crate) fn excess_inside(self: &Arc<Self>, input: &RetentionInput) -> Option<Offset> {
        let rules = &input.rules;
        if !rules.delete {
            return None;
        }
        let limit = rules.retention_bytes?;
        // The decisions end with the first segment that retention keeps, so `at` is its index.
        let at = self.retention().decide(input, false).ok()?.len().checked_sub(1)?;
        let segment = input.segments.get(at)?;
        let view = input.views.get(at)?;
        if !Log::is_oversized(&self.config(), view.bytes) || rules.high_watermark < view.end {
            return None;
        }
        let total: u64 = input.views.iter().skip(at).map(|view| view.bytes).sum();
        // Binary search for the first batch that must stay so that at least `bytes` remain.
        let first_within = |bytes: u64| {
            let excess = total.saturating_sub(bytes);
            let mut low = view.base;
            let mut high = view.end;
            while low < high {
                let middle = low + (high - low) / 2;
                match segment.find(middle).ok()? {
                    Some(batch) if batch.position + batch.header.size() as u64 <= excess => low = middle + 1,
                    _ => high = middle,
                }
            }
            Some(low)
        };
        let mut to = first_within(limit)?;
        if let Some(held) = &rules.held {
            // A hold keeps the records from its group's position on, but only within its own size limit. Without a
            // limit, -1 leaves the position alone to decide.
            to = to.min(held.position.max(held.max_bytes.map_or(Some(-1), first_within)?));
        }
        Some(if (view.base + 1..view.end).contains(&to) { to } else { -1 })
    }

    /// Applies `retention.ms` inside the oldest segment that retention keeps, if that spans too much time. Returns the
    /// first offset to keep (-1 if it is not inside the segment) and the time of the next check. Returns `None` if the
    /// segment can only be deleted whole, or cannot be read.
    pub(crate) fn expired_inside(self: &Arc<Self>, input: &RetentionInput) -> Option<(Offset, i64)> {
        let rules = &input.rules;
        if !rules.delete {
            return None;
        }
        let ms = rules.retention_ms?;
        let decisions = self.retention().decide(input, false).ok()?;
        // The decisions end with the first segment that retention keeps, so `at` is its index.
        let at = decisions.len().checked_sub(1)?;
        let decision = decisions.get(at)?;
        let segment = input.segments.get(at)?;
        let view = input.views.get(at)?;
        let stamp = decision.stamp.filter(|stamp| stamp.by == AgeBasis::Records)?;
        let first = segment.first_timestamp().ok()?.filter(|first| is_plausible(*first, rules.now_ms))?;
        // The search below compares raw timestamps, which are too low if the clock was set back when they were taken.
        if self.env.restored_time(first) != first {
            return None;
        }
        // Use `began_ms` only from this run. For an older segment it is an estimate that assumes the current settings.
        let began = segment.began_ms().filter(|began| *began >= self.env.opened_ms);
        let first = began.map_or(first, |began| began.max(first));
        let slack = Log::expiry_slack_ms(&self.config(), first..stamp.ms, segment.modified_ms().ok()?)?;
        if decision.fate != RetentionDecision::Young {
            return None;
        }
        // Returns the offset of the first record that is at most `ms` old.
        let first_within = |ms: u64| {
            let found =
                self.find_time(rules.now_ms.saturating_sub_unsigned(ms), IsolationLevel::ReadUncommitted);
            found.ok().map(|found| found.map_or(view.end, |(offset, _)| offset))
        };
        let mut to = first_within(ms)?;
        if let Some(held) = &rules.held {
            // A hold keeps the records from its group's position on, but only within its own age limit. Without a
            // limit, -1 leaves the position alone to decide.
            to = to.min(held.position.max(held.max_ms.map_or(Some(-1), first_within)?));
        }
        // An offset outside of this segment is left to the retention of whole segments.
        let to = if (view.base + 1..view.end).contains(&to) { to } else { -1 };
        Some((to, rules.now_ms.saturating_add_unsigned(slack)))
    }
}
