//! Reading the settings of a topic. The builder methods have the plain names, so these begin with `get_`.

use std::time::Duration;

use super::{NO_LIMIT_MS, TopicConfig, table};
use crate::base::config::CleanupPolicy;
use crate::base::types::{Compression, Durability, TimestampType};

impl TopicConfig {
    /// Returns whether the property with this name was set, even if it was set to its default. A topic keeps this
    /// with its settings. Kafka reports such a property as a `DYNAMIC_TOPIC_CONFIG`.
    ///
    /// ```
    /// use logstead::TopicConfig;
    ///
    /// let config = TopicConfig::default().retention(std::time::Duration::from_secs(7 * 86_400));
    /// assert!(config.is_set("retention.ms") && !config.is_set("segment.ms"));
    /// ```
    pub fn is_set(&self, name: &str) -> bool {
        let value = |config: &TopicConfig| config.values().into_iter().find(|(known, _)| *known == name);
        self.named.set.contains(name) || value(self) != value(&TopicConfig::default())
    }

    /// Returns `flush.ms` if it applies to the topic.
    pub(crate) fn sync_after_ms(&self) -> Option<u64> {
        let is_set =
            || self.named.set.contains(table::FLUSH_MS) || self.flush_ms != TopicConfig::default().flush_ms;
        (self.durability == Durability::Disk || is_set()).then_some(self.flush_ms)
    }

    /// Returns the setting of [`TopicConfig::partitions`].
    pub fn get_partitions(&self) -> u32 {
        self.partitions
    }

    /// Returns the setting of [`TopicConfig::durability`].
    pub fn get_durability(&self) -> Durability {
        self.durability
    }

    /// Returns the setting of [`TopicConfig::cleanup_policy`].
    pub fn get_cleanup_policy(&self) -> CleanupPolicy {
        self.cleanup
    }

    /// Returns the setting of [`TopicConfig::retention`]. `None` means no limit.
    /// It has no effect if the cleanup policy does not delete.
    pub fn get_retention(&self) -> Option<Duration> {
        self.retention.ms.map(Duration::from_millis)
    }

    /// Returns the setting of [`TopicConfig::retention_bytes`]. `None` means no limit.
    /// It has no effect if the cleanup policy does not delete.
    pub fn get_retention_bytes(&self) -> Option<u64> {
        self.retention.bytes
    }

    /// Returns the setting of [`TopicConfig::file_delete_delay`].
    pub fn get_file_delete_delay(&self) -> Duration {
        Duration::from_millis(self.retention.file_delete_delay_ms)
    }

    /// Returns the setting of [`TopicConfig::hold_for`].
    pub fn get_hold_for(&self) -> &[String] {
        &self.retention.hold.groups
    }

    /// Returns the setting of [`TopicConfig::hold_max_bytes`]. `None` means no limit.
    pub fn get_hold_max_bytes(&self) -> Option<u64> {
        self.retention.hold.max_bytes
    }

    /// Returns the setting of [`TopicConfig::hold_max`]. `None` means no limit.
    pub fn get_hold_max(&self) -> Option<Duration> {
        self.retention.hold.max_ms.map(Duration::from_millis)
    }

    /// Returns the setting of [`TopicConfig::segment_bytes`].
    pub fn get_segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Returns the setting of [`TopicConfig::segment_duration`].
    pub fn get_segment_duration(&self) -> Duration {
        Duration::from_millis(self.segment_ms)
    }

    /// Returns the setting of [`TopicConfig::segment_jitter`].
    pub fn get_segment_jitter(&self) -> Duration {
        Duration::from_millis(self.segment_jitter_ms)
    }

    /// Returns the setting of [`TopicConfig::segment_index_bytes`].
    pub fn get_segment_index_bytes(&self) -> u64 {
        self.segment_index_bytes
    }

    /// Returns the setting of [`TopicConfig::index_interval_bytes`].
    pub fn get_index_interval_bytes(&self) -> u64 {
        self.index_interval_bytes
    }

    /// Returns the setting of [`TopicConfig::max_message_bytes`].
    pub fn get_max_message_bytes(&self) -> usize {
        self.max_message_bytes
    }

    /// Returns the setting of [`TopicConfig::flush_interval`].
    pub fn get_flush_interval(&self) -> Duration {
        Duration::from_millis(self.flush_ms)
    }

    /// Returns the setting of [`TopicConfig::compression`]. `None` means that each producer decides.
    pub fn get_compression(&self) -> Option<Compression> {
        self.compression
    }

    /// Returns the setting of [`TopicConfig::timestamp_type`].
    pub fn get_timestamp_type(&self) -> TimestampType {
        self.timestamp_type
    }

    /// Returns the setting of [`TopicConfig::timestamp_before_max`]. `None` means no limit.
    pub fn get_timestamp_before_max(&self) -> Option<Duration> {
        limit(self.timestamp_before_max_ms)
    }

    /// Returns the setting of [`TopicConfig::timestamp_after_max`]. `None` means no limit.
    pub fn get_timestamp_after_max(&self) -> Option<Duration> {
        limit(self.timestamp_after_max_ms)
    }

    /// Returns the setting of [`TopicConfig::min_cleanable_dirty_ratio`].
    pub fn get_min_cleanable_dirty_ratio(&self) -> f64 {
        self.min_cleanable_dirty_ratio.0
    }

    /// Returns the setting of [`TopicConfig::min_compaction_lag`].
    pub fn get_min_compaction_lag(&self) -> Duration {
        Duration::from_millis(self.min_compaction_lag_ms)
    }

    /// Returns the setting of [`TopicConfig::max_compaction_lag`], or `None` if it is unset or unlimited.
    pub fn get_max_compaction_lag(&self) -> Option<Duration> {
        limit(self.max_compaction_lag_ms)
    }

    /// Returns the setting of [`TopicConfig::delete_retention`].
    pub fn get_delete_retention(&self) -> Duration {
        Duration::from_millis(self.delete_retention_ms)
    }

    /// Returns the setting of [`TopicConfig::index_keys`].
    pub fn get_index_keys(&self) -> bool {
        self.index.keys
    }

    /// Returns the setting of [`TopicConfig::index_headers`].
    pub fn get_index_headers(&self) -> &[String] {
        &self.index.headers
    }

    /// Returns the setting of [`TopicConfig::append_only`].
    pub fn get_append_only(&self) -> bool {
        self.append_only
    }

    /// Returns whether the values and headers of the topic are encrypted.
    pub fn get_encrypted(&self) -> bool {
        self.encrypted
    }
}

fn limit(ms: u64) -> Option<Duration> {
    if ms < NO_LIMIT_MS { Some(Duration::from_millis(ms)) } else { None }
}
