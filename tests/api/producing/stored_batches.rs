//! Batches as they are stored, and reads that search large batches or pass many aborted transactions.

use std::fs::{self, File, OpenOptions};
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::path::Path;

use logstead::reading::{SendTarget, StoredBatch};
use logstead::{
    Acks, CleanupPolicy, ErrorKind, IsolationLevel, Offset, Partition, Record, Store, TopicConfig,
};

/// Returns a partition with 30 batches of 10 records, in several segments.
fn filled(store: &Store) -> Partition {
    let topic = store.create_topic("t", TopicConfig::keep_all().segment_bytes(16 << 10)).unwrap();
    let partition = topic.partition(0).unwrap();
    for value in (0..30).map(|number| [number; 200]) {
        partition.append((0..10).map(|_| Record::to(&topic).value(&value[..])), None, Acks::Leader).unwrap();
    }
    partition.wait_committed(300, None).unwrap();
    partition
}

/// Returns the content of all segments of a closed store.
fn segments(store: &Path) -> Vec<u8> {
    let mut paths: Vec<_> =
        fs::read_dir(store.join("t-0")).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    paths.sort();
    paths.iter().flat_map(|path| fs::read(path).unwrap()).collect()
}

/// Sends a range, and returns the bytes of its batches.
fn send(partition: &Partition, mut offsets: Range<Offset>, target: &impl SendTarget) -> Vec<u8> {
    let mut all = Vec::new();
    loop {
        let (stored, before) = (partition.read_stored(offsets.clone(), 20_000).unwrap(), all.len());
        all.extend(stored.batches().iter().flat_map(StoredBatch::bytes));
        assert_eq!(stored.send_to(target).unwrap(), (all.len() - before) as u64);
        let Some(next) = stored.next_offset() else { return all };
        offsets.start = next;
    }
}

#[test]
fn files_and_sockets_get_the_bytes_of_the_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (home, copy) = (dir.path().join("store"), dir.path().join("copy"));
    let store = Store::open(&home).unwrap();
    let partition = filled(&store);
    let bytes = send(&partition, 0..300, &File::create(&copy).unwrap());
    // Linux refuses `sendfile` for a file that is opened for appending.
    send(&partition, 0..300, &OpenOptions::new().append(true).open(&copy).unwrap());
    assert!(fs::read(&copy).unwrap() == bytes.repeat(2));

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let receiver = std::thread::spawn(move || {
        let mut received = Vec::new();
        listener.accept().unwrap().0.read_to_end(&mut received).map(|_| received)
    });
    send(&partition, 0..Offset::MAX, &socket);
    drop(socket);
    assert!(receiver.join().unwrap().unwrap() == bytes);

    let read_only = File::open(&copy).unwrap();
    partition.read_stored(0..1, 1).unwrap().send_to(&read_only).unwrap_err();
    store.close().unwrap();
    assert!(segments(&home) == bytes);

    let reader = Store::open_read_only(&home).unwrap();
    send(&reader.topic("t").unwrap().partition(0).unwrap(), 0..300, &File::create(&copy).unwrap());
    assert!(fs::read(&copy).unwrap() == bytes);
}

#[test]
fn a_range_gives_the_whole_batches_that_contain_it() {
    let store = Store::in_memory().unwrap();
    let partition = filled(&store);
    let offsets = |range| {
        let stored = partition.read_stored(range, usize::MAX).unwrap();
        stored.batches().iter().map(|batch| (batch.base_offset(), batch.last_offset())).collect::<Vec<_>>()
    };
    assert_eq!(offsets(65..81), [(60, 69), (70, 79), (80, 89)]);
    assert_eq!(offsets(10..20), [(10, 19)]);
    assert_eq!(offsets(15..15), []);
    assert_eq!(offsets(300..400), []);
    let error = partition.read_stored(301..400, 1).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }), "{error}");
}

#[test]
fn a_damaged_batch_is_not_sent() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    filled(&store);
    store.close().unwrap();
    let path = dir.path().join("t-0").join("00000000000000000000.log");
    let mut bytes = fs::read(&path).unwrap();
    bytes[3_000] ^= 1;
    fs::write(&path, bytes).unwrap();

    let partition = Store::open(dir.path()).unwrap().topic("t").unwrap().partition(0).unwrap();
    let before = partition.read_stored(0..300, 1 << 20).unwrap();
    assert_eq!((before.batches().len(), before.next_offset()), (1, Some(10)));
    let error = partition.read_stored(10..300, 1 << 20).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Corrupt { resume_at: 20, .. }), "{error}");
}

#[test]
fn reads_of_any_size_leave_out_exactly_the_aborted_transactions() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().segment_bytes(32 << 10)).unwrap();
    let producer = store.producer().unwrap();
    let (mut open, mut committed) = (Vec::new(), Vec::new());
    for number in 0..400_usize {
        // Transactions overlap, and some stay open for long.
        open.push((producer.begin().unwrap(), Vec::new()));
        for at in [open.len() - 1, number * 7 % open.len()] {
            let offset = open[at].0.send(Record::to(&topic).value("v")).unwrap().wait().unwrap().offset;
            open[at].1.push(offset);
        }
        while open.len() > if number < 399 { 4 } else { 0 } {
            let (txn, offsets) = open.remove(number * number % open.len());
            if number % 3 == 0 {
                txn.commit().unwrap();
                committed.extend(offsets);
            }
        }
    }
    committed.sort_unstable();
    let partition = topic.partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted);
    partition.wait_committed(partition.try_log_end_offset().unwrap(), None).unwrap();
    for max_bytes in [1, 1_000, 1 << 20] {
        let (mut from, mut found) = (Some(0), Vec::new());
        while let Some(offset) = from {
            let records = partition.read(offset, max_bytes).unwrap();
            found.extend(records.iter().map(|record| record.offset()));
            from = records.next_offset();
            let stored = partition.read_stored(offset..Offset::MAX, max_bytes).unwrap();
            let bases = stored.batches().iter().map(StoredBatch::base_offset);
            assert!(bases.eq(records.batches().map(|batch| batch.base_offset())));
        }
        assert_eq!(found, committed, "{max_bytes}");
    }
}

#[test]
fn each_offset_is_found_in_a_large_batch_with_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let topic =
        store.create_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    let partition = topic.partition(0).unwrap();
    let keys: Vec<[u8; 8]> = (0..1_500_u64).map(u64::to_be_bytes).collect();
    let value =
        |number: usize| &[7; 3_000][..if number % 400 == 1 { 3_000 } else { number / 500 * number % 40 }];
    let is_replaced = |number: &usize| number.is_multiple_of(3) || (700..900).contains(number);
    let record = |number: usize| Record::to(&topic).key(&keys[number]).value(value(number));
    partition.append((0..keys.len()).map(record), None, Acks::All).unwrap();
    partition.append((0..keys.len()).filter(is_replaced).map(record), None, Acks::All).unwrap();
    store.compact_now("t").unwrap();
    for number in 0..keys.len() {
        let records = partition.read(number as Offset, 1).unwrap();
        let left: Vec<usize> = (number..keys.len()).filter(|number| !is_replaced(number)).collect();
        let first = records.iter().next().unwrap();
        assert_eq!(
            (first.offset(), first.value(), records.len()),
            (left[0] as Offset, Some(value(left[0])), left.len())
        );
    }
}
