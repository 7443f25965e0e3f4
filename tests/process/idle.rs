//! Readers and archivers do not read the files of idle partitions, and still miss no change.

use std::time::{Duration, Instant};

use logstead::archive::{ArchiveConfig, Directory};
use logstead::{Acks, ConsumerConfig, IsolationLevel, Record, Store, TopicConfig};

use crate::common::ran_alone;

const PARTITIONS: u32 = 100;
const HANG: Duration = Duration::from_secs(60);

/// The read calls of this process.
fn reads() -> u32 {
    let text = std::fs::read_to_string("/proc/self/io").unwrap();
    text.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse().ok()).unwrap()
}

fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_done() {
        assert!(began.elapsed() < HANG, "{what}");
    }
}

#[test]
fn idle_partitions_are_not_read_and_each_change_is_seen() {
    if ran_alone(idle_partitions_are_not_read_and_each_change_is_seen) {
        return;
    }
    // This file system reports all changes, also in a container.
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let store = Store::open(dir.path().join("data")).unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().partitions(PARTITIONS)).unwrap();
    let reader = Store::open_read_only(dir.path().join("data")).unwrap();
    let mut consumers = [IsolationLevel::ReadUncommitted, IsolationLevel::ReadCommitted].map(|level| {
        let mut consumer = reader.consumer_with(ConsumerConfig::default().isolation_level(level)).unwrap();
        consumer.assign_all(["t"]).unwrap();
        consumer.seek_to_beginning().unwrap();
        consumer
    });
    let archivers = [(&store, "inside"), (&reader, "outside")].map(|(store, name)| {
        let config = ArchiveConfig::default().interval(Some(Duration::from_millis(20)));
        let archiver = store.archive_to(Directory::new(dir.path().join(name)), config).unwrap();
        archiver.wait().unwrap();
        archiver
    });
    let changes: [&dyn Fn() -> usize; 3] = [
        &|| {
            topic
                .partition(77)
                .unwrap()
                .append([Record::to("t").value("v")], None, Acks::All)
                .map(|_| 1)
                .unwrap()
        },
        &|| store.delete_records("t", 77, 1).map(|_| 0).unwrap(),
        &|| store.update_topic("t", TopicConfig::default().retention_bytes(1 << 30)).map(|_| 0).unwrap(),
    ];
    for change in changes {
        until("the files of idle partitions are read", || {
            let before = reads();
            consumers
                .iter_mut()
                .for_each(|it| assert!(it.poll(Duration::from_millis(100)).unwrap().is_empty()));
            reads() - before < PARTITIONS
        });
        let (rounds, records) = (archivers.each_ref().map(|it| it.stats().round), change());
        consumers.iter_mut().for_each(|it| assert_eq!(it.poll(Duration::ZERO).unwrap().len(), records));
        until("an archiver has missed a change", || {
            consumers[0].poll(Duration::from_millis(10)).unwrap();
            archivers.iter().zip(rounds).all(|(it, round)| it.stats().round > round)
        });
    }
}
