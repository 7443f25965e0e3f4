//! The programs that `tests/process/power_cut.py` runs. One writes records and stores the number of acknowledged ones
//! in a file. The other checks the store after a power cut or a failed sync of a real file system.
#![cfg(target_os = "linux")]

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::{Acks, ErrorKind, IsolationLevel, ProducerConfig, Record, Store, TopicConfig};

use crate::common::{Random, append_one, check, value};

const DIR: &str = "LOGSTEAD_CUT_DIR";
const ACK: &str = "LOGSTEAD_CUT_ACK";
const ACKED: &str = "LOGSTEAD_CUT_ACKED";
/// `any`, or `blocks`: every batch fills exactly one block of the file system.
const SIZES: &str = "LOGSTEAD_CUT_SIZES";
/// Set if the device reported writes that it did not make. Acknowledged records may then be damaged, but the
/// damage must be reported.
const LYING: &str = "LOGSTEAD_CUT_LYING";

const BLOCK_BYTES: u64 = 4_096;

/// The number of records that fit into the script's file system.
const RECORDS: u64 = 60_000;

fn in_blocks() -> bool {
    std::env::var(SIZES).is_ok_and(|sizes| sizes == "blocks")
}

fn record(seq: u64) -> Vec<u8> {
    // The batch header has 61 bytes, the record's own fields 9, and `value` adds 24.
    let len = if in_blocks() {
        BLOCK_BYTES as usize - 61 - 9 - 24
    } else {
        100 + Random(seq).below(1_500) as usize
    };
    value(1, seq, len)
}

/// Writes until it is killed or a sync fails. After a failed sync it prints that, and nothing more is
/// acknowledged.
#[test]
#[ignore = "power_cut.py runs it"]
fn writer() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let ack = std::fs::OpenOptions::new().write(true).open(std::env::var_os(ACK).unwrap()).unwrap();
    let store = Store::open(dir).unwrap();
    // Segments are so large that the failed sync concerns the first one, in whose file the script makes a
    // hole.
    let topic = store.create_topic("t", TopicConfig::default().segment_bytes(16 << 20)).unwrap();
    let rolling = store.create_topic("rolling", TopicConfig::default().segment_bytes(64 << 10)).unwrap();
    let producer = store.producer_with(ProducerConfig::default().acks(Acks::All).batch_size(4_096)).unwrap();
    let mut seq = 0;
    while seq < RECORDS {
        let group: Vec<_> = (0..if in_blocks() { 1 } else { 3 }).map(|i| record(seq + i)).collect();
        let sent: Vec<_> =
            group.iter().map(|value| producer.send(Record::to(&topic).value(value)).unwrap()).collect();
        for delivery in sent {
            match delivery.wait() {
                Ok(receipt) => {
                    assert_eq!(receipt.offset, seq as i64);
                    seq += 1;
                }
                Err(error) if matches!(error.kind(), ErrorKind::Poisoned { .. }) => {
                    let again = producer.send(Record::to(&topic).value("x")).and_then(|sent| sent.wait());
                    assert!(again.is_err_and(|error| matches!(error.kind(), ErrorKind::Poisoned { .. })));
                    eprintln!("POISONED {error}");
                    return;
                }
                Err(error) => panic!("{error}"),
            }
        }
        if in_blocks() {
            assert_eq!(topic.partition(0).unwrap().try_size_bytes().unwrap(), seq * BLOCK_BYTES);
            ack.write_all_at(&seq.to_le_bytes(), 0).unwrap();
            continue;
        }
        // Writes the same records to a topic that often starts new segments. They count as acknowledged
        // already, unless their own sync is the one that fails.
        let other = rolling.partition(0).unwrap();
        let records = group.iter().map(|value| Record::to(&rolling).value(value));
        match other.append(records, None, Acks::All) {
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::Poisoned { .. }) => {
                eprintln!("POISONED {error}");
                return;
            }
            Err(error) => panic!("{error}"),
        }
        ack.write_all_at(&seq.to_le_bytes(), 0).unwrap();
    }
}

/// Opens the store and checks that it has the acknowledged records.
#[test]
#[ignore = "power_cut.py runs it"]
fn checker() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let acked: usize = std::env::var(ACKED).unwrap().parse().unwrap();
    let sent: Vec<_> = (0..acked as u64 + 1_000).map(record).collect();
    let store = match Store::open(dir) {
        Ok(store) => store,
        Err(error) => panic!("does not open: {error}"),
    };
    for topic in ["t", "rolling"].into_iter().take(if in_blocks() { 1 } else { 2 }) {
        let Ok(handle) = store.topic(topic) else {
            assert_eq!(acked, 0, "topic {topic} is gone");
            continue;
        };
        let end = match check(&handle.partition(0).unwrap(), &sent) {
            Ok(end) => end,
            Err(error) if std::env::var_os(LYING).is_some() && error.is_corrupt() => continue,
            Err(error) => panic!("{topic}: {error}\n{}", store.recovery_report()),
        };
        assert!(end >= acked, "{topic}: {end} of {acked}\n{}", store.recovery_report());
        append_one(&store, topic, end, b"on");
    }
    store.close().unwrap();
}

const WIDE: i32 = 4;

/// Small files, so that the journal turns over often.
const JOURNAL_FILE_BYTES: usize = 64 << 10;

/// Writes each record to all partitions of a topic until it is killed, in turn with a flush and in a transaction.
#[test]
#[ignore = "power_cut.py runs it"]
fn journal_writer() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let ack = std::fs::OpenOptions::new().write(true).open(std::env::var_os(ACK).unwrap()).unwrap();
    let store = Store::options()
        .restart_interval_bytes(512)
        .eager_journal(JOURNAL_FILE_BYTES, true)
        .open(dir)
        .unwrap();
    let config = TopicConfig::default().partitions(WIDE as u32).segment_bytes(256 << 10);
    let (topic, producer) = (store.create_topic("wide", config).unwrap(), store.producer().unwrap());
    for seq in 0..RECORDS / 8 {
        let value = record(seq);
        let records = (0..WIDE).map(|partition| Record::to(&topic).partition(partition).value(&value));
        if seq % 2 == 0 {
            producer.send_all(records).unwrap();
        } else {
            let txn = producer.begin().unwrap();
            records.for_each(|record| drop(txn.send(record).unwrap()));
            txn.commit().unwrap();
        }
        ack.write_all_at(&(seq + 1).to_le_bytes(), 0).unwrap();
    }
}

/// Checks what a reader finds, and then what recovery finds: all acknowledged records, and no part of a transaction.
#[test]
#[ignore = "power_cut.py runs it"]
fn journal_checker() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let acked: u64 = std::env::var(ACKED).unwrap().parse().unwrap();
    let check = |store: Store| {
        let counts = (0..WIDE).map(|partition| {
            let partition = store.topic("wide").unwrap().partition(partition).unwrap();
            let mut count = 0;
            for records in partition.isolation_level(IsolationLevel::ReadCommitted).scan(0) {
                for found in &records.unwrap() {
                    assert_eq!(found.value(), Some(record(count).as_slice()), "record {count}");
                    count += 1;
                }
            }
            count
        });
        let counts: Vec<u64> = counts.collect();
        let is_whole = counts.iter().all(|count| count / 2 == counts[0] / 2);
        assert!(is_whole && counts.iter().all(|count| *count >= acked), "{counts:?} of {acked}");
        store.close().unwrap();
    };
    let report = Store::verify(&dir).unwrap();
    assert!(report.is_sound(), "{report}");
    check(Store::open_read_only(&dir).unwrap());
    check_shortened_journal(dir.as_ref(), acked);
    println!("REPLAYING");
    check(Store::open(&dir).unwrap());
}

/// Cuts a file of the journal in a copy of the store. All who open that must name the journal.
fn check_shortened_journal(store: &Path, number: u64) {
    let dir = tempfile::tempdir().unwrap();
    let (copy, name) = (dir.path().join("copy"), format!("logstead-journal/frames-{}", number % 2));
    assert!(Command::new("cp").arg("-a").arg(store).arg(&copy).status().unwrap().success());
    // A store that was closed has none.
    let Ok(file) = std::fs::OpenOptions::new().write(true).open(copy.join(&name)) else { return };
    file.set_len(file.metadata().unwrap().len() / 3 * (number % 3)).unwrap();
    if std::fs::read(copy.join("logstead-topics")).unwrap().starts_with(b"logstead-topics 1,") {
        assert!(Store::verify(&copy).unwrap().to_string().contains("logstead-journal"));
        for store in [Store::open_read_only(&copy), Store::open(&copy)] {
            assert_eq!(store.unwrap().recovery_report().unreadable_files, [copy.join(&name)]);
        }
    }
}

/// Commits through the journal while the device can write no new blocks, so that the later syncs fail. At each `STEP`
/// it waits for the script, which first breaks the device and then mends it.
#[test]
#[ignore = "power_cut.py runs it"]
fn late_writer() {
    const COUNT: u64 = 40;
    let Some(dir) = std::env::var_os(DIR) else { return };
    let step = || {
        eprintln!("STEP");
        std::io::stdin().read_line(&mut String::new()).unwrap();
    };
    let clock = ManualClock::new(1_700_000_000_000);
    let options = Store::options().maintenance(Maintenance::Manual).clock(clock.clone());
    let store = options.restart_interval_bytes(512).eager_journal(1 << 20, true).open(dir).unwrap();
    let topic = store.create_topic("wide", TopicConfig::keep_all().partitions(WIDE as u32)).unwrap();
    let (producer, sent) = (store.producer().unwrap(), Vec::from_iter((0..COUNT).map(record)));
    let send = |value: &Vec<u8>| {
        producer.send_all((0..WIDE).map(|to| Record::to(&topic).partition(to).value(value))).unwrap();
    };
    let maintain = || {
        clock.advance(Duration::from_secs(60));
        store.maintain()
    };
    let read = |partition| check(&topic.partition(partition).unwrap(), &sent);
    send(&sent[0]);
    maintain().unwrap();
    step();
    sent[1..].iter().for_each(send);
    // These records keep their pages in the cache.
    let _held = topic.partition(0).unwrap().last(COUNT as usize).unwrap();
    for _ in 0..2 {
        let _ = maintain();
        for error in (0..WIDE).map(|partition| read(partition).unwrap_err()) {
            assert!(matches!(error.kind(), ErrorKind::Poisoned { .. }), "{error}");
        }
    }
    step();
    maintain().unwrap();
    (0..WIDE).for_each(|partition| assert_eq!(read(partition).unwrap(), sent.len()));
    let ack = std::fs::OpenOptions::new().write(true).open(std::env::var_os(ACK).unwrap()).unwrap();
    ack.write_all_at(&COUNT.to_le_bytes(), 0).unwrap();
}
