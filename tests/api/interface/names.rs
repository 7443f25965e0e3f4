//! The names of the API: settings take durations and can be read, and Kafka's names of settings are in the search of the
//! documentation.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use logstead::writing::TimestampType;
use logstead::{CleanupPolicy, Compression, Durability, Store, TopicConfig};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

// ───────── durations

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
        retention(ms(3)) => get_retention == Some(ms(3)),
        retention_bytes(4) => get_retention_bytes == Some(4),
        file_delete_delay(ms(5)) => get_file_delete_delay == ms(5),
        hold_for(["audit"]) => get_hold_for == ["audit"],
        hold_max_bytes(6) => get_hold_max_bytes == Some(6),
        hold_max(ms(7)) => get_hold_max == Some(ms(7)),
        segment_bytes(8) => get_segment_bytes == 8,
        segment_duration(ms(9)) => get_segment_duration == ms(9),
        segment_jitter(ms(10)) => get_segment_jitter == ms(10),
        segment_index_bytes(11) => get_segment_index_bytes == 11,
        index_interval_bytes(12) => get_index_interval_bytes == 12,
        max_message_bytes(13) => get_max_message_bytes == 13,
        flush_interval(ms(14)) => get_flush_interval == ms(14),
        compression(Compression::Lz4) => get_compression == Some(Compression::Lz4),
        timestamp_type(TimestampType::LogAppendTime) => get_timestamp_type == TimestampType::LogAppendTime,
        timestamp_before_max(ms(15)) => get_timestamp_before_max == Some(ms(15)),
        timestamp_after_max(ms(16)) => get_timestamp_after_max == Some(ms(16)),
        min_cleanable_dirty_ratio(0.25) => get_min_cleanable_dirty_ratio == 0.25,
        min_compaction_lag(ms(17)) => get_min_compaction_lag == ms(17),
        max_compaction_lag(ms(18)) => get_max_compaction_lag == Some(ms(18)),
        delete_retention(ms(19)) => get_delete_retention == ms(19),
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
fn no_setting_takes_a_number_of_milliseconds() {
    for text in settings() {
        let methods = text.split("pub fn ").skip(1).filter_map(|rest| rest.split('(').next());
        let with_unit = Vec::from_iter(methods.filter(|name| name.ends_with("_ms")));
        assert_eq!(with_unit, [""; 0], "take a Duration");
    }
}
