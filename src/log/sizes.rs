//! Chooses the size and the maximum age of segments if the program has not set `segment.bytes` or `segment.ms`. Only
//! whole segments are deleted or compacted, so both are derived from the limits of the topic and the store, and from
//! the size of the compacted log.
//!
//! Invariants:
//! - `segment.bytes` stays the upper limit, and a segment takes at least one batch of any allowed size.
//! - The derived values are not stored. The default value of a setting stands for "not set", also in older stores.

use std::time::Duration;

use super::LogCore;
use crate::base::config::TopicConfig;
use crate::base::sync::Ordering;
use crate::base::types::TopicRole;
use crate::log::env::cleaner::CHECK_PAUSE;

/// A limit is divided into this many segments, so it is exceeded by at most one such part.
const PARTS: u64 = 4;

/// The size limit of a store, or of a hold, is divided into this many segments.
const FINE_PARTS: u64 = 16;

/// The hold of a buffer is divided into this many segments. Each costs nine syncs from its creation to its deletion, so
/// they are as large as the size of the buffer allows.
const BUFFER_PARTS: u64 = 8;

/// A queue is divided into this many segments. Its readers may exceed it by a little more than one.
const QUEUE_PARTS: u64 = 20;

/// However low a limit is, segments are not smaller than this.
const BYTES_MIN: u64 = 16 * 1024;

/// A compaction, or an erasure of events, rewrites a whole segment at once. With this size that fits into the time that
/// closing a store may take.
const COMPACTED_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// On a full disk, the results of the jobs of one segment have to fit into the headroom.
const QUEUE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// However short `retention.ms` is, a segment is written for this long.
const SPAN_MS_MIN: u64 = 1_000;

/// Unless a limit needs it, a segment is not closed before it has this size. Closing it costs several files and syncs.
pub(super) const WORTH_CLOSING: u64 = 1024 * 1024;

// The `segment.bytes` with which internal topics can be stored.
const OFFSETS_SEGMENT_BYTES: u64 = 100 * 1024 * 1024;
const TRANSACTIONS_SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
const VIEW_SEGMENT_BYTES: u64 = 64 * 1024 * 1024;

/// Returns `true` if the program has not chosen the size of the segments. Internal topics can be stored
/// with these fixed sizes, which no program has chosen.
pub(super) fn is_automatic(topic: &str, config: &TopicConfig) -> bool {
    match config.segment_bytes {
        TopicConfig::SEGMENT_BYTES => true,
        OFFSETS_SEGMENT_BYTES => TopicRole::Offsets.fits(topic),
        TRANSACTIONS_SEGMENT_BYTES => TopicRole::Transactions.fits(topic),
        VIEW_SEGMENT_BYTES => config.cleanup.compact && config.has_role(topic, TopicRole::View),
        _ => false,
    }
}

/// Returns the largest segment size that the size limits of the topic and the store allow. Only whole segments are
/// deleted, so each limit is divided into several. `store_scale` is the store's size limit in bytes, if it has one.
/// `closed_bytes` is the size of the log's closed segments.
fn within_limits(config: &TopicConfig, store_scale: Option<u64>, closed_bytes: u64) -> u64 {
    let retention = &config.retention;
    let hold = &config.retention.hold;
    // A hold keeps records until its groups have read them, which can be much more than `retention.bytes`. Segments
    // sized by that setting alone would split the held records into thousands of files. So with a hold,
    // `retention.bytes` does not push segments below a minimum that grows with the log.
    let min_bytes_for_hold = if hold.groups.is_empty() {
        0
    } else {
        let hold_parts = if BufferBounds::of(config).is_some() { BUFFER_PARTS } else { FINE_PARTS };
        let share_of_log = (closed_bytes / PARTS).max(WORTH_CLOSING);
        let share_of_hold = hold.max_bytes.unwrap_or(u64::MAX) / hold_parts;
        share_of_log.min(share_of_hold)
    };
    let mut largest = config.segment_bytes;
    let mut limit_to = |bytes: u64| largest = largest.min(bytes.max(BYTES_MIN));
    if config.cleanup.delete
        && let Some(bytes) = retention.bytes
    {
        limit_to((bytes / PARTS).max(min_bytes_for_hold));
    }
    if config.cleanup.delete
        && let Some(bytes) = hold.max_bytes
    {
        limit_to(bytes / PARTS);
    }
    if let Some(bytes) = store_scale {
        limit_to(bytes / FINE_PARTS);
    }
    if config.cleanup.compact || config.append_only {
        limit_to(COMPACTED_BYTES_MAX);
    }
    largest
}

/// Returns the size that no segment with several batches exceeds under these settings, whatever the log holds.
pub(super) fn largest_bytes(config: &TopicConfig) -> u64 {
    match config.segment_bytes {
        TopicConfig::SEGMENT_BYTES => within_limits(config, None, u64::MAX),
        chosen => chosen,
    }
}

/// Returns the size at which the active segment is closed. `closed_bytes` is the size of the other segments.
fn roll_bytes(config: &TopicConfig, store_scale: Option<u64>, closed_bytes: u64) -> u64 {
    let of_state = if config.cleanup.compact { (closed_bytes / PARTS).max(WORTH_CLOSING) } else { u64::MAX };
    let of_queue = if config.retention.queue_bytes.is_some() { QUEUE_BYTES_MAX } else { u64::MAX };
    within_limits(config, store_scale, closed_bytes).min(of_state).min(of_queue)
}

/// The sizes of a partition at which a [buffer](TopicConfig::buffer_for) drops unread records.
#[derive(Clone, Copy, Debug)]
pub(super) struct BufferBounds {
    /// From this size on, the hold is complete without the oldest segment, so retention can delete that.
    pub(super) trimmable_bytes: u64,
    /// An append waits for retention rather than exceed this size, which leaves a twentieth of the buffer for indexes.
    pub(super) ceiling_bytes: u64,
}

impl BufferBounds {
    /// Returns the sizes at which a buffer drops unread records, or `None` if these are not the settings of a buffer. A
    /// buffer has `retention.bytes=0`, and a hold that keeps up to `max_bytes` of unread records.
    #[inline]
    pub(super) fn of(config: &TopicConfig) -> Option<BufferBounds> {
        if !config.cleanup.delete || config.retention.bytes != Some(0) {
            return None;
        }
        let held_bytes = config.retention.hold.max_bytes?;
        let segment_bytes = held_bytes / BUFFER_PARTS;
        let trimmable_bytes = held_bytes.saturating_add(segment_bytes);
        let ceiling_bytes = trimmable_bytes.saturating_add(segment_bytes / 2);
        Some(BufferBounds { trimmable_bytes, ceiling_bytes })
    }
}

/// Returns the largest segment of a queue with this limit, whatever `segment.bytes` is.
pub(super) fn queue_segment_bytes(limit: u64) -> u64 {
    (limit / QUEUE_PARTS).max(BYTES_MIN.min(limit / PARTS))
}

/// Returns the part of `retention.ms` by which the records of one segment may differ in age.
pub(super) fn retention_span_ms(config: &TopicConfig) -> Option<u64> {
    if !config.cleanup.delete {
        return None;
    }
    config.retention.ms.map(|ms| (ms / PARTS).max(SPAN_MS_MIN))
}

/// Returns how long after its first write a segment is closed, in milliseconds. Returns `None` if the program has not
/// set `segment.ms`, and the topic is neither compacted nor deletes records by age.
pub(super) fn span_ms(config: &TopicConfig) -> Option<u64> {
    // A week is the default of `segment.ms`, and stands for "not set", so any other value is the program's choice.
    if config.segment_ms != TopicConfig::WEEK_MS {
        return Some(config.roll_ms());
    }
    let of_retention = retention_span_ms(config);
    if !config.cleanup.compact {
        return of_retention;
    }
    let roll_ms = config.roll_ms();
    Some(of_retention.map_or(roll_ms, |ms| ms.min(roll_ms)))
}

/// The size and the age at which the active segment is rolled, derived from the topic's settings and the store's
/// limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct RollLimits {
    pub(super) bytes: u64,
    pub(super) span_ms: Option<u64>,
}

impl RollLimits {
    /// Returns true if `segment.ms` applies to a segment of this size. Its default alone would give a quiet topic a
    /// small segment for each week.
    pub(super) fn follows_segment_ms(&self, config: &TopicConfig, segment_bytes: u64) -> bool {
        segment_bytes >= WORTH_CLOSING || self.span_ms.is_some_and(|ms| ms <= config.segment_ms)
    }
}

impl LogCore {
    pub(super) fn has_automatic_sizes(&self, config: &TopicConfig) -> bool {
        is_automatic(self.topic(), config)
    }

    /// Returns the current limits of the active segment. They depend on the size of the log and on how full the store
    /// is.
    pub(super) fn roll_limits(&self, config: &TopicConfig) -> RollLimits {
        let bytes = if !self.has_automatic_sizes(config) {
            config.segment_bytes
        } else if self.env.space.quota.is_tight() && self.has_dead_records_in_active() {
            // The store is nearly full, and the active segment has records that are released or deleted. Their space is
            // freed only once the segment is closed, so roll early: the active segments of many partitions can fill a
            // whole store.
            BYTES_MIN
        } else {
            roll_bytes(config, self.store_scale(config), self.segments.closed_bytes())
        };
        // The segments of a queue are a fraction of its limit, and the results of its jobs may exceed a limit by a
        // margin. That margin is smaller for the store's limit (`scale`) than for the queue's. So the segment size is
        // computed from the queue's limit or from half of the store's, whichever is lower.
        let half_of_store = self.env.space.quota.scale().map_or(u64::MAX, |scale| scale / 2);
        let queue_cap_bytes =
            config.retention.queue_bytes.map(|limit| queue_segment_bytes(limit.min(half_of_store)));
        RollLimits { bytes: bytes.min(queue_cap_bytes.unwrap_or(bytes)), span_ms: span_ms(config) }
    }

    /// Returns the store's size limit from which the size of segments is derived.
    fn store_scale(&self, config: &TopicConfig) -> Option<u64> {
        // An append-only topic frees no segments. But an erasure copies them, and the copy has to fit on the disk.
        if config.append_only { self.env.space.quota.scale_of_disk() } else { self.env.space.quota.scale() }
    }

    /// Returns true if records of the active segment are released or deleted.
    #[cold]
    fn has_dead_records_in_active(&self) -> bool {
        let first_needed = self.ends.released.load(Ordering::Acquire).max(self.log_start());
        self.segments.last().is_some_and(|active| active.base() < first_needed)
    }

    /// Returns up to which size closed segments are merged.
    pub(super) fn merged_bytes(&self, config: &TopicConfig) -> u64 {
        self.segment_bytes_max(config, self.segments.closed_bytes())
    }

    /// Returns the size that no new segment with several batches exceeds, however the log grows.
    pub(super) fn largest_new_segment(&self, config: &TopicConfig) -> u64 {
        self.segment_bytes_max(config, u64::MAX)
    }

    fn segment_bytes_max(&self, config: &TopicConfig, closed_bytes: u64) -> u64 {
        if self.has_automatic_sizes(config) {
            within_limits(config, self.store_scale(config), closed_bytes)
        } else {
            config.segment_bytes
        }
    }

    /// Schedules a retention or compaction check after a roll, if the topic has a size limit or is compacted.
    pub(super) fn request_cleaning(&self, config: &TopicConfig) {
        let has_limit = config.retention.bytes.or(config.retention.hold.max_bytes).is_some();
        if config.cleanup.delete && has_limit || config.cleanup.compact && self.has_automatic_sizes(config) {
            self.env.cleaner.request_check(self.key(), Duration::ZERO);
        } else if config.cleanup.compact {
            self.env.cleaner.request_check(self.key(), CHECK_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::config::CleanupPolicy;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_lowest_limit_decides_the_size_of_a_segment() {
        let plain = TopicConfig::default;
        assert_eq!(roll_bytes(&plain(), None, 0), 1 << 30);
        assert_eq!(roll_bytes(&plain().retention_bytes(u64::MAX), Some(u64::MAX), 0), 1 << 30);
        assert_eq!(roll_bytes(&plain().retention_bytes(8 * MIB), None, 0), 2 * MIB);
        assert_eq!(roll_bytes(&plain().retention_bytes(8 * MIB), Some(16 * MIB), 0), MIB);
        assert_eq!(roll_bytes(&plain().hold_max_bytes(8 * MIB), None, 0), 2 * MIB);
        assert_eq!(roll_bytes(&plain().retention_bytes(0), None, 0), BYTES_MIN);
        assert_eq!(roll_bytes(&plain().append_only(), None, 0), 64 * MIB);
    }

    #[test]
    fn segments_of_a_buffer_grow_with_its_backlog_up_to_a_tenth_of_its_size() {
        let buffer = |bytes| TopicConfig::buffer_for("g", bytes);
        assert_eq!(roll_bytes(&buffer(5 * MIB), None, 0), MIB / 2);
        assert_eq!(roll_bytes(&buffer(1_000 * MIB), None, 0), MIB);
        assert_eq!(roll_bytes(&buffer(1_000 * MIB), None, 40 * MIB), 10 * MIB);
        assert_eq!(roll_bytes(&buffer(1_000 * MIB), None, 800 * MIB), 100 * MIB);
    }

    #[test]
    fn segments_of_a_compacted_topic_grow_with_its_state() {
        let compacted = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).retention_bytes(1);
        assert_eq!(roll_bytes(&compacted, None, 0), MIB);
        assert_eq!(roll_bytes(&compacted, None, 200 * MIB), 50 * MIB);
        assert_eq!(roll_bytes(&compacted, None, 1 << 40), COMPACTED_BYTES_MAX);
    }

    #[test]
    fn a_segment_is_written_for_a_quarter_of_the_retention_unless_its_time_is_set() {
        assert_eq!(span_ms(&TopicConfig::keep_all()), None);
        assert_eq!(span_ms(&TopicConfig::default()), None);
        assert_eq!(
            span_ms(&TopicConfig::default().retention(Duration::from_secs(8)).segment_bytes(MIB)),
            Some(2_000)
        );
        assert_eq!(span_ms(&TopicConfig::default().retention(Duration::ZERO)), Some(SPAN_MS_MIN));
        assert_eq!(
            span_ms(
                &TopicConfig::default()
                    .retention(Duration::from_secs(4))
                    .segment_duration(Duration::from_secs(9))
            ),
            Some(9_000)
        );
        let compacted = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
        assert_eq!(span_ms(&compacted), Some(TopicConfig::WEEK_MS));
        assert_eq!(span_ms(&compacted.max_compaction_lag(Duration::from_secs(7))), Some(7_000));
    }
}
