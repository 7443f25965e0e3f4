//! Draws the settings of a topic for the models.

use std::time::Duration;

use logstead::{CleanupPolicy, Compression, Durability, TopicConfig};

use crate::common::{Random, codecs};

pub(crate) fn pick<T: Clone>(random: &mut Random, items: &[T]) -> T {
    items[random.below(items.len() as u64) as usize].clone()
}

/// A setting of a topic that can be changed later.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Setting {
    Cleanup(CleanupPolicy),
    RetentionSeconds(Option<u64>),
    RetentionBytes(Option<u64>),
    MinLagSeconds(u64),
    TombstoneSeconds(u64),
    DirtyRatio(f64),
    SegmentBytes(u64),
    SegmentSeconds(u64),
    Durability(Durability),
    Codec(Compression),
}

impl Setting {
    /// Returns one value of each setting.
    pub(crate) fn draw_each(random: &mut Random) -> Vec<Setting> {
        const DAY_SECONDS: u64 = 86_400;
        let both = CleanupPolicy::COMPACT_DELETE;
        vec![
            Setting::Cleanup(pick(random, &[CleanupPolicy::DELETE, CleanupPolicy::COMPACT, both, both])),
            Setting::RetentionSeconds(pick(random, &[None, None, Some(30), Some(200)])),
            Setting::RetentionBytes(pick(random, &[None, None, None, None, None, Some(600)])),
            Setting::MinLagSeconds(pick(random, &[0, 0, 20])),
            Setting::TombstoneSeconds(pick(random, &[0, 10, DAY_SECONDS])),
            Setting::DirtyRatio(pick(random, &[0.0, 0.1, 0.5])),
            Setting::SegmentBytes(pick(random, &[400, 1_000, 1 << 30])),
            Setting::SegmentSeconds(pick(random, &[5, 7 * DAY_SECONDS])),
            Setting::Durability(pick(random, &[Durability::Disk, Durability::Disk, Durability::PageCache])),
            Setting::Codec(pick(random, &codecs())),
        ]
    }

    pub(crate) fn apply(self, config: TopicConfig) -> TopicConfig {
        match self {
            Setting::Cleanup(policy) => config.cleanup_policy(policy),
            Setting::RetentionSeconds(seconds) => config.retention(seconds.map(Duration::from_secs)),
            Setting::RetentionBytes(bytes) => config.retention_bytes(bytes),
            Setting::MinLagSeconds(seconds) => config.min_compaction_lag(Duration::from_secs(seconds)),
            Setting::TombstoneSeconds(seconds) => config.delete_retention(Duration::from_secs(seconds)),
            Setting::DirtyRatio(ratio) => config.min_cleanable_dirty_ratio(ratio),
            Setting::SegmentBytes(bytes) => config.segment_bytes(bytes),
            Setting::SegmentSeconds(seconds) => config.segment_duration(Duration::from_secs(seconds)),
            Setting::Durability(durability) => config.durability(durability),
            Setting::Codec(codec) => config.compression(codec),
        }
    }

    /// Whether it changes only how records are laid out in files, and not which of them are kept.
    fn is_layout(self) -> bool {
        matches!(self, Setting::SegmentBytes(_) | Setting::SegmentSeconds(_) | Setting::Codec(_))
    }
}

/// Draws the segments and the codec of a topic, for a model whose reference has no retention or compaction.
#[allow(dead_code, reason = "the model of the whole store draws all settings")]
pub(crate) fn with_any_layout(config: TopicConfig, seed: u64) -> TopicConfig {
    let layout = Setting::draw_each(&mut Random(seed)).into_iter().filter(|setting| setting.is_layout());
    layout.fold(config, |config, setting| setting.apply(config))
}
