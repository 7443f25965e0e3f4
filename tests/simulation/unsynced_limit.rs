//! Checks the limit for unsynced bytes in a partition of a `Disk` topic, with all kinds of writers at the
//! same time. After a power cut, recovery must truncate uncommitted data and not report it as damage.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use logstead::admin::{Maintenance, RecoveryEvent};
use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Acks, Durability, ErrorKind, Partition, ProducerConfig, Record, Store, Topic, TopicConfig};

use crate::common::{crash_disk, seed};

/// Twice the amount at which a writer syncs, and two batches of the largest size.
const WINDOW: u64 = 2 * (8 << 20) + 2 * 1_048_588;

/// Each writer sends about this many bytes, in records of this size.
const BYTES_EACH: usize = 16 << 20;
const RECORD_BYTES: usize = 8_000;

/// The records of one writer. Each begins with its own number and that of the writer.
fn records(writer: u64) -> impl Iterator<Item = Vec<u8>> {
    (0..(BYTES_EACH / RECORD_BYTES) as u64).map(move |number| {
        let mut value = vec![writer as u8; RECORD_BYTES];
        value[..8].copy_from_slice(&number.to_le_bytes());
        value
    })
}

/// The number of written bytes that are not marked as committed. There is only one segment. The size is read
/// first: a power cut in between could leave the same values.
fn unsynced(disk: &SimDisk, partition: &Partition) -> u64 {
    let written = partition.try_size_bytes().unwrap();
    let committed = disk.read_file("/s/t-0/logstead-committed").unwrap();
    written.saturating_sub(u32::from_be_bytes(committed[8..12].try_into().unwrap()).into())
}

/// Every way of writing to a partition, each on its own thread. None waits for its records to be committed.
fn writers(store: &Store, topic: &Topic) -> Vec<Box<dyn FnOnce() + Send>> {
    let lane = |writer, config: ProducerConfig| -> Box<dyn FnOnce() + Send> {
        let (producer, topic) = (store.producer_with(config).unwrap(), topic.clone());
        Box::new(move || {
            for value in records(writer) {
                drop(producer.send(Record::to(&topic).value(&value)).unwrap());
            }
            producer.flush().unwrap();
        })
    };
    let partition = topic.partition(0).unwrap();
    let (alone, compared) = (partition.clone(), partition.clone());
    vec![
        lane(0, ProducerConfig::default()),
        lane(1, ProducerConfig::default().acks(Acks::Leader).batch_size(1 << 20)),
        lane(2, ProducerConfig::default().producer_name("named").linger(Duration::ZERO)),
        Box::new(move || {
            let mut writer = alone.writer(ProducerConfig::default().batch_size(500_000)).unwrap();
            for value in records(3) {
                writer.send(Record::to(alone.topic()).value(&value)).unwrap();
            }
            writer.flush().unwrap();
        }),
        Box::new(move || {
            for value in records(4) {
                let record = Record::to(compared.topic()).value(&value);
                // Appends with an expected offset, unless other writers were faster three times. Then it
                // appends without one.
                let appended = (0..3).any(|_| {
                    let end = compared.try_log_end_offset().unwrap();
                    match compared.append([record], Some(end), Acks::Leader) {
                        Ok(_) => true,
                        Err(error) if matches!(error.kind(), ErrorKind::OffsetMismatch { .. }) => false,
                        Err(error) => panic!("{error}"),
                    }
                });
                if !appended {
                    compared.append([record], None, Acks::Leader).unwrap();
                }
            }
        }),
    ]
}

/// Reads everything and checks that each writer's records are the first ones that it sent, in order.
fn check_prefixes(partition: &Partition) {
    let mut next = [0; 5];
    for records in partition.scan(0) {
        for record in &records.unwrap() {
            let value = record.value().unwrap();
            let next = &mut next[usize::from(value[8])];
            assert_eq!(u64::from_le_bytes(value[..8].try_into().unwrap()), *next, "writer {}", value[8]);
            *next += 1;
        }
    }
}

#[test]
fn unsynced_data_is_limited_and_a_power_cut_is_never_reported_as_damage() {
    let seed = seed();
    let disk = crash_disk(seed);
    disk.set_sync_time(Duration::from_millis(100));
    let store = crate::common::options().disk(&disk).maintenance(Maintenance::Threads).open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let partition = topic.partition(0).unwrap();
    let running = AtomicUsize::new(0);
    let mut most = 0;
    let mut cuts = Vec::new();
    thread::scope(|scope| {
        let writers = writers(&store, &topic);
        running.store(writers.len(), Ordering::SeqCst);
        for writer in writers {
            let running = &running;
            scope.spawn(move || {
                writer();
                running.fetch_sub(1, Ordering::SeqCst);
            });
        }
        while running.load(Ordering::SeqCst) > 0 {
            let unsynced = unsynced(&disk, &partition);
            if unsynced > most
                && cuts.len() < crate::common::fewer(6)
                && unsynced > WINDOW * (cuts.len() as u64 + 1) / 8
            {
                let committed = partition.try_high_watermark().unwrap();
                cuts.push((committed, disk.crash(seed + cuts.len() as u64)));
            }
            most = most.max(unsynced);
        }
    });
    assert!(most <= WINDOW, "{most} bytes were unsynced, {} more than the window", most - WINDOW);
    println!("at most {most} bytes were unsynced");
    check_prefixes(&partition);
    store.close().unwrap();
    for (committed, disk) in cuts {
        let store = crate::common::options().disk(&disk).maintenance(Maintenance::Manual).open("/s").unwrap();
        let report = store.recovery_report();
        let mut events = report.partitions.iter().flat_map(|partition| &partition.events);
        assert!(!events.any(|event| matches!(event, RecoveryEvent::Rot { .. })), "{report}");
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        assert!(partition.try_high_watermark().unwrap() >= committed, "{committed} records were committed");
        check_prefixes(&partition);
    }
}

#[test]
fn an_append_that_waits_for_no_commit_leaves_the_sync_to_whoever_waits() {
    let disk = SimDisk::in_memory();
    let store = crate::common::options().disk(&disk).maintenance(Maintenance::Manual).open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let partition = topic.partition(0).unwrap();
    let syncs = || store.stats().topic("t").unwrap().partitions[0].figures.syncs.count();
    let value = vec![7; 1_000_000];
    let mut end = 0;
    for _ in 0..12 {
        end = partition.append([Record::to(&topic).value(&value)], None, Acks::Leader).unwrap().offsets.end;
    }
    assert_eq!((partition.try_high_watermark().unwrap(), syncs()), (0, 0), "12 MB are unsynced");
    assert!(!partition.wait_committed(end, Some(Duration::ZERO)).unwrap());
    assert!(partition.wait_committed(end, None).unwrap());
    assert_eq!((partition.try_high_watermark().unwrap(), syncs()), (end, 1));
}

#[test]
fn pages_that_a_power_cut_takes_from_a_page_cache_topic_are_no_damage() {
    let disk = SimDisk::new(1);
    let options = |disk: &SimDisk| Store::options().maintenance(Maintenance::Manual).disk(disk);
    let store = options(&disk).open("/data").unwrap();
    let config = TopicConfig::keep_all().durability(Durability::PageCache);
    let partition = store.create_topic("t", config).unwrap().partition(0).unwrap();
    for _ in 0..20 {
        partition.append([Record::to("t").value(&[7; 5_000])], None, Acks::All).unwrap();
    }
    for cut in 0..40 {
        let report = options(&disk.crash(cut)).verify("/data").unwrap();
        assert!(report.is_sound(), "cut {cut}: {report}");
    }
}

#[test]
fn maintenance_syncs_long_before_a_writer_has_to() {
    let options =
        Store::options().maintenance(Maintenance::Manual).clock(ManualClock::new(1_800_000_000_000));
    let store = options.disk(&SimDisk::new(1)).open("/s").unwrap();
    let partition = store.create_topic("t", TopicConfig::default()).unwrap().partition(0).unwrap();
    let value = vec![7; 800_000];
    let committed_after_append = [(); 3].map(|()| {
        partition.append([Record::without_topic().value(&value)], None, Acks::Leader).unwrap();
        let by_writer = partition.try_high_watermark().unwrap();
        store.maintain().unwrap();
        (by_writer, partition.try_high_watermark().unwrap())
    });
    assert_eq!(committed_after_append, [(0, 0), (0, 0), (0, 3)]);
}
