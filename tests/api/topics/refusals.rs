//! Changes of settings that would harm a topic are refused, with advice that works.

use std::time::Duration;

use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};
use logstead::testing::SimDisk;
use logstead::{CleanupPolicy, ErrorKind, Record, Store, TopicConfig};

const MONTH: Duration = Duration::from_secs(30 * 86_400);

fn buffer() -> TopicConfig {
    TopicConfig::buffer_for("g", 1 << 20)
}

fn queue() -> TopicConfig {
    TopicConfig::queue_for("g", 1 << 20)
}

fn advice(store: &Store, config: TopicConfig) -> String {
    let error = store.open_topic("t", config).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TopicDiffers { .. }), "{error}");
    assert!(!error.to_string().contains("another topic"), "{error}");
    error.to_string()
}

#[test]
fn a_buffer_or_a_queue_gets_another_retention_time_only_together_with_its_size() {
    for config in [buffer(), queue()] {
        let store = Store::in_memory().unwrap();
        let topic = store.create_topic("t", config).unwrap();
        let month = || TopicConfig::default().retention(MONTH);
        assert!(advice(&store, month()).contains("name retention.bytes too"));
        let error = store.update_topic("t", month()).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::InvalidConfig { name: "retention.ms", .. }), "{error}");
        store
            .update_topic(
                "t",
                TopicConfig::default().retention(None).flush_interval(Duration::from_millis(7)),
            )
            .unwrap();

        let history = month().retention_bytes(None).hold_for([]).unset("logstead.queue.max.bytes").unwrap();
        store.update_topic("t", history).unwrap();
        assert_eq!(topic.config().get_retention(), Some(MONTH));
    }
}

#[test]
fn another_topic_is_not_advised_for_a_grown_topic_or_a_queue() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", queue().partitions(4)).unwrap();
    store.update_topic("t", TopicConfig::default().partitions(8)).unwrap();
    assert!(advice(&store, queue().partitions(4)).contains("ask for 8 partitions"));
    store.open_topic("t", queue().partitions(8)).unwrap();
    assert!(advice(&store, TopicConfig::keep_all()).contains("logstead.queue.max.bytes"));
}

#[test]
fn timers_keep_their_one_partition() {
    let store = Store::in_memory().unwrap();
    drop(store.timers("later").unwrap());
    let error = store.update_topic("later.timers", TopicConfig::default().partitions(2)).unwrap_err();
    assert!(error.to_string().contains("the topic has timers"), "{error}");
    drop(store.timers("later").unwrap());

    store.create_topic("egg.timers", TopicConfig::keep_all()).unwrap();
    store.update_topic("egg.timers", TopicConfig::default().partitions(2)).unwrap();
}

#[test]
fn settings_that_an_open_would_refuse_are_never_stored() {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/s").unwrap();
    // This topic is always compacted, which a queue cannot be.
    let error = store.create_topic("__consumer_offsets", queue()).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidConfig { .. }), "{error}");
    store
        .create_topic("__consumer_offsets", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT))
        .unwrap();
    store.update_topic("__consumer_offsets", queue()).unwrap_err();
    store.close().unwrap();
    Store::options().disk(&disk).open("/s").unwrap();
}

#[test]
fn a_restore_that_keeps_all_records_leaves_queues_and_buffers_their_limits() {
    let home = tempfile::tempdir().unwrap();
    let place = Directory::new(home.path().join("archive"));
    let store = Store::open(home.path().join("old")).unwrap();
    let aging = buffer().hold_max(Duration::from_secs(1));
    for (name, config) in
        [("queue", queue()), ("buffer", buffer()), ("aging", aging), ("week", TopicConfig::default())]
    {
        store.create_topic(name, config).unwrap();
        store.producer().unwrap().send_all([Record::to(name).value("v")]).unwrap();
    }
    store.archive_to(place.clone(), ArchiveConfig::default()).unwrap().wait().unwrap();
    store.close().unwrap();

    Archive::new(place).restore(home.path().join("new"), Restore::latest().keep_all(true)).unwrap();
    let store = Store::open(home.path().join("new")).unwrap();
    for (name, config) in [("queue", queue()), ("buffer", buffer()), ("week", TopicConfig::keep_all())] {
        let partition = store.open_topic(name, config).unwrap().partition(0).unwrap();
        assert_eq!(partition.last(9).unwrap().len(), 1);
    }
    let aging = store.topic("aging").unwrap().config();
    assert_eq!((aging.get_hold_max(), aging.get_hold_max_bytes()), (None, buffer().get_hold_max_bytes()));
}
