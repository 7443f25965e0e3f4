//! The names of the API: earlier names and paths keep working, settings take durations and can be read, and Kafka's
//! names of settings are in the search of the documentation.

// An earlier name must not cause a warning.
#![deny(deprecated)]

use std::any::TypeId;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use logstead::pool::PoolConfig;
use logstead::{
    CleanupPolicy, Compression, ConsumerConfig, Durability, ProducerConfig, Store, TimestampType, TopicConfig,
};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

// ───────── earlier names

macro_rules! assert_same_types {
    ($($earlier:ty => $now:ty,)*) => {
        $(assert_eq!(TypeId::of::<$earlier>(), TypeId::of::<$now>(), stringify!($earlier));)*
    };
}

#[test]
fn an_earlier_name_is_the_same_type() {
    use logstead::*;
    assert_same_types! {
        AgedBy => retention::AgeBasis,
        Breaker => pool::BreakerState,
        Cleanup => CleanupPolicy,
        Fate => retention::RetentionDecision,
        Figures => stats::PartitionMetrics,
        InHand => pool::InFlight,
        Maintained => admin::MaintenanceReport,
        OfKey => reading::KeyRecords,
        ReadOnly => reading::ReadVisibility,
        Stopper => pool::StopHandle,
        To<'static> => writing::TopicRef<'static>,
        Transfer => admin::TransferReport,
        SimDisk => testing::SimDisk,
        encryption::Found => encryption::KeyLookup,
        events::Reading => events::EventIter,
        events::Recorded => events::RecordedEvent,
        stream::Dropped => stream::DroppedRecords,
        stream::Grouped<'static, (), ()> => stream::GroupedStream<'static, (), ()>,
        stream::Running => stream::RunningApp,
        stream::Sample<(), ()> => stream::TestRecord<(), ()>,
        stream::Sessions<'static, (), ()> => stream::SessionWindowedStream<'static, (), ()>,
        stream::Windows<'static, (), ()> => stream::TimeWindowedStream<'static, (), ()>,
    }
}

#[test]
fn an_earlier_name_works_in_patterns_and_for_importing_variants() {
    use logstead::Breaker::*;
    use logstead::ReadOnly::Written;

    let logstead::stream::Dropped { failed, .. } = Default::default();
    assert_eq!(failed, 0);
    assert!(matches!(logstead::PoolProgress::default().breaker, Closed));
    assert_eq!(Written, logstead::reading::ReadVisibility::Written);
}

// ───────── durations

/// Each `name => name_ms` must change the default, and both in the same way.
macro_rules! assert_same_settings {
    ($config:ty: $($name:ident => $name_ms:ident,)*) => {$(
        assert_eq!(<$config>::default().$name(ms(77)), <$config>::default().$name_ms(77));
        assert_ne!(<$config>::default().$name(ms(77)), <$config>::default());
    )*};
}

#[test]
fn a_duration_sets_the_same_as_its_milliseconds() {
    assert_same_settings! { TopicConfig:
        retention => retention_ms,
        hold_max => hold_max_ms,
        file_delete_delay => file_delete_delay_ms,
        segment_duration => segment_ms,
        segment_jitter => segment_jitter_ms,
        flush_interval => flush_ms,
        min_compaction_lag => min_compaction_lag_ms,
        max_compaction_lag => max_compaction_lag_ms,
        delete_retention => delete_retention_ms,
        timestamp_before_max => timestamp_before_max_ms,
        timestamp_after_max => timestamp_after_max_ms,
    }
    assert_same_settings! { ProducerConfig:
        linger => linger_ms,
        max_block => max_block_ms,
        delivery_timeout => delivery_timeout_ms,
        transaction_timeout => transaction_timeout_ms,
    }
    assert_same_settings! { ConsumerConfig:
        fetch_max_wait => fetch_max_wait_ms,
        max_poll_interval => max_poll_interval_ms,
        session_timeout => session_timeout_ms,
        auto_commit_interval => auto_commit_interval_ms,
    }
    assert_same_settings! { PoolConfig:
        retry_backoff => retry_backoff_ms,
        retry_backoff_max => retry_backoff_max_ms,
        breaker_pause => breaker_pause_ms,
        breaker_pause_max => breaker_pause_max_ms,
        commit_interval => commit_interval_ms,
        revoke_timeout => revoke_timeout_ms,
    }
    let options =
        [Store::options().retention_check_interval(ms(77)), Store::options().retention_check_interval_ms(77)];
    assert_eq!(format!("{:?}", options[0]), format!("{:?}", options[1]));
}

#[test]
fn milliseconds_can_be_literals_options_or_of_an_inferred_type() {
    let topic = TopicConfig::default;
    assert_eq!(topic().retention_ms(Some(1 << 40)), topic().retention(Some(ms(1 << 40))));
    assert_eq!(topic().retention_ms(None), topic().retention(None));
    assert_eq!(topic().segment_ms("5".parse().unwrap()), topic().segment_ms(5_u32.into()));
}

#[test]
fn a_duration_is_rounded_up_and_the_longest_one_can_be_stored() {
    let config = TopicConfig::default().flush_interval(Duration::from_nanos(1));
    assert_eq!(config.get_flush_interval(), ms(1));
    let config = config.retention(Duration::MAX).max_compaction_lag(Duration::MAX);
    assert_eq!(config.get_max_compaction_lag(), None);

    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.create_topic("t", config.clone()).unwrap();
    store.close().unwrap();
    assert_eq!(Store::open(dir.path()).unwrap().topic("t").unwrap().config(), config);
}

// ───────── reading a TopicConfig

/// Sets all settings to different values, and reads each of them.
macro_rules! assert_read_back {
    ($($set:ident($value:expr) => $get:ident == $expected:expr,)*) => {
        let config = TopicConfig::default()$(.$set($value))*;
        $(assert_eq!(config.$get(), $expected, stringify!($get));)*
    };
}

#[test]
fn each_setting_of_a_topic_can_be_read() {
    assert_read_back! {
        partitions(2) => get_partitions == 2,
        durability(Durability::PageCache) => get_durability == Durability::PageCache,
        cleanup_policy(CleanupPolicy::COMPACT) => get_cleanup_policy == CleanupPolicy::COMPACT,
        retention_ms(3) => get_retention == Some(ms(3)),
        retention_bytes(4) => get_retention_bytes == Some(4),
        file_delete_delay_ms(5) => get_file_delete_delay == ms(5),
        hold_for(["audit"]) => get_hold_for == ["audit"],
        hold_max_bytes(6) => get_hold_max_bytes == Some(6),
        hold_max_ms(7) => get_hold_max == Some(ms(7)),
        segment_bytes(8) => get_segment_bytes == 8,
        segment_ms(9) => get_segment_duration == ms(9),
        segment_jitter_ms(10) => get_segment_jitter == ms(10),
        segment_index_bytes(11) => get_segment_index_bytes == 11,
        index_interval_bytes(12) => get_index_interval_bytes == 12,
        max_message_bytes(13) => get_max_message_bytes == 13,
        flush_ms(14) => get_flush_interval == ms(14),
        compression(Compression::Lz4) => get_compression == Some(Compression::Lz4),
        timestamp_type(TimestampType::LogAppendTime) => get_timestamp_type == TimestampType::LogAppendTime,
        timestamp_before_max_ms(15) => get_timestamp_before_max == Some(ms(15)),
        timestamp_after_max_ms(16) => get_timestamp_after_max == Some(ms(16)),
        min_cleanable_dirty_ratio(0.25) => get_min_cleanable_dirty_ratio == 0.25,
        min_compaction_lag_ms(17) => get_min_compaction_lag == ms(17),
        max_compaction_lag_ms(18) => get_max_compaction_lag == Some(ms(18)),
        delete_retention_ms(19) => get_delete_retention == ms(19),
        index_headers(["tag"]) => get_index_headers == ["tag"],
    }
    let flags =
        |config: TopicConfig| [config.get_index_keys(), config.get_append_only(), config.get_encrypted()];
    assert_eq!(flags(TopicConfig::default().index_keys(true)), [true, false, false]);
    assert_eq!(flags(TopicConfig::default().append_only()), [false, true, false]);
    assert_eq!(flags(TopicConfig::default().encrypted()), [false, false, true]);
    let unlimited = TopicConfig::keep_all();
    assert_eq!((unlimited.get_retention(), unlimited.get_timestamp_after_max()), (None, None));
}

// ───────── rules for the source

/// The text of all files with settings.
fn settings() -> Vec<String> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut paths =
        ["base/config", "features/pool/config.rs", "features/stream/app/config.rs", "store/options.rs"]
            .map(|path| src.join(path))
            .to_vec();
    let mut texts = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else {
            texts.push(std::fs::read_to_string(path).unwrap());
        }
    }
    texts
}

fn quoted(line: &str) -> impl Iterator<Item = &str> {
    line.split('"').skip(1).step_by(2)
}

#[test]
fn the_name_of_each_property_finds_its_method_in_the_documentation() {
    let is_property = |name: &&str| {
        name.contains('.') && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '.')
    };
    let of_topics = TopicConfig::default().append_only().encrypted().properties();
    let settings = settings();
    let lines = || settings.iter().flat_map(|text| text.lines().map(str::trim));
    // The names that `from_properties` accepts, and those with which the documentation of a method begins.
    let parsed = lines().filter_map(|line| line.split_once(" =>")).flat_map(|(pattern, _)| quoted(pattern));
    let documented = lines().filter_map(|line| Some(line.strip_prefix("/// `")?.split_once("`:")?.0));
    let names = of_topics.iter().map(|(name, _)| *name).chain(parsed).chain(documented);
    let names: BTreeSet<&str> = names.filter(is_property).collect();
    assert!(names.len() > 60, "{names:?}");

    let aliases: BTreeSet<&str> =
        lines().filter(|line| line.starts_with("#[doc(alias")).flat_map(quoted).collect();
    assert_eq!(names.difference(&aliases).collect::<Vec<_>>(), [&""; 0], "add #[doc(alias)] for these");
}

#[test]
fn each_setting_in_milliseconds_has_a_form_for_a_duration() {
    let mut count = 0;
    for text in settings() {
        let methods = text.split("pub fn ").skip(1).filter_map(|rest| rest.split('(').next());
        for name in methods.filter(|name| name.ends_with("_ms")) {
            assert!(text.contains(&format!("self.{name}(")), "{name} needs a form with a Duration");
            count += 1;
        }
    }
    assert!(count > 25, "{count}");
}
