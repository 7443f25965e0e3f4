//! What is missing or cannot be read is never taken for "there is none". It is built again, or it is an error.

use std::path::PathBuf;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::events::{Event, Events, Query};
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, Error, ErrorKind, IsolationLevel, Partition, ProducerConfig, Record, Result, Store,
    TopicConfig, Transaction,
};

use crate::common::{self, sample};

const DIR: &str = "/s";

fn open(disk: &SimDisk) -> Store {
    crate::common::with_key(&ManualClock::new(1_000)).disk(disk).open(DIR).unwrap()
}

fn open_as(disk: &SimDisk, read_only: bool) -> Store {
    let reader = || crate::common::with_key(&ManualClock::new(1_000)).disk(disk).open_read_only(DIR).unwrap();
    if read_only { reader() } else { open(disk) }
}

fn is_sound(disk: &SimDisk) -> bool {
    crate::common::options().disk(disk).verify(DIR).unwrap().is_sound()
}

fn files(disk: &SimDisk, end: &str) -> Vec<PathBuf> {
    let is_it = |path: &PathBuf| path.starts_with("/s/t-0") && path.to_str().unwrap().ends_with(end);
    disk.files().into_iter().filter(is_it).collect()
}

/// Returns a copy of a disk with other content in these files, or without them.
fn with(disk: &SimDisk, paths: &[PathBuf], bytes: Option<&[u8]>) -> SimDisk {
    let copy = SimDisk::new(1);
    for path in disk.files() {
        let old = disk.read_file(&path).unwrap();
        if let Some(bytes) = if paths.contains(&path) { bytes } else { Some(&old[..]) } {
            copy.write_file(path, bytes).unwrap();
        }
    }
    copy
}

/// The positions of the batches in a `.log` file.
fn batches(bytes: &[u8]) -> Vec<usize> {
    let length = |at: usize| Some(u32::from_be_bytes(*bytes.get(at + 8..)?.first_chunk()?) as usize);
    let positions = std::iter::successors(Some(0), |at| Some(at + 12 + length(*at)?));
    positions.take_while(|at| length(*at).is_some_and(|length| length > 0)).collect()
}

fn committed(store: &Store) -> Partition {
    store.topic("t").unwrap().partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted)
}

fn text(value: Option<&[u8]>) -> String {
    String::from_utf8(value.unwrap_or_default().to_vec()).unwrap()
}

/// The values that can be read, and the offsets that errors name.
fn scan(partition: &Partition) -> (Vec<(i64, String)>, Vec<i64>) {
    let (mut values, mut named) = (Vec::new(), Vec::new());
    for records in partition.scan(0) {
        match records.as_ref().map_err(|error| error.kind()) {
            Ok(records) => {
                values.extend(records.iter().map(|record| (record.offset(), text(record.value()))))
            }
            Err(ErrorKind::Corrupt { offsets, .. }) => named.extend(offsets.clone()),
            Err(other) => panic!("{other}"),
        }
    }
    (values, named)
}

/// Checks that each record is returned or named by an error, and that no other one is returned among them.
fn assert_right_or_named(partition: &Partition, right: &[(i64, String)], case: &str) {
    let (mut values, named) = scan(partition);
    values.retain(|(offset, _)| right.last().is_some_and(|(last, _)| offset <= last));
    assert!(values.iter().all(|value| right.contains(value)), "{case}: {values:?}");
    let lost = right.iter().find(|value| !values.contains(value) && !named.contains(&value.0));
    assert_eq!(lost, None, "{case}");
}

fn send(txn: &Transaction, key: &str, value: &str) {
    txn.send(Record::to("t").key(key).value(value)).unwrap().wait().unwrap();
}

/// A store with committed and aborted transactions in several segments, after a kill and after a clean stop. Also
/// returns the committed records.
fn with_transactions() -> ([SimDisk; 2], Vec<(i64, String)>) {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("t", TopicConfig::keep_all().segment_bytes(900).plain()).unwrap();
    let producer = store.producer().unwrap();
    let long = producer.begin().unwrap();
    send(&long, "k", "aborted");
    for is_aborted in [true, false, false, false, true, false, true, true, false, false] {
        let txn = producer.begin().unwrap();
        send(&txn, "k", if is_aborted { "aborted" } else { "committed" });
        if is_aborted { txn.abort() } else { txn.commit() }.unwrap();
    }
    long.abort().unwrap();
    committed(&store).append([Record::to("t").value("committed")], None, Acks::All).unwrap();
    let (right, killed) = (scan(&committed(&store)).0, disk.kill());
    assert!(right.len() == 7 && right.iter().all(|(_, value)| value == "committed"));
    store.close().unwrap();
    ([killed, disk], right)
}

#[test]
fn a_wrong_index_of_aborted_transactions_is_built_again() {
    let (disks, right) = with_transactions();
    for (disk, path) in
        disks.iter().flat_map(|disk| files(disk, ".txnindex").into_iter().map(move |path| (disk, path)))
    {
        let good = disk.read_file(&path).unwrap();
        // The lowest byte of the version, the producer and each of the three offsets.
        let flipped = [1, 9, 17, 25, 33].map(|at| {
            let mut bytes = good.clone();
            bytes[at] ^= 4;
            Some(bytes)
        });
        let cut = [None, Some(good[..good.len() - 34].to_vec()), Some(good[..good.len() - 3].to_vec())];
        for bytes in sample(cut.into_iter().chain(flipped), 4) {
            let disk = with(disk, std::slice::from_ref(&path), bytes.as_deref());
            for read_only in [true, false] {
                let store = open_as(&disk, read_only);
                assert_eq!(scan(&committed(&store)), (right.clone(), vec![]), "{path:?} {bytes:?}");
                store.close().unwrap();
            }
            assert_eq!(disk.read_file(&path).unwrap(), good, "{path:?} {bytes:?}");
        }
    }
}

#[test]
fn a_lost_marker_neither_commits_nor_aborts_a_transaction() {
    let (disks, right) = with_transactions();
    for disk in &disks {
        for path in files(disk, ".log") {
            let good = disk.read_file(&path).unwrap();
            let markers = batches(&good).into_iter().filter(|at| good[at + 22] & 0x20 != 0);
            let flipped = markers.map(|at| {
                let mut bytes = good.clone();
                bytes[at + 30] ^= 1;
                Some(bytes)
            });
            for (n, bytes) in sample(flipped.chain([None]).enumerate(), 4) {
                let mut disk = with(disk, std::slice::from_ref(&path), bytes.as_deref());
                if n % 2 == 1 {
                    disk = with(&disk, &[path.with_extension("txnindex")], None);
                }
                // The second writer finds what the first one has made of it.
                for read_only in [true, false, false] {
                    let store = open_as(&disk, read_only);
                    assert_right_or_named(&committed(&store), &right, &format!("{path:?} {n} {read_only}"));
                    store.close().unwrap();
                }
            }
        }
    }
}

/// The positions of two fields in the header of a batch. The checksum does not cover the first.
const LOW_BYTE_OF_OFFSET: u64 = 7;
const TIMESTAMP: u64 = 30;

/// Flips a bit in this byte of the batch with this number, in the first segment.
fn damage_batch(disk: &SimDisk, number: usize, byte: u64) {
    let log = files(disk, ".log").remove(0);
    let position = batches(&disk.read_file(&log).unwrap())[number];
    disk.rot(&log, position as u64 + byte, 4).unwrap();
}

fn append(store: &Store, value: &str, acks: Acks) {
    committed(store).append([Record::to("t").value(value)], None, acks).unwrap();
}

/// Commits a transaction with one record, so that only its marker has the outcome.
fn commit_and_forget_decision(store: &Store) {
    store.create_topic("other", TopicConfig::keep_all().plain()).unwrap();
    let producer = store.producer().unwrap();
    // The later transactions replace the decision of the first one.
    for topic in ["t"].into_iter().chain(["other"; 10]) {
        let txn = producer.begin().unwrap();
        txn.send(Record::to(topic).value("in a transaction")).unwrap();
        txn.commit().unwrap();
        store.sync().unwrap();
    }
}

#[test]
fn a_reader_beside_the_writer_gets_an_error_instead_of_waiting_for_a_damaged_marker() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("t", TopicConfig::keep_all().plain()).unwrap();
    append(&store, "earlier", Acks::All);
    commit_and_forget_decision(&store);
    append(&store, "later", Acks::All);
    damage_batch(&disk, 2, TIMESTAMP);

    let reader = open_as(&disk, true);
    let partition = committed(&reader);
    let is_stall = |error: &Error| error.to_string().contains("transaction that begins at offset 1");
    let assert_stalls = |items: Vec<Result<usize>>| {
        assert!(matches!(&items[..], [Ok(1), Err(error)] if is_stall(error)), "{items:?}");
    };
    for topics in [&["t"][..], &["t", "other"]] {
        let mut consumer = reader.group("g").consumer().unwrap();
        consumer.assign_all(topics.iter().copied()).unwrap();
        consumer.seek_to_end().unwrap();
        consumer.seek("t", 0, 0).unwrap();
        assert_stalls(Vec::from_iter((0..2).map(|_| Ok(consumer.poll(Duration::ZERO)?.len()))));
        assert!(!consumer.is_caught_up().unwrap());
        assert!(is_stall(&consumer.poll(Duration::ZERO).unwrap_err()));
    }
    assert!(is_stall(&partition.offset_for_time(i64::MAX).unwrap_err()));
    assert_stalls(Vec::from_iter([0, 1].map(|from| Ok(partition.read(from, 1 << 20)?.len()))));
    assert_stalls(partition.scan(0).map(|records| Ok(records?.len())).collect());
    assert_stalls(partition.range(..).unwrap().map(|record| record.map(|_| 1)).collect());
    assert_stalls(Vec::from_iter([0, 1].map(|offset| Ok(partition.get(offset)?.iter().count()))));
    assert!(is_stall(&partition.range(..).unwrap().next_back().unwrap().unwrap_err()));
    assert_eq!(partition.range(..1).unwrap().map(Result::unwrap).count(), 1);
    assert_eq!(partition.last_stable_offset().unwrap(), 1);

    let (all, unreadable) = scan(&partition.isolation_level(IsolationLevel::ReadUncommitted));
    assert_eq!((all.len(), unreadable), (3, vec![2]));
}

#[test]
fn a_damaged_marker_is_no_error_for_a_reader_that_waits_for_another_transaction() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("t", TopicConfig::keep_all().plain()).unwrap();
    let txn = store.producer().unwrap().begin().unwrap();
    send(&txn, "k", "first");
    commit_and_forget_decision(&store);
    send(&txn, "k", "second");
    damage_batch(&disk, 2, TIMESTAMP);

    let partition = committed(&open_as(&disk, true));
    assert_eq!(scan(&partition), (vec![], vec![]));
    assert!(partition.get(3).unwrap().is_none());
    assert!(matches!(partition.get(1).unwrap_err().kind(), ErrorKind::Damaged { .. }));
}

#[test]
fn a_reader_beside_the_writer_waits_for_a_transaction_that_goes_on_after_damage() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("t", TopicConfig::keep_all().plain()).unwrap();
    let txn = store.producer().unwrap().begin().unwrap();
    send(&txn, "k", "first");
    append(&store, "damaged", Acks::All);
    damage_batch(&disk, 1, TIMESTAMP);
    let partition = committed(&open_as(&disk, true));
    assert_eq!(partition.last_stable_offset().unwrap(), 0);

    send(&txn, "k", "second");
    assert_eq!(scan(&partition), (vec![], vec![]));
    assert!(partition.get(2).unwrap().is_none());

    txn.commit().unwrap();
    store.sync().unwrap();
    assert_eq!(scan(&partition), (vec![(0, "first".to_owned()), (2, "second".to_owned())], vec![1]));
}

#[test]
fn damage_in_the_last_committed_batch_does_not_take_a_reader_past_the_committed_end() {
    for (byte, has_unsynced) in [(LOW_BYTE_OF_OFFSET, false), (TIMESTAMP, true)] {
        let disk = SimDisk::new(1);
        let store = open(&disk);
        store.create_topic("t", TopicConfig::keep_all().segment_bytes(250).plain()).unwrap();
        append(&store, "first", Acks::All);
        append(&store, "damaged", Acks::All);
        if has_unsynced {
            append(&store, "later", Acks::Leader);
        }
        damage_batch(&disk, 1, byte);
        let partition = committed(&open_as(&disk, true));
        assert_eq!(scan(&partition), (vec![(0, "first".to_owned())], vec![1]));

        append(&store, "later", Acks::All);
        let (values, unreadable) = scan(&partition);
        assert_eq!((&values[1], unreadable), (&(2, "later".to_owned()), vec![1]));

        // A later segment gets the offset that the damaged batch has claimed.
        for _ in 0..10 {
            append(&store, "later", Acks::All);
        }
        assert_eq!(scan(&partition).0.len(), values.len() + 10);
    }
}

#[test]
fn a_search_by_key_returns_the_errors_of_records_that_it_could_not_index() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("t", TopicConfig::keep_all().index_keys(true).plain()).unwrap();
    for (key, value) in [("a", "old"), ("b", "old"), ("a", "new"), ("b", "new"), ("c", "new")] {
        committed(&store).append([Record::to("t").key(key).value(value)], None, Acks::All).unwrap();
    }
    store.close().unwrap();
    let log = files(&disk, ".log").remove(0);
    let rot = || disk.rot(&log, batches(&disk.read_file(&log).unwrap())[2] as u64 + 64, 1).unwrap();
    let of = |store: &Store, key: &str| -> Vec<Option<i64>> {
        let offset = |record: Result<logstead::reading::SharedRecord>| Some(record.ok()?.record().offset());
        committed(store).of_key(key, ..).unwrap().map(offset).collect()
    };
    rot();
    // The index is built in memory, then in a file, and then read from that file.
    for read_only in [true, false, false] {
        let store = open_as(&disk, read_only);
        let partition = committed(&store);
        for key in ["a", "never written"] {
            assert!(partition.last_of(key).unwrap_err().is_corrupt(), "{key}");
        }
        assert_eq!(partition.last_of("b").unwrap().unwrap().record().offset(), 3);
        assert_eq!(of(&store, "b"), [Some(1), None, Some(3)]);
        assert_eq!(partition.of_key("b", 3..).unwrap().map(Result::unwrap).count(), 1);
        store.close().unwrap();
    }
    assert!(files(&disk, "").iter().any(|path| path.to_str().unwrap().contains("keys-")));
    // The file is restored.
    rot();
    assert_eq!(of(&open(&disk), "a"), [Some(0), Some(2)]);
}

#[test]
fn the_last_record_of_a_key_is_found_behind_an_open_transaction() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("t", TopicConfig::keep_all().index_keys(true).plain()).unwrap();
    let producer = store.producer().unwrap();
    let begin = |value: &str| {
        let txn = producer.begin().unwrap();
        send(&txn, "k", value);
        txn
    };
    let reader = open_as(&disk, true);
    let assert_last = |value: &str| {
        for store in [&store, &reader] {
            assert_eq!(text(committed(store).last_of("k").unwrap().unwrap().record().value()), value);
        }
    };
    begin("first").commit().unwrap();
    let slow = begin("slow");
    assert_last("first");
    begin("second").commit().unwrap();
    assert_last("second");
    begin("aborted").abort().unwrap();
    send(&slow, "k", "slow again");
    assert_last("second");
    slow.commit().unwrap();
    assert_last("slow again");
}

#[test]
fn a_lost_segment_is_noticed_between_compacted_ones_and_after_an_erasure() {
    for erases in [false, true] {
        let disk = SimDisk::new(1);
        let store = open(&disk);
        let config = TopicConfig::default().segment_bytes(600);
        if erases {
            let events = Events::open_with(&store, "t", crate::common::plain_by_default(config)).unwrap();
            for n in 0..22 {
                events.append(n.to_string(), 0, [Event::new("made", "")]).unwrap();
            }
            events.erase(["14"]).unwrap();
        } else {
            store
                .create_topic(
                    "t",
                    crate::common::plain_by_default(config.cleanup_policy(CleanupPolicy::COMPACT)),
                )
                .unwrap();
            for key in (0..36).map(|n| if n % 4 == 3 { "same".to_owned() } else { n.to_string() }) {
                committed(&store).append([Record::to("t").key(&key)], None, Acks::All).unwrap();
            }
            store.compact_now("t").unwrap();
        }
        let right = scan(&committed(&store)).0;
        store.close().unwrap();
        assert!(is_sound(&disk) && files(&disk, ".log").len() > 3);

        for path in files(&disk, ".log") {
            let good = disk.read_file(&path).unwrap();
            let Some(&last) = batches(&good).last() else { continue };
            let all = ["log", "index", "timeindex", "snapshot"].map(|end| path.with_extension(end));
            let damages = [(&all[..1], None), (&all[..], None), (&all[..1], Some(&good[..last]))];
            for (n, (paths, bytes)) in sample(damages.into_iter().enumerate(), 4) {
                let (disk, case) = (with(&disk, paths, bytes), format!("{erases} {path:?} {n}"));
                assert!(!is_sound(&disk), "{case}");
                for read_only in [true, false, false] {
                    let store = open_as(&disk, read_only);
                    assert_right_or_named(&committed(&store), &right, &case);
                    // Neither may turn the loss into a gap that looks right.
                    let _ = store.compact_now("t");
                    let _ = Events::open(&store, "t").and_then(|events| {
                        events.append("late", 0, [Event::new("made", "")])?;
                        events.erase(["late"])
                    });
                    if store.checkpoint("/copy").is_ok() {
                        let copy = crate::common::options().disk(&disk).open_read_only("/copy").unwrap();
                        assert_right_or_named(&committed(&copy), &right, &format!("copy of {case}"));
                    }
                    store.close().unwrap();
                }
            }
        }
    }
}

#[test]
fn a_compaction_does_not_hide_a_lost_segment() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store
        .create_topic(
            "t",
            TopicConfig::default().segment_bytes(300).cleanup_policy(CleanupPolicy::COMPACT).plain(),
        )
        .unwrap();
    for key in (0..16).map(|n| n.to_string()) {
        committed(&store).append([Record::to("t").key(&key)], None, Acks::All).unwrap();
    }
    let right = scan(&committed(&store)).0;
    store.close().unwrap();
    let disk = with(&disk, &files(&disk, ".log")[1..2], None);
    for _ in 0..2 {
        let store = open(&disk);
        assert!(store.compact_now("t").unwrap_err().is_corrupt());
        assert_right_or_named(&committed(&store), &right, "after a compaction");
        store.close().unwrap();
    }
}

#[test]
fn a_topic_stays_encrypted_and_append_only_without_either_file_of_the_catalog() {
    let [catalog, copy] = ["/s/logstead-topics", "/s/logstead-settings"].map(PathBuf::from);
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("ledger", TopicConfig::keep_all().plain()).unwrap();
    let mut older = vec![disk.read_file(&catalog).unwrap()];
    store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    committed(&store).append([Record::to("t").value("secret")], None, Acks::All).unwrap();
    older.push(disk.read_file(&catalog).unwrap());
    store.update_topic("ledger", TopicConfig::keep_all().append_only()).unwrap();
    let settings = |store: &Store| store.topics().iter().map(|topic| topic.config()).collect::<Vec<_>>();
    let (right, killed) = (settings(&store), disk.kill());
    let good = disk.read_file(&catalog).unwrap();

    let damages = [None, Some(&good[..good.len() / 2]), Some(&older[0][..]), Some(&older[1][..])];
    for (path, bytes) in [&catalog, &copy].into_iter().flat_map(|path| damages.map(|bytes| (path, bytes))) {
        let disk = with(&killed, std::slice::from_ref(path), bytes);
        assert!(*path == copy || !is_sound(&disk));
        for read_only in [true, false] {
            let store = open_as(&disk, read_only);
            assert!(*path == copy || store.recovery_report().unreadable_files == [catalog.clone()]);
            assert_eq!(settings(&store), right);
            assert_eq!(scan(&committed(&store)).0, [(0, "secret".to_owned())]);
        }
        assert_eq!(topics_in(&disk.read_file(path).unwrap()), topics_in(&good));
    }

    ["t", "ledger"].iter().for_each(|name| store.delete_topic(name).unwrap());
    assert!(disk.read_file(&copy).is_err(), "no topic needs it any more");
}

/// Returns the lines of a catalog without the first and the last, which depend on whether it names a journal.
fn topics_in(catalog: &[u8]) -> Vec<&str> {
    let lines: Vec<&str> = std::str::from_utf8(catalog).unwrap().lines().collect();
    lines[1..lines.len() - 1].to_vec()
}

#[test]
fn encryption_can_be_set_again_after_both_files_of_the_catalog_were_lost() {
    let (disk, config) = (SimDisk::new(1), TopicConfig::keep_all().encrypted());
    let store = open(&disk);
    store.create_topic("t", config.clone()).unwrap();
    committed(&store).append([Record::to("t").value("secret")], None, Acks::All).unwrap();
    store.close().unwrap();
    let store = open(&with(&disk, &["/s/logstead-topics", "/s/logstead-settings"].map(PathBuf::from), None));
    let partition = committed(&store);
    store.update_topic("t", config).unwrap();
    assert_eq!(scan(&partition).0, [(0, "secret".to_owned())]);
    assert!(store.update_topic("t", TopicConfig::default().unset("logstead.encrypted").unwrap()).is_err());
}

#[test]
fn no_crash_makes_the_two_files_of_the_catalog_look_damaged() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("ledger", TopicConfig::default().append_only().plain()).unwrap();
    disk.record_states(true);
    store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    store.update_topic("t", TopicConfig::keep_all().encrypted().append_only().partitions(2)).unwrap();
    store.delete_topic("t").unwrap();
    for state in sample(disk.crash_points(), 4).iter().flat_map(|point| point.states(2, 1)) {
        let store = open(&state);
        assert!(store.recovery_report().unreadable_files.is_empty(), "{}", store.recovery_report());
        assert_eq!(
            topics_in(&state.read_file("/s/logstead-settings").unwrap()),
            topics_in(&state.read_file("/s/logstead-topics").unwrap())
        );
    }
}

#[test]
fn a_partition_that_cannot_be_used_does_not_look_empty() {
    for is_deleted in [false, true] {
        let store = Store::in_memory().unwrap();
        let events = Events::open(&store, "t").unwrap();
        events.append("order", 0, [Event::new("placed", "")]).unwrap();
        let partition = committed(&store);
        let offsets = || {
            [partition.try_log_start_offset(), partition.try_high_watermark(), partition.try_log_end_offset()]
        };
        assert_eq!(offsets().map(Result::unwrap), [0, 1, 1]);
        if is_deleted { store.delete_topic("t") } else { store.close() }.unwrap();
        assert!(offsets().iter().all(Result::is_err));
        assert!(events.read(&Query::all(), ..).is_err() && partition.last(1).is_err());
    }
}

#[test]
fn a_writer_stores_what_it_has_accepted_or_its_flush_fails() {
    const LIMIT: usize = 4_000;
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().max_message_bytes(LIMIT)).unwrap();
    let partition = topic.partition(0).unwrap();
    // These bytes become more by compression.
    let value = |n, len| common::value(1, n, len);
    for codec in common::codecs() {
        let mut writer = partition.writer(ProducerConfig::default().compression(codec)).unwrap();
        // Two records that fit into one batch only before it is compressed.
        for len in sample(LIMIT / 2 - 120..LIMIT / 2 - 40, 4) {
            let before = partition.try_high_watermark().unwrap();
            (0..2).for_each(|n| writer.send(Record::to("t").value(&value(n, len))).unwrap());
            assert_eq!(writer.flush().unwrap(), before + 2, "{codec:?} {len}");
        }
    }

    let mut writer = partition.writer(ProducerConfig::default()).unwrap();
    let before = partition.try_high_watermark().unwrap();
    writer.send(Record::to("t").value(&value(0, 2_000))).unwrap();
    store.update_topic("t", topic.config().max_message_bytes(1_000)).unwrap();
    // So many that the first batch is appended during one of these calls.
    (0..1_000).for_each(|n| writer.send(Record::to("t").value(&value(n, 200))).unwrap());
    assert_eq!(writer.flush().unwrap(), before + 1_001);
    let refused = writer.send(Record::to("t").value(&value(0, 2_000))).and_then(|()| writer.flush());
    assert!(matches!(refused.unwrap_err().kind(), ErrorKind::RecordTooLarge { .. }));
}
