//! The topic's settings, as far as they concern one log.

use crate::base::config::TopicConfig;
use crate::base::sync::{Arc, AtomicBool, AtomicU64, Ordering, RwLock};
use crate::base::types::{Durability, TimestampType};

/// All settings, and copies of those that every append and every sync reads without a lock. They change only
/// while the tail is locked.
#[derive(Debug)]
pub(super) struct Settings {
    config: RwLock<Arc<TopicConfig>>,
    on_disk: AtomicBool,
    gives_timestamps: AtomicBool,
    flush_ms: AtomicU64,
    flush_bytes: AtomicU64,
    /// 0 unless the topic is a queue.
    queue_bytes: AtomicU64,
}

impl Settings {
    pub(super) fn new(config: &Arc<TopicConfig>) -> Self {
        let settings = Settings {
            config: RwLock::new(Arc::clone(config)),
            on_disk: AtomicBool::new(false),
            gives_timestamps: AtomicBool::new(false),
            flush_ms: AtomicU64::new(0),
            flush_bytes: AtomicU64::new(0),
            queue_bytes: AtomicU64::new(0),
        };
        settings.replace(config);
        settings
    }

    pub(super) fn replace(&self, config: &Arc<TopicConfig>) {
        let on_disk = config.durability == Durability::Disk;
        self.on_disk.store(on_disk, Ordering::Release);
        self.gives_timestamps.store(config.timestamp_type == TimestampType::LogAppendTime, Ordering::Release);
        self.flush_ms.store(config.sync_after_ms().unwrap_or(0), Ordering::Release);
        self.flush_bytes.store(config.flush_bytes, Ordering::Release);
        self.queue_bytes.store(config.retention.queue_bytes.unwrap_or(0), Ordering::Release);
        *self.config.write() = Arc::clone(config);
    }

    pub(super) fn all(&self) -> Arc<TopicConfig> {
        Arc::clone(&self.config.read())
    }

    /// Returns true if records are committed when they are synced (a `Disk` topic), not when they are
    /// written.
    pub(super) fn on_disk(&self) -> bool {
        self.on_disk.load(Ordering::Acquire)
    }

    /// Returns true in a `PageCache` topic that has `flush.ms`.
    pub(super) fn syncs_page_cache(&self) -> bool {
        !self.on_disk() && self.flush_ms() > 0
    }

    /// Returns true if the log gives records their timestamps (a `LogAppendTime` topic).
    pub(super) fn gives_timestamps(&self) -> bool {
        self.gives_timestamps.load(Ordering::Acquire)
    }

    /// Returns how long data may stay unsynced: `flush.ms`, or 0 for sealed segments of a `PageCache` topic
    /// without that setting.
    pub(super) fn flush_ms(&self) -> u64 {
        self.flush_ms.load(Ordering::Acquire)
    }

    pub(super) fn queue_bytes(&self) -> Option<u64> {
        Some(self.queue_bytes.load(Ordering::Acquire)).filter(|bytes| *bytes > 0)
    }

    /// Returns how many bytes may stay unsynced.
    pub(super) fn flush_bytes(&self) -> u64 {
        self.flush_bytes.load(Ordering::Acquire)
    }
}
