//! Chooses the size of segments where the program has not set `segment.bytes`. Only closed segments are deleted or
//! compacted, so the size follows from the limits of the topic and the store, and from what compaction leaves.
//!
//! Invariants:
//! - `segment.bytes` stays the upper limit, and a segment takes at least one batch of any allowed size.
//! - Nothing of this is stored. The default value of `segment.bytes` stands for "not set", also in older stores.

use super::LogCore;
use crate::config::TopicConfig;
use crate::log::env::cleaner::CleanerWork;

/// A limit is divided into this many segments, so it is exceeded by at most one such part.
const PARTS: u64 = 4;

/// The size limit of a store is divided into this many segments.
const STORE_PARTS: u64 = 16;

/// However low a limit is, segments are not smaller than this.
const BYTES_MIN: u64 = 16 * 1024;

/// A segment is not closed because of its age, of compaction or of deleted records before it has this size. Closing it
/// costs several files and syncs.
pub(super) const WORTH_CLOSING: u64 = 1024 * 1024;

/// Returns `true` if the program has not chosen the size of the segments. Earlier versions of this crate gave fixed
/// sizes to their own topics.
pub(super) fn is_automatic(topic: &str, config: &TopicConfig) -> bool {
    match config.segment_bytes {
        TopicConfig::SEGMENT_BYTES => true,
        104_857_600 => topic == "__consumer_offsets",
        16_777_216 => topic == "__transaction_state",
        67_108_864 => config.cleanup.compact && topic.contains(".view."),
        _ => false,
    }
}

/// Returns the largest segment that the limits in bytes allow.
fn within_limits(config: &TopicConfig, max_store_bytes: Option<u64>) -> u64 {
    let retention = &config.retention;
    let of_topic = [retention.bytes, retention.hold.max_bytes].into_iter().flatten().min();
    let of_topic = of_topic.filter(|_| config.cleanup.delete).map(|bytes| bytes / PARTS);
    let of_store = max_store_bytes.filter(|_| !config.append_only).map(|bytes| bytes / STORE_PARTS);
    of_topic
        .into_iter()
        .chain(of_store)
        .map(|bytes| bytes.max(BYTES_MIN))
        .fold(config.segment_bytes, u64::min)
}

/// Returns the size at which the active segment is closed. `closed_bytes` is the size of the other segments.
fn roll_bytes(config: &TopicConfig, max_store_bytes: Option<u64>, closed_bytes: u64) -> u64 {
    let of_state = if config.cleanup.compact { (closed_bytes / PARTS).max(WORTH_CLOSING) } else { u64::MAX };
    within_limits(config, max_store_bytes).min(of_state)
}

/// Returns after how much time a segment is closed that has [`WORTH_CLOSING`] bytes, if the program has set
/// `retention.ms` but not `segment.ms`.
fn roll_ms(config: &TopicConfig) -> Option<u64> {
    let is_set = |ms: &u64| config.cleanup.delete && *ms != TopicConfig::WEEK_MS;
    config
        .retention
        .ms
        .filter(is_set)
        .filter(|_| config.segment_ms == TopicConfig::WEEK_MS)
        .map(|ms| ms / PARTS)
}

/// When the active segment is closed, besides the topic's settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct RollLimits {
    pub(super) bytes: u64,
    ms: Option<u64>,
}

impl RollLimits {
    /// Returns the time limit for a segment of this size.
    pub(super) fn ms(&self, segment_bytes: u64) -> u64 {
        self.ms.filter(|_| segment_bytes >= WORTH_CLOSING).unwrap_or(u64::MAX)
    }
}

impl LogCore {
    pub(super) fn has_automatic_sizes(&self, config: &TopicConfig) -> bool {
        is_automatic(self.topic(), config)
    }

    pub(super) fn roll_limits(&self, config: &TopicConfig) -> RollLimits {
        if !self.has_automatic_sizes(config) {
            return RollLimits { bytes: config.segment_bytes, ms: None };
        }
        let closed_bytes = if config.cleanup.compact { self.segments.closed_bytes() } else { 0 };
        RollLimits { bytes: roll_bytes(config, self.env.quota.limit(), closed_bytes), ms: roll_ms(config) }
    }

    /// Returns up to which size closed segments are merged.
    pub(super) fn merged_bytes(&self, config: &TopicConfig) -> u64 {
        match self.has_automatic_sizes(config) {
            true => within_limits(config, self.env.quota.limit()),
            false => config.segment_bytes,
        }
    }

    /// Has the segment that was just closed deleted or compacted soon, if it can be.
    pub(super) fn request_cleaning(&self, config: &TopicConfig) {
        let has_limit = config.retention.bytes.or(config.retention.hold.max_bytes).is_some();
        if config.cleanup.delete && has_limit {
            self.env.cleaner.add_grown(self.key());
        }
        if config.cleanup.compact && self.has_automatic_sizes(config) {
            self.env.cleaner.request(CleanerWork::Compact);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::CleanupPolicy;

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
        assert_eq!(roll_bytes(&plain().append_only(), Some(MIB), 0), 1 << 30);
    }

    #[test]
    fn segments_of_a_compacted_topic_grow_with_its_state() {
        let compacted = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).retention_bytes(1);
        assert_eq!(roll_bytes(&compacted, None, 0), MIB);
        assert_eq!(roll_bytes(&compacted, None, 400 * MIB), 100 * MIB);
        assert_eq!(roll_bytes(&compacted, None, 1 << 40), 1 << 30);
    }

    #[test]
    fn a_time_limit_counts_only_if_it_was_set_without_a_time_for_segments() {
        assert_eq!(roll_ms(&TopicConfig::default()), None);
        assert_eq!(roll_ms(&TopicConfig::default().retention_ms(4_000)), Some(1_000));
        assert_eq!(roll_ms(&TopicConfig::default().retention_ms(4_000).segment_ms(9_000)), None);
    }
}
