//! Decides which segments are deleted, as Kafka's `UnifiedLog.deleteOldSegments` does, and explains why.
//! These are pure functions of the state of a log.
//!
//! Invariants:
//! - Whole segments are deleted, beginning with the oldest, up to the first one that stays. A segment with
//!   uncommitted records stays.
//! - The decision and the explanation come from the same rule.
//! - A hold keeps more than the limits do, never less, and nothing beyond its own bounds.

pub(super) mod log_start;

use std::fmt;

use crate::base::config::{Hold, TopicConfig};
use crate::base::error::Result;
use crate::base::types::Offset;
use crate::log::age::AgeTime;

/// Knows how far groups have read. A topic's holds ([`TopicConfig::hold_for`](crate::TopicConfig::hold_for))
/// depend on it.
///
/// By default the store asks its own groups. A program that keeps its positions in its own database can
/// provide them with [`StoreOptions::group_positions`](crate::StoreOptions::group_positions).
///
/// It is called with no lock held, by the thread that applies retention: a background thread,
/// [`Store::maintain`](crate::Store::maintain), or an append that found the store full. It must not wait for the store.
///
/// The store notices within 15 seconds that a group no longer holds a segment.
///
/// If it returns `None` for a partition, the store uses the group's committed offset.
pub trait GroupPositions: Send + Sync {
    /// Returns the offset after the last record that the group has finally processed. `None` means that the
    /// program has no position for the group, so that its commits in the store count. If it has none either, and after
    /// an error, everything is held.
    ///
    /// # Errors
    ///
    /// Returns the reason if the position cannot be determined.
    /// [`Store::explain_retention`](crate::Store::explain_retention) shows it.
    fn position(&self, group: &str, topic: &str, partition: i32) -> Result<Option<Offset>>;
}

/// The offsets and the size of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentView {
    pub(crate) base: Offset,
    /// The base of the next segment, or the log's end.
    pub(crate) end: Offset,
    pub(crate) bytes: u64,
}

/// The limits and the offsets on which the decisions about a log depend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RetentionRules {
    /// Whether `cleanup.policy` contains `delete`.
    pub(crate) delete: bool,
    pub(crate) retention_ms: Option<u64>,
    pub(crate) retention_bytes: Option<u64>,
    pub(crate) log_start: Offset,
    pub(crate) high_watermark: Offset,
    /// The program has released the records below this offset.
    pub(crate) released: Offset,
    pub(crate) now_ms: i64,
    pub(crate) held: Option<Held>,
}

/// The slowest group of a hold, and the bounds of that hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) group: String,
    /// The next offset that the group will read.
    pub(crate) position: Offset,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) max_ms: Option<u64>,
}

impl Held {
    /// Returns the slowest group of a hold, or `None` if the hold has no groups.
    pub(crate) fn by(hold: &Hold, position: impl Fn(&str) -> Option<Offset>) -> Option<Held> {
        let of = |group: &String| (position(group).unwrap_or(-1), group.clone());
        let (position, group) = hold.groups.iter().map(of).min()?;
        Some(Held { group, position, max_bytes: hold.max_bytes, max_ms: hold.max_ms })
    }
}

impl RetentionRules {
    pub(crate) fn new(
        config: &TopicConfig,
        (log_start, high_watermark): (Offset, Offset),
        now_ms: i64,
        held: Option<Held>,
    ) -> RetentionRules {
        RetentionRules {
            delete: config.cleanup.delete,
            retention_ms: config.retention.ms,
            retention_bytes: config.retention.bytes,
            log_start,
            high_watermark,
            released: 0,
            now_ms,
            held,
        }
    }
}

/// Why a segment is deleted or stays.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RetentionDecision {
    /// Deleted: it is completely below the log's start
    /// ([`Store::delete_records`](crate::Store::delete_records)).
    BelowLogStart,
    /// Deleted: without it the partition still has at least `retention.bytes`.
    OverBytes,
    /// Deleted: its newest record is older than `retention.ms`.
    TooOld,
    /// Stays until its newest record is older than `retention.ms`.
    Young,
    /// Stays: without it the partition would have less than `retention.bytes`, and `retention.ms` is not set.
    WithinBytes,
    /// Stays: the topic has neither `retention.ms` nor `retention.bytes`.
    Unlimited,
    /// Stays: `cleanup.policy` does not contain `delete`.
    NotDeleted,
    /// Stays until its records are committed.
    NotCommitted,
    /// Stays until a group has read it, or the hold's bounds are reached.
    Held {
        /// The group that is furthest behind.
        group: String,
        /// The next offset that it will read, or -1 if it has no position.
        position: Offset,
    },
    /// Would be deleted, but stays because an older segment does: a log has no holes.
    BehindOlder {
        /// The base offset of the older segment.
        base: Offset,
    },
    /// Stays: it is the active segment, and empty.
    Active,
    /// Deleted: the program has released all its records
    /// ([`Partition::release_before`](crate::Partition::release_before)).
    Released,
}

impl RetentionDecision {
    /// Names what makes retention delete the records of the segment, if it does.
    fn cause(&self) -> Option<&'static str> {
        match self {
            RetentionDecision::OverBytes => Some("retention.bytes"),
            RetentionDecision::TooOld => Some("retention.ms"),
            RetentionDecision::Released => Some("Partition::release_before"),
            _ => None,
        }
    }

    /// Returns true if the next retention check deletes the segment.
    pub fn goes(&self) -> bool {
        matches!(
            self,
            RetentionDecision::BelowLogStart
                | RetentionDecision::OverBytes
                | RetentionDecision::TooOld
                | RetentionDecision::Released
        )
    }
}

impl fmt::Display for RetentionDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RetentionDecision::BelowLogStart => "will be deleted: it is below the start of the log",
            RetentionDecision::OverBytes => "will be deleted: retention.bytes remain without it",
            RetentionDecision::TooOld => "will be deleted: it is older than retention.ms",
            RetentionDecision::Released => "will be deleted: the program has released its records",
            RetentionDecision::Young => "it is newer than retention.ms",
            RetentionDecision::WithinBytes => "less than retention.bytes would remain",
            RetentionDecision::Unlimited => "the topic has no retention limit",
            RetentionDecision::NotDeleted => "cleanup.policy does not include delete",
            RetentionDecision::NotCommitted => "it is not committed yet",
            RetentionDecision::Held { group, position: -1 } => {
                return write!(f, "group {group} has read nothing");
            }
            RetentionDecision::Held { group, position } => {
                return write!(f, "group {group} has read up to {position}");
            }
            RetentionDecision::BehindOlder { base } => {
                return write!(f, "the earlier segment {base} is kept");
            }
            RetentionDecision::Active => "it is active and empty",
        })
    }
}

/// The decision about a segment, and the time that determined its age, if that mattered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentDecision {
    pub(crate) fate: RetentionDecision,
    pub(crate) age_time: Option<AgeTime>,
    /// When it will be deleted for its age, if nothing else changes.
    pub(crate) until_ms: Option<i64>,
}

/// Decides about the segments, beginning with the oldest, up to the first one that stays or, if `all` is set,
/// about each. `age_time` returns the time of a segment.
pub(crate) fn decide(
    rules: &RetentionRules,
    segments: &[SegmentView],
    all: bool,
    mut age_time: impl FnMut(usize) -> Result<AgeTime>,
) -> Result<Vec<SegmentDecision>> {
    let mut remaining_bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
    let mut decisions = Vec::new();
    let mut first_kept_base: Option<Offset> = None;
    // The time by which all earlier segments will be deleted, or `None` if that is not known.
    let mut earlier_deleted_at_ms = Some(i64::MIN);
    for (index, segment) in segments.iter().enumerate() {
        let is_last = index + 1 == segments.len();
        let mut decision = decide_one(rules, segment, is_last, remaining_bytes, || age_time(index))?;
        match first_kept_base {
            Some(base) if decision.fate.goes() => decision.fate = RetentionDecision::BehindOlder { base },
            None if decision.fate.goes() => remaining_bytes -= segment.bytes,
            None => first_kept_base = Some(segment.base),
            Some(_) => {}
        }
        if first_kept_base.is_some() {
            // A segment cannot go before the older ones, so its time of deletion is the later of its own and theirs.
            // One that only waits for them has no time of its own.
            let only_waits = matches!(decision.fate, RetentionDecision::BehindOlder { .. });
            decision.until_ms = match (earlier_deleted_at_ms, decision.until_ms) {
                (earlier_ms, _) if only_waits => earlier_ms,
                (Some(earlier_ms), Some(own_ms)) => Some(earlier_ms.max(own_ms)),
                _ => None,
            };
            earlier_deleted_at_ms = decision.until_ms;
        }
        decisions.push(decision);
        if first_kept_base.is_some() && !all {
            break;
        }
    }
    Ok(decisions)
}

/// Decides about one segment, regardless of the older ones. `remaining_bytes` is the size of this segment and all later
/// ones. `age_time` is only called if the age matters.
fn decide_one(
    rules: &RetentionRules,
    segment: &SegmentView,
    is_last: bool,
    remaining_bytes: u64,
    age_time: impl FnOnce() -> Result<AgeTime>,
) -> Result<SegmentDecision> {
    let untimed = |fate| Ok(SegmentDecision { fate, age_time: None, until_ms: None });
    if is_last && segment.bytes == 0 {
        return untimed(RetentionDecision::Active);
    }
    if rules.high_watermark < segment.end {
        return untimed(RetentionDecision::NotCommitted);
    }
    if !is_last && segment.end <= rules.log_start {
        return untimed(RetentionDecision::BelowLogStart);
    }
    if !rules.delete {
        return untimed(RetentionDecision::NotDeleted);
    }
    // Returns true if at least `limit` bytes remain without this segment.
    let leaves_at_least =
        |limit: u64| remaining_bytes.checked_sub(limit).is_some_and(|over| over >= segment.bytes);
    let over_bytes = rules.retention_bytes.is_some_and(leaves_at_least);
    // The program has released the records below `rules.released`, which lets their segments be deleted.
    let is_released = segment.end <= rules.released;
    // A hold matters only if its group has not read the segment to its end.
    let held = rules.held.as_ref().filter(|held| held.position < segment.end);
    let does_age_matter = rules.retention_ms.is_some() || held.is_some_and(|held| held.max_ms.is_some());
    let age_time = if does_age_matter { Some(age_time()?) } else { None };
    let time_at_age = |ms: u64| age_time.map(|age_time| age_time.ms.saturating_add_unsigned(ms));
    let is_past = |end: Option<i64>| end.is_some_and(|end| rules.now_ms > end);
    let expires_at = rules.retention_ms.and_then(time_at_age);
    let timed = |fate, until_ms: Option<i64>| {
        // A segment is deleted only after `end`, so `until_ms` is one millisecond later.
        Ok(SegmentDecision { fate, age_time, until_ms: until_ms.map(|end| end.saturating_add(1)) })
    };
    // Keep the hold only if it is within its size limit, which means that less than `max_bytes` would remain without
    // this segment.
    let held = held.filter(|held| !held.max_bytes.is_some_and(leaves_at_least));
    let hold_ends_at = held.and_then(|held| held.max_ms).and_then(time_at_age);
    // The segment is younger than `retention.ms`, and neither `retention.bytes` nor a release deletes it. It stays
    // until it has expired and its hold, if it has one, has ended.
    if let Some(expires_at) = expires_at
        && !over_bytes
        && !is_released
        && !is_past(Some(expires_at))
    {
        let until_ms = match held {
            Some(_) => hold_ends_at.map(|hold_ends_at| hold_ends_at.max(expires_at)),
            None => Some(expires_at),
        };
        return timed(RetentionDecision::Young, until_ms);
    }
    // Find the limit that deletes the segment. A hold that has not expired overrides it.
    let why = match rules.retention_bytes {
        _ if over_bytes => RetentionDecision::OverBytes,
        _ if is_released => RetentionDecision::Released,
        _ if expires_at.is_some() => RetentionDecision::TooOld,
        Some(_) => return untimed(RetentionDecision::WithinBytes),
        None => return untimed(RetentionDecision::Unlimited),
    };
    match held {
        Some(held) if !is_past(hold_ends_at) => {
            let fate = RetentionDecision::Held { group: held.group.clone(), position: held.position };
            timed(fate, hold_ends_at)
        }
        _ => timed(why, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::AgeBasis;

    const NOW: i64 = 1_700_000_000_000;
    const DAY: i64 = 86_400_000;

    fn rules() -> RetentionRules {
        RetentionRules {
            delete: true,
            retention_ms: None,
            retention_bytes: None,
            log_start: 0,
            high_watermark: 15,
            released: 0,
            now_ms: NOW,
            held: None,
        }
    }

    /// Three segments of five records of 100 bytes.
    fn three() -> [SegmentView; 3] {
        [0, 5, 10].map(|base| SegmentView { base, end: base + 5, bytes: 500 })
    }

    fn at(ms: i64) -> impl FnMut(usize) -> Result<AgeTime> {
        move |_| Ok(AgeTime { ms, by: AgeBasis::Records })
    }

    fn fates(
        rules: &RetentionRules,
        segments: &[SegmentView],
        age_time: impl FnMut(usize) -> Result<AgeTime>,
    ) -> Vec<RetentionDecision> {
        decide(rules, segments, true, age_time).unwrap().into_iter().map(|decisions| decisions.fate).collect()
    }

    fn count(
        rules: &RetentionRules,
        segments: &[SegmentView],
        age_time: impl FnMut(usize) -> Result<AgeTime>,
    ) -> usize {
        let decisions = decide(rules, segments, false, age_time).unwrap();
        decisions.iter().filter(|decisions| decisions.fate.goes()).count()
    }

    #[test]
    fn the_oldest_are_deleted_while_the_rest_has_retention_bytes() {
        let limit = |bytes| RetentionRules { retention_bytes: Some(bytes), ..rules() };
        assert_eq!(count(&limit(1_000), &three(), at(NOW)), 1);
        assert_eq!(count(&limit(1_500), &three(), at(NOW)), 0);
        // Without the first segment, the log would be one byte below the limit.
        assert_eq!(count(&limit(1_001), &three(), at(NOW)), 0);
        assert_eq!(count(&limit(0), &three(), at(NOW)), 3);
        assert_eq!(count(&limit(u64::MAX), &three(), at(NOW)), 0);
    }

    #[test]
    fn age_is_strictly_more_than_the_limit() {
        let rules = RetentionRules { retention_ms: Some(10_000), ..rules() };
        assert_eq!(count(&rules, &three(), at(10)), 3);
        assert_eq!(count(&rules, &three(), at(NOW)), 0);
        assert_eq!(count(&rules, &three(), at(NOW - 10_000)), 0);
        assert_eq!(count(&rules, &three(), at(NOW - 10_001)), 3);
        let decisions = decide(&rules, &three(), true, at(NOW - 9_999)).unwrap();
        assert_eq!(decisions[0].until_ms, Some(NOW + 2));
    }

    #[test]
    fn without_the_delete_policy_only_segments_below_the_start_are_deleted() {
        let rules =
            RetentionRules { retention_ms: Some(1), retention_bytes: Some(0), log_start: 7, ..rules() };
        let compacted = RetentionRules { delete: false, ..rules.clone() };
        assert_eq!(
            fates(&compacted, &three(), at(0)),
            [RetentionDecision::BelowLogStart, RetentionDecision::NotDeleted, RetentionDecision::NotDeleted]
        );
        assert_eq!(count(&rules, &three(), at(0)), 3);
    }

    #[test]
    fn a_segment_is_below_the_start_when_the_next_one_begins_at_or_below_it() {
        for (start, kept) in [(0, 3), (1, 3), (4, 3), (5, 2), (6, 2), (10, 1), (15, 1)] {
            let rules = RetentionRules { log_start: start, ..rules() };
            assert_eq!(three().len() - count(&rules, &three(), at(NOW)), kept, "start {start}");
        }
    }

    #[test]
    fn nothing_is_deleted_at_or_above_the_high_watermark() {
        for high_watermark in 0..=15 {
            let rules = RetentionRules { retention_ms: Some(0), high_watermark, ..rules() };
            let gone = count(&rules, &three(), at(0));
            assert_eq!(gone as i64, high_watermark / 5);
        }
    }

    #[test]
    fn a_young_segment_keeps_all_later_ones() {
        let rules = RetentionRules { retention_ms: Some(1), ..rules() };
        let age_time = |i: usize| Ok(AgeTime { ms: if i == 1 { NOW } else { 0 }, by: AgeBasis::Records });
        assert_eq!(
            fates(&rules, &three(), age_time),
            [RetentionDecision::TooOld, RetentionDecision::Young, RetentionDecision::BehindOlder { base: 5 }]
        );
    }

    #[test]
    fn an_active_segment_stays_if_it_is_empty_and_is_deleted_if_it_is_old() {
        let rules = RetentionRules { retention_ms: Some(0), retention_bytes: Some(0), ..rules() };
        let empty = [SegmentView { base: 15, end: 15, bytes: 0 }];
        assert_eq!(fates(&rules, &empty, at(0)), [RetentionDecision::Active]);
        assert_eq!(fates(&rules, &three()[2..], at(0)), [RetentionDecision::OverBytes]);
    }

    #[test]
    fn different_limits_apply_one_after_the_other_as_in_the_three_passes_of_kafka() {
        // The size limit keeps the first segment, because the log would fall below the limit without it. The
        // age limit then deletes it, and the small ones stay.
        let segments = [
            SegmentView { base: 0, end: 5, bytes: 1_000 },
            SegmentView { base: 5, end: 10, bytes: 1 },
            SegmentView { base: 10, end: 15, bytes: 1 },
        ];
        let rules = RetentionRules { retention_ms: Some(1), retention_bytes: Some(900), ..rules() };
        let age_time = |i: usize| Ok(AgeTime { ms: if i == 0 { 0 } else { NOW }, by: AgeBasis::Records });
        assert_eq!(count(&rules, &segments, age_time), 1);
    }

    #[test]
    fn times_of_segments_are_read_only_as_far_as_needed() {
        let mut asked = Vec::new();
        let rules = RetentionRules { retention_ms: Some(1), ..rules() };
        let decisions = decide(&rules, &three(), false, |i| {
            asked.push(i);
            Ok(AgeTime { ms: if i == 0 { 0 } else { NOW }, by: AgeBasis::Records })
        });
        assert_eq!((decisions.unwrap().len(), asked), (2, vec![0, 1]));
    }

    #[test]
    fn a_hold_keeps_unread_segments_within_its_bounds() {
        let held = |position, max_bytes, max_ms| RetentionRules {
            retention_ms: Some(1),
            held: Some(Held { group: "g".to_owned(), position, max_bytes, max_ms }),
            ..rules()
        };
        let old = NOW - 10 * DAY;
        let kept = RetentionDecision::Held { group: "g".to_owned(), position: 7 };
        assert_eq!(
            fates(&held(7, Some(u64::MAX), None), &three(), at(old)),
            [
                RetentionDecision::TooOld,
                kept.clone(),
                RetentionDecision::Held { group: "g".to_owned(), position: 7 }
            ]
        );
        // The group has read everything, so nothing is held.
        assert_eq!(count(&held(15, Some(u64::MAX), None), &three(), at(old)), 3);
        // The group has read nothing, so everything is held that is within the bounds.
        assert_eq!(count(&held(-1, Some(1_500), None), &three(), at(old)), 0);
        assert_eq!(count(&held(-1, Some(1_000), None), &three(), at(old)), 1);
        assert_eq!(count(&held(-1, None, Some(11 * DAY as u64)), &three(), at(old)), 0);
        assert_eq!(count(&held(-1, None, Some(9 * DAY as u64)), &three(), at(old)), 3);
        let decisions = decide(&held(7, None, Some(11 * DAY as u64)), &three(), true, at(old)).unwrap();
        assert_eq!((&decisions[1].fate, decisions[1].until_ms), (&kept, Some(NOW + DAY + 1)));
        // What no limit would delete is not held: it stays anyway.
        let young = RetentionRules { retention_ms: Some(100 * DAY as u64), ..held(-1, Some(0), None) };
        assert_eq!(fates(&young, &three(), at(old))[0], RetentionDecision::Young);
        // Segments below the start are deleted even if a group has not read them.
        let below = RetentionRules { log_start: 5, ..held(-1, Some(u64::MAX), None) };
        assert_eq!(count(&below, &three(), at(old)), 1);
    }

    #[test]
    fn a_group_without_a_position_counts_as_the_slowest() {
        let hold =
            Hold { groups: ["a", "b", "c"].map(str::to_owned).to_vec(), max_bytes: Some(1), max_ms: None };
        let by = |positions: [Option<Offset>; 3]| {
            Held::by(&hold, |group| positions[["a", "b", "c"].iter().position(|g| *g == group).unwrap()])
        };
        let slowest = by([Some(9), Some(3), Some(4)]).unwrap();
        assert_eq!((slowest.group.as_str(), slowest.position), ("b", 3));
        let slowest = by([Some(9), Some(0), None]).unwrap();
        assert_eq!((slowest.group.as_str(), slowest.position), ("c", -1));
        assert_eq!(Held::by(&Hold::default(), |_| None), None);
    }
}
