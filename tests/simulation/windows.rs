//! A store on a disk with the rules of Windows, while readers have its files open and mapped. With `LOGSTEAD_WINDOWS`
//! the other simulations run on such a disk too.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, ErrorKind, Record, Records, Store, TopicConfig};

use crate::common::{cases, manual, sample, seed, telling, used, value};

const RECORDS: i64 = 8;

fn small() -> TopicConfig {
    TopicConfig::keep_all().segment_bytes(1_000).file_delete_delay(Duration::ZERO)
}

fn value_at(offset: i64) -> Vec<u8> {
    value(1, offset as u64, 300)
}

fn fill(store: &Store, topic: &str, config: TopicConfig) {
    let partition = store.open_topic(topic, config).unwrap().partition(0).unwrap();
    for offset in (partition.try_log_end_offset().unwrap()..).take(RECORDS as usize) {
        partition.append([Record::to(topic).key("k").value(&value_at(offset))], None, Acks::All).unwrap();
    }
}

/// Reads all of a topic, and checks the values. The result keeps the maps of the closed segments.
fn read(store: &Store, topic: &str) -> Vec<Records> {
    let partition = store.topic(topic).unwrap().partition(0).unwrap();
    let all: Vec<_> = partition.scan(partition.try_log_start_offset().unwrap()).map(Result::unwrap).collect();
    offsets(&all);
    all
}

fn offsets(all: &[Records]) -> Vec<i64> {
    let records = all.iter().flatten();
    records
        .inspect(|record| assert_eq!(record.value().unwrap(), value_at(record.offset())))
        .map(|r| r.offset())
        .collect()
}

#[test]
fn no_crash_loses_a_record_while_files_that_readers_use_are_deleted_compacted_and_replaced() {
    let (seed, clock) = (seed(), ManualClock::new(1_700_000_000_000));
    let disk = SimDisk::windows(seed);
    let options = |disk: &SimDisk| manual(&clock).disk(disk);
    let store = options(&disk).open("/s").unwrap();
    let topics = ["compacted", "deleted", "shortened"];
    fill(&store, topics[0], small().cleanup_policy(CleanupPolicy::COMPACT));
    topics[1..].iter().for_each(|topic| fill(&store, topic, small()));
    store.checkpoint("/copy").unwrap();
    let readers = ["/s", "/copy"].map(|dir| options(&disk).open_read_only(dir).unwrap());
    let held: Vec<_> =
        readers.iter().chain([&store]).flat_map(|of| topics.map(|topic| read(of, topic))).collect();

    disk.record_states(true);
    store.compact_now("compacted").unwrap();
    store.delete_topic("deleted").unwrap();
    store.delete_records("shortened", 0, 6).unwrap();
    store.checkpoint("/copy").unwrap();
    let points = disk.crash_points();
    disk.record_states(false);
    assert!(held.iter().all(|all| offsets(all) == Vec::from_iter(0..RECORDS)));
    assert!(disk.files().iter().any(|file| file.to_string_lossy().contains("trash")), "files were in use");

    for point in sample(&points, 12) {
        for (n, state) in point.states(cases(3, 12), seed).chain([point.killed(seed)]).enumerate() {
            let check = |dir| {
                let store = match options(&state).open(dir) {
                    Err(error) if dir == "/copy" && matches!(error.kind(), ErrorKind::NotAStore { .. }) => {
                        return;
                    }
                    store => store.unwrap(),
                };
                for topic in
                    topics.into_iter().filter(|topic| *topic != "deleted" || store.topic(topic).is_ok())
                {
                    let first = match topic {
                        "compacted" => RECORDS - 1,
                        "deleted" => 0,
                        _ => 6,
                    };
                    let found = offsets(&read(&store, topic));
                    assert!(found.ends_with(&Vec::from_iter(first..RECORDS)), "{dir} {topic}: {found:?}");
                }
                store.close().unwrap();
                let left = state.files().into_iter().filter(|file| file.starts_with(dir));
                assert_eq!(left.filter(|file| file.to_string_lossy().contains(".logstead-")).count(), 0);
            };
            telling(|| format!("state {n} at operation {}", point.op()), || ["/s", "/copy"].map(check));
        }
    }
}

#[test]
fn the_space_of_deleted_segments_is_freed_as_soon_as_no_reader_has_them() {
    let (disk, clock) = (SimDisk::windows(seed()), ManualClock::new(1_700_000_000_000));
    let store = manual(&clock).disk(&disk).open("/s").unwrap();
    fill(&store, "t", small());
    read(&store, "t");
    let (full, held) = (used(&disk), [store.topic("t").unwrap().partition(0).unwrap().read(0, 1).unwrap()]);
    store.delete_records("t", 0, 6).unwrap();
    // A scanner can hold a file for five attempts.
    let used_after_checks = || {
        (0..6).for_each(|_| _ = store.run_retention_now().unwrap());
        used(&disk)
    };
    let pinned = used_after_checks();
    assert!(pinned < full - 1_200, "two segments are gone: {pinned} of {full} bytes");
    assert_eq!(offsets(&held), [0]);
    drop(held);
    assert!(used_after_checks() < pinned - 600);
}

#[test]
fn only_windows_refuses_topics_whose_directories_it_takes_for_devices() {
    let create = |disk, name| {
        manual(&ManualClock::new(1)).disk(&disk).open("/s")?.create_topic(name, small()).map(drop)
    };
    for name in ["aux.events", "CON.a.b", "Nul.", "com1.readings", "lpt9.x", "prn.x"] {
        let error = create(SimDisk::windows(1), name).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::InvalidTopic { .. }), "{error}");
        assert!(error.to_string().contains("name of a device"), "{error}");
        create(SimDisk::new(1), name).unwrap();
    }
    for name in ["aux", "con", "com1", "com10.x", "auxiliary.events", "events.aux", "aux-1.events"] {
        create(SimDisk::windows(1), name).unwrap();
    }
}
