//! A commit over many partitions needs one write for each, and readers in other processes still see it at once.

use std::path::Path;
use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::{Record, Store, TopicConfig};

const PARTITIONS: i32 = 200;

/// The write calls of this thread.
fn writes() -> i32 {
    let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    text.lines().find_map(|line| line.strip_prefix("syscw: ")?.parse().ok()).unwrap()
}

/// Commits a record in each partition, and returns the number of writes.
fn commit(store: &Store) -> i32 {
    let producer = store.producer().unwrap();
    let before = writes();
    producer.send_all((0..PARTITIONS).map(|to| Record::to("t").partition(to).value("v"))).unwrap();
    writes() - before
}

fn with_journal(dir: &Path) -> Store {
    let options = Store::options().maintenance(Maintenance::Manual).max_open_files(600);
    let store = options.restart_interval_bytes(512).eager_journal(1 << 20, true).open(dir).unwrap();
    store.create_topic("t", TopicConfig::keep_all().partitions(PARTITIONS.cast_unsigned())).unwrap();
    (0..2).for_each(|_| _ = commit(&store));
    store
}

fn assert_ends(reader: &Store, end: i64) {
    let topic = reader.topic("t").unwrap();
    (0..PARTITIONS)
        .for_each(|at| assert_eq!(topic.partition(at).unwrap().try_high_watermark().unwrap(), end));
}

#[test]
fn committed_ends_get_a_write_of_their_own_only_beside_a_reader_that_waits() {
    if crate::common::ran_alone(committed_ends_get_a_write_of_their_own_only_beside_a_reader_that_waits) {
        return;
    }
    // This file system allows the maps, also in a container.
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let (store, reader) = (with_journal(dir.path()), Store::open_read_only(dir.path()).unwrap());
    assert_ends(&reader, 2);
    assert_eq!(commit(&store), PARTITIONS + 3);
    assert_ends(&reader, 3);

    let mut consumer = reader.consumer().unwrap();
    consumer.assign([("t", 7)]).unwrap();
    // On a busy machine the time of a poll can be over before the reader has begun to wait.
    let began = Instant::now();
    for end in 3.. {
        consumer.seek("t", 7, end).unwrap();
        assert!(consumer.poll(Duration::from_millis(200)).unwrap().is_empty());
        let writes = commit(&store);
        if writes == 2 * PARTITIONS + 3 {
            break;
        }
        assert!(began.elapsed() < Duration::from_secs(60), "a commit makes {writes} writes");
    }
    drop(consumer);
    reader.close().unwrap();
    assert_eq!(commit(&store), PARTITIONS + 3);
}

#[test]
fn a_truncated_file_of_a_committed_end_neither_kills_the_process_nor_mixes_up_ends() {
    if crate::common::ran_alone(
        a_truncated_file_of_a_committed_end_neither_kills_the_process_nor_mixes_up_ends,
    ) {
        return;
    }
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let store = with_journal(dir.path());
    std::fs::write(dir.path().join("t-9/logstead-committed"), "").unwrap();
    for end in [3, 4] {
        commit(&store);
        assert_ends(&Store::open_read_only(dir.path()).unwrap(), end);
    }
    assert_eq!(commit(&store), PARTITIONS + 3);
}
