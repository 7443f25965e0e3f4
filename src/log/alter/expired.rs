//! Finds the expired records at the start of a segment that retention keeps for its newest one.
//!
//! A segment is written for a quarter of `retention.ms`. One that began before the limit was lowered can span much
//! more. Then the start of the log moves through it, and its file is removed when all its records have expired.
//!
//! Invariants:
//! - Only records that are older than `retention.ms` and that no hold keeps are passed.
//! - Other segments are deleted whole, as in Kafka. That includes those whose records were old when they arrived.

use std::ops::Range;

use crate::config::{IsolationLevel, TopicConfig};
use crate::error::Result;
use crate::log::Log;
use crate::log::age::{AgeBasis, is_believed};
use crate::log::retention::RetentionDecision;
use crate::log::retention::log_start::{LogStartMove, RetentionInput};
use crate::log::sizes::span_ms;
use crate::sync::Arc;
use crate::types::Offset;

impl Log {
    /// If a segment was written for longer than these settings allow, returns how long its records may stay after they
    /// have expired. `times` go from its first to its newest record, and `written` is the time of its file.
    pub(crate) fn expiry_slack_ms(config: &TopicConfig, times: Range<i64>, written: i64) -> Option<u64> {
        let span = span_ms(config)?;
        // A compaction merges segments.
        let longest = span.saturating_mul(if config.cleanup.compact { 2 } else { 1 });
        let is_long = times.start >= 0 && times.start.saturating_add_unsigned(longest) < times.end;
        (is_long && written <= times.end.saturating_add_unsigned(span)).then_some(span / 2)
    }

    /// Plans what retention removes now: whole segments, and the expired records of the next one.
    pub(crate) fn plan_retention(self: &Arc<Self>, input: &RetentionInput) -> Result<Option<LogStartMove>> {
        let whole = self.retention().plan(input)?;
        match self.expired_inside(input) {
            Some((to, _)) if to > whole.map_or(self.log_start(), |whole| whole.to) => {
                self.retention().plan_to(to).map(Some)
            }
            _ => Ok(whole),
        }
    }

    /// Returns the first record to keep in the oldest segment that stays, and when to look again. `None` if that
    /// segment is only deleted whole, which is also so if it cannot be read.
    pub(crate) fn expired_inside(self: &Arc<Self>, input: &RetentionInput) -> Option<(Offset, i64)> {
        let rules = &input.rules;
        let ms = rules.retention_ms.filter(|_| rules.delete)?;
        let decisions = self.retention().decide(input, false).ok()?;
        let at = decisions.len().checked_sub(1)?;
        let (decision, segment, view) = (decisions.get(at)?, input.segments.get(at)?, input.views.get(at)?);
        let stamp = decision.stamp.filter(|stamp| stamp.by == AgeBasis::Records)?;
        let first = segment.first_timestamp().ok()?.filter(|first| is_believed(*first, rules.now_ms))?;
        // The search below compares timestamps as they are, which are too low if the clock was set back then.
        if self.env.restored_time(first) != first {
            return None;
        }
        // For a segment of an earlier run, this time is an estimate that assumes the current settings.
        let began = segment.began_ms().filter(|began| *began >= self.env.opened_ms);
        let first = began.map_or(first, |began| began.max(first));
        let slack = Log::expiry_slack_ms(&self.config(), first..stamp.ms, segment.modified_ms().ok()?)
            .filter(|_| decision.fate == RetentionDecision::Young)?;
        let first_within = |ms: u64| {
            let found =
                self.find_time(rules.now_ms.saturating_sub_unsigned(ms), IsolationLevel::ReadUncommitted);
            found.ok().map(|found| found.map_or(view.end, |(offset, _)| offset))
        };
        let mut to = first_within(ms)?;
        if let Some(held) = &rules.held {
            to = to.min(held.position.max(held.max_ms.map_or(Some(-1), first_within)?));
        }
        // Earlier segments are decided as a whole.
        let to = if (view.base + 1..view.end).contains(&to) { to } else { -1 };
        Some((to, rules.now_ms.saturating_add_unsigned(slack)))
    }
}
