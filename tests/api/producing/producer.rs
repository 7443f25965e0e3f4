//! Tests what producers guarantee beyond storing a record: the cases L of Kafka's tests, and what only
//! logstead has.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::writing::{Partitioner, TimestampType};
use logstead::{Acks, Compression, Durability, ErrorKind, ProducerConfig, Record, Store, TopicConfig};

fn manual(disk: &SimDisk, clock: &ManualClock) -> Store {
    Store::options().maintenance(Maintenance::Manual).clock(clock.clone()).disk(disk).open("/s").unwrap()
}

/// A store without background threads, with a clock that only the test moves.
fn still() -> (SimDisk, ManualClock, Store) {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_000_000));
    let store = manual(&disk, &clock);
    (disk, clock, store)
}

#[test]
fn a_receipt_of_a_store_in_memory_names_no_durability() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let receipt = store.producer().unwrap().send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
    assert_eq!((receipt.offset, receipt.durability), (0, None));
    let receipt = topic.partition(0).unwrap().append([Record::to(&topic).value("v")], None, Acks::All);
    assert_eq!(receipt.unwrap().durability, Durability::PageCache);
}

#[test]
fn a_lingering_batch_is_ready_after_linger_ms_and_not_before() {
    let (_disk, clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default().durability(Durability::PageCache)).unwrap();
    let producer = store.producer_with(ProducerConfig::default().linger(Duration::from_millis(10))).unwrap();
    producer.send(Record::to(&topic).value("v")).unwrap();
    assert_eq!(store.maintain().unwrap().next_due, Some(Duration::from_millis(10)));
    clock.advance(Duration::from_millis(9));
    store.maintain().unwrap();
    assert_eq!(topic.partition(0).unwrap().try_log_end_offset().unwrap(), 0);
    clock.advance(Duration::from_millis(1));
    store.maintain().unwrap();
    assert_eq!(topic.partition(0).unwrap().try_log_end_offset().unwrap(), 1);
}

#[test]
fn a_full_batch_is_ready_at_once_however_long_the_linger() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store
        .producer_with(ProducerConfig::default().linger(Duration::from_secs(60)).batch_size(1_000))
        .unwrap();
    for _ in 0..10 {
        producer.send(Record::to(&topic).value(&[7; 150])).unwrap();
    }
    store.maintain().unwrap();
    assert!(topic.partition(0).unwrap().try_log_end_offset().unwrap() >= 5);
}

#[test]
fn full_batches_go_out_together_and_without_linger_each_at_once() {
    for (linger_ms, writes) in [(5, 1..=2), (0, 14..=17)] {
        let (disk, _clock, store) = still();
        let topic =
            store.create_topic("t", TopicConfig::default().durability(Durability::PageCache)).unwrap();
        let config = ProducerConfig::default()
            .linger(Duration::from_millis(linger_ms))
            .batch_size(16 * 1024)
            .acks(Acks::Leader);
        let producer = store.producer_with(config).unwrap();
        let before = disk.counts().writes;
        for _ in 0..16 * 16 {
            producer.send(Record::to(&topic).value(&[7; 1_000])).unwrap();
        }
        let done = disk.counts().writes - before;
        assert!(writes.contains(&done), "linger {linger_ms}: {done} writes");
    }
}

#[test]
fn a_record_larger_than_batch_size_goes_alone_up_to_max_request_size() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let config = ProducerConfig::default().batch_size(1_000).max_request_size(5_000);
    let producer = store.producer_with(config).unwrap();
    producer.send(Record::to(&topic).value("small")).unwrap();
    let large = producer.send(Record::to(&topic).value(&[1; 4_000])).unwrap().wait().unwrap();
    assert_eq!(large.offset, 1);
    let batches = topic.partition(0).unwrap().read(0, 1 << 20).unwrap();
    assert_eq!(
        batches.batches().map(|b| (b.base_offset(), b.last_offset())).collect::<Vec<_>>(),
        [(0, 0), (1, 1)]
    );
    let refused = producer.send(Record::to(&topic).value(&[1; 5_001])).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::RecordTooLarge { limit: 5_000, .. }), "{refused}");
}

#[test]
fn records_without_a_key_leave_no_fractional_batches() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default().partitions(3)).unwrap();
    let config =
        ProducerConfig::default().batch_size(1_000).linger(Duration::from_secs(60)).acks(Acks::Leader);
    let producer = store.producer_with(config).unwrap();
    for _ in 0..200 {
        producer.send(Record::to(&topic).value(&[7; 140])).unwrap();
    }
    let mut batches = 0;
    store.maintain().unwrap();
    let ends = [0, 1, 2].map(|p| topic.partition(p).unwrap().try_log_end_offset().unwrap());
    producer.flush().unwrap();
    for (p, end) in (0..).zip(ends) {
        let partition = topic.partition(p).unwrap();
        for records in partition.scan(0) {
            for batch in records.unwrap().batches().filter(|batch| batch.last_offset() < end) {
                batches += 1;
                assert!(batch.records().count() >= 5, "{batch:?}");
            }
        }
    }
    assert!(batches > 20);
}

#[test]
fn records_without_a_key_are_spread_however_often_the_sender_waits() {
    for (partitions, bytes, together) in [(4, 100, 1), (4, 100, 3), (4, 100, 400), (2, 2_000, 1), (2, 600, 2)]
    {
        let (_disk, _clock, store) = still();
        let topic = store.create_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
        let producer = store.producer_with(ProducerConfig::default().batch_size(1_000)).unwrap();
        let (value, mut counts) = (vec![7; bytes], vec![0; partitions as usize]);
        for _ in 0..400 / together {
            let receipts =
                producer.send_all((0..together).map(|_| Record::to(&topic).value(&value))).unwrap();
            receipts.iter().for_each(|receipt| counts[receipt.partition as usize] += 1);
        }
        assert!(counts.iter().all(|count| *count > 150 / partitions), "{bytes} {together}: {counts:?}");
    }
}

#[test]
fn closing_a_store_succeeds_only_if_the_records_of_its_writers_are_stored() {
    // More records than one write takes are partly appended.
    for (count, end) in [(0, "kept"), (1, "kept"), (300, "kept"), (1, "flushed"), (300, "dropped")] {
        let (disk, clock, store) = still();
        let partition = store.create_topic("t", TopicConfig::default()).unwrap().partition(0).unwrap();
        let mut writer = partition.writer(ProducerConfig::default()).unwrap();
        (0..count).for_each(|_| writer.send(Record::to("t").value(&[7; 1_000])).unwrap());
        if end == "flushed" {
            writer.flush().unwrap();
        }
        let writer = (end != "dropped").then_some(writer);
        let closed = store.close();
        if let Some(mut writer) = writer.filter(|_| closed.is_ok()) {
            assert!(matches!(writer.send(Record::to("t").value("v")).unwrap_err().kind(), ErrorKind::Closed));
        }
        let store = manual(&disk, &clock);
        let stored = store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
        assert_eq!((closed.is_ok(), stored == count), (count == 0 || end != "kept", closed.is_ok()));
        if let Err(error) = closed {
            assert!(matches!(error.kind(), ErrorKind::WriterNotFlushed { topic } if topic == "t"), "{error}");
        }
    }
}

#[test]
fn a_record_that_is_too_large_does_not_fail_the_transaction_of_a_named_producer() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default().max_message_bytes(1_000)).unwrap();
    let producer = store.producer_with(ProducerConfig::default().producer_name("import")).unwrap();
    let txn = producer.begin().unwrap();
    let refused = txn.send(Record::to(&topic).value(&[7; 2_000])).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::RecordTooLarge { .. }), "{refused}");
    let next = txn.send(Record::to(&topic).value("v")).unwrap();
    txn.commit().unwrap();
    assert_eq!(next.wait().unwrap().offset, 0);
}

#[test]
fn a_delivery_timeout_below_linger_is_refused() {
    let config = ProducerConfig::default()
        .linger(Duration::from_millis(200))
        .delivery_timeout(Duration::from_millis(100));
    let (_disk, _clock, store) = still();
    assert!(matches!(store.producer_with(config).unwrap_err().kind(), ErrorKind::InvalidConfig { .. }));
}

#[test]
fn log_append_time_stamps_every_record_with_the_time_of_its_append() {
    let (_disk, clock, store) = still();
    let config = TopicConfig::default().timestamp_type(TimestampType::LogAppendTime);
    let topic = store.create_topic("t", config).unwrap();
    let producer = store.producer().unwrap();
    producer.send(Record::to(&topic).value("v").timestamp_ms(5)).unwrap();
    clock.advance(Duration::from_secs(1));
    producer.flush().unwrap();
    let records = topic.partition(0).unwrap().read(0, 1).unwrap();
    assert_eq!(records.iter().map(|r| r.timestamp_ms()).collect::<Vec<_>>(), [1_001_000]);
    assert_eq!(records.batches().next().unwrap().timestamp_type(), TimestampType::LogAppendTime);
}

#[test]
fn timestamps_too_far_from_now_are_refused_by_index_and_none_is_appended() {
    let (_disk, clock, store) = still();
    let config = TopicConfig::default()
        .timestamp_before_max(Duration::from_secs(1))
        .timestamp_after_max(Duration::from_millis(500));
    let topic = store.create_topic("t", config).unwrap();
    let now = logstead::clock::Clock::now_ms(&clock);
    let times = [now, now - 1_000, now - 1_001, now + 500, now + 501, -1];
    let records = times.map(|time| Record::to(&topic).value("v").timestamp_ms(time));
    let partition = topic.partition(0).unwrap();
    let refused = partition.append(records, None, Acks::All).unwrap_err();
    assert!(
        matches!(refused.kind(), ErrorKind::InvalidTimestamp { records, .. } if records == &[2, 4]),
        "{refused}"
    );
    assert_eq!(partition.try_log_end_offset().unwrap(), 0);
    let producer = store.producer().unwrap();
    let sent: Vec<bool> = records.iter().map(|record| producer.send(*record).is_ok()).collect();
    assert_eq!(sent, [true, true, false, true, false, true]);
}

#[test]
fn the_topics_codec_wins_over_the_producers() {
    let codec_of = |topic: &logstead::Topic, disk: &SimDisk| {
        let log = disk.read_file(format!("/s/{}-0/00000000000000000000.log", topic.name())).unwrap();
        log[22] & 7
    };
    // With `producer`, the topic's default, batches keep the codec of their producer.
    let kept =
        [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
    let kept = kept.into_iter().filter(|codec| codec.is_built()).map(|codec| (None, codec, codec));
    for (topics, producers, stored) in kept.chain([
        (Some(Compression::Zstd), Compression::Lz4, Compression::Zstd),
        (Some(Compression::None), Compression::Lz4, Compression::None),
    ]) {
        let (disk, _clock, store) = still();
        let config = topics.map_or(TopicConfig::default(), |codec| TopicConfig::default().compression(codec));
        let topic = store.create_topic("t", config).unwrap();
        let producer = store.producer_with(ProducerConfig::default().compression(producers)).unwrap();
        producer.send(Record::to(&topic).value(&[7; 1_000])).unwrap().wait().unwrap();
        assert_eq!(codec_of(&topic, &disk), stored.id());
    }
}

#[test]
fn acks_none_leader_and_all_complete_as_documented() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let send = |acks| {
        let producer = store.producer_with(ProducerConfig::default().acks(acks)).unwrap();
        producer.send(Record::to(&topic).value("v")).unwrap().wait().unwrap()
    };
    let none = send(Acks::None);
    assert_eq!((none.offset, none.durability), (-1, None));
    let leader = send(Acks::Leader);
    assert_eq!((leader.offset, leader.durability), (1, Some(Durability::PageCache)));
    assert_eq!(topic.partition(0).unwrap().try_high_watermark().unwrap(), 0, "nothing was synced for it");
    let all = send(Acks::All);
    assert_eq!((all.offset, all.durability), (2, Some(Durability::Disk)));
    assert_eq!(topic.partition(0).unwrap().try_high_watermark().unwrap(), 3);
}

#[test]
fn a_receipt_has_the_records_own_timestamp_however_far_from_the_others() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let times = [1_700_000_000_000, 0, 1_700_000_000_001, i64::MAX, -1];
    let sent: Vec<_> = times
        .iter()
        .map(|t| producer.send(Record::to(&topic).value("v").timestamp_ms(*t)).unwrap())
        .collect();
    let got: Vec<_> = sent.into_iter().map(|delivery| delivery.wait().unwrap().timestamp_ms).collect();
    assert_eq!(got, times);
}

struct ByLength;

impl Partitioner for ByLength {
    fn partition(&self, _topic: &str, key: Option<&[u8]>, _value: Option<&[u8]>, _partitions: u32) -> i32 {
        key.map_or(99, |key| key.len() as i32)
    }
}

#[test]
fn a_custom_partitioner_applies_to_records_without_a_partition() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default().partitions(4)).unwrap();
    let config = ProducerConfig::default().partitioner(ByLength);
    // Partitioners cannot be compared, so each is equal only to itself.
    assert_eq!(config, config.clone());
    assert_ne!(config, ProducerConfig::default().partitioner(ByLength));
    let producer = store.producer_with(config).unwrap();
    let partition = |record| producer.send(record).unwrap().wait().unwrap().partition;
    assert_eq!(partition(Record::to(&topic).key("abc")), 3);
    assert_eq!(partition(Record::to(&topic).key("abc").partition(1)), 1);
    let wild = producer.send(Record::to(&topic).value("no key")).unwrap_err();
    assert!(
        matches!(wild.kind(), ErrorKind::UnknownPartition { partition: 99, partitions: 4, .. }),
        "{wild}"
    );
}

#[test]
fn the_hook_gets_every_batch_once_in_order_and_may_send_but_not_wait() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer_with(ProducerConfig::default().batch_size(0)).unwrap();
    let heard = Arc::new(Mutex::new(Vec::new()));
    let inside = producer.clone();
    let note = Arc::clone(&heard);
    producer
        .on_delivery(move |outcome| {
            let receipt = outcome.as_ref().unwrap();
            assert_eq!(receipt.durability, Durability::Disk);
            assert!(matches!(inside.flush().unwrap_err().kind(), ErrorKind::WouldWaitForItself { .. }));
            if receipt.offsets.start < 3 {
                inside.send(Record::to("t").value("from the hook")).unwrap();
            }
            note.lock().unwrap().push(receipt.offsets.clone());
        })
        .unwrap();
    assert!(producer.on_delivery(|_| {}).is_err(), "one a producer");
    for _ in 0..3 {
        producer.send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
    }
    while topic.partition(0).unwrap().try_high_watermark().unwrap() < 6 {
        producer.flush().unwrap();
    }
    let heard = heard.lock().unwrap();
    assert_eq!(heard.iter().map(|offsets| offsets.start).collect::<Vec<_>>(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn a_close_waits_for_the_hook_that_another_thread_calls() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let (entered, inside) = mpsc::channel();
    let (closed, after_close) = mpsc::channel::<()>();
    let after_close = Mutex::new(after_close);
    let (report, reports) = mpsc::channel();
    let hook = move |_: &_| {
        entered.send(()).unwrap();
        // A close that does not wait returns within this time. One that waits is not disturbed by it.
        let _ = after_close.lock().unwrap().recv_timeout(Duration::from_millis(50));
        report.send(()).unwrap();
    };
    producer.on_delivery(hook).unwrap();
    producer.send(Record::to(&topic).value("v")).unwrap();
    let other = producer.clone();
    let flushing = std::thread::spawn(move || other.flush());
    inside.recv().unwrap();
    let began = std::time::Instant::now();
    producer.close().unwrap();
    let has_given_up = began.elapsed() >= Duration::from_secs(1);
    assert!(reports.try_recv().is_ok() || has_given_up);
    drop(closed);
    flushing.join().unwrap().unwrap();
}

#[test]
fn a_failed_write_is_reported_to_the_hook_and_all_deliveries_and_uses_no_offset() {
    let (disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let errors = Arc::new(Mutex::new(0));
    let note = Arc::clone(&errors);
    producer.on_delivery(move |outcome| *note.lock().unwrap() += i32::from(outcome.is_err())).unwrap();
    let sent: Vec<_> = (0..3).map(|_| producer.send(Record::to(&topic).value("v")).unwrap()).collect();
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, false);
    for delivery in sent {
        let error = delivery.wait().unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
    }
    assert_eq!(*errors.lock().unwrap(), 1, "one batch");
    assert!(matches!(producer.flush().unwrap_err().kind(), ErrorKind::Full { .. }), "flush tells it once");
    producer.flush().unwrap();
    let next = producer.send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
    assert_eq!(next.offset, 0);
}

#[test]
fn a_failed_sync_fails_waiting_calls_and_poisons_the_partition() {
    let (disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    let producer = store.producer().unwrap();
    let sent: Vec<_> =
        (0..3).map(|_| producer.send(Record::to(&topic).partition(0).value("v")).unwrap()).collect();
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    for delivery in sent {
        let error = delivery.wait().unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Poisoned { partition: 0, from: 0, .. }), "{error}");
    }
    let again = producer.send(Record::to(&topic).partition(0).value("v")).unwrap_err();
    assert!(matches!(again.kind(), ErrorKind::Poisoned { .. }), "{again}");
    let other = producer.send(Record::to(&topic).partition(1).value("v")).unwrap().wait().unwrap();
    assert_eq!(other.offset, 0, "other partitions go on");
    store.recover("t", 0).unwrap();
    producer.send(Record::to(&topic).partition(0).value("v")).unwrap().wait().unwrap();
}

#[test]
fn buffer_memory_full_of_half_filled_batches_makes_progress() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default().partitions(1_000)).unwrap();
    let config = ProducerConfig::default()
        .batch_size(4_096)
        .buffer_memory(100 * 4_096)
        .linger(Duration::from_secs(60));
    let producer = store.producer_with(config).unwrap();
    for round in 0..3 {
        for p in 0..1_000 {
            producer.send(Record::to(&topic).partition(p).value(&[round; 100])).unwrap();
        }
    }
    producer.flush().unwrap();
    let total: i64 = (0..1_000).map(|p| topic.partition(p).unwrap().try_high_watermark().unwrap()).sum();
    assert_eq!(total, 3_000);
}

#[test]
fn close_refuses_new_records_and_commits_the_sent_ones() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let other = producer.clone();
    producer.send(Record::to(&topic).value("v")).unwrap();
    producer.close_timeout(Duration::from_secs(10)).unwrap();
    assert_eq!(topic.partition(0).unwrap().try_high_watermark().unwrap(), 1);
    assert!(matches!(other.send(Record::to(&topic)).unwrap_err().kind(), ErrorKind::Closed));
}

#[test]
fn the_writer_keeps_its_batches_while_the_disk_is_full() {
    let (disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let partition = topic.partition(0).unwrap();
    let mut writer = partition.writer(ProducerConfig::default().batch_size(500)).unwrap();
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
    let mut taken = 0;
    for i in 0..50_u32 {
        taken += i64::from(writer.send(Record::to(&topic).value(&i.to_be_bytes().repeat(2_500))).is_ok());
    }
    assert!((1..50).contains(&taken), "{taken}");
    assert!(matches!(writer.flush().unwrap_err().kind(), ErrorKind::Full { .. }));
    disk.clear_faults();
    assert_eq!(writer.flush().unwrap(), taken);
    assert_eq!(partition.try_high_watermark().unwrap(), taken);
    let values: Vec<u32> = partition
        .scan(0)
        .flat_map(|records| {
            let records = records.unwrap();
            let of = |v: Option<&[u8]>| u32::from_be_bytes(v.unwrap()[..4].try_into().unwrap());
            records.iter().map(|r| of(r.value())).collect::<Vec<_>>()
        })
        .collect();
    assert_eq!(values, (0..taken as u32).collect::<Vec<_>>());
}

#[test]
fn a_batch_that_is_too_large_for_the_topic_fails_no_other() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default().max_message_bytes(20_000)).unwrap();
    let producer = store.producer().unwrap();
    let sent = [100, 30_000, 100].map(|len| producer.send(Record::to(&topic).value(&vec![7; len])).unwrap());
    let [first, large, last] = sent.map(|delivery| delivery.wait().map(|receipt| receipt.offset));
    assert_eq!(first.unwrap(), 0);
    assert!(matches!(large.unwrap_err().kind(), ErrorKind::RecordTooLarge { .. }));
    assert_eq!(last.unwrap(), 1);
}

#[test]
fn a_wait_accepts_the_longest_timeout() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let delivery = producer.send(Record::to(&topic).value("v")).unwrap();
    assert_eq!(delivery.wait_timeout(Duration::MAX).unwrap().unwrap().offset, 0);
    producer.close_timeout(Duration::MAX).unwrap();
}

#[test]
fn a_send_gets_buffer_space_while_due_batches_are_written() {
    let (_disk, clock, store) = still();
    let config = TopicConfig::default().partitions(3).durability(Durability::PageCache);
    let topic = store.create_topic("t", config).unwrap();
    let config =
        ProducerConfig::default().batch_size(1_000).buffer_memory(2_000).linger(Duration::from_secs(1));
    let producer = store.producer_with(config.max_block(Duration::from_secs(2))).unwrap();
    let (entered, inside) = mpsc::channel();
    let (leave, left) = mpsc::channel::<()>();
    let left = Mutex::new(left);
    producer
        .on_delivery(move |outcome| {
            if outcome.as_ref().unwrap().partition == 0 {
                entered.send(()).unwrap();
                left.lock().unwrap().recv().unwrap();
            }
        })
        .unwrap();
    // The memory has room for two such records. The first one becomes due, and the second one does not.
    let record = |partition| Record::to(&topic).partition(partition).value(&[7; 800]);
    producer.send(record(0)).unwrap();
    clock.advance(Duration::from_millis(600));
    producer.send(record(1)).unwrap();
    clock.advance(Duration::from_millis(600));
    std::thread::scope(|scope| {
        let maintained = scope.spawn(|| store.maintain());
        inside.recv_timeout(Duration::from_secs(10)).unwrap();
        let sent = producer.send(record(2));
        leave.send(()).unwrap();
        maintained.join().unwrap().unwrap();
        sent.unwrap();
    });
    assert_eq!(topic.partition(1).unwrap().try_log_end_offset().unwrap(), 1, "made room");
}

#[test]
fn a_send_from_the_hook_waits_for_no_sync() {
    let (disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    let config = ProducerConfig::default().acks(Acks::Leader);
    let (producer, other) =
        (store.producer_with(config.clone()).unwrap(), store.producer_with(config).unwrap());
    let large = vec![7; 1_000_000];
    other.send(Record::to(&topic).partition(1).value(&large)).unwrap().wait().unwrap();
    let syncs = Arc::new(Mutex::new(0));
    let (note, counted, inside, value) = (Arc::clone(&syncs), disk.clone(), other.clone(), large.clone());
    producer
        .on_delivery(move |_| {
            let before = counted.counts().syncs;
            for _ in 0..10 {
                inside.send(Record::to("t").partition(1).value(&value)).unwrap();
            }
            *note.lock().unwrap() += counted.counts().syncs - before;
        })
        .unwrap();
    producer.send(Record::to(&topic).partition(0).value("v")).unwrap().wait().unwrap();
    assert_eq!(topic.partition(1).unwrap().try_log_end_offset().unwrap(), 11);
    assert_eq!(*syncs.lock().unwrap(), 0);
    other.send(Record::to(&topic).partition(1).value(&large)).unwrap();
    assert_eq!(
        topic.partition(1).unwrap().try_high_watermark().unwrap(),
        12,
        "the next one outside keeps the bound"
    );
}

#[test]
fn the_writer_reports_unsafe_records_at_every_flush() {
    let (disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let partition = topic.partition(0).unwrap();
    let large = vec![7; 1_000_000];
    for _ in 0..8 {
        partition.append([Record::to(&topic).value(&large)], None, Acks::Leader).unwrap();
    }
    let mut writer = partition.writer(ProducerConfig::default()).unwrap();
    writer.send(Record::to(&topic).value(&large)).unwrap();
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    for _ in 0..2 {
        assert!(matches!(writer.flush().unwrap_err().kind(), ErrorKind::Poisoned { .. }));
    }
}

#[test]
fn the_writer_reports_records_lost_by_a_recovery_before_it_continues() {
    let (disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let partition = topic.partition(0).unwrap();
    let mut writer = partition.writer(ProducerConfig::default()).unwrap();
    for _ in 0..3 {
        writer.send(Record::to(&topic).value(&[7; 200_000])).unwrap();
    }
    assert_eq!(partition.try_log_end_offset().unwrap(), 1);
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    partition.append([Record::to(&topic).value("v")], None, Acks::All).unwrap_err();
    store.recover("t", 0).unwrap();
    assert_eq!(partition.try_log_end_offset().unwrap(), 0);
    assert!(matches!(writer.flush().unwrap_err().kind(), ErrorKind::Poisoned { .. }));
    assert_eq!(writer.flush().unwrap(), 2, "the two that were not appended yet");
}

#[test]
fn a_hook_may_not_close_the_store_and_dropping_the_last_handle_in_it_is_no_deadlock() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path().join("s")).unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store
        .producer_with(ProducerConfig::default().acks(Acks::Leader).linger(Duration::from_millis(1)))
        .unwrap();
    let (told, heard) = std::sync::mpsc::channel();
    let last = Mutex::new(Some((store, topic.clone())));
    producer
        .on_delivery(move |_| {
            if let Some((store, topic)) = last.lock().unwrap().take() {
                let refused = store.clone().close().unwrap_err();
                drop((store, topic));
                told.send(matches!(refused.kind(), ErrorKind::WouldWaitForItself { .. })).unwrap();
            }
        })
        .unwrap();
    producer.send(Record::to(&topic).value("v")).unwrap();
    drop((producer, topic));
    assert!(heard.recv_timeout(Duration::from_secs(60)).unwrap());
    let patience = std::time::Instant::now() + Duration::from_secs(60);
    let reopened = loop {
        match Store::open(dir.path().join("s")) {
            Err(error) if error.is_retriable() && std::time::Instant::now() < patience => {
                std::thread::yield_now()
            }
            other => break other.unwrap(),
        }
    };
    assert_eq!(reopened.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap(), 1);
}

#[test]
fn closing_twice_says_the_same_twice() {
    let (disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    store.producer().unwrap().send(Record::to(&topic).value("v")).unwrap();
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
    assert!(store.clone().close().is_err());
    assert!(store.close().is_err());
}

#[test]
fn a_failed_write_fails_all_batches_that_were_to_go_with_it() {
    let (disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store
        .producer_with(ProducerConfig::default().batch_size(500).linger(Duration::from_secs(60)))
        .unwrap();
    let sent: Vec<_> = (0..5).map(|_| producer.send(Record::to(&topic).value(&[7; 400])).unwrap()).collect();
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, false);
    assert!(sent.into_iter().all(|delivery| delivery.wait().is_err()));
    assert_eq!(topic.partition(0).unwrap().try_log_end_offset().unwrap(), 0, "none overtakes those in front");
}

#[test]
fn batches_are_never_larger_than_the_topic_takes_and_a_record_that_is_fails_alone() {
    let (_disk, _clock, store) = still();
    let topic = store.create_topic("t", TopicConfig::default().max_message_bytes(1_000)).unwrap();
    let partition = topic.partition(0).unwrap();
    let producer = store.producer().unwrap();
    let mut writer = partition.writer(ProducerConfig::default()).unwrap();
    for _ in 0..20 {
        producer.send(Record::to(&topic).value(&[7; 300])).unwrap();
        writer.send(Record::to(&topic).value(&[7; 300])).unwrap();
    }
    producer.flush().unwrap();
    writer.flush().unwrap();
    writer.send(Record::to(&topic).value(&[7; 2_000])).unwrap();
    assert!(matches!(writer.flush().unwrap_err().kind(), ErrorKind::RecordTooLarge { limit: 1_000, .. }));
    writer.send(Record::to(&topic).value("after")).unwrap();
    assert_eq!(writer.flush().unwrap(), 41);
}

// ───────── errors of a new store

/// A store whose next write fails, once or every time.
fn about_to_fail(sticky: bool) -> (SimDisk, Store, logstead::Topic) {
    let disk = SimDisk::new(1);
    let store = Store::options().maintenance(Maintenance::Manual).disk(&disk).open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    topic.partition(0).unwrap();
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, sticky);
    (disk, store, topic)
}

#[test]
fn closing_the_store_reports_accepted_records_that_were_not_written() {
    for dropped in [false, true] {
        let (_disk, store, topic) = about_to_fail(false);
        let producer =
            store.producer_with(ProducerConfig::default().linger(Duration::from_secs(60))).unwrap();
        producer.send(Record::to(&topic).value("lost")).unwrap();
        let kept = (!dropped).then_some(producer);
        let error = store.close().unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
        drop(kept);
    }
    let (_disk, store, topic) = about_to_fail(true);
    let mut writer = topic.partition(0).unwrap().writer(ProducerConfig::default()).unwrap();
    writer.send(Record::to(&topic).value("lost")).unwrap();
    drop(writer);
    assert!(store.close().is_err());
}

#[test]
fn closing_the_store_does_not_repeat_an_error_of_a_delivery() {
    let (_disk, store, topic) = about_to_fail(false);
    let producer = store.producer().unwrap();
    let delivery = producer.send(Record::to(&topic).value("lost")).unwrap();
    assert!(delivery.wait().is_err());
    store.close().unwrap();
    drop(producer);
}

#[test]
fn a_failed_flush_commits_what_could_be_written() {
    let (disk, store, topic) = about_to_fail(false);
    disk.clear_faults();
    let producer = store.producer_with(ProducerConfig::default().acks(Acks::Leader)).unwrap();
    producer.send(Record::to(&topic).value("good")).unwrap().wait().unwrap();
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, false);
    producer.send(Record::to(&topic).value("lost")).unwrap();
    assert!(matches!(producer.flush().unwrap_err().kind(), ErrorKind::Full { .. }));
    assert_eq!(topic.partition(0).unwrap().try_high_watermark().unwrap(), 1);
}

#[test]
fn a_hook_gets_an_error_from_calls_that_would_wait() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let other = store.create_topic("other", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let (own, said) = (producer.clone(), Arc::new(Mutex::new(Vec::new())));
    let (partition, say) = (other.partition(0).unwrap(), Arc::clone(&said));
    producer
        .on_delivery(move |_| {
            let record = Record::to(partition.topic()).value("v");
            let mut writer = partition.writer(ProducerConfig::default()).unwrap();
            let errors = [
                partition.append([record], None, Acks::All).unwrap_err(),
                writer.flush().unwrap_err(),
                own.clone().close().unwrap_err(),
            ];
            say.lock().unwrap().extend(errors.map(|error| error.to_string()));
        })
        .unwrap();
    producer.send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
    let said = said.lock().unwrap();
    for (error, call) in said.iter().zip(["Partition::append", "Writer::flush", "Producer::close"]) {
        assert!(error.starts_with(call), "{error}");
    }
    assert_eq!((said.len(), other.partition(0).unwrap().try_log_end_offset().unwrap()), (3, 0));
    producer.send(Record::to(&topic).value("it goes on")).unwrap();
}

#[test]
fn each_codec_has_its_own_level_whatever_the_order() {
    let orders = [
        [("compression.type", "zstd"), ("compression.zstd.level", "3"), ("compression.gzip.level", "9")],
        [("compression.gzip.level", "9"), ("compression.zstd.level", "3"), ("compression.type", "zstd")],
    ];
    for properties in orders {
        let config = ProducerConfig::from_properties(properties).unwrap();
        assert_eq!(
            config,
            ProducerConfig::default().compression(Compression::Zstd).zstd_level(3).gzip_level(9)
        );
    }
}

#[test]
fn a_writer_of_a_closed_store_takes_nothing() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let mut writer = topic.partition(0).unwrap().writer(ProducerConfig::default()).unwrap();
    store.close().unwrap();
    let error = writer.send(Record::to(&topic).value("v")).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");
}

#[test]
fn each_thread_whose_records_are_lost_gets_the_error_from_its_own_flush() {
    for op in [FaultOp::Write, FaultOp::SyncData] {
        let (disk, _, store) = still();
        store.create_topic("t", TopicConfig::default()).unwrap();
        let producer = store.producer().unwrap();
        let send = || drop(producer.send(Record::to("t").value("v")).unwrap());
        let flush_elsewhere = || std::thread::scope(|scope| scope.spawn(|| producer.flush()).join().unwrap());
        send();
        producer.flush().unwrap();

        send();
        disk.fail_nth(op, 1, FaultKind::NoSpace, true);
        assert!(flush_elsewhere().is_err());
        disk.clear_faults();
        store.recover("t", 0).unwrap();
        drop(flush_elsewhere());
        assert!(flush_elsewhere().is_ok(), "this thread has sent nothing");
        assert!(producer.flush().is_err(), "{op:?}");
        send();
        producer.flush().unwrap();
    }
}

#[test]
fn each_task_with_a_clone_gets_the_error_for_its_lost_records_on_any_thread() {
    for op in [FaultOp::Write, FaultOp::SyncData] {
        let (disk, _, store) = still();
        store.create_topic("t", TopicConfig::default()).unwrap();
        let idle = store.producer().unwrap();
        let tasks = [(); 3].map(|()| idle.clone());
        tasks.iter().for_each(|task| drop(task.send(Record::to("t").value("v")).unwrap()));
        disk.fail_nth(op, 1, FaultKind::NoSpace, true);
        assert!(tasks[0].flush().is_err());
        disk.clear_faults();
        store.recover("t", 0).unwrap();
        drop(tasks[0].flush());
        assert!(tasks[1].flush().is_err(), "{op:?}");
        assert!(
            std::thread::scope(|scope| scope.spawn(|| tasks[2].flush()).join().unwrap()).is_err(),
            "{op:?}"
        );
        tasks.iter().chain([&idle]).for_each(|task| task.flush().unwrap());
    }
}

#[test]
fn a_send_in_a_hook_is_refused_at_once_if_the_buffer_is_full() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let audit = store.create_topic("audit", TopicConfig::default()).unwrap();
    let config = ProducerConfig::default().buffer_memory(3_000).max_request_size(3_000).batch_size(2_500);
    let full = store.producer_with(config.linger(Duration::from_secs(60))).unwrap();
    let entry = Record::to("audit").value(&[0; 2_000]);
    full.send(entry).unwrap();
    let (tell, told) = std::sync::mpsc::channel();
    let producer = store.producer().unwrap();
    let in_hook = full.clone();
    producer.on_delivery(move |_| tell.send(in_hook.send(entry).map(drop)).unwrap()).unwrap();
    producer.send(Record::to("t").value("v")).unwrap().wait().unwrap();
    let refusal = told.recv_timeout(crate::waiting::PATIENCE).unwrap().unwrap_err();
    assert!(matches!(refusal.kind(), ErrorKind::BufferFull { waited: Duration::ZERO, .. }), "{refusal}");
    full.flush().unwrap();
    assert_eq!(audit.partition(0).unwrap().try_high_watermark().unwrap(), 1);
}

#[test]
fn a_flush_after_a_recovery_reports_the_records_that_a_failed_sync_has_lost() {
    let (disk, _clock, store) = still();
    let partition = store.create_topic("t", TopicConfig::default()).unwrap().partition(0).unwrap();
    let producer = store.producer_with(ProducerConfig::default().linger(Duration::ZERO)).unwrap();
    drop(producer.send(Record::to("t").value("lost")).unwrap());
    while partition.try_log_end_offset().unwrap() == 0 {
        store.maintain().unwrap();
    }
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    assert!(store.sync().is_err());
    store.recover("t", 0).unwrap();
    producer.send(Record::to("t").value("stored")).unwrap();
    assert!(matches!(producer.flush().unwrap_err().kind(), ErrorKind::Poisoned { .. }));
    producer.flush().unwrap();
}

#[test]
fn a_partition_forgets_a_closed_producer_without_a_name_after_the_expiration_time() -> logstead::Result<()> {
    const HOUR: Duration = Duration::from_secs(3_600);
    let clock = ManualClock::new(1_000_000);
    let options = crate::common::manual(&clock).producer_id_expiration(3 * HOUR);
    let store = options.disk(&SimDisk::new(1)).open("/s")?;
    store.create_topic("t", TopicConfig::keep_all())?;
    let unnamed = ProducerConfig::default().enable_idempotence(true);
    for config in [unnamed, ProducerConfig::default().producer_name("import")] {
        store.producer_with(config)?.send_all([Record::to("t").value("v")])?;
    }
    let mut known = Vec::new();
    for _ in 0..5 {
        clock.advance(HOUR);
        store.maintain()?;
        known.push(store.describe_producers("t", 0)?.len());
    }
    // The time counts from the first maintenance after the write.
    assert_eq!(known, [2, 2, 2, 1, 1]);
    assert_eq!(store.describe_producers("t", 0)?[0].name.as_deref(), Some("import"));
    Ok(())
}

#[test]
fn an_append_whose_record_is_written_does_not_say_that_the_disk_is_full() -> logstead::Result<()> {
    let mut written_failures = 0;
    for nth in 1.. {
        let (disk, _clock, store) = still();
        let partition =
            store.create_topic("t", TopicConfig::keep_all().segment_bytes(1_000))?.partition(0)?;
        let producer = store.producer()?;
        let txn = producer.begin()?;
        txn.send(Record::to("t").value("aborted"))?.wait()?;
        // The index of aborted transactions cannot be created, and must be complete when its segment is closed.
        disk.fail_nth(FaultOp::Create, 1, FaultKind::NoSpace, true);
        txn.abort()?;
        disk.clear_faults();
        let end = partition.try_log_end_offset()?;
        disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, true);
        let appended = partition.append([Record::to("t").value(&[7; 900][..])], None, Acks::All);
        let Err(error) = appended else { break };
        let is_written = partition.try_log_end_offset()? > end;
        assert_eq!(matches!(error.kind(), ErrorKind::Full { .. }), !is_written, "{error}");
        disk.clear_faults();
        if is_written {
            written_failures += 1;
            assert!(partition.wait_committed(end + 1, None)?);
        }
    }
    assert!(written_failures > 0);
    Ok(())
}
