//! No setter of a configuration undoes another one.

use std::fmt::Debug;
use std::time::Duration;

use logstead::archive::ArchiveConfig;
use logstead::pool::{OnError, OrderBy, PoolConfig};
use logstead::stream::AppConfig;
use logstead::writing::TimestampType;
use logstead::{
    Acks, AutoOffsetReset, CleanupPolicy, Compression, ConsumerConfig, Durability, IsolationLevel,
    ProducerConfig, Record, Store, TopicConfig,
};

const TIME: Duration = Duration::from_millis(4_321);

type Setter<C> = (&'static str, fn(C) -> C);

macro_rules! setters {
    ($($name:ident($($argument:expr),*))*) => {
        [$((stringify!($name), |config| config.$name($($argument),*))),*]
    };
}

/// If one setter undid another, the result would depend on their order.
fn check_pairs<C: Debug>(start: fn() -> C, setters: &[Setter<C>]) {
    for (at, (one_name, one)) in setters.iter().enumerate() {
        for (other_name, other) in &setters[..at] {
            let [forward, backward] =
                [one(other(start())), other(one(start()))].map(|both| format!("{both:?}"));
            assert_eq!(forward, backward, "{one_name} and {other_name}");
        }
    }
}

#[test]
fn the_order_of_two_setters_of_a_topic_does_not_matter() {
    let setters: [Setter<TopicConfig>; _] = setters! {
        partitions(3) durability(Durability::PageCache) segment_bytes(70_000) segment_duration(TIME)
        segment_jitter(TIME) segment_index_bytes(700) index_interval_bytes(700) max_message_bytes(700)
        flush_interval(TIME) timestamp_type(TimestampType::LogAppendTime) timestamp_before_max(TIME)
        timestamp_after_max(TIME) compression(Compression::None) cleanup_policy(CleanupPolicy::COMPACT)
        min_cleanable_dirty_ratio(0.7) min_compaction_lag(TIME) max_compaction_lag(TIME) delete_retention(TIME)
        retention(TIME) retention_bytes(700) file_delete_delay(TIME) hold_for(["other"]) hold_max_bytes(700)
        hold_max(TIME) index_keys(true) index_headers(["kind"]) append_only() encrypted()
    };
    check_pairs(TopicConfig::default, &setters);
    check_pairs(|| TopicConfig::buffer_for("g", 1 << 20), &setters);
}

#[test]
fn the_order_of_two_setters_of_a_client_does_not_matter() {
    let of_producer: [Setter<ProducerConfig>; _] = setters! {
        acks(Acks::Leader) enable_idempotence(false) producer_name("p") compression(Compression::Lz4) zstd_level(7)
        gzip_level(7) lz4_level(7) batch_size(700) linger(TIME) buffer_memory(700) max_block(TIME)
        max_request_size(700) delivery_timeout(TIME) transaction_timeout(TIME) partitioner_ignore_keys(true)
    };
    check_pairs(ProducerConfig::default, &of_producer);
    let of_consumer: [Setter<ConsumerConfig>; _] = setters! {
        max_poll_records(7) fetch_min_bytes(7) fetch_max_wait(TIME) fetch_max_bytes(7) max_partition_fetch_bytes(7)
        check_crcs(false) isolation_level(IsolationLevel::ReadUncommitted) auto_offset_reset(AutoOffsetReset::Latest)
        keep_key_order(false) group_id("g") group_instance_id("i") client_id("c") max_poll_interval(TIME)
        session_timeout(TIME) enable_auto_commit(true) auto_commit_interval(TIME) partition_assignment_strategy([])
    };
    check_pairs(ConsumerConfig::default, &of_consumer);
}

#[test]
fn the_order_of_two_setters_of_a_feature_does_not_matter() {
    let of_pool: [Setter<PoolConfig>; _] = setters! {
        threads(7) order_by(OrderBy::Key) on_error(OnError::Skip) retries(7) retry_backoff(TIME)
        retry_backoff_max(TIME) breaker_failures(7) breaker_pause(TIME) breaker_pause_max(TIME) commit_interval(TIME)
        buffered_records(7) buffered_bytes(7) revoke_timeout(TIME) batch_records(7) batch_bytes(7) batch_wait(TIME)
        records_per_second(7) bytes_per_second(7) waiting_bytes(7) prefer_topics(["t"]) crash_limit(7)
        skip_damaged(true)
    };
    check_pairs(PoolConfig::default, &of_pool);
    check_pairs(PoolConfig::service, &of_pool);
    let of_app: [Setter<AppConfig>; _] = setters! {
        threads(7) commit_interval(TIME) exactly_once(true) isolation_level(IsolationLevel::ReadUncommitted)
        on_error(OnError::Skip) max_future(TIME)
    };
    check_pairs(AppConfig::default, &of_app);
    let of_archive: [Setter<ArchiveConfig>; _] =
        setters! { interval(TIME) keep(TIME) timeout(TIME) close_timeout(TIME) take_over(true) };
    check_pairs(ArchiveConfig::default, &of_archive);
}

#[test]
fn a_further_group_of_a_buffer_or_a_queue_takes_no_records_from_the_first() {
    for config in [TopicConfig::buffer_for("slow", 1 << 20), TopicConfig::queue_for("slow", 1 << 20)] {
        let store = Store::in_memory().unwrap();
        let topic = store.create_topic("t", config.hold_for(["fast"]).hold_for(["fast", "slow"])).unwrap();
        assert_eq!(topic.config().get_hold_for(), ["slow", "fast"]);
        for _ in 0..30 {
            topic
                .partition(0)
                .unwrap()
                .append([Record::to("t").value(&[1; 10_000])], None, Acks::All)
                .unwrap();
        }
        assert_eq!(store.group("fast").catch_up(["t"], |_| Ok(())).unwrap(), 30);
        store.run_retention_now().unwrap();
        assert_eq!(store.group("slow").catch_up(["t"], |_| Ok(())).unwrap(), 30);
    }
}

#[test]
fn an_update_can_replace_the_groups_of_a_hold() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::buffer_for("old", 1 << 20)).unwrap();
    store.update_topic("t", TopicConfig::default().hold_for(["new"])).unwrap();
    assert_eq!(topic.config().get_hold_for(), ["new"]);
    store
        .update_topic("t", topic.config().unset("logstead.hold.groups").unwrap().hold_for(["last"]))
        .unwrap();
    assert_eq!(topic.config().get_hold_for(), ["last"]);
}
