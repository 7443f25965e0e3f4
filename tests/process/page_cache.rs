//! What a recovery reads from the device, which the simulated disk does not count.

use std::fs;
use std::path::Path;

use logstead::{Acks, Record, Result, Store, TopicConfig};

use crate::common::{copy_dir, ran_alone};

const TOPICS: usize = 16;

/// The bytes that this process has read from devices.
fn device_bytes_read() -> u64 {
    let counters = fs::read_to_string("/proc/self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
}

fn send(store: &Store, topic: usize, value: &[u8]) -> Result<()> {
    let topic = store.open_topic(&format!("t{topic}"), TopicConfig::keep_all())?;
    topic.partition(0)?.append([Record::to(&topic).value(value)], None, Acks::All).map(drop)
}

/// Copies the files of an open store, as a kill leaves them. Only pages that were synced can be evicted.
fn copy_synced(from: &Path, to: &Path) {
    copy_dir(from, to);
    for topic in 0..TOPICS {
        fs::File::open(to.join(format!("t{topic}-0/00000000000000000000.log"))).unwrap().sync_all().unwrap();
    }
}

#[test]
fn the_first_sends_after_a_kill_find_the_synced_records_in_the_page_cache() {
    if ran_alone(the_first_sends_after_a_kill_find_the_synced_records_in_the_page_cache) {
        return;
    }
    // The usual temporary directory can be in memory.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let store = Store::open(dir.path().join("running")).unwrap();
    for topic in 0..TOPICS {
        send(&store, topic, &vec![7; 500_000]).unwrap();
        // After several small syncs, a segment ends in preallocated zeros.
        let small_sends = if topic % 2 == 0 { 0 } else { 5 };
        for _ in 0..small_sends {
            send(&store, topic, b"v").unwrap();
        }
    }
    copy_synced(&dir.path().join("running"), &dir.path().join("killed"));

    let before = device_bytes_read();
    let store = Store::open(dir.path().join("killed")).unwrap();
    for topic in 0..TOPICS {
        send(&store, topic, b"v").unwrap();
    }
    let bytes_read = device_bytes_read() - before;
    assert!(bytes_read < 2_000_000, "{bytes_read}");
}

/// A failed sync can have lost that page. On a file system with large folios, it is in a group with the pages before it.
#[test]
fn a_recovery_evicts_the_page_with_the_end_of_the_log() {
    if ran_alone(a_recovery_evicts_the_page_with_the_end_of_the_log) {
        return;
    }
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let store = Store::open(dir.path().join("running")).unwrap();
    for topic in 0..TOPICS {
        // A file of nearly 64 KiB is cached as one group.
        send(&store, topic, &vec![7; 65_000]).unwrap();
    }
    let killed = dir.path().join("killed");
    copy_synced(&dir.path().join("running"), &killed);
    let read_logs = || {
        let before = device_bytes_read();
        let _store = Store::open(&killed).unwrap();
        for topic in 0..TOPICS {
            fs::read(killed.join(format!("t{topic}-0/00000000000000000000.log"))).unwrap();
        }
        device_bytes_read() - before
    };
    let bytes_read = read_logs();
    // A file system in memory reads nothing at all.
    assert!(bytes_read >= TOPICS as u64 * 4_096 || device_bytes_read() == 0, "{bytes_read}");
}

/// A running store reads cached pages through a map, where a bad block of the device would kill it.
#[test]
fn verify_reads_the_device_and_leaves_the_page_cache_as_it_is() {
    if ran_alone(verify_reads_the_device_and_leaves_the_page_cache_as_it_is) {
        return;
    }
    const BYTES: u64 = 8 * 500_001;
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let store = Store::open(dir.path()).unwrap();
    for _ in 0..8 {
        send(&store, 0, &vec![7; 500_001]).unwrap();
    }
    let log = dir.path().join("t0-0/00000000000000000000.log");
    let before = device_bytes_read();
    assert!(Store::verify(dir.path()).unwrap().is_sound());
    // A file system in memory reads nothing at all.
    assert!(device_bytes_read() - before >= BYTES || device_bytes_read() == 0);

    // The check ends at the committed end, so it would not bring these bytes back after an eviction.
    let mut file = fs::File::options().append(true).open(&log).unwrap();
    std::io::Write::write_all(&mut file, &vec![0; 40 << 20]).unwrap();
    file.sync_all().unwrap();
    Store::verify(dir.path()).unwrap();
    let before = device_bytes_read();
    fs::read(&log).unwrap();
    assert!(device_bytes_read() - before < BYTES);
}
